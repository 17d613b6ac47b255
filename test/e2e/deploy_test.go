package e2e

import (
	"bytes"
	"encoding/json"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestModelDeploy(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	const model, photo = "examples/fashion/fashion.onnx", "examples/fashion/images/0000-9.png"
	p := newPlatform(t, "--simulate-gpus", "1x2")
	p.start()
	deploy := func(code int, args ...string) result {
		t.Helper()
		return p.rxvision(code, append([]string{"model", "deploy", "shop"}, args...)...)
	}
	deploy(1).has(t, "is not registered")
	deploy(1, model, "--gpu", "1.5").has(t, "a share of one GPU")
	deploy(0, model, "--gpu", "0.5", "--replicas", "0:3").has(t, "serves version 1", "infer shop photo.jpg")
	p.rxvision(0, "infer", "shop", photo).has(t, "Ankle boot")

	// A second call is a rollout with the same settings.
	labels := write(t, "labels.txt", strings.Join(strings.Split("abcdefghij", ""), "-new\n")+"-new\n")
	deploy(0, model, "--labels", labels).has(t, "0 to 3 replicas", "0.5 GPUs", "version 1 -> 2")
	p.rxvision(0, "infer", "shop", photo).has(t, "j-new")
	p.rxvision(0, "model", "rollback", "shop", "production")
	deploy(0, "--replicas", "1").has(t, "1 replica", "serves version 1")

	// The replica leaves a GPU that fails.
	gpus := func() string { return p.rxvision(0, "node", "gpu", "list", "simulated-1").text }
	used := result{text: gpus()}.find(t, `(?m)^simulated-1-gpu-\d .*Simulated GPU.* [1-9]$`)
	p.rxvision(0, "dev", "fail-gpu", "--data-dir", p.data, strings.Fields(used)[0])
	p.await("the fault is seen", func() bool { return strings.Contains(gpus(), "simulated fault") })
	p.await("the model answers again", func() bool { return p.command(binary, "infer", "shop", photo).code == 0 })

	p.rxvision(0, "model", "undeploy", "shop").has(t, "stopped")
	p.await("the gateway names the command", func() bool {
		return strings.Contains(p.command(binary, "infer", "shop", photo).text, "rxvision model deploy shop")
	})
	deploy(0, "--gpu", "0").has(t, "0 GPUs", "serves version 1", "model deploy shop:2")
	deploy(1, "--alias", "staging").has(t, "serves shop@production")

	// The flags for images belong to one version, and are not dropped by accident.
	deploy(0, model, "--threshold", "0.01").has(t, "serves version 3")
	digits := write(t, "digits.txt", strings.Join(strings.Split("0123456789", ""), "\n"))
	deploy(1, model, "--labels", digits).has(t, "stays at version 3", "lacks its image settings threshold: repeat")
	deploy(1).has(t, "stays at version 3", "model deploy shop:4")
	p.rxvision(1, "batch", "shop", "examples/fashion/images", t.TempDir()).has(t, "shop@production", "shop:4")

	// If the job's new settings do not fit, the alias stays.
	refusal := deploy(1, model, "--threshold", "0.02", "--gpus", "8")
	refusal.has(t, "add --queue")
	refusal.lacks(t, "version 5")
	deploy(2, model, "--threshold", "0.02", "--gpu", "8", "--queue").has(t, "stays at version 3", "model deploy shop:5")
	deploy(0, "--gpu", "0").has(t, "serves version 3")

	// An edit is noticed, also if it comes without a job file.
	var job map[string]any
	p.get("/v1/job/shop", &job)
	job["Priority"] = 60
	edited, err := json.Marshal(map[string]any{"Job": job})
	rxtest.Must(t, err)
	_, _, err = send(http.MethodPut, p.http()+"/v1/jobs", nil, bytes.NewReader(edited))
	rxtest.Must(t, err)
	deploy(1, "--replicas", "2").has(t, "by hand")

	// A printed job runs with Nomad's CLI, and then belongs to its user.
	p.nomad(0, "job", "run", "-detach", write(t, "shop.hcl", deploy(0, "--print").text))
	deploy(1, model).has(t, "by hand")
	p.rxvision(1, "model", "undeploy", "shop").has(t, "by hand")
}

// TestDemoWithoutHub runs the demo outside the checkout, beside a hub that never answers and a port that is taken.
func TestDemoWithoutHub(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	rxtest.Must(t, err)
	defer silent.Close()
	p := newPlatform(t, "--demo")
	p.env = []string{
		"HF_ENDPOINT=http://" + silent.Addr().String(), "HF_HUB_DOWNLOAD_TIMEOUT=", "XDG_CACHE_HOME=" + t.TempDir(),
	}
	taken := append(p.flags(), "--data-dir", p.data, "--gateway-addr", silent.Addr().String())
	p.rxvision(1, append([]string{"dev"}, taken...)...).matches(t, `uses free ports:\n.* dev .*--gateway-addr \S+$`)

	p.start()
	result{text: p.printed()}.has(t, "Ankle boot", "goes on without resnet18", "the hub sent nothing for 5s")
	photo, err := os.Open(filepath.Join(p.data, "dev/demo/fashion/images/0000-9.png"))
	rxtest.Must(t, err)
	defer photo.Close()
	_, body, err := send(http.MethodPost, p.gateway()+"/v1/models/fashion/classify", nil, photo)
	rxtest.Must(t, err)
	result{text: body}.has(t, "Ankle boot")
}
