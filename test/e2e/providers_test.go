package e2e

import (
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// startWithGPUs starts a platform with two fake GPUs. It returns once the agent has tried CUDA, with the node's
// attributes.
func startWithGPUs(t *testing.T, extra ...string) (*platform, map[string]string) {
	flags, env := fakeGPUs(t)
	p := newPlatform(t, append(flags, extra...)...)
	p.env = env
	p.start()
	var nodes []struct{ ID string }
	p.get("/v1/nodes", &nodes)
	var node struct{ Attributes map[string]string }
	p.await("the agent has tried CUDA", func() bool {
		node.Attributes = nil
		p.get("/v1/node/"+nodes[0].ID, &node)
		return node.Attributes["rx.provider.cuda"] != "untested"
	})
	return p, node.Attributes
}

// gpuModelJob returns the path of a job that serves the model "m" on a GPU, with further lines in its config block.
func gpuModelJob(t *testing.T, name string, fallback bool, config string) string {
	return write(t, name+".hcl", fmt.Sprintf(`job %q {
  meta { rx_cpu_fallback = "%t" }
  group "g" {
    task "t" {
      driver = "onnx"
      config {
        model = "m"
        %s
      }
      resources {
        memory = 1024
        device "nvidia/gpu" {}
      }
    }
  }
}`, name, fallback, config))
}

// awaitModelEvent waits until a task of the job has an event that starts with want, written as "TYPE: MESSAGE".
func (p *platform) awaitModelEvent(job, want string) {
	p.t.Helper()
	p.await("the event "+want, func() bool {
		var allocs []struct {
			TaskStates map[string]struct {
				Events []struct{ Type, DisplayMessage string }
			}
		}
		p.get("/v1/job/"+job+"/allocations", &allocs)
		for _, a := range allocs {
			for _, e := range a.TaskStates["t"].Events {
				if strings.HasPrefix(e.Type+": "+e.DisplayMessage, want) {
					return true
				}
			}
		}
		return false
	})
}

// TestGPUModelNeedsItsProvider uses the shipped ONNX Runtime, which lacks CUDA, on a node with GPUs.
func TestGPUModelNeedsItsProvider(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	const reason = `this build of ONNX Runtime lacks it; run "rxvision runtime install cuda"`
	p, attrs := startWithGPUs(t)
	result{text: attrs["rx.provider.cuda"] + ": " + attrs["rx.provider.cuda.reason"]}.has(t, "false: "+reason)
	p.rxvision(0, "model", "push", "m", "examples/fashion/fashion.onnx")

	p.rxvision(2, "job", "run", gpuModelJob(t, "strict", false, "")).has(t,
		"execution provider cuda is unavailable", "rxvision runtime install cuda")
	p.rxvision(2, "job", "run", gpuModelJob(t, "kind", true, `instance_group { kind = "KIND_GPU" }`)).has(t,
		"execution provider cuda is unavailable")
	p.rxvision(0, "job", "run", "--detach", gpuModelJob(t, "lenient", true, ""))
	p.awaitModelEvent("lenient", "CPU Fallback: Model m runs on cpu; provider cuda cannot be used: this build")

	// A model's own accelerator must not bring the fallback back.
	config := `{"optimization":{"execution_accelerators":{"gpu_execution_accelerator":[{"name":"tensorrt"}]}}}`
	p.rxvision(1, "worker", "--file", "examples/fashion/fashion.onnx", "--listen", "127.0.0.1:0", "--provider", "cuda",
		"--model-config", config).has(t, "provider tensorrt cannot be used", "set the job's meta key rx_cpu_fallback")

	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	doctor := func(flags ...string) result {
		args := []string{
			p.env[0], binary, "doctor", "agent", "--", "--data-dir", t.TempDir(), "--cgroup", "none", "--allow-unisolated",
			"--docker-host", "unix:///missing.sock", "--podman-host", "none",
		}
		return p.command("env", append(args, flags...)...)
	}
	r := doctor(append(p.extra[:2:2], "--http-addr", taken.Addr().String(), "--tls-ca", "/missing.pem")...)
	r.matches(t, `FAIL +port .* is in use by e2e`, `FAIL +certificate +/missing.pem`, `warn +engine +docker: cannot reach`,
		`ok +provider +cpu loads`, `warn +driver .*needs version 580`, `FAIL +provider +cuda: this build`,
		`fix: rxvision runtime install cuda`)
	if r.code != 1 {
		t.Errorf("doctor exited with %d, want 1", r.code)
	}
	doctor("--http-addr", p.addrs["agent-http-addr"]).matches(t, `ok +port .* is in use by rxvision`)
}

// TestCUDARuntime runs isolated workers on what "rxvision runtime install cuda" has installed; see
// tools/test/cuda/get.sh.
func TestCUDARuntime(t *testing.T) {
	rxtest.Require(t, rxtest.Part("cuda"), rxtest.Root)
	library := func(dir string) string { return filepath.Join(rxtest.Path(dir), "libonnxruntime.so.1") }

	t.Run("NVIDIA's libraries reach the stub driver", func(t *testing.T) {
		_, attrs := startWithGPUs(t, "--ort-library", library("out/cuda-real"))
		result{text: attrs["rx.provider.cuda.reason"]}.matches(t, `CUDA failure \d+: .*driver`)
	})
	t.Run("a model runs on the stub of CUDA", func(t *testing.T) {
		p, attrs := startWithGPUs(t, "--ort-library", library("out/cuda"))
		if attrs["rx.provider.cuda"] != "true" {
			t.Fatalf("CUDA does not load: %s", attrs["rx.provider.cuda.reason"])
		}
		m := onnxtest.Identity(onnxtest.Float, []int64{1})
		text := func(name string) onnxtest.Value {
			return onnxtest.Value{Name: name, Elem: onnxtest.String, Dims: []int64{1}}
		}
		m.Nodes = append(m.Nodes, onnxtest.Node{Op: "StringNormalizer", Inputs: []string{"s"}, Outputs: []string{"t"}})
		m.Inputs = append(m.Inputs, text("s"))
		m.Outputs = append(m.Outputs, text("t"))
		p.rxvision(0, "model", "push", "m", m.Write(t))
		p.rxvision(0, "job", "run", "--detach", gpuModelJob(t, "mixed", false, ""))
		p.awaitModelEvent("mixed", "Execution Provider: Model m runs on cuda, except for StringNormalizer on cpu")

		const tensorRT = "optimization {\nexecution_accelerators {\ngpu_execution_accelerator { name = \"tensorrt\" }\n}\n}"
		p.rxvision(2, "job", "run", gpuModelJob(t, "trt", false, tensorRT)).has(t, "provider tensorrt is unavailable")
	})
}
