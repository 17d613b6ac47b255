package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// startForEngines starts a platform whose node uses this machine's conda channel.
func startForEngines(t *testing.T, flags, env []string) *platform {
	p := newPlatform(t, flags...)
	var conda struct{ Channels []string }
	rxtest.Must(t, json.Unmarshal([]byte(p.command("micromamba", "info", "--json", "--no-rc").text), &conda))
	channel, _ := path.Split(conda.Channels[0])
	p.env = append([]string{"RXVISION_CONDA_CHANNEL=" + channel}, env...)
	p.start()
	return p
}

// A deployer is a user with a folder, in one subtest.
type deployer struct {
	platform
	dir string
}

func (p *platform) deployer(t *testing.T) *deployer {
	d := &deployer{*p, t.TempDir()}
	d.t = t
	return d
}

// must runs a program in the folder. It has no time limit of its own, because a node may have to install PyTorch.
func (d *deployer) must(program string, args ...string) result {
	d.t.Helper()
	cmd := exec.CommandContext(d.t.Context(), program, args...)
	cmd.Dir = d.dir
	cmd.Env = append(os.Environ(), "NOMAD_ADDR="+d.http(), "RXVISION_GATEWAY="+d.addrs["gateway-addr"],
		"PYTHONPATH="+rxtest.Path("out/tools/llm-libraries"), "KERAS_BACKEND=torch",
		"OMP_NUM_THREADS=1", "DO_NOT_TRACK=1", "HF_HUB_DISABLE_TELEMETRY=1")
	out, err := cmd.CombinedOutput()
	if err != nil {
		d.t.Fatalf("%s %q: %v\n%s", program, args, err, out)
	}
	return result{text: string(out)}
}

func (d *deployer) python(script string, args ...string) {
	d.t.Helper()
	script = rxtest.Path("test/e2e/testdata/engines/" + script)
	d.must(rxtest.Path("out/tools/python/bin/python"), append([]string{"-B", script}, args...)...)
}

// A deployedServer is the program behind the proxy of a replica.
type deployedServer struct {
	alloc, url  string
	reservedMiB float64
}

// deploy serves a model until the subtest ends.
func (d *deployer) deploy(t *testing.T, name string, args ...string) deployedServer {
	t.Helper()
	t.Cleanup(func() { d.command(binary, "model", "undeploy", name) })
	t.Log(d.must(binary, append([]string{"model", "deploy", name}, args...)...).text)

	s := deployedServer{alloc: readyReplica(t, d.get, name).ID}
	var alloc struct {
		Job, TaskStates    json.RawMessage
		AllocatedResources struct {
			Tasks map[string]struct{ Memory struct{ MemoryMB float64 } }
		}
	}
	d.get("/v1/allocation/"+s.alloc, &alloc)
	result{text: string(alloc.Job)}.has(t, `"Driver":"exec"`)
	s.url = "http://" + string(regexp.MustCompile(`must listen on (\S+)`).FindSubmatch(alloc.TaskStates)[1])
	for _, task := range alloc.AllocatedResources.Tasks {
		s.reservedMiB += task.Memory.MemoryMB
	}
	return s
}

// TestLLMEngines takes each kind of model through one `model deploy` on a node that isolates its tasks. The checks are
// in testdata/engines.
func TestLLMEngines(t *testing.T) {
	rxtest.Require(t, rxtest.Part("llm"), rxtest.Root, rxtest.Programs("micromamba"))
	flags, env := fakeGPUs(t)
	gpus := strings.TrimPrefix(env[0], "RX_FAKE_NVML=")
	newDriver := strings.Replace(tail(gpus, 1<<20), "cuda 12040", "cuda 13020", 1) // for vLLM's PyTorch
	rxtest.Must(t, os.WriteFile(gpus, []byte(newDriver), 0o600))
	p := startForEngines(t, flags, env)

	t.Run("rollback", func(t *testing.T) { p.deployer(t).rollOutAndBack(t) })
	for _, row := range []struct{ name, args string }{
		{"fastapi", "model -- uvicorn app:api --port {port}"},
		{"litserve", "model -- python server.py"},
		{"gguf", "model"},
		{"mlflow", "model"},
		{"safetensors", "hf://HuggingFaceTB/SmolLM2-135M-Instruct"},
		{"whisper", "hf://openai/whisper-tiny"},
		// These are vLLM's real packages, server, scheduler and parsers, but the GPU is fake and no weights run.
		{"vllm", "model --gpus 0.5 --trust-remote-code --env PYTHONPATH={dir} --env VLLM_TARGET_DEVICE=cpu " +
			"--env VLLM_ENABLE_V1_MULTIPROCESSING=0 -- --worker-cls scripted.Parrot --enforce-eager"},
	} {
		t.Run(row.name, func(t *testing.T) {
			d := p.deployer(t)
			d.python("rows.py", "write", row.name)
			s := d.deploy(t, row.name, strings.Fields(row.args)...)
			d.python("rows.py", "check", row.name, d.gateway(), s.url)

			var stats struct {
				ResourceUsage struct{ MemoryStats struct{ RSS int } }
			}
			d.get("/v1/client/allocation/"+s.alloc+"/stats", &stats)
			t.Logf("MEASURED %s uses %d of %.0f MiB", row.name, stats.ResourceUsage.MemoryStats.RSS>>20, s.reservedMiB)
		})
	}
	t.Run("refusals", func(t *testing.T) { p.deployer(t).python("refusals.py", binary) })
}

// rollOutAndBack changes the files, the packages and the command of a model, and restores them, under load.
func (d *deployer) rollOutAndBack(t *testing.T) {
	const app = `import fastapi, six, sys
api = fastapi.FastAPI()
api.post("/")(lambda: f"%s {six.__version__} {sys.argv[-1]}")
`
	const first, second = `"first 1.16.0 warning"`, `"second 1.17.0 error"`
	deploy := func(answer string) {
		words := strings.Fields(strings.Trim(answer, `"`))
		for name, text := range map[string]string{
			"app.py": fmt.Sprintf(app, words[0]), "requirements.txt": "fastapi\nuvicorn\nsix==" + words[1],
		} {
			rxtest.Must(t, os.WriteFile(filepath.Join(d.dir, name), []byte(text), 0o600))
		}
		d.deploy(t, "rolled", ".", "--", "uvicorn", "app:api", "--log-level", words[2])
	}
	var requests atomic.Int64
	call := func() string {
		requests.Add(1)
		status, answer, err := send(http.MethodPost, d.gateway()+"/v1/models/rolled/http/", nil, nil)
		if answer != first && answer != second {
			t.Errorf("got %d %s (error: %v), want %s or %s", status, answer, err, first, second)
		}
		return answer
	}
	awaitOnly := func(want string) {
		d.await("all answers are "+want, func() bool {
			for range 50 {
				if call() != want {
					return t.Failed()
				}
			}
			return true
		})
	}

	deploy(first)
	var stop atomic.Bool
	var clients sync.WaitGroup
	defer clients.Wait()
	defer stop.Store(true)
	for range 4 {
		clients.Go(func() {
			for !stop.Load() && !t.Failed() {
				call()
				time.Sleep(20 * time.Millisecond)
			}
		})
	}
	deploy(second)
	awaitOnly(second)
	d.must(binary, "model", "rollback", "rolled", "production")
	awaitOnly(first)
	t.Logf("MEASURED %d requests during a rollout and a rollback", requests.Load())
}
