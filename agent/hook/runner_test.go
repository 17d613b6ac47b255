package hook_test

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/hook"
	"github.com/rxvision/rxvision/agent/network"
	"github.com/rxvision/rxvision/agent/render"
	"github.com/rxvision/rxvision/agent/runner"
	"github.com/rxvision/rxvision/agent/source"
	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/agent/unprivileged"
	"github.com/rxvision/rxvision/agent/unprivileged/download"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestMain(m *testing.M) {
	proc.Main()
	render.Main()
	download.Main()
	unprivileged.Main(nil)
	goleak.VerifyTestMain(m)
}

// testNode runs one real task through the runner and all hooks, without servers.
type testNode struct {
	runner.Node // nil; supplies the methods that the tests never call
	t           *testing.T
	dir         string
	manager     *runner.Manager
	stop        func()                   // stops the agent and leaves the task running
	edit        func(*cluster.TaskGroup) // modifies the task group before it is applied; may be nil
	lowDisk     string
	noRawExec   bool
	status      atomic.Pointer[cluster.Allocation]
}

func (*testNode) Record() *cluster.Node                        { return &cluster.Node{} }
func (n *testNode) LowDisk() string                            { return n.lowDisk }
func (*testNode) Forget(string)                                {}
func (*testNode) Flush(context.Context, string, time.Duration) {}
func (n *testNode) Report(status *cluster.Allocation)          { n.status.Store(status) }

func newTestNode(t *testing.T) *testNode {
	n := &testNode{t: t, dir: t.TempDir()}
	rxtest.Must(n.t, os.Mkdir(filepath.Join(n.dir, "alloc"), 0o711))
	n.start()
	t.Cleanup(func() {
		n.manager.Suspend()
		n.stop()
	})
	return n
}

// start starts a new agent. Only the data directory carries over from the previous agent.
func (n *testNode) start() {
	db, err := store.Open(filepath.Join(n.dir, "state.db"))
	rxtest.Must(n.t, err)
	drivers := driver.NewDrivers(n.t.Context(), driver.Options{RawExec: !n.noRawExec, Unisolated: true})
	renderer, err := render.NewPool(filepath.Join(n.dir, "render"), proc.Capabilities{})
	rxtest.Must(n.t, err)
	n.status.Store(&cluster.Allocation{})
	networks, err := network.Open(network.Options{Dir: filepath.Join(n.dir, "network")})
	rxtest.Must(n.t, err)
	ledger, err := disk.Open(filepath.Join(n.dir, "alloc"), 0, slog.Default())
	rxtest.Must(n.t, err)
	n.manager = runner.NewManager(runner.Config{
		AllocDir: filepath.Join(n.dir, "alloc"), RunDir: filepath.Join(n.dir, "run"), Networks: networks,
		Users: driver.IDRange{First: 80000, Last: 80009}, Store: db, Drivers: drivers, Node: n, Reporter: n,
		Restarts: prometheus.NewCounter(prometheus.CounterOpts{Name: "restarts"}), Log: slog.New(slog.DiscardHandler),
		Hooks: &hook.Services{
			Sources: &source.Node{}, Renderer: renderer, Disk: ledger,
			Record: n.Record, Drivers: drivers, Cores: hook.NewCorePool(nil, nil),
			Downloader:  &artifact.Downloader{Networks: []string{"*=127.0.0.0/8"}},
			Helpers:     drivers.Helpers(),
			DeviceNodes: func([]string) ([]string, error) { return nil, nil },
		},
	})
	n.stop = func() {
		n.manager.Close()
		ledger.Close()
		renderer.Close()
		rxtest.Must(n.t, db.Close())
	}
	rxtest.Must(n.t, n.manager.Start())
}

// apply sends a batch allocation "a" whose task "t" runs script.
func (n *testNode) apply(desiredStatus, script string) {
	config, err := json.Marshal(map[string]any{"command": "sh", "args": []string{"-c", script}})
	rxtest.Must(n.t, err)
	job := &cluster.Job{ID: "j", Type: cluster.JobTypeBatch, TaskGroups: []*cluster.TaskGroup{{
		Name:          "g",
		Preempt:       &cluster.PreemptPolicy{Grace: 10 * time.Minute},
		RestartPolicy: &cluster.RestartPolicy{Attempts: 1, Interval: time.Hour, Mode: "fail"},
		Tasks:         []*cluster.Task{{Name: "t", Driver: driver.DriverRawExec, Config: config}},
	}}}
	if n.edit != nil {
		n.edit(job.TaskGroups[0])
	}
	alloc := &cluster.Allocation{ID: "a", JobID: "j", TaskGroup: "g", DesiredStatus: desiredStatus}
	rxtest.Must(n.t,
		n.manager.Apply(&pb.Desired{Jobs: [][]byte{cluster.Marshal(job)}, Allocs: [][]byte{cluster.Marshal(alloc)}}))
}

