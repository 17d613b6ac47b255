package e2e

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// mappedWeights returns the inode of the prepared weights for each process that has mapped some.
func (p *platform) mappedWeights() (inodes []string) {
	mapping := regexp.MustCompile(`(?m)(\d+) +\S+/prepared\.weights$`)
	for pid := range p.processes() {
		text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
		if found := mapping.FindSubmatch(text); found != nil {
			inodes = append(inodes, string(found[1]))
		}
	}
	return inodes
}

const mistakenJob = `job "mistaken" {
  update {
    min_healthy_time  = "1ms"
    healthy_deadline  = "3s"
    progress_deadline = "4s"
  }
  group "g" {
    network {
      port "http" {}
    }
    restart { attempts = 0 }
    task "t" {
      driver = "onnx"
      config {
        model      = "dense"
        parameters = { "rxvision.preprocess" = "{\"width\": 5}" }
      }
    }
  }
}`

func TestReplicasShareWeights(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	p := newPlatform(t)
	p.start()
	p.rxvision(0, "model", "push", "dense", onnxtest.Dense(2048, 0.5).Write(t))
	deploy := func(replicas int) {
		t.Helper()
		p.rxvision(0, "model", "deploy", "dense", "--replicas", fmt.Sprint(replicas))
		request := `{"inputs":[{"name":"x","datatype":"FP32","shape":[1,2048],"data":[` + strings.Repeat("1,", 2047) + `1]}]}`
		_, answer, err := send(http.MethodPost, p.gateway()+"/v2/models/dense/infer", nil, strings.NewReader(request))
		rxtest.Must(t, err)
		if got := strings.Count(answer, "1024"); got != 2048 {
			t.Fatalf("%d of 2048 values are right: %.200s", got, answer)
		}
	}
	awaitShared := func(replicas int) {
		t.Helper()
		p.await(fmt.Sprintf("%d replicas map one file", replicas), func() bool {
			inodes := p.mappedWeights()
			return len(inodes) == replicas && len(slices.Compact(inodes)) <= 1
		})
	}
	deploy(2)
	awaitShared(2)

	// A job with a mistake in its settings leaves the files to the others.
	p.rxvision(1, "job", "run", write(t, "mistaken.hcl", mistakenJob))
	p.rxvision(0, "job", "stop", "mistaken")
	before := p.mappedWeights()
	deploy(3)
	awaitShared(3)
	if after := p.mappedWeights(); len(before) == 0 || !slices.Contains(after, before[0]) {
		t.Errorf("the replicas mapped the inodes %q, and now %q", before, after)
	}
	p.rxvision(0, "model", "undeploy", "dense")
	awaitShared(0)

	// Damage that changes neither the size nor the time shows only when a replica loads the file.
	graphs, err := filepath.Glob(filepath.Join(p.data, "agent/cache/default/*/files/prepared.onnx"))
	if err != nil || len(graphs) != 1 {
		t.Fatalf("got the prepared graphs %q and the error %v, want one", graphs, err)
	}
	info, err := os.Stat(graphs[0])
	rxtest.Must(t, err)
	rxtest.Must(t, os.Chmod(graphs[0], 0o644))
	rxtest.Must(t, os.WriteFile(graphs[0], make([]byte, info.Size()), 0o644))
	rxtest.Must(t, os.Chtimes(graphs[0], info.ModTime(), info.ModTime()))
	deploy(1)
	awaitShared(0)
	p.rxvision(0, "model", "undeploy", "dense")
	deploy(1)
	awaitShared(1)
}
