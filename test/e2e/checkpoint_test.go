package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// checkpointJob returns the file of a batch job "train" with checkpoints, whose task runs a shell script.
func checkpointJob(t testing.TB, driver, group, script string) string {
	return write(t, "train.nomad.hcl", fmt.Sprintf(`job "train" {
  type = "batch"
  group "g" {
    %s
    task "t" {
      driver       = %q
      kill_timeout = "2m"
      config {
        command = "/bin/sh"
        args = ["-c", <<EOS
%s
EOS
        ]
      }
      resources {
        cpu    = 20
        memory = 64
      }
    }
  }
}
`, group, driver, script))
}

// withBothGPUs makes the job in a file of checkpointJob ask for the two GPUs of fakeGPUs, and returns the new file. The
// header replaces the job's first line.
func withBothGPUs(t testing.TB, file, header string) string {
	replacer := strings.NewReplacer(
		`job "train" {`, header,
		"memory = 64", "memory = 64\n"+`device "nvidia/gpu" { count = 2 }`)
	return write(t, "job.nomad.hcl", replacer.Replace(tail(file, 1<<20)))
}

// awaitFile waits until exactly n files match a pattern and are not empty, and returns their contents.
func awaitFile(await func(string, func() bool), pattern string, n int) (contents []string) {
	await(fmt.Sprintf("%d files match %s", n, pattern), func() bool {
		contents = nil
		paths, _ := filepath.Glob(pattern)
		for _, path := range paths {
			if data, _ := os.ReadFile(path); len(data) > 0 {
				contents = append(contents, string(data))
			}
		}
		return len(contents) == n
	})
	return contents
}

// TestCheckpointsFollowAGang drains the nodes of a gang that saves only when it is stopped, and slowly. Each rank must
// find the parts of both ranks on its new node.
func TestCheckpointsFollowAGang(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	r := newRegion(t, 1, 1, "--min-heartbeat-ttl", "1m")
	r.start()
	r.bootstrapACL()
	var nodes []struct{ ID, Status string }
	addNode := func(name string) {
		intro := strings.Fields(r.run("node", "intro", "--role", "node"))
		args := []string{
			"agent", "--name", name, "--data-dir", r.path(name), "--tls-ca", "ca.pem", "--http-addr", freeAddr(t),
			"--raw-exec", "--stop-tasks-on-exit",
		}
		r.spawnOn(-1, binary, []string{"RXVISION_INTRO_TOKEN=" + intro[len(intro)-1]}, append(args, r.rpcServers()...)...)
	}
	addNode("old")
	r.await("the node registers", func() bool { return r.get(0, "/v1/nodes", &nodes) && len(nodes) == 1 })

	job := checkpointJob(t, "raw_exec", `count = 2
    meta {
      rx_gang       = "true"
      rx_checkpoint = "true"
    }`, `cd "$RX_CHECKPOINT_DIR"
save() {
  trap '' TERM INT
  sleep $RX_GANG_RANK
  mkdir step-7.tmp && echo "rank $RX_GANG_RANK" >step-7.tmp/part-$RX_GANG_RANK && mv step-7.tmp step-7
  exit 143
}
trap save TERM INT
echo "step $RX_CHECKPOINT_STEP:" $(ls -A) $(cat "$RX_CHECKPOINT_PATH"/part-*) >$NOMAD_TASK_DIR/found
while :; do sleep 0.1; done`)
	r.nomad(0, 0, "job", "run", "-detach", job)
	awaitFile(r.await, r.path("old/alloc/*/t/local/found"), 2)

	addNode("new")
	r.nomad(0, 0, "node", "drain", "-enable", "-force", "-detach", nodes[0].ID)
	for _, got := range awaitFile(r.await, r.path("new/alloc/*/t/local/found"), 2) {
		if want := "step 7: step-7 rank 0 rank 1\n"; got != want {
			t.Errorf("a rank found %q, want %q", got, want)
		}
	}
}

