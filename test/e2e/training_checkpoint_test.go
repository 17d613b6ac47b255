package e2e

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// runPinnedPython runs a script with the pinned libraries, and returns the last line of its output.
func runPinnedPython(t *testing.T, script string, args ...string) string {
	t.Helper()
	cmd := exec.Command(pinnedPython(), append([]string{"-c", script}, args...)...)
	cmd.Dir = t.TempDir()
	cmd.Env = append(os.Environ(), "MLFLOW_DISABLE_TELEMETRY=true")
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("python: %v\n%s", err, &stderr)
	}
	lines := strings.Split(strings.TrimSpace(string(out)), "\n")
	return lines[len(lines)-1]
}

func pinnedPython() string { return filepath.Join(root, "out/tools/python/bin/python") }

// awaitSlowly is like await, for programs that take minutes to start on a busy machine.
func (p *platform) awaitSlowly(what string, ok func() bool) {
	p.t.Helper()
	awaitSlowly(p.t, what, ok)
}

func awaitSlowly(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(15 * time.Minute); !ok(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

// pauseAtStepThree makes a script's first run wait after its third step, until a signal has arrived.
const pauseAtStepThree = `import builtins, os, signal
def pausing(*args, plain=print, **kwargs):
    pause = args == ("step", 3) and "RX_CHECKPOINT_PATH" not in os.environ
    if pause:
        r, w = os.pipe()
        os.set_blocking(w, False)
        signal.set_wakeup_fd(w)
    plain(*args, **kwargs)
    if pause:
        os.read(r, 1)
builtins.print = pausing
`

// printFinalWeights makes a script print a hash of its weights after the eighth step.
const printFinalWeights = `import hashlib
from torch.optim.optimizer import register_optimizer_step_post_hook
def print_weights(optimizer, *_):
    weights = [p for group in optimizer.param_groups for p in group["params"]]
    if optimizer.state[weights[0]]["step"] >= 8:
        print("weights", hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in weights)).hexdigest())
register_optimizer_step_post_hook(print_weights)
`

// finalWeights returns the last hash of printFinalWeights in an output.
func finalWeights(t *testing.T, output string) string {
	t.Helper()
	all := regexp.MustCompile(`weights [0-9a-f]{64}`).FindAllString(output, -1)
	if all == nil {
		t.Fatalf("the script printed no weights:\n%s", output)
	}
	return all[len(all)-1]
}

// exampleCommand returns the shell commands that run a script of the guide as one rank. Only Hydra reads the argument.
func exampleCommand(t *testing.T, tracking, run, script string) string {
	return fmt.Sprintf(`export MLFLOW_TRACKING_URI=%s MLFLOW_RUN_ID=%s MLFLOW_DISABLE_TELEMETRY=true
export MASTER_ADDR=127.0.0.1 MASTER_PORT=%s GLOO_SOCKET_IFNAME=lo OMP_NUM_THREADS=1
export RANK=$RX_GANG_RANK WORLD_SIZE=$RX_GANG_SIZE LOCAL_RANK=0
exec %s %s hydra.run.dir=$RX_CHECKPOINT_DIR/run`, tracking, run, strings.TrimPrefix(freeAddr(t), "127.0.0.1:"),
		pinnedPython(), write(t, "train.py", printFinalWeights+script))
}

// runUninterrupted runs all ranks of an exampleCommand without the platform, and returns the output of rank 0.
func runUninterrupted(t *testing.T, ranks int, command string) string {
	return shellIn(t, t.TempDir(), fmt.Sprintf(`export RX_CHECKPOINT_DIR=$PWD RX_GANG_SIZE=%d
for RX_GANG_RANK in $(seq 0 %d); do (%s) >output.$RX_GANG_RANK 2>&1 & done
wait; cat output.0`, ranks, ranks-1, command))
}

// TestTrainingCheckpointExamples stops each script of the guide after its third step, and runs it again in new
// allocations. Every step must run once on each rank, and the scripts must keep their MLflow runs. The final weights
// must equal an uninterrupted run's exactly where the guide says so.
func TestTrainingCheckpointExamples(t *testing.T) {
	rxtest.Require(t, rxtest.Part("training"))
	guide, err := os.ReadFile(filepath.Join(root, "docs/jobs/keep-checkpoints.md"))
	rxtest.Must(t, err)
	examples := regexp.MustCompile("(?s)### ([^\n]+)\n.*?```python\n(.*?)```").FindAllStringSubmatch(string(guide), -1)
	if len(examples) != 5 {
		t.Fatalf("found %d examples, want 5", len(examples))
	}
	tracking := "sqlite:///" + filepath.Join(t.TempDir(), "mlflow.db")
	runs := strings.Fields(runPinnedPython(t, `import sys, mlflow
print(*(mlflow.MlflowClient(sys.argv[1]).create_run("0").info.run_id for _ in range(6)))`, tracking))
	uninterruptedRun := runs[5]

	var ran []string
	for i, example := range examples {
		t.Run(example[1], func(t *testing.T) {
			ran = append(ran, runs[i])
			p := newPlatform(t)
			p.start()
			ranks := 1
			if strings.Contains(example[2], "torch.distributed as") {
				ranks = 2
			}
			job := checkpointJob(t, "raw_exec", fmt.Sprintf(`count = %d
    meta {
      rx_gang       = "true"
      rx_checkpoint = "true"
    }`, ranks), exampleCommand(t, tracking, runs[i], pauseAtStepThree+example[2])+" >$NOMAD_TASK_DIR/output 2>&1")

			var outputs []string
			steps := func() (all []string) {
				outputs, _ = filepath.Glob(filepath.Join(p.data, "*/alloc/*/t/local/output"))
				for _, path := range outputs {
					text := tail(path, 1<<20)
					if strings.Contains(text, "Traceback") {
						time.Sleep(time.Second) // for the rest of the message
						t.Fatal(tail(path, 5000))
					}
					all = append(all, regexp.MustCompile(`(?m)step \d+$`).FindAllString(text, -1)...)
				}
				slices.Sort(all)
				return all
			}
			p.rxvision(0, "job", "run", "--detach", job)
			p.awaitSlowly("all ranks pause", func() bool { return len(steps()) == 3*ranks })
			p.rxvision(0, "job", "stop", "--detach", "train")
			p.rxvision(0, "job", "run", "--detach", job)
			p.awaitSlowly("the job ends", func() bool {
				var job struct{ Status string }
				p.get("/v1/job/train", &job)
				return slices.Contains(steps(), "step 8") && job.Status == "dead"
			})

			var want []string
			for step := range 8 * ranks {
				want = append(want, fmt.Sprint("step ", step/ranks+1))
			}
			if got := steps(); !slices.Equal(got, want) || len(outputs) != 2*ranks {
				t.Errorf("%d allocations ran %q, want %d to run %q", len(outputs), got, 2*ranks, want)
			}
			t.Log(p.rxvision(0, "checkpoint", "list").text)

			var output strings.Builder
			for _, path := range outputs {
				output.WriteString(tail(path, 1<<20))
			}
			resumed := finalWeights(t, output.String())
			plain := finalWeights(t, runUninterrupted(t, ranks, exampleCommand(t, tracking, uninterruptedRun, example[2])))
			if exact := strings.Contains(string(guide), "| "+example[1]+" | Yes |"); (resumed == plain) != exact {
				t.Errorf("got %s after resuming and %s without, want equal = %v", resumed, plain, exact)
			}
		})
	}

	got := runPinnedPython(t, `import sys, mlflow
client = mlflow.MlflowClient(sys.argv[1])
runs = client.search_runs([e.experiment_id for e in client.search_experiments()])
print(len(runs), all(len(client.get_metric_history(run, "loss")) >= 7 for run in sys.argv[2:]))`,
		append([]string{tracking}, ran...)...)
	if got != "6 True" {
		t.Errorf("got %q as the number of runs and whether each has the losses of both attempts, want 6 True", got)
	}
}

// lightningOnFourDevices prints the sum of all ranks. CPUs stand in for the simulated GPUs.
const lightningOnFourDevices = `import lightning, torch
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def training_step(self, batch, _):
        print(f"rank {self.global_rank} sums {self.all_gather(self.global_rank).sum()}", flush=True)
        return self.layer(batch).square().mean()
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())
trainer = lightning.Trainer(accelerator="cpu", devices=2, num_nodes=2, max_steps=1, enable_progress_bar=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.rand(8, 4)))
`

func TestTrainingLightningStartsAllProcesses(t *testing.T) {
	rxtest.Require(t, rxtest.Part("training"))
	p := newPlatform(t, "--simulate-gpus", "2x2", "--python", rxtest.Path("out/tools/python"))
	p.start()
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http()}, "train.py", lightningOnFourDevices)
	f.run(0, "run --nodes 2 --gpus 2 --memory 2000 -- python train.py").
		has(t, "rank 0 sums 6", "rank 1 sums 6", "rank 2 sums 6", "rank 3 sums 6")
}

