package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestTrainingOrdinaryScripts runs scripts that handle no signal. Each is preempted once, and later loses its node.
// Its final model must be among the downloaded files.
func TestTrainingOrdinaryScripts(t *testing.T) {
	rxtest.Require(t, rxtest.Part("training"))
	for framework, model := range map[string]string{
		"trainer": "final/model.safetensors", "lightning": "final.ckpt",
		"accelerate": "final/model.safetensors", "ultralytics": "train/weights/best.pt",
	} {
		t.Run(framework, func(t *testing.T) {
			r := newRegion(t, 1, 1, "--min-heartbeat-ttl", "10s", "--node-lost-after", "15s")
			r.start()
			r.bootstrapACL()
			r.nomad(0, 0, "operator", "scheduler", "set-config", "-preempt-batch-scheduler=true")
			flags, env := fakeGPUs(t)
			addNode := func(name string) *os.Process {
				intro := strings.Fields(r.run("node", "intro", "--role", "node"))
				agent, _ := r.spawnOn(-1, binary, append(env, "RXVISION_INTRO_TOKEN="+intro[len(intro)-1]), slices.Concat(
					[]string{"agent", "--name", name, "--data-dir", r.path(name), "--tls-ca", "ca.pem"},
					[]string{"--http-addr", freeAddr(t), "--raw-exec", "--stop-tasks-on-exit"}, flags, r.rpcServers())...)
				return agent
			}
			t.Cleanup(func() { removeTasks(t, r.path("first")) })
			first := addNode("first")

			dir := t.TempDir()
			script := filepath.Join(root, "test/e2e/testdata/frameworks/with_"+framework+".py")
			job := checkpointJob(t, "raw_exec", `meta { rx_checkpoint = "true" }
    restart { attempts = 0 }`, fmt.Sprintf(`cd %s
export YOLO_OFFLINE=true YOLO_CONFIG_DIR=$PWD MLFLOW_DISABLE_TELEMETRY=true OMP_NUM_THREADS=1
unset MLFLOW_TRACKING_URI
echo $$ >pid
exec %s %s $PWD/data >>output 2>&1`, dir, pinnedPython(), script))

			steps := func() (all []string) {
				text := tail(filepath.Join(dir, "output"), 1<<20)
				if strings.Contains(text, "Traceback") {
					t.Fatal(text)
				}
				for _, m := range regexp.MustCompile(`(?m)^begins (\d+)`).FindAllStringSubmatch(text, -1) {
					all = append(all, m[1])
				}
				return all
			}
			awaitStep := func(step string) {
				awaitSlowly(t, "step "+step+" begins", func() bool { return slices.Contains(steps(), step) })
			}

			r.nomad(0, 0, "job", "run", "-detach", withBothGPUs(t, job, `job "train" {`))
			awaitStep("2")
			urgent := checkpointJob(t, "raw_exec", "", "echo ran >$NOMAD_TASK_DIR/urgent")
			r.nomad(0, 0, "job", "run", "-detach", withBothGPUs(t, urgent, "job \"urgent\" {\npriority = 90"))
			awaitFile(r.await, r.path("first/alloc/*/t/local/urgent"), 1)

			awaitStep("5")
			pid, err := strconv.Atoi(strings.TrimSpace(tail(filepath.Join(dir, "pid"), 20)))
			rxtest.Must(t, err)
			rxtest.Must(t, first.Kill())
			rxtest.Must(t, syscall.Kill(pid, syscall.SIGKILL))
			addNode("second")
			awaitSlowly(t, "the last state is final", func() bool {
				steps()
				return regexp.MustCompile(`\] +final `).MatchString(r.run("checkpoint", "list"))
			})

			// An interruption right after a save repeats that step and the interrupted one.
			got := steps()
			if len(got) > 7+4 || slices.Contains(got[1:], "0") || got[len(got)-1] != "6" {
				t.Errorf("the script ran the steps %q, want 0 to 6 with at most four repetitions", got)
			}
			t.Logf("steps %v\n%s", got, r.run("checkpoint", "list"))
			out := filepath.Join(dir, "download")
			r.run("checkpoint", "get", "train", "-o", out)
			_, err = os.Stat(filepath.Join(out, model))
			rxtest.Must(t, err)
		})
	}
}