// TestCheckpointsUnderDev restarts an isolated task that has failed, and uses the commands for checkpoints.
func TestCheckpointsUnderDev(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	t.Parallel()
	p := newPlatform(t)
	p.start()
	p.nomad(0, "job", "run", "-detach", checkpointJob(t, "exec", `meta { rx_checkpoint = "true" }
    restart { delay = "10ms" }`, `cd "$RX_CHECKPOINT_DIR"
if [ -z "$RX_CHECKPOINT_PATH" ]; then
  mkdir state && echo weights >state/file && echo notes >later
  echo '{"step": 3, "path": "/checkpoints/state"}' >$NOMAD_TASK_DIR/rx_checkpoint.json
  exit 1
fi
test -O state/file && echo $(pwd -P) $RX_CHECKPOINT_STEP $RX_CHECKPOINT_PATH $(ls -A) >$NOMAD_TASK_DIR/found`))
	found := awaitFile(p.await, filepath.Join(p.data, "*/alloc/*/t/local/found"), 1)
	if want := "/checkpoints 3 /checkpoints/state later state\n"; found[0] != want {
		t.Errorf("the task found %q, want %q", found[0], want)
	}

	p.await("the job has ended", func() bool {
		var job struct{ Status string }
		p.get("/v1/job/train", &job)
		return job.Status == "dead"
	})
	p.rxvision(0, "checkpoint", "list", "train").matches(t, `train +g\[0\] +final +state +3 .* later`)
	out := t.TempDir()
	p.rxvision(0, "checkpoint", "get", "train", "-o", out)
	if got := tail(filepath.Join(out, "state/file"), 100); got != "weights\n" {
		t.Errorf("the downloaded file holds %q", got)
	}
	p.rxvision(1, "checkpoint", "get", "train", "-o", out).has(t, "already exists")
	p.rxvision(1, "checkpoint", "delete", "train").has(t, "--all")
	p.rxvision(0, "checkpoint", "delete", "train", "state").has(t, "Deleted state")
	var left []apitype.Checkpoint
	rxtest.Must(t, json.Unmarshal([]byte(p.rxvision(0, "checkpoint", "list", "--json").text), &left))
	if len(left) != 0 {
		t.Errorf("got the checkpoints %+v, want none", left)
	}
}

// TestCheckpointsWithoutAHandler stops a task that dies of the signal, right after a save.
func TestCheckpointsWithoutAHandler(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	p := newPlatform(t)
	p.start()
	job := checkpointJob(t, "raw_exec", `meta { rx_checkpoint = "true" }`,
		`echo "$(cat "$RX_CHECKPOINT_PATH")." >$NOMAD_TASK_DIR/found.tmp
echo saved >"$RX_CHECKPOINT_DIR/last"
mv $NOMAD_TASK_DIR/found.tmp $NOMAD_TASK_DIR/found
exec sleep 600`)
	found := filepath.Join(p.data, "*/alloc/*/t/local/found")
	p.rxvision(0, "job", "run", "--detach", job)
	awaitFile(p.await, found, 1)
	p.rxvision(0, "job", "stop", "--detach", "train")
	p.rxvision(0, "job", "run", "--detach", job)
	if got := awaitFile(p.await, found, 2); !slices.Contains(got, "saved.\n") {
		t.Errorf("the two runs found %q, want the second to find the save", got)
	}
}

// TestCheckpointsBehindAWrapper stops a program that saves on the signal. The shell that started it dies of the signal.
func TestCheckpointsBehindAWrapper(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	p := newPlatform(t)
	p.start()
	script := write(t, "train.py", `import os, signal, time
def save(*_):
    with open(os.environ["RX_CHECKPOINT_DIR"] + "/step-7", "w") as f:
        f.write("weights")
    os._exit(143)
signal.signal(signal.SIGTERM, save)
with open(os.environ["NOMAD_TASK_DIR"] + "/found", "w") as f:
    f.write("step " + os.environ.get("RX_CHECKPOINT_STEP", ""))
time.sleep(600)
`)
	job := checkpointJob(t, "raw_exec", `meta { rx_checkpoint = "true" }`, "python3 "+script+"; echo done")
	found := filepath.Join(p.data, "*/alloc/*/t/local/found")
	p.rxvision(0, "job", "run", "--detach", job)
	awaitFile(p.await, found, 1)
	p.rxvision(0, "job", "stop", "--detach", "train")
	p.await("the job counts as stopped", func() bool {
		return strings.Contains(p.rxvision(0, "job", "status", "train").text, "submitted")
	})
	p.rxvision(0, "job", "status", "train").has(t, "dead (stopped)")
	p.rxvision(0, "job", "run", "--detach", job)
	if got := awaitFile(p.await, found, 2); !slices.Contains(got, "step 7") {
		t.Errorf("the two runs found %q, want the second to find step 7", got)
	}
}