// benchCheckpoints writes three checkpoints of 1 GB. Between them, only a head or only LoRA adapters change, and the
// file's header grows.
const benchCheckpoints = `import sys, torch
state = {f"layer{i}": torch.rand(1024, 4096) for i in range(59)}
def new(prefix, n, *shape):
    state.update({f"{prefix}{i}": torch.rand(shape) for i in range(n)})
new("head", 3, 1000, 1024)
new("lora", 3 * 2 * 59, 8, 1024)
for step, change in enumerate([(), ("head", 3, 1000, 1024), ("lora", 3 * 2 * 59, 8, 1024)]):
    if change:
        new(*change)
    torch.save({"history": list(range(100 * step)), **state}, f"{sys.argv[1]}/step-{step}.pt")
`

// TestBenchTraining writes out/bench/training.json.
func TestBenchTraining(t *testing.T) {
	rxtest.Require(t, rxtest.Part("bench-training"))
	figures := map[string]float64{}
	t.Run("checkpoints", func(t *testing.T) { measureCheckpoints(t, figures) })
	t.Run("mlflow", func(t *testing.T) {
		cmd := exec.CommandContext(t.Context(), pinnedPython(), "-B", "testdata/mlflow/bench.py", binary)
		cmd.Stderr = t.Output()
		out, err := cmd.Output()
		rxtest.Must(t, err)
		rxtest.Must(t, json.Unmarshal(out, &figures))
	})
	report, err := json.MarshalIndent(figures, "", "  ")
	rxtest.Must(t, err)
	rxtest.Must(t, os.MkdirAll(filepath.Join(root, "out/bench"), 0o755))
	rxtest.Must(t, os.WriteFile(filepath.Join(root, "out/bench/training.json"), report, 0o644))
	for _, name := range slices.Sorted(maps.Keys(figures)) {
		t.Logf("MEASURED %s: %.3g", name, figures[name])
	}
}

