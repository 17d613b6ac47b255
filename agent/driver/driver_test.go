package driver

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// node is a test fixture with a set of drivers. Their artifact cache fetches from the node.models map.
type node struct {
	*Drivers
	models map[string][]byte // by digest
	fetch  func(d blob.Digest, offset int64) (io.ReadCloser, error)
}

func newNode(t testing.TB) *node {
	t.Helper()
	dir := t.TempDir()
	cache, err := blob.OpenCache(dir, 1<<20, slog.New(slog.DiscardHandler), nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { cache.Close() })
	exe, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	n := &node{models: map[string][]byte{}}
	n.Drivers = NewDrivers(t.Context(), Options{
		RawExec: true, CgroupParent: testCgroup, Executable: exe, ORTLibrary: exe,
		WorkerEnv: []string{"VK_ICD_FILENAMES=/x", "TEST_CACHE=" + dir},
		CoreMHz:   60, Cache: cache, Unisolated: rxtest.ByTier(true, false, false),
		Fetch: func(_ context.Context, d blob.Digest, offset int64) (io.ReadCloser, error) {
			if n.fetch != nil {
				return n.fetch(d, offset)
			}
			return io.NopCloser(bytes.NewReader(n.models[d.String()][offset:])), nil
		},
	})
	return n
}

// model makes a model available for fetching and returns a reference to it.
func (n *node) model(content string) *cluster.ModelRef {
	d := blob.Sum([]byte(content)).String()
	n.models[d] = []byte(content)
	return &cluster.ModelRef{Name: "m", Version: 7, Digest: d, Size: int64(len(content))}
}

// ensemble is like node.model, but creates an ensemble whose only step includes a dictionary file.
func (n *node) ensemble(config string) *cluster.ModelRef {
	file := func(path, content string) cluster.ModelFile {
		ref := n.model(content)
		return cluster.ModelFile{Path: path, Digest: ref.Digest, Size: ref.Size}
	}
	manifest := func(name string, m cluster.ModelManifest) *cluster.ModelRef {
		text, _ := json.Marshal(m)
		ref := n.model(string(text))
		ref.Name = name
		ref.Manifest = true
		return ref
	}
	step := manifest("step", cluster.ModelManifest{
		Files: []cluster.ModelFile{file("words.txt", "a b c"), file("1/model.onnx", "a step")},
	})
	return manifest("m", cluster.ModelManifest{
		Files: []cluster.ModelFile{file("config.pbtxt", config)}, Models: []*cluster.ModelRef{step},
	})
}

// stateRecorder records the states that a driver saves.
type stateRecorder struct {
	mu     sync.Mutex
	states []State
}

func (k *stateRecorder) save(s State) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	b, _ := json.Marshal(s) // as the agent does
	var copied State
	if err := json.Unmarshal(b, &copied); err != nil {
		return err
	}
	k.states = append(k.states, copied)
	return nil
}

func (k *stateRecorder) last() State { return k.states[len(k.states)-1] }

// config returns a Config for starting a task with the given driver config block.
func config(t testing.TB, spec *cluster.Task, block any, k *stateRecorder) *Config {
	t.Helper()
	raw, err := json.Marshal(block)
	if err != nil {
		t.Fatal(err)
	}
	spec.Config = raw
	if spec.Name == "" {
		spec.Name = "t"
	}
	e, dir := exampleEnv(t, spec)
	alloc := exampleAlloc(spec.Name)
	alloc.ID = filepath.Base(filepath.Dir(t.TempDir())) + strconv.FormatInt(time.Now().UnixNano(), 36)
	e.set("NOMAD_ALLOC_ID", alloc.ID)
	private := t.TempDir()
	return &Config{
		Alloc: alloc, Task: spec, Dir: dir, Env: e, Owner: ownerOf(spec), Group: allocUser(),
		Private: filepath.Join(private, spec.Name), StatusFile: filepath.Join(private, "status"), Save: k.save,
	}
}

func start(t *testing.T, n *node, driver string, c *Config) Handle {
	t.Helper()
	d, err := n.Get(driver)
	if err != nil {
		t.Fatal(err)
	}
	h, err := d.Start(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		h.Stop(context.Background(), syscall.SIGKILL, 0)
		h.Detach()
	})
	return h
}

func waitExit(t *testing.T, h Handle) Exit {
	t.Helper()
	select {
	case <-h.Done():
	case <-time.After(30 * time.Second):
		t.Fatal("timed out waiting for the task to exit")
	}
	return h.Exit()
}