// TestCheckpointsAcrossSubmissions stops `dev` under a task that saves only on its own signal, and slowly. It then
// submits the finished job again with another script.
func TestCheckpointsAcrossSubmissions(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	p := newPlatform(t)
	p.start()
	const group = `meta {
      rx_checkpoint     = "true"
      rx_preempt_signal = "SIGUSR1"
    }`
	p.nomad(0, "job", "run", "-detach", checkpointJob(t, "raw_exec", group, `cd "$RX_CHECKPOINT_DIR"
if [ -e a/b/model ]; then cp a/b/model $NOMAD_TASK_DIR/found; exit 0; fi
trap 'trap "" USR1; sleep 1; mkdir -p a/b; echo saved >a/b/model; exit 0' USR1
echo ready >$NOMAD_TASK_DIR/ready
while :; do sleep 0.1; done`))
	awaitFile(p.await, filepath.Join(p.data, "*/alloc/*/t/local/ready"), 1)
	rxtest.Must(t, p.interrupt())
	p.start()
	awaitFile(p.await, filepath.Join(p.data, "*/alloc/*/t/local/found"), 1)
	p.await("the last state is final", func() bool {
		return strings.Contains(p.rxvision(0, "checkpoint", "list", "train").text, "final")
	})

	other := checkpointJob(t, "raw_exec", group, `echo files: $(ls -A "$RX_CHECKPOINT_DIR") >$NOMAD_TASK_DIR/second`)
	p.nomad(0, "job", "run", "-detach", other).has(t, "starts afresh", "rx_checkpoint_continue")
	if got := awaitFile(p.await, filepath.Join(p.data, "*/alloc/*/t/local/second"), 1)[0]; got != "files:\n" {
		t.Errorf("the other script found %q, want no files", got)
	}
}

// TestCheckpointsWaitForTheStore lets a job succeed while the storage is broken. Another job must get its GPUs, and it
// must be complete only when its files are stored.
func TestCheckpointsWaitForTheStore(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	flags, env := fakeGPUs(t)
	p := newPlatform(t, flags...)
	p.env = env
	p.start()
	store := filepath.Join(p.data, "server/blobs/checkpoints")
	rxtest.Must(t, os.Rename(store, store+".away"))
	rxtest.Must(t, os.WriteFile(store, nil, 0o600))

	train := checkpointJob(t, "raw_exec", `meta { rx_checkpoint = "true" }`, `echo weights >"$RX_CHECKPOINT_DIR/model"`)
	p.rxvision(0, "job", "run", "--detach", withBothGPUs(t, train, `job "train" {`))
	p.await("the task waits", func() bool {
		return strings.Contains(p.rxvision(0, "job", "status", "train").text, "task t is storing its files")
	})
	next := checkpointJob(t, "raw_exec", "", `echo $CUDA_VISIBLE_DEVICES >$NOMAD_TASK_DIR/gpus`)
	p.rxvision(0, "job", "run", "--detach", withBothGPUs(t, next, `job "next" {`))
	awaitFile(p.await, filepath.Join(p.data, "*/alloc/*/t/local/gpus"), 1)
	p.rxvision(0, "job", "status", "train").matches(t, `status +running`)

	rxtest.Must(t, os.Remove(store))
	rxtest.Must(t, os.Rename(store+".away", store))
	p.await("the job has succeeded", func() bool {
		return strings.Contains(p.rxvision(0, "job", "status", "train").text, "dead (succeeded)")
	})
	p.rxvision(0, "checkpoint", "list", "train").matches(t, `final .* model`)
}

// TestHistoryOutlivesTheJob reads a failed job after the servers and the node have forgotten it.
func TestHistoryOutlivesTheJob(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	p := newPlatform(t)
	p.start()
	job := checkpointJob(t, "raw_exec", `meta { rx_checkpoint = "true" }
    restart { attempts = 0 }
    reschedule { attempts = 0 }`, `echo weights >"$RX_CHECKPOINT_DIR/model"; echo loss is nan; exit 7`)
	p.rxvision(0, "job", "run", "--detach", job)
	p.await("the job has failed", func() bool {
		return strings.Contains(p.rxvision(0, "job", "status").text, "dead (failed)")
	})
	p.rxvision(0, "job", "run", "--detach", job).has(t, "nothing runs")
	p.rxvision(0, "job", "stop", "--purge", "train")
	p.await("the job is collected", func() bool {
		p.nomad(0, "system", "gc")
		logs, _ := filepath.Glob(filepath.Join(p.data, "*/alloc/*/alloc/logs"))
		return len(logs) == 0
	})
	p.nomad(1, "job", "status", "train")

	p.rxvision(0, "job", "status").matches(t, `train +batch .* dead \(failed\)`)
	p.rxvision(0, "job", "status", "train").has(t, "dead (failed)", "exit code 7", "expires")
	p.rxvision(0, "job", "logs", "train").has(t, "loss is nan")
	out := t.TempDir()
	p.rxvision(0, "checkpoint", "get", "train", "-o", out)
	if got := tail(filepath.Join(out, "model"), 100); got != "weights\n" {
		t.Errorf("the downloaded file holds %q, want the weights", got)
	}

	p.rxvision(0, "job", "delete-history", "train")
	p.rxvision(1, "job", "logs", "train").has(t, "not found")
}