func (n *testNode) path(name string) string { return filepath.Join(n.dir, "alloc", "a", "t", name) }

// wait waits until the allocation has the given status and a file of the task has the given content.
func (n *testNode) wait(status, file, content string) {
	n.t.Helper()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		got := n.status.Load().ClientStatus
		text, _ := os.ReadFile(n.path(file))
		if got == status && string(text) == content {
			return
		}
		if time.Now().After(deadline) {
			n.t.Fatalf("status %q and %s = %q, want %q and %q", got, file, text, status, content)
		}
	}
}

// untilReleased blocks a script until release is called.
const untilReleased = "while [ ! -e release ]; do sleep 0.02; done; "

func (n *testNode) release() { rxtest.Must(n.t, os.WriteFile(n.path("release"), nil, 0o600)) }

// TestExampleHook runs the example from DESIGN.md.
func TestExampleHook(t *testing.T) {
	hook.AddMarker(t)
	for name, finish := range map[string]func(*testNode){
		"same agent": (*testNode).release,
		"recovered by the next agent": func(n *testNode) {
			n.stop()
			n.start()
			n.wait(cluster.AllocClientRunning, "local/t.running", "a")
			n.release()
		},
		"exit without an agent": func(n *testNode) {
			n.stop()
			n.release()
			n.wait(cluster.AllocClientRunning, "done", "yes\n")
			n.start()
		},
	} {
		t.Run(name, func(t *testing.T) {
			n := newTestNode(t)
			n.apply(cluster.AllocDesiredRun, "cat local/t.running >> seen; "+untilReleased+"echo yes > done")
			n.wait(cluster.AllocClientRunning, "seen", "a")
			finish(n)
			n.wait(cluster.AllocClientComplete, "seen", "a")
			if _, err := os.Stat(n.path("local/t.running")); !errors.Is(err, fs.ErrNotExist) {
				t.Errorf("the marker was not removed: %v", err)
			}
		})
	}
}

// TestNoticeSurvivesAgentRestart checks that the next agent does not signal, kill or restart a notified task.
func TestNoticeSurvivesAgentRestart(t *testing.T) {
	const script = "trap 'echo notice >> log' TERM; echo up >> log; " + untilReleased + "echo saved >> log; exit 1"
	n := newTestNode(t)
	n.apply(cluster.AllocDesiredRun, script)
	n.wait(cluster.AllocClientRunning, "log", "up\n")
	n.apply(cluster.AllocDesiredEvict, script)
	n.wait(cluster.AllocClientRunning, "log", "up\nnotice\n")
	n.stop()
	n.start()
	n.wait(cluster.AllocClientRunning, "log", "up\nnotice\n")
	n.release()
	n.wait(cluster.AllocClientComplete, "log", "up\nnotice\nsaved\n")
}

// TestTemplateChangesWithoutAgent checks that the next agent delivers a change that no agent has seen.
func TestTemplateChangesWithoutAgent(t *testing.T) {
	n := newTestNode(t)
	input := filepath.Join(n.dir, "alloc", "a", "alloc", "data", "in")
	n.edit = func(g *cluster.TaskGroup) {
		g.Tasks[0].Templates = []*cluster.Template{
			{EmbeddedTmpl: "old", DestPath: "alloc/data/in"},
			{EmbeddedTmpl: `{{ file "alloc/data/in" }}`, DestPath: "out", ChangeMode: "signal", ChangeSignal: "SIGHUP"},
		}
	}
	n.apply(cluster.AllocDesiredRun, "trap 'cat out >> log' HUP; cat out >> log; "+untilReleased)
	n.wait(cluster.AllocClientRunning, "log", "old")
	n.stop()
	rxtest.Must(n.t, os.WriteFile(input, []byte("new"), 0o600))
	n.start()
	n.wait(cluster.AllocClientRunning, "log", "oldnew")
}

func TestRestartResumesFromCheckpoint(t *testing.T) {
	n := newTestNode(t)
	n.apply(cluster.AllocDesiredRun, `echo "from $RX_CHECKPOINT_STEP" >> log
echo '{"step": 7}' > local/rx_checkpoint.json
test -n "$RX_CHECKPOINT_STEP"`)
	n.wait(cluster.AllocClientComplete, "log", "from \nfrom 7\n")
}

