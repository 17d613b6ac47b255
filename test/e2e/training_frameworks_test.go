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

// TestTrainingOrdinaryScripts runs scripts that handle no signal. Each is stopped once and killed once, and continues
// in a new allocation. Its final model must be among the downloaded files.
func TestTrainingOrdinaryScripts(t *testing.T) {
	rxtest.Require(t, rxtest.Part("training"))
	for framework, model := range map[string]string{
		"trainer": "final/model.safetensors", "lightning": "final.ckpt",
		"accelerate": "final/model.safetensors", "ultralytics": "train/weights/best.pt",
	} {
		t.Run(framework, func(t *testing.T) {
			p := newPlatform(t)
			p.start()
			dir := t.TempDir()
			script := filepath.Join(root, "test/e2e/testdata/frameworks/with_"+framework+".py")
			job := checkpointJob(t, "raw_exec", `meta { rx_checkpoint = "true" }
    restart { attempts = 0 }
    reschedule { delay = "5s" }`, fmt.Sprintf(`cd %s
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
				p.awaitSlowly("step "+step+" begins", func() bool { return slices.Contains(steps(), step) })
			}

			p.nomad(0, "job", "run", "-detach", job)
			awaitStep("2")
			p.nomad(0, "job", "stop", "-detach", "train")
			p.nomad(0, "job", "run", "-detach", job)
			awaitStep("5")
			pid, err := strconv.Atoi(strings.TrimSpace(tail(filepath.Join(dir, "pid"), 20)))
			rxtest.Must(t, err)
			rxtest.Must(t, syscall.Kill(pid, syscall.SIGKILL))
			p.awaitSlowly("the last state is final", func() bool {
				steps()
				return regexp.MustCompile(`\] +final `).MatchString(p.rxvision(0, "checkpoint", "list").text)
			})

			// An interruption right after a save repeats that step and the interrupted one.
			got := steps()
			if len(got) > 7+4 || slices.Contains(got[1:], "0") || got[len(got)-1] != "6" {
				t.Errorf("the script ran the steps %q, want 0 to 6 with at most four repetitions", got)
			}
			t.Logf("steps %v\n%s", got, p.rxvision(0, "checkpoint", "list").text)
			out := filepath.Join(dir, "download")
			p.rxvision(0, "checkpoint", "get", "train", "-o", out)
			_, err = os.Stat(filepath.Join(out, model))
			rxtest.Must(t, err)
		})
	}
}