func log(t *testing.T, c *Config, stream string) string {
	t.Helper()
	b, err := os.ReadFile(filepath.Join(c.Dir.Logs(), c.Task.Name+"."+stream+".0"))
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

func TestRawExec(t *testing.T) {
	n := newNode(t)
	k := &stateRecorder{}
	c := config(t, &cluster.Task{}, map[string]any{
		"command": "sh", "args": []string{
			"-c", `echo "$NOMAD_TASK_NAME $PWD ${NOMAD_PORT_http_api}"; echo oops >&2; exit 3`,
		},
	}, k)
	h := start(t, n, DriverRawExec, c)
	if exit := waitExit(t, h); exit.Code != 3 || exit.Signal != 0 {
		t.Errorf("unexpected exit %+v", exit)
	}
	if got, want := log(t, c, "stdout"), "t "+c.Dir.Root()+" 20123\n"; got != want {
		t.Errorf("stdout %q, want %q", got, want)
	}
	if got := log(t, c, "stderr"); got != "oops\n" {
		t.Errorf("unexpected stderr %q", got)
	}
	if err := h.Signal(syscall.SIGHUP); !errors.Is(err, os.ErrProcessDone) {
		t.Errorf("Signal after exit: got %v, want os.ErrProcessDone", err)
	}
	if len(k.states) != 2 || k.states[0].Identity.PID != 0 || k.last().Identity.PID == 0 {
		t.Errorf("got saved states %+v, want one without a PID and then one with a PID", k.states)
	}
}

func TestStartErrors(t *testing.T) {
	n := newNode(t)
	k := &stateRecorder{}
	n.opts.ORTLibrary = ""
	for _, c := range []struct {
		name, driver string
		task         cluster.Task
		block        map[string]any
		wantErr      string
	}{
		{"no command", DriverRawExec, cluster.Task{}, map[string]any{}, "command is missing"},
		{"no such program", DriverRawExec, cluster.Task{}, map[string]any{"command": "/no/such"}, "no such file"},
		{"unknown key", DriverRawExec, cluster.Task{}, map[string]any{"command": "true", "image": "x"}, "image"},
		{"no model", DriverONNX, cluster.Task{}, map[string]any{"port": "http-api"}, "no registered model"},
		{"no port", DriverONNX, cluster.Task{Model: n.model("x")}, map[string]any{"port": "grpc"}, `no port "grpc"`},
	} {
		t.Run(c.name, func(t *testing.T) {
			d, err := n.Get(c.driver)
			if err != nil {
				t.Fatal(err)
			}
			_, err = d.Start(t.Context(), config(t, &c.task, c.block, k))
			if err == nil || !strings.Contains(err.Error(), c.wantErr) {
				t.Errorf("error %v, want it to contain %q", err, c.wantErr)
			}
			if Transient(err) {
				t.Error("got a transient error for an invalid job")
			}
		})
	}
	n.opts.RawExec = false
	d, _ := n.Get(DriverRawExec)
	if info := d.Fingerprint(); info.Detected || !strings.Contains(info.HealthDescription, "disabled") {
		t.Errorf("raw_exec status = %+v, want disabled", info)
	}
	if _, err := d.Start(t.Context(), config(t, &cluster.Task{}, map[string]any{"command": "true"}, k)); err == nil {
		t.Error("a disabled driver started a task")
	}
	if _, err := n.Get("qemu"); err == nil || !strings.Contains(err.Error(), "qemu") {
		t.Errorf("unknown driver: got %v, want an error that names it", err)
	}
	d, _ = n.Get(DriverONNX)
	if info := d.Fingerprint(); info.Detected || info.HealthDescription == "" {
		t.Errorf("onnx status without a runtime = %+v, want undetected with a reason", info)
	}
}

func TestStopEscalates(t *testing.T) {
	n := newNode(t)
	k := &stateRecorder{}
	block := map[string]any{
		"command": "sh", "args": []string{"-c", `trap 'echo caught' TERM; echo up; while :; do sleep 0.05; done`},
	}
	c := config(t, &cluster.Task{}, block, k)
	h := start(t, n, DriverRawExec, c)
	rxtest.Await(t, "the task to be up", func() bool { return strings.Contains(log(t, c, "stdout"), "up") })
	if use, err := h.Usage(); err != nil || use.Processes == 0 || use.RSS == 0 {
		t.Errorf("unexpected usage %+v, %v", use, err)
	}
	if err := h.Stop(t.Context(), syscall.SIGTERM, 200*time.Millisecond); err != nil {
		t.Fatal(err)
	}
	if exit := h.Exit(); exit.Signal != int(syscall.SIGKILL) {
		t.Errorf("unexpected exit %+v", exit)
	}
	if got := log(t, c, "stdout"); !strings.Contains(got, "caught") {
		t.Errorf("the task did not get SIGTERM: %q", got)
	}
}

func TestRecover(t *testing.T) {
	n := newNode(t)
	d, _ := n.Get(DriverRawExec)
	sleeper := func(script string) map[string]any {
		return map[string]any{"command": "sh", "args": []string{"-c", script}}
	}
	t.Run("running", func(t *testing.T) {
		k := &stateRecorder{}
		h := start(t, n, DriverRawExec,
			config(t, &cluster.Task{}, sleeper("read x < /dev/null; sleep 600 & wait; exit 4"), k))
		h.Detach()
		recovered, err := d.Recover(t.Context(), k.last())
		if err != nil {
			t.Fatal(err)
		}
		defer recovered.Detach()
		if err := recovered.Stop(t.Context(), syscall.SIGKILL, 0); err != nil {
			t.Fatal(err)
		}
		if exit := waitExit(t, recovered); exit.Signal != 9 {
			t.Errorf("unexpected exit %+v", exit)
		}
	})
	t.Run("already exited", func(t *testing.T) {
		k := &stateRecorder{}
		h := start(t, n, DriverRawExec, config(t, &cluster.Task{}, sleeper("exit 5"), k))
		waitExit(t, h)
		recovered, err := d.Recover(t.Context(), k.last())
		if err != nil {
			t.Fatal(err)
		}
		defer recovered.Detach()
		if exit := waitExit(t, recovered); exit.Code != 5 {
			t.Errorf("unexpected exit %+v", exit)
		}
		if _, err := recovered.Usage(); !errors.Is(err, os.ErrProcessDone) {
			t.Errorf("Usage after exit: got %v, want os.ErrProcessDone", err)
		}
	})
	t.Run("running, identity not saved", func(t *testing.T) {
		k := &stateRecorder{}
		start(t, n, DriverRawExec, config(t, &cluster.Task{}, sleeper("sleep 600 & wait"), k))
		want := k.last().Identity
		recovered, err := d.Recover(t.Context(), k.states[0])
		if err != nil {
			t.Fatal(err)
		}
		defer recovered.Detach()
		if got := recovered.State().Identity; got != want {
			t.Errorf("found %+v, want %+v", got, want)
		}
		if err := recovered.Stop(t.Context(), syscall.SIGKILL, 0); err != nil {
			t.Error(err)
		}
	})
	t.Run("exited, identity not saved", func(t *testing.T) {
		k := &stateRecorder{}
		h := start(t, n, DriverRawExec, config(t, &cluster.Task{}, sleeper("exit 6"), k))
		waitExit(t, h)
		recovered, err := d.Recover(t.Context(), k.states[0])
		if err != nil {
			t.Fatal(err)
		}
		defer recovered.Detach()
		if exit := waitExit(t, recovered); exit.Code != 6 {
			t.Errorf("unexpected exit %+v", exit)
		}
	})
	t.Run("never started", func(t *testing.T) {
		s := State{
			Driver: DriverRawExec, AllocID: "no-such-alloc", Task: "t",
			Identity: proc.Identity{StatusFile: filepath.Join(t.TempDir(), "s")},
		}
		if _, err := d.Recover(t.Context(), s); !errors.Is(err, ErrNotStarted) {
			t.Errorf("got %v, want ErrNotStarted", err)
		}
	})
}

func TestSaveFailureLeavesNothingRunning(t *testing.T) {
	n := newNode(t)
	d, _ := n.Get(DriverRawExec)
	k := &stateRecorder{}
	c := config(t, &cluster.Task{}, map[string]any{"command": "sleep", "args": []string{"600"}}, k)
	calls := 0
	c.Save = func(s State) error {
		if calls++; calls == 2 {
			k.states = append(k.states, s)
			return errors.New("disk full")
		}
		return nil
	}
	_, err := d.Start(t.Context(), c)
	if err == nil || !Transient(err) || !strings.Contains(err.Error(), "disk full") {
		t.Fatalf("error %v", err)
	}
	if _, err := os.Stat("/proc/" + strconv.Itoa(k.last().Identity.TaskPID)); !os.IsNotExist(err) {
		t.Errorf("the task is still running: %v", err)
	}
}

func TestExecIsolates(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	n := newNode(t)
	k := &stateRecorder{}
	if !n.host.Isolation {
		t.Skip("this host cannot isolate: " + n.host.IsolateReason + " (run the tests as root)")
	}
	hidden := t.TempDir()
	shown := t.TempDir()
	for _, dir := range []string{hidden, shown} {
		if err := os.Chmod(dir, 0o777); err != nil {
			t.Fatal(err)
		}
	}
	n.opts.HostPaths = []string{shown, "/no/such/file"}
	script := `id -u; id -G; ls ` + hidden + ` 2>/dev/null || echo hidden; ls ` + shown + ` && (echo > ` + shown +
		`/x) 2>/dev/null || echo shown
		for d in $NOMAD_TASK_DIR $NOMAD_SECRETS_DIR $NOMAD_ALLOC_DIR $NOMAD_ALLOC_DIR/data $TMPDIR /local /secrets /alloc; do
			echo > $d/f || echo $d; done
		(mv $NOMAD_ALLOC_DIR/logs $NOMAD_ALLOC_DIR/mine || echo > $NOMAD_ALLOC_DIR/logs/t.stdout.0) 2>/dev/null ||
			echo logs kept
		rm -f $NOMAD_ALLOC_DIR/logs/t.stdout.0 2>/dev/null; echo > $NOMAD_ALLOC_DIR/logs/own.log || echo no own log
		cat $NOMAD_ALLOC_DIR/logs/t.stdout.0 >/dev/null && echo logs readable
		echo $HOME; pwd; echo $USER`
	spec := &cluster.Task{Driver: DriverExec}
	c := config(t, spec, map[string]any{"command": "sh", "args": []string{"-c", script}, "work_dir": "/local"}, k)
	h := start(t, n, DriverExec, c)
	if exit := waitExit(t, h); exit.Code != 0 {
		t.Errorf("unexpected exit %+v, stderr %q", exit, log(t, c, "stderr"))
	}
	want := "81234\n81234\nhidden\nshown\nlogs kept\nlogs readable\n" + c.Dir.Root() + "\n" + c.Dir.Local() + "\n\n"
	if got := log(t, c, "stdout"); got != want {
		t.Errorf("stdout %q, want %q; stderr %q", got, want, log(t, c, "stderr"))
	}
}

// TestUsersShareFiles checks that two tasks in an allocation can exchange files even if they run as different users.
func TestUsersShareFiles(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	n := newNode(t)
	k := &stateRecorder{}
	if !n.host.Isolation {
		t.Skip("this host cannot isolate: " + n.host.IsolateReason + " (run the tests as root)")
	}
	script := func(text string) map[string]any { return map[string]any{"command": "sh", "args": []string{"-c", text}} }
	c := config(t, &cluster.Task{Driver: DriverExec},
		script(`mkdir /alloc/data/in; echo work > /alloc/data/in/1; echo work > /alloc/data/new`), k)
	waitExit(t, start(t, n, DriverExec, c))
	other := *c
	other.Task = &cluster.Task{Name: "other", Driver: DriverExec}
	other.Task.Config, _ = json.Marshal(script(
		`cat /alloc/data/in/1; mv /alloc/data/new /alloc/data/done && cat /alloc/data/done && rm /alloc/data/done`))
	other.Dir = c.Dir.alloc.Task("other")
	other.Owner = Owner{1, 1}
	if err := other.Dir.Build(other.Owner); err != nil {
		t.Fatal(err)
	}
	waitExit(t, start(t, n, DriverExec, &other))
	if got := log(t, &other, "stdout"); got != "work\nwork\n" {
		t.Errorf("the other task printed %q, %q", got, log(t, &other, "stderr"))
	}
}

// TestExecStaysInItsDirectories checks that a task cannot reach other directories by setting work_dir or by replacing
// tmp with a symlink.
func TestExecStaysInItsDirectories(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	n := newNode(t)
	k := &stateRecorder{}
	if !n.host.Isolation {
		t.Skip("this host cannot isolate: " + n.host.IsolateReason + " (run the tests as root)")
	}
	other := config(t, &cluster.Task{Driver: DriverExec}, map[string]any{"command": "true"}, k)
	d, _ := n.Get(DriverExec)
	for dir, own := range map[string]bool{
		other.Dir.Root(): false, "/etc": false, "/usr/share": false, "/local/../../etc": false, "/tmp": true, "local": true,
	} {
		c := config(t, &cluster.Task{Driver: DriverExec}, map[string]any{"command": "pwd", "work_dir": dir}, k)
		h, err := d.Start(t.Context(), c)
		if !own {
			if err == nil {
				t.Errorf("work_dir %s: the task was started", dir)
				h.Detach()
			}
			continue
		}
		if err != nil {
			t.Fatal(err)
		}
		waitExit(t, h)
		h.Detach()
		if !filepath.IsAbs(dir) {
			dir = c.Dir.Local()
		}
		if got := log(t, c, "stdout"); got != dir+"\n" {
			t.Errorf("work_dir %s: the task started in %q", dir, got)
		}
	}
	for _, target := range []string{other.Dir.Root(), "/proc"} {
		c := config(t, &cluster.Task{Driver: DriverExec}, map[string]any{"command": "ls", "args": []string{"/tmp"}}, k)
		if err := errors.Join(os.Remove(c.Dir.Tmp()), os.Symlink(target, c.Dir.Tmp())); err != nil {
			t.Fatal(err)
		}
		if _, err := d.Start(t.Context(), c); err == nil || !strings.Contains(err.Error(), "links are not followed") {
			t.Errorf("tmp linked to %s: got %v, want a symlink error", target, err)
		}
	}
}

func TestOwner(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	n := newNode(t)
	n.opts.Users = IDRange{80000, 89999}
	n.opts.HostUsers = []string{"shop=daemon", "shop=root", "shop=0", "shop=80008", "shop=no-such-user", "bank=bin", "sys"}
	own := Owner{80007, 80007}
	for _, test := range []struct {
		driver, user string
		want         Owner
		wantErr      string
	}{
		{DriverExec, "", own, ""},
		{DriverExec, "nobody", own, ""},
		{DriverExec, "daemon", Owner{1, 1}, ""},
		{DriverExec, "bin", Owner{}, "--allow-user shop=bin"},
		{DriverJava, "sys", Owner{}, "--allow-user shop=sys"},
		{DriverExec, "unlisted-and-unknown", Owner{}, "--allow-user shop=unlisted-and-unknown"},
		{DriverExec, "root", Owner{}, "as root is not allowed"},
		{DriverExec, "0", Owner{}, "user"},
		{DriverExec, "1", Owner{}, "use the name of an account"},
		{DriverExec, "80008", Owner{}, "user"},
		{DriverExec, "no-such-user", Owner{}, "no-such-user"},
		{DriverRawExec, "", AgentUser, ""},
		{DriverRawExec, "daemon", Owner{1, 1}, ""},
		{DriverONNX, "daemon", Owner{}, "remove the user setting"},
	} {
		got, err := n.Owner("shop", &cluster.TaskGroup{}, &cluster.Task{Driver: test.driver, User: test.user}, own.UID)
		ok := err == nil && got == test.want
		if test.wantErr != "" {
			ok = err != nil && strings.Contains(err.Error(), test.wantErr)
		}
		if !ok {
			t.Errorf("%s as %q: %v, %v", test.driver, test.user, got, err)
		}
	}
}

func TestWorkersUseTheirGPU(t *testing.T) {
	got := gpuArgs([]*cluster.AllocatedDevice{{DeviceIDs: []string{"GPU-a"}, MiB: 4096}}, true)
	if want := []string{"-provider", "cuda", "-provider", "cpu", "-gpu-memory", "4294967296"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	got = gpuArgs([]*cluster.AllocatedDevice{
		{DeviceIDs: []string{"GPU-a", "GPU-b"}}, {DeviceIDs: []string{"GPU-c"}},
	}, false)
	if want := []string{"-provider", "cuda", "-gpus", "3"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// TestONNXEnsemble checks that a worker sees all files of an ensemble and that the driver can reattach to it.
func TestONNXEnsemble(t *testing.T) {
	n := newNode(t)
	k := &stateRecorder{}
	c := config(t, &cluster.Task{Driver: DriverONNX, Model: n.ensemble("a graph")},
		map[string]any{"model": "m", "port": "http-api"}, k)
	c.Alloc.AllocatedResources.Shared.Ports[0].Value = rxtest.FreePort(t)
	h := start(t, n, DriverONNX, c)
	files := queryWorker(t, h.State().Address).Files
	want := map[string]string{
		"m/7/manifest.json": "", "m/config.pbtxt": "a graph", "step/7/manifest.json": "", "step/words.txt": "a b c",
		"step/7/model.onnx": "a step",
	}
	for name, text := range want {
		if got, ok := files[name]; !ok || text != "" && got != text {
			t.Errorf("%s holds %q, want %q", name, got, text)
		}
	}
	if len(files) != len(want) {
		t.Errorf("got an unexpected number of model files (%d): %v", len(files), slices.Sorted(maps.Keys(files)))
	}
	h.Detach()
	d, _ := n.Get(DriverONNX)
	recovered, err := d.Recover(t.Context(), k.last())
	if err != nil {
		t.Fatal(err)
	}
	if err := recovered.Stop(t.Context(), syscall.SIGTERM, time.Second); err != nil {
		t.Fatal(err)
	}
	recovered.Detach()
}

func TestONNX(t *testing.T) {
	t.Run("new worker", func(t *testing.T) { testONNX(t, newNode(t), false) })
	t.Run("spare worker", func(t *testing.T) {
		n := newNode(t)
		n.opts.Spares = 1
		n.opts.SpareDir = filepath.Join(t.TempDir(), "spare")
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		wg.Go(func() { n.KeepSpares(ctx, slog.New(slog.DiscardHandler)) })
		defer wg.Wait()
		defer cancel()
		rxtest.Await(t, "a spare worker", func() bool {
			n.spares.mu.Lock()
			defer n.spares.mu.Unlock()
			return len(n.spares.idle) == 1
		})
		testONNX(t, n, true)
	})
}

// TestSpares checks that a spare worker is used only for compatible tasks. If a spare fails to start, the driver must
// try again when the next task starts.
func TestSpares(t *testing.T) {
	n := newNode(t)
	n.opts.Spares = 1
	n.opts.SpareDir = filepath.Join(t.TempDir(), "spare")
	program := n.opts.Executable
	n.opts.Executable = filepath.Join(t.TempDir(), "worker")
	ctx, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	logged := make(chan string, 10)
	wg.Go(func() { n.KeepSpares(ctx, slog.New(slog.NewTextHandler(lines(logged), nil))) })
	defer wg.Wait()
	defer cancel()
	if text := <-logged; !strings.Contains(text, "failed to start a spare worker") {
		t.Fatal(text)
	}
	if err := os.Symlink(program, n.opts.Executable); err != nil {
		t.Fatal(err)
	}
	idle := func() int {
		n.spares.mu.Lock()
		defer n.spares.mu.Unlock()
		return len(n.spares.idle)
	}
	run := func(cpus []int) {
		t.Helper()
		spec := proc.Spec{
			Path: n.opts.Executable, Args: []string{"worker"}, Dir: "/", StatusFile: filepath.Join(t.TempDir(), "status"),
			CPUs: cpus,
		}
		if n.host.Isolation {
			spec.Isolation = n.workerIsolation()
		}
		p, err := n.startWorker(spec)
		if err != nil {
			t.Fatal(err)
		}
		defer p.Detach()
		if _, err := p.Wait(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	run(nil)
	rxtest.Await(t, "a new spare to replace the one that failed", func() bool { return idle() == 1 })
	var mine unix.CPUSet
	if err := unix.SchedGetaffinity(0, &mine); err != nil {
		t.Fatal(err)
	}
	first := 0
	for !mine.IsSet(first) {
		first++
	}
	run([]int{first})
	if idle() != 1 {
		t.Error("an incompatible task consumed the spare")
	}
}

// lines is a writer that sends each write to a channel.
type lines chan<- string

func (l lines) Write(b []byte) (int, error) {
	l <- string(b)
	return len(b), nil
}

// workerReport is a fake worker's description of itself.
type workerReport struct {
	Args, Env    []string
	Spare        bool
	User         int
	Files        map[string]string // contents of the model directory, by name
	CacheEntries []string          // cache entries visible to the worker
}

func queryWorker(t *testing.T, address string) (about workerReport) {
	t.Helper()
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	rxtest.Await(t, "the worker", func() bool {
		resp, err := client.Get("http://" + address + "/self")
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		return json.NewDecoder(resp.Body).Decode(&about) == nil
	})
	return about
}

func testONNX(t *testing.T, n *node, spare bool) {
	k := &stateRecorder{}
	spec := &cluster.Task{Driver: DriverONNX, Model: n.model("a model"), Env: map[string]string{
		"LD_PRELOAD": "/evil.so", "RXVISION_ORT_LIBRARY": "/evil.so", "OTEL_EXPORTER_OTLP_ENDPOINT": "http://evil",
		"MINE": "evil", "RX_MINE": "1",
		"VK_ICD_FILENAMES": "/evil.json", "HOME": "/evil", "CUDA_INJECTION64_PATH": "/evil.so",
		"NVTX_INJECTION64_PATH": "/evil.so", "GCONV_PATH": "/evil",
	}}
	c := config(t, spec, map[string]any{
		"model": "m@production", "port": "serve", "threads": 2, "max_body_bytes": 200 << 20, "max_batch_size": 4,
	}, k)
	port := rxtest.FreePort(t)
	c.Alloc.AllocatedResources.Shared.Ports = []cluster.PortMapping{{Label: "serve", Value: port, HostIP: "127.0.0.1"}}
	var notices []string
	c.Notice = func(text string) { notices = append(notices, text) }
	h := start(t, n, DriverONNX, c)
	address := h.State().Address
	if want := "127.0.0.1:" + strconv.Itoa(port); address != want {
		t.Fatalf("address %q, want %q", address, want)
	}
	self := queryWorker(t, address)
	for flag, want := range map[string]string{
		"-model": "m", "-version": "7", "-listen": address, "-threads": "2", "-processors": "5",
		"-max-body-bytes": "209715200", "-model-config": `{"max_batch_size":4}`, "-provider": "",
	} {
		if got := flagValue(self.Args, flag); got != want {
			t.Errorf("%s %q, want %q", flag, got, want)
		}
	}
	if got := self.Files["model.onnx"]; got != "a model" || len(self.Files) != 1 {
		t.Errorf("got model files %v, want only model.onnx", self.Files)
	}
	if n.host.Isolation && (self.User != c.Owner.UID || len(self.CacheEntries) > 0) {
		t.Errorf("the worker runs as user %d and sees %v in the cache", self.User, self.CacheEntries)
	}
	for _, want := range []string{
		"ORT_DISABLE_TELEMETRY=1", "RXVISION_ORT_LIBRARY=" + n.opts.ORTLibrary, "VK_ICD_FILENAMES=/x", "RX_MINE=1",
		"CUDA_VISIBLE_DEVICES=-1",
	} {
		if !slices.Contains(self.Env, want) {
			t.Errorf("the worker's environment lacks %s", want)
		}
	}
	if i := slices.IndexFunc(self.Env, func(kv string) bool { return strings.Contains(kv, "evil") }); i >= 0 {
		t.Errorf("the job was able to set the forbidden variable %s", self.Env[i])
	}
	if len(notices) != 2 || !strings.Contains(notices[1], "MINE") {
		t.Errorf("got notices %q, want one for the fetch and one for ignored variables", notices)
	}
	if self.Spare != spare {
		t.Errorf("got Spare = %v, want %v", self.Spare, spare)
	}

	// The worker keeps serving while detached. Recover reattaches and pins its artifact.
	h.Detach()
	d, _ := n.Get(DriverONNX)
	recovered, err := d.Recover(t.Context(), k.last())
	if err != nil {
		t.Fatal(err)
	}
	if err := recovered.Stop(t.Context(), syscall.SIGTERM, time.Second); err != nil {
		t.Fatal(err)
	}
	recovered.Detach()
}

func TestONNXFetchIsRetried(t *testing.T) {
	n := newNode(t)
	k := &stateRecorder{}
	ref := n.model("a model that comes in pieces")
	content := n.models[ref.Digest]
	times := 0
	n.fetch = func(_ blob.Digest, offset int64) (io.ReadCloser, error) {
		if times++; times == 1 {
			return io.NopCloser(io.MultiReader(bytes.NewReader(content[:10]), broken{})), nil
		}
		if offset != 10 {
			t.Errorf("resumed at %d, want 10", offset)
		}
		return io.NopCloser(bytes.NewReader(content[offset:])), nil
	}
	c := config(t, &cluster.Task{Driver: DriverONNX, Model: ref}, map[string]any{"model": "m", "port": "http-api"}, k)
	c.Alloc.AllocatedResources.Shared.Ports[0].Value = rxtest.FreePort(t)
	start(t, n, DriverONNX, c)

	n.fetch = func(blob.Digest, int64) (io.ReadCloser, error) { return nil, errors.New("no server") }
	d, _ := n.Get(DriverONNX)
	c = config(t, &cluster.Task{Driver: DriverONNX, Model: n.model("another")},
		map[string]any{"model": "m", "port": "http-api"}, k)
	if _, err := d.Start(t.Context(), c); err == nil || !Transient(err) || !strings.Contains(err.Error(), "no server") {
		t.Errorf("error %v", err)
	}
}

type broken struct{}

func (broken) Read([]byte) (int, error) { return 0, errors.New("connection lost") }

func TestCheckModel(t *testing.T) {
	n := newNode(t)
	good := n.model("good")
	v, err := n.CheckModel(t.Context(), good)
	if err != nil {
		t.Fatal(err)
	}
	if v.Platform != "onnxruntime_onnx" || v.Digest != good.Digest ||
		v.Size != 4 || len(v.Inputs) != 1 ||
		v.Inputs[0].Name != "x" || v.Inputs[0].Datatype != "FP32" ||
		!slices.Equal(v.Inputs[0].Shape, []int64{-1, 4}) || v.Properties["labels"] != "a,b" {
		t.Errorf("got %+v", v)
	}
	graph := n.ensemble("a graph")
	if v, err := n.CheckModel(t.Context(), graph); err != nil || v.Digest != graph.Digest || len(v.Inputs) != 1 {
		t.Errorf("ensemble: got %+v, %v", v, err)
	}
	_, err = n.CheckModel(t.Context(), n.ensemble("refuse:no such step"))
	if cluster.CodeOf(err) != cluster.CodeInvalid || !strings.Contains(err.Error(), "no such step") {
		t.Errorf("invalid ensemble: got %v, want CodeInvalid for the missing step", err)
	}
	for content, want := range map[string]string{
		"refuse:the file is not an ONNX model": "the file is not an ONNX model",
		"flood":                                "more than",
		"garble":                               "not JSON",
	} {
		ref := n.model(content)
		_, err := n.CheckModel(t.Context(), ref)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: error %v, want it to contain %q", content, err, want)
		}
		if content != "garble" && cluster.CodeOf(err) != cluster.CodeInvalid {
			t.Errorf("%s: got code %s, want CodeInvalid", content, cluster.CodeOf(err))
		}
	}
}

// TestCheckModelIsIsolated checks that an untrusted model is loaded as the user "nobody", and that by default the
// check fails without isolation.
func TestCheckModelIsIsolated(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	n := newNode(t)
	if !n.host.Isolation {
		t.Skip("this host cannot isolate: " + n.host.IsolateReason + " (run the tests as root)")
	}
	neighbor := n.model("of another tenant")
	if _, release, err := n.Drivers.fetchModel(t.Context(), neighbor, ""); err != nil {
		t.Fatal(err)
	} else {
		defer release()
	}
	for _, ref := range []*cluster.ModelRef{n.model("who"), n.ensemble("who")} {
		if _, err := n.CheckModel(t.Context(), ref); err == nil || !strings.Contains(err.Error(), "uid 65534, cache []") {
			t.Errorf("got %v, want uid 65534 and no visible cache entries", err)
		}
	}
	n.host.Isolation = false
	n.host.IsolateReason = "no namespaces"
	_, err := n.CheckModel(t.Context(), neighbor)
	if cluster.CodeOf(err) != cluster.CodeUnavailable || !strings.Contains(err.Error(), "no namespaces") {
		t.Errorf("without isolation: %v", err)
	}
	info := n.byName[DriverONNX].Fingerprint()
	if info.Detected || !strings.Contains(info.HealthDescription, "no namespaces") {
		t.Errorf("driver status without isolation = %+v, want it to explain why", info)
	}
	n.opts.Unisolated = true
	_, err = n.CheckModel(t.Context(), n.model("who"))
	if err == nil || !strings.Contains(err.Error(), fmt.Sprint("uid ", os.Getuid())) {
		t.Errorf("with Unisolated set: got %v, want the agent's uid", err)
	}
}

func TestFingerprints(t *testing.T) {
	n := newNode(t)
	infos, attrs := n.Fingerprints()
	for _, name := range []string{DriverRawExec, DriverExec, DriverONNX} {
		info := infos[name]
		if info == nil || info.HealthDescription == "" {
			t.Errorf("%s: %+v", name, info)
			continue
		}
		if info.Detected != (attrs["driver."+name] == "1") {
			t.Errorf("%s: detected %v, attributes %v", name, info.Detected, attrs)
		}
	}
	for _, name := range []string{"rx.reattach", "rx.limits", "rx.isolation"} {
		if v := attrs[name]; v != "true" && (v != "false" || attrs[name+".reason"] == "") {
			t.Errorf("%s is %q, reason %q", name, v, attrs[name+".reason"])
		}
	}
}

// BenchmarkExecStart measures the time from calling Start until an isolated task's program is running.
func BenchmarkExecStart(b *testing.B) {
	n := newNode(b)
	if !n.host.Isolation {
		b.Skip("this host cannot isolate: " + n.host.IsolateReason)
	}
	d, _ := n.Get(DriverExec)
	for b.Loop() {
		b.StopTimer()
		c := config(b, &cluster.Task{Driver: DriverExec}, map[string]any{"command": "sleep", "args": []string{"600"}},
			&stateRecorder{})
		b.StartTimer()
		h, err := d.Start(b.Context(), c)
		b.StopTimer()
		if err != nil {
			b.Fatal(err)
		}
		if err := h.Stop(b.Context(), syscall.SIGKILL, 0); err != nil {
			b.Fatal(err)
		}
		h.Detach()
		b.StartTimer()
	}
}