func TestNoticeReachesSiblingsOfLeader(t *testing.T) {
	const script = "trap 'echo notice >> log; exit' HUP; trap ': > release' INT TERM; echo up >> log; " + untilReleased
	siblings := []string{"u", "v", "w", "x", "y", "z"}
	n := newTestNode(t)
	n.edit = func(g *cluster.TaskGroup) {
		g.Preempt.Signal = "SIGHUP"
		g.Tasks[0].Leader = true
		for _, name := range siblings {
			g.Tasks = append(g.Tasks, &cluster.Task{Name: name, Driver: driver.DriverRawExec, Config: g.Tasks[0].Config})
		}
	}
	n.apply(cluster.AllocDesiredRun, script)
	for _, name := range append(siblings, "t") {
		n.wait(cluster.AllocClientRunning, "../"+name+"/log", "up\n")
	}
	n.apply(cluster.AllocDesiredEvict, script)
	for _, name := range siblings {
		n.wait(cluster.AllocClientComplete, "../"+name+"/log", "up\nnotice\n")
	}
}

func TestLowDiskRefusesInterruptedDownload(t *testing.T) {
	requested := make(chan struct{}, 2)
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		requested <- struct{}{}
		<-r.Context().Done()
	}))
	t.Cleanup(server.Close)
	n := newTestNode(t)
	n.edit = func(g *cluster.TaskGroup) {
		g.Tasks[0].Artifacts = []*cluster.Artifact{{GetterSource: server.URL + "/file"}}
	}
	n.apply(cluster.AllocDesiredRun, "echo up > log")
	select {
	case <-requested:
	case <-time.After(time.Minute):
		t.Fatal("the download did not start")
	}
	n.stop()
	n.lowDisk = "no space"
	n.start()
	n.wait(cluster.AllocClientFailed, "log", "")
}

// TestRefusedTaskGetsNoHook sends a node tasks that no server should have placed there.
func TestRefusedTaskGetsNoHook(t *testing.T) {
	installing := &cluster.Workspace{Code: "folder/code@1", Python: "requirements.txt"}
	for _, c := range []struct {
		name, driver string
		workspace    *cluster.Workspace
		templates    []*cluster.Template
		want         string
	}{
		{"disabled driver", driver.DriverRawExec, installing, nil, "raw_exec is disabled on this node"},
		{"packages for a model", driver.DriverONNX, installing, nil, "the onnx driver installs no packages"},
		{"script in a model", driver.DriverONNX, nil, []*cluster.Template{{ChangeMode: "script"}}, "runs no commands"},
	} {
		t.Run(c.name, func(t *testing.T) {
			n := newTestNode(t)
			n.stop()
			n.noRawExec = true
			n.start()
			n.edit = func(g *cluster.TaskGroup) {
				g.Checkpoints = new(cluster.CheckpointPolicy)
				g.Workspace = c.workspace
				g.Tasks[0].Driver = c.driver
				g.Tasks[0].Templates = c.templates
			}
			n.apply(cluster.AllocDesiredRun, "echo up > log")
			n.wait(cluster.AllocClientFailed, "log", "")

			events, err := json.Marshal(n.status.Load().TaskStates)
			rxtest.Must(t, err)
			if !strings.Contains(string(events), c.want) {
				t.Errorf("got the events %s, want %q", events, c.want)
			}
			if _, err := os.Stat(n.path("")); !errors.Is(err, fs.ErrNotExist) {
				t.Errorf("the task has a directory (%v), want none", err)
			}
		})
	}
}

func TestProgress(t *testing.T) {
	for name, tc := range map[string]struct {
		command string
		want    *cluster.Progress
	}{
		"all numbers":  {"echo 3 10 1 >", &cluster.Progress{Done: 3, Total: 10, Failed: 1}},
		"only done":    {"echo 3 >", &cluster.Progress{Done: 3}},
		"no work":      {"echo 0 0 0 >", &cluster.Progress{}},
		"half written": {"printf '3 1' >", nil},
		"negative":     {"echo -3 >", nil},
		"fraction":     {"echo 0.5 >", nil},
		"too long":     {"printf '%100s\\n' 3 >", nil},
		"link":         {"echo 3 > local/other; ln -s other", nil},
		"pipe":         {"mkfifo", nil},
	} {
		t.Run(name, func(t *testing.T) {
			n := newTestNode(t)
			n.apply(cluster.AllocDesiredRun, tc.command+` "$RX_PROGRESS_FILE" && echo yes > done`)
			n.wait(cluster.AllocClientComplete, "done", "yes\n")
			if got := n.status.Load().Progress; !reflect.DeepEqual(got, tc.want) {
				t.Errorf("got %+v, want %+v", got, tc.want)
			}
		})
	}
}