// measureCheckpoints measures uploads and restores under `rxvision dev`, against cp and sha256sum.
func measureCheckpoints(t *testing.T, figures map[string]float64) {
	dir := t.TempDir()
	runPinnedPython(t, benchCheckpoints, dir)
	timed := func(script string) float64 {
		rxtest.Must(t, exec.Command("sync").Run())
		start := time.Now()
		cmd := exec.Command("sh", "-c", script)
		cmd.Dir = dir
		rxtest.Must(t, cmd.Run())
		return time.Since(start).Seconds()
	}
	baseline := func() float64 {
		defer os.Remove(filepath.Join(dir, "copy"))
		return timed("cp --reflink=never step-0.pt copy && sha256sum copy")
	}

	p := newPlatform(t)
	p.start()
	job := checkpointJob(t, "raw_exec", `meta { rx_checkpoint = "true" }
    ephemeral_disk { size = 4000 }`, "echo started >$NOMAD_TASK_DIR/started; exec sleep 3600")
	p.nomad(0, "job", "run", "-detach", job)
	started := filepath.Join(p.data, "*/alloc/*/t/local/started")
	awaitFile(p.await, started, 1)
	dirs, _ := filepath.Glob(filepath.Join(p.data, "*/alloc/*/checkpoints"))

	var upload, uploadBaseline float64
	for step, trained := range []string{"", "head", "lora"} {
		if step == 0 {
			uploadBaseline = baseline()
		}
		timed(fmt.Sprintf("cp step-%d.pt %s/../next.tmp && sync", step, dirs[0]))
		rxtest.Must(t, os.Rename(filepath.Join(dirs[0], "../next.tmp"), filepath.Join(dirs[0], "last.pt")))
		start := time.Now()
		var list []apitype.Checkpoint
		p.awaitSlowly("the checkpoint is stored", func() bool {
			_, body, _ := send("GET", p.http()+"/v1/checkpoints", nil, nil)
			return json.Unmarshal([]byte(body), &list) == nil && len(list) == step+1
		})
		upload = cmp.Or(upload, time.Since(start).Seconds())
		if size, uploaded := list[step].Size(); step > 0 {
			figures["uploaded_after_"+trained+"_ratio"] = float64(uploaded) / float64(size)
		}
	}

	p.nomad(0, "job", "stop", "train")
	restoreBaseline := baseline()
	start := time.Now()
	p.nomad(0, "job", "run", "-detach", job)
	awaitFile(p.awaitSlowly, started, 2)
	restore := time.Since(start).Seconds()
	timed(fmt.Sprintf("for f in %s/*/alloc/*/checkpoints/last.pt; do cmp $f step-2.pt || exit; done", p.data))

	figures["upload_seconds"], figures["upload_rate_ratio"] = upload, uploadBaseline/upload
	figures["restore_seconds"], figures["restore_rate_ratio"] = restore, restoreBaseline/restore
	for role, peak := range p.peakMemory() {
		figures[role+"_peak_megabytes"] = float64(peak)
	}
}

// peakMemory returns the highest resident memory of each role so far, in MB.
func (p *platform) peakMemory() map[string]int {
	peaks := map[string]int{}
	for pid := range p.processes() {
		command, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		args := strings.Split(string(command), "\x00")
		m := regexp.MustCompile(`VmHWM:\s+(\d+)`).FindSubmatch(status)
		if m != nil && len(args) > 1 && slices.Contains([]string{"agent", "server", "gateway", "worker"}, args[1]) {
			kb, _ := strconv.Atoi(string(m[1]))
			peaks[args[1]] = kb * 1024 / 1e6
		}
	}
	return peaks
}
