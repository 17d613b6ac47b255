package agent

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/agent/runner"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// logBuffer collects log output. It is safe for concurrent use.
type logBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.Write(p)
}

func (l *logBuffer) count(text string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.b.String(), text)
}

func testConfig(t *testing.T, s *fleetServer) Config {
	t.Helper()
	exe, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	return Config{
		DataDir: t.TempDir(), Servers: []string{s.address}, HTTPAddr: "127.0.0.1:0", Name: "here", RawExec: true,
		Cgroup: testCgroup, Executable: exe, ORTLibrary: exe, GPUs: gpu.None{}, Version: "test",
		Unisolated:       mayRunUnisolated,
		ArtifactNetworks: []string{"*=127.0.0.0/8"},
	}
}

// testAgent is an agent that runs in the test process.
type testAgent struct {
	*Agent
	log  *logBuffer
	stop func()
}

func startAgent(t *testing.T, cfg Config) *testAgent {
	t.Helper()
	out := &logBuffer{}
	cfg.Log = slog.New(slog.NewTextHandler(out, nil))
	a, err := New(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- a.Run(ctx) }()
	stop := sync.OnceFunc(func() {
		cancel()
		select {
		case err := <-ended:
			if err != nil {
				t.Errorf("agent: %v", err)
			}
		case <-time.After(testTimeout):
			t.Error("the agent did not stop")
		}
	})
	t.Cleanup(func() {
		stop()
		if t.Failed() {
			t.Log(out.b.String())
		}
	})
	return &testAgent{a, out, stop}
}

// stopTasksOnCleanup stops all of the agent's tasks when the test finishes.
func stopTasksOnCleanup(t *testing.T, s *fleetServer, a *testAgent) {
	t.Cleanup(func() {
		s.wait(t, "the agent to connect for cleanup", func() bool { return s.out != nil })
		s.change(func() {
			clear(s.allocs)
			s.out <- s.desired(true)
		})
		rxtest.Await(t, "all tasks to stop", func() bool {
			return len(a.allocs.All()) == 0
		})
	})
}

const allocID = "0f43382e-67e5-efac-7b92-e754dc4a5431"

func shell(name, script string) *cluster.Task {
	config, _ := json.Marshal(map[string]any{"command": "sh", "args": []string{"-c", script}})
	return &cluster.Task{
		Name: name, Driver: "raw_exec", Config: config, KillTimeout: 10 * time.Second,
		LogConfig: &cluster.LogConfig{MaxFiles: 3, MaxFileSizeMB: 1},
	}
}

func onnxTask(name string, ref *cluster.ModelRef) *cluster.Task {
	return &cluster.Task{
		Name: name, Driver: "onnx", Config: json.RawMessage(`{"model":"m"}`), KillTimeout: 10 * time.Second, Model: ref,
		LogConfig: &cluster.LogConfig{MaxFiles: 3, MaxFileSizeMB: 1},
	}
}

// service returns a service job with one group, and an allocation of that job.
func service(t *testing.T, tasks ...*cluster.Task) (*cluster.Job, *cluster.Allocation) {
	t.Helper()
	j := &cluster.Job{
		ID: "web", Name: "web", Namespace: "default", Type: cluster.JobTypeService,
		TaskGroups: []*cluster.TaskGroup{{
			Name: "g", Count: 1, Tasks: tasks,
			RestartPolicy: &cluster.RestartPolicy{Attempts: 0, Interval: time.Hour, Mode: "fail"},
		}},
	}
	a := &cluster.Allocation{
		ID: allocID, Namespace: "default", Name: "web.g[0]", JobID: "web", TaskGroup: "g", NodeID: "n", Epoch: 10,
		DesiredStatus: cluster.AllocDesiredRun, ClientStatus: cluster.AllocClientPending,
		AllocatedResources: &cluster.AllocatedResources{
			Tasks: map[string]*cluster.AllocatedTaskResources{},
			Shared: cluster.AllocatedSharedResources{Ports: []cluster.PortMapping{
				{Label: "http", Value: rxtest.FreePort(t), HostIP: "127.0.0.1"},
			}},
		},
	}
	for _, x := range tasks {
		a.AllocatedResources.Tasks[x.Name] = &cluster.AllocatedTaskResources{
			Cpu: cluster.AllocatedCPU{CpuShares: 100}, Memory: cluster.AllocatedMemory{MemoryMB: 256},
		}
	}
	return j, a
}

func hasEvent(a *cluster.Allocation, task, kind, text string) bool {
	if a == nil || a.TaskStates[task] == nil {
		return false
	}
	for _, e := range a.TaskStates[task].Events {
		if e.Type == kind && strings.Contains(e.DisplayMessage, text) {
			return true
		}
	}
	return false
}

func eventTypes(a *cluster.Allocation, task string) string {
	var all []string
	for _, e := range a.TaskStates[task].Events {
		all = append(all, e.Type)
	}
	return strings.Join(all, ", ")
}

func TestTaskLifecycle(t *testing.T) {
	s := newFleetServer(t)
	a := startAgent(t, testConfig(t, s))
	stopTasksOnCleanup(t, s, a)
	j, alloc := service(t, shell("t",
		`trap 'echo bye; exit 0' INT; echo "hello from $NOMAD_ALLOC_ID"; while :; do sleep 0.05; done`))
	s.run(j, alloc)
	got := s.waitStatus(t, allocID, cluster.AllocClientRunning)
	if got.ClientDescription != "Tasks are running" || got.Epoch != 10 || got.TaskStates["t"].StartedAt == 0 {
		t.Errorf("unexpected status of a running allocation: %+v", got)
	}
	waitLog(t, s, "t", "hello from "+allocID+"\n")

	s.stopAlloc(allocID)
	got = s.waitStatus(t, allocID, cluster.AllocClientComplete)
	if want := "Received, Task Setup, Started, Killing, Terminated, Killed"; eventTypes(got, "t") != want {
		t.Errorf("events %s, want %s", eventTypes(got, "t"), want)
	}
	for kind, text := range map[string]string{
		"Received": "Task received by client", "Task Setup": "Building Task Directory", "Started": "Task started by client",
		"Killing": "Sent interrupt. Waiting 10s before force killing", "Terminated": "Exit Code: 0",
		"Killed": "Task successfully killed",
	} {
		if !hasEvent(got, "t", kind, text) {
			t.Errorf("no event %s: %s", kind, text)
		}
	}
	if st := got.TaskStates["t"]; st.State != "dead" || st.Failed ||
		st.FinishedAt == 0 || got.ClientDescription != "All tasks have completed" {
		t.Errorf("after the stop: state %+v, description %q", st, got.ClientDescription)
	}

	dir := filepath.Join(a.cfg.DataDir, "alloc", allocID)
	if _, err := os.Stat(dir); err != nil {
		t.Errorf("the directory of a finished allocation was not kept: %v", err)
	}
	s.updateDesired(func() { delete(s.allocs, allocID) }, allocID)
	rxtest.Await(t, "the allocation to be forgotten", func() bool { return a.allocs.Get(allocID) == nil })
	if _, err := os.Stat(dir); !os.IsNotExist(err) {
		t.Errorf("the directory of a forgotten allocation was not removed: %v", err)
	}
}

func logsCall(task string, follow bool) *pb.Call {
	return &pb.Call{
		Request: &pb.Call_Logs{
			Logs: &pb.LogsRequest{AllocId: allocID, Task: task, Type: "stdout", Follow: follow, Origin: "start"},
		},
	}
}

// waitLog waits until a task has written want and the agent has reported the task's first start. These happen in either
// order, and the agent neither signals nor measures a task until it has recorded the start.
func waitLog(t *testing.T, s *fleetServer, task, want string) {
	t.Helper()
	var got []byte
	rxtest.Await(t, fmt.Sprintf("log %q", want), func() bool {
		got, _, _ = s.request(t, logsCall(task, false))
		return string(got) == want
	})
	s.wait(t, "the start of task "+task, func() bool {
		a := s.reported[allocID]
		return a != nil && a.TaskStates[task] != nil && a.TaskStates[task].StartedAt != 0
	})
}

func TestRestartPolicyOnRealProcesses(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, shell("t", "exit 3"))
	j.TaskGroups[0].RestartPolicy = &cluster.RestartPolicy{
		Attempts: 2, Interval: time.Hour, Delay: time.Millisecond, Mode: "fail",
	}
	s.run(j, alloc)
	got := s.waitStatus(t, allocID, cluster.AllocClientFailed)
	st := got.TaskStates["t"]
	if st.Restarts != 2 || !st.Failed ||
		got.ClientDescription != "Failed tasks" || st.LastRestart == 0 {
		t.Errorf("unexpected task state %+v or description %q", st, got.ClientDescription)
	}
	for kind, text := range map[string]string{
		"Terminated": "Exit Code: 3", "Restarting": "Task restarting in ",
		"Not Restarting": `Exceeded allowed attempts 2 in interval 1h0m0s and mode is "fail"`,
	} {
		if !hasEvent(got, "t", kind, text) {
			t.Errorf("no event %s: %s in %s", kind, text, eventTypes(got, "t"))
		}
	}
	for _, e := range st.Events {
		if e.Type == "Terminated" && (e.ExitCode != 3 || e.Details["exit_code"] != "3") {
			t.Errorf("got exit event %+v, want exit code 3", e)
		}
	}
}

func TestBatchCompletes(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, shell("t", "echo done"))
	j.Type = cluster.JobTypeBatch
	j.TaskGroups[0].RestartPolicy.Attempts = 3
	s.run(j, alloc)
	got := s.waitStatus(t, allocID, cluster.AllocClientComplete)
	if st := got.TaskStates["t"]; st.Restarts != 0 || st.Failed {
		t.Errorf("unexpected state %+v", st)
	}
}

func TestSiblingsAndLeader(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, shell("bad", "sleep 0.2; exit 1"), shell("good", "exec sleep 600"))
	s.run(j, alloc)
	got := s.waitStatus(t, allocID, cluster.AllocClientFailed)
	if !hasEvent(got, "good", "Sibling Task Failed", `Task's sibling "bad" failed`) || got.TaskStates["good"].Failed ||
		!got.TaskStates["bad"].Failed {
		t.Errorf("after a sibling failed: unexpected events %s or state %+v",
			eventTypes(got, "good"), got.TaskStates["good"])
	}

	lead := shell("lead", "sleep 0.2")
	lead.Leader = true
	j, alloc = service(t, lead, shell("side", "exec sleep 600"))
	j.Type = cluster.JobTypeBatch
	j.ID = "b"
	alloc.JobID = "b"
	alloc.ID = "11111111-67e5-efac-7b92-e754dc4a5431"
	s.run(j, alloc)
	got = s.waitStatus(t, alloc.ID, cluster.AllocClientComplete)
	if !hasEvent(got, "side", "Leader Task Dead", "Leader Task in Group dead") {
		t.Errorf("got events %s, want Leader Task Dead", eventTypes(got, "side"))
	}
}

func TestSetupFailures(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	web := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "artifact")
	}))
	defer web.Close()
	zeros := strings.Repeat("0", 64)
	for i, c := range []struct {
		name, kind, text string
		change           func(x *cluster.Task)
	}{
		{
			"no such program", "Driver Failure", "/no/such", func(x *cluster.Task) {
				x.Config = json.RawMessage(`{"command":"/no/such"}`)
			},
		},
		{
			"no such driver", "Driver Failure", `driver "qemu" is not available on this node`,
			func(x *cluster.Task) { x.Driver = "qemu" },
		},
		{"template", "Setup Failure", `function "nope" not defined`, func(x *cluster.Task) {
			x.Templates = []*cluster.Template{{EmbeddedTmpl: `{{ nope "a" }}`, DestPath: "local/x"}}
		}},
		{"checksum", "Failed Artifact Download", "expected " + zeros + ", got ", func(x *cluster.Task) {
			x.Artifacts = []*cluster.Artifact{
				{GetterSource: web.URL + "/a", GetterOptions: map[string]string{"checksum": "sha256:" + zeros}},
			}
		}},
	} {
		x := shell("t", "exec sleep 600")
		c.change(x)
		j, alloc := service(t, x)
		alloc.ID = fmt.Sprintf("%08d-67e5-efac-7b92-e754dc4a5431", i)
		j.ID = c.name
		alloc.JobID = c.name
		s.run(j, alloc)
		if got := s.waitStatus(t, alloc.ID, cluster.AllocClientFailed); !hasEvent(got, "t", c.kind, c.text) {
			t.Errorf("%s: no event %s: %s among %+v",
				c.name, c.kind, c.text, got.TaskStates["t"].Events[len(got.TaskStates["t"].Events)-1])
		}
	}
}

func TestRestartAndSignalCalls(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, shell("t", `trap 'echo hup' HUP; trap 'exit 0' INT; echo up; while :; do sleep 0.05; done`))
	s.run(j, alloc)
	waitLog(t, s, "t", "up\n")
	signal := func(name string) error {
		_, _, err := s.request(t, &pb.Call{
			Request: &pb.Call_Signal{Signal: &pb.SignalRequest{AllocId: allocID, Signal: name}},
		})
		return err
	}
	if err := signal("SIGHUP"); err != nil {
		t.Fatal(err)
	}
	waitLog(t, s, "t", "up\nhup\n")
	s.waitEvent(t, allocID, "t", "Signaling", "Task being sent a signal")
	if err := signal("SIGNOPE"); cluster.CodeOf(err) != cluster.CodeInvalid {
		t.Errorf("unknown signal: got %v, want CodeInvalid", err)
	}
	restart := func(task string) error {
		_, _, err := s.request(t, &pb.Call{
			Request: &pb.Call_Restart{Restart: &pb.RestartRequest{AllocId: allocID, Task: task}},
		})
		return err
	}
	if err := restart("nosuch"); cluster.CodeOf(err) != cluster.CodeNotFound {
		t.Errorf("unknown task: got %v, want CodeNotFound", err)
	}
	if err := restart(""); err != nil {
		t.Fatal(err)
	}
	waitLog(t, s, "t", "up\nhup\nup\n")
	got := s.waitEvent(t, allocID, "t", "Restart Signaled", "User requested running tasks to restart")
	if st := got.TaskStates["t"]; st.Failed {
		t.Errorf("unexpected state %+v", st)
	}
	s.stopAlloc(allocID)
	s.waitStatus(t, allocID, cluster.AllocClientComplete)
	if err := restart(""); err == nil || err.Error() != "Task not running" {
		t.Errorf("restarting a finished task: got %v, want Task not running", err)
	}
	if err := signal("SIGHUP"); err == nil || err.Error() != "Task not running" {
		t.Errorf("signaling a finished task: got %v, want Task not running", err)
	}
}

// waitHealth waits until an allocation's deployment health is reported, and checks that it equals want.
func (s *fleetServer) waitHealth(t *testing.T, id string, want bool) *cluster.Allocation {
	t.Helper()
	var got *cluster.Allocation
	s.wait(t, fmt.Sprintf("health %v", want), func() bool {
		got = s.reported[id]
		return got != nil && got.DeploymentStatus != nil && got.DeploymentStatus.Healthy != nil
	})
	if *got.DeploymentStatus.Healthy != want {
		t.Fatalf("healthy is %v, want %v", !want, want)
	}
	return got
}

func TestDeploymentHealth(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	update := &cluster.UpdateStrategy{
		HealthCheck: "task_states", MinHealthyTime: 50 * time.Millisecond, HealthyDeadline: time.Hour,
	}
	deploy := func(id string, x *cluster.Task) {
		j, alloc := service(t, x)
		j.ID = id
		alloc.JobID = id
		alloc.ID = id
		alloc.DeploymentID = "d-" + id
		j.TaskGroups[0].Update = update
		s.run(j, alloc)
	}
	deploy("runs", shell("t", "exec sleep 600"))
	s.waitHealth(t, "runs", true)
	quick := update
	// Use a long MinHealthyTime, because a busy machine may be slow to notice the exit.
	update = &cluster.UpdateStrategy{HealthCheck: "task_states", MinHealthyTime: time.Minute, HealthyDeadline: time.Hour}
	deploy("fails", shell("t", "exit 1"))
	got := s.waitHealth(t, "fails", false)
	update = quick
	s.waitEvent(t, "fails", "t", "Alloc Unhealthy", "Unhealthy because of failed task")
	if got.DeploymentStatus.Timestamp == 0 {
		t.Error("the health status has no timestamp")
	}
	deploy("ready", onnxTask("t", s.model("fine")))
	if got := s.waitHealth(t, "ready", true); got.Serving == nil || !got.Serving.Ready {
		t.Errorf("healthy without a ready model: %+v", got.Serving)
	}
	update = &cluster.UpdateStrategy{MinHealthyTime: 50 * time.Millisecond, HealthyDeadline: 300 * time.Millisecond}
	deploy("never", onnxTask("t", s.model("never")))
	s.waitHealth(t, "never", false)
	// Match only the suffix, because on a busy machine the task may not have started by the deadline.
	s.waitEvent(t, "never", "t", "Alloc Unhealthy", "for min_healthy_time of 50ms by deadline")

	// The next deployment keeps the allocation and reevaluates its health.
	s.edit("runs", func(a *cluster.Allocation) {
		a.DeploymentID = "d-2"
		a.DeploymentStatus = nil
	})
	s.mu.Lock()
	first := s.reported["runs"].DeploymentStatus.Timestamp
	s.mu.Unlock()
	s.wait(t, "the second health report", func() bool {
		ds := s.reported["runs"].DeploymentStatus
		return ds != nil && *ds.Healthy && ds.Timestamp > first
	})
}

// post sends a POST request to an allocation's fake worker.
func post(t *testing.T, alloc *cluster.Allocation, path string) {
	t.Helper()
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := client.Post("http://"+address(alloc)+path, "", nil)
	if err != nil && path != "/crash" {
		t.Fatal(err)
	}
	if err == nil {
		resp.Body.Close()
	}
}

func address(alloc *cluster.Allocation) string {
	return net.JoinHostPort("127.0.0.1", strconv.Itoa(alloc.AllocatedResources.Shared.Ports[0].Value))
}

func TestServing(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, onnxTask("m", s.model("a model")))
	j.TaskGroups[0].RestartPolicy = &cluster.RestartPolicy{
		Attempts: 3, Interval: time.Hour, Delay: time.Millisecond, Mode: "fail",
	}
	s.run(j, alloc)
	ready := func(want bool) func() bool {
		return func() bool {
			a := s.reported[allocID]
			return a != nil && a.Serving != nil && a.Serving.Ready == want
		}
	}
	s.wait(t, "a ready model", ready(true))
	want := cluster.Serving{Task: "m", Model: "m", Version: 3, Address: address(alloc), Ready: true}
	if got := s.alloc(allocID).Serving; *got != want {
		t.Errorf("serving %+v, want %+v", *got, want)
	}
	s.waitEvent(t, allocID, "m", "Driver", "Model m version 3 is ready at "+address(alloc))

	post(t, alloc, "/unready")
	s.wait(t, "a model that is not ready", ready(false))
	post(t, alloc, "/ready")
	s.wait(t, "a ready model again", ready(true))

	// A worker crash affects only that worker.
	post(t, alloc, "/crash")
	s.waitEvent(t, allocID, "m", "Terminated", "worker terminated by signal 11 (segmentation fault)")
	s.wait(t, "a ready model after the crash", func() bool {
		a := s.reported[allocID]
		return a.TaskStates["m"].Restarts == 1 && a.Serving != nil && a.Serving.Ready
	})

	s.stopAlloc(allocID)
	got := s.waitStatus(t, allocID, cluster.AllocClientComplete)
	if got.Serving != nil {
		t.Errorf("a finished allocation still has endpoint %+v", got.Serving)
	}
	if !hasEvent(got, "m", "Killing", "Sent SIGTERM") {
		t.Errorf("unexpected events %s", eventTypes(got, "m"))
	}
}

// TestStatusResentAfterRestore rolls the servers back to before the model was ready. The agent must resend the status
// that they had already acknowledged.
func TestStatusResentAfterRestore(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, onnxTask("m", s.model("a model")))
	alloc.DeploymentID = "d"
	j.TaskGroups[0].Update = &cluster.UpdateStrategy{
		HealthCheck: "task_states", MinHealthyTime: time.Millisecond, HealthyDeadline: time.Hour,
	}
	s.run(j, alloc)
	reportedHealthy := func() bool {
		a := s.reported[allocID]
		ready := a != nil && a.Serving != nil && a.Serving.Ready
		return ready && a.DeploymentStatus != nil
	}
	s.wait(t, "a healthy model", reportedHealthy)
	s.change(func() { delete(s.reported, allocID) })
	s.edit(allocID, func(a *cluster.Allocation) {
		a.ClientStatus = cluster.AllocClientRunning
		a.Serving = &cluster.Serving{Task: "m", Model: "m", Version: 3, Address: address(alloc)}
	})
	s.wait(t, "a healthy model once more", reportedHealthy)
}

func TestModelCrashesOnStartup(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, onnxTask("m", s.model("crash")))
	s.run(j, alloc)
	got := s.waitStatus(t, allocID, cluster.AllocClientFailed)
	if !hasEvent(got, "m", "Terminated",
		"Exit Code: 139, Signal: 11, Exit Message: \"worker terminated by signal 11 (segmentation fault)\"") {
		t.Errorf("unexpected events %+v", got.TaskStates["m"].Events)
	}
}

func TestMemoryLimit(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	s := newFleetServer(t)
	a := startAgent(t, testConfig(t, s))
	stopTasksOnCleanup(t, s, a)
	if why := a.node.Record().Attributes["rx.limits.reason"]; why != "" {
		t.Skip("resource limits are unavailable; run as root on a host with unified cgroups: " + why)
	}
	j, alloc := service(t, shell("t", "dd if=/dev/zero of=/dev/null bs=600M count=1"))
	s.run(j, alloc)
	got := s.waitStatus(t, allocID, cluster.AllocClientFailed)
	if !hasEvent(got, "t", "Terminated", `Exit Message: "task was killed for exceeding its memory limit"`) {
		t.Errorf("unexpected events %+v", got.TaskStates["t"].Events)
	}
}

func TestCheckModelCall(t *testing.T) {
	s := newFleetServer(t)
	startAgent(t, testConfig(t, s))
	s.wait(t, "the node", func() bool { return s.out != nil })
	check := func(ref *cluster.ModelRef) ([]byte, error) {
		b, _, err := s.request(t, &pb.Call{
			Request: &pb.Call_CheckModel{CheckModel: &pb.CheckModelRequest{Digest: ref.Digest, Size: ref.Size}},
		})
		return b, err
	}
	b, err := check(s.model("good"))
	if err != nil {
		t.Fatal(err)
	}
	v := new(cluster.ModelVersion)
	if err := cluster.Unmarshal(b, v); err != nil || v.Platform != "onnxruntime_onnx" || v.Inputs[0].Name != "x" {
		t.Errorf("%+v, %v", v, err)
	}
	_, err = check(s.model("refuse:the file is cut short"))
	if err == nil || err.Error() != "the file is cut short" || cluster.CodeOf(err) != cluster.CodeInvalid {
		t.Errorf("error %v", err)
	}
}

func TestTasksKeepRunningWithoutServers(t *testing.T) {
	s := newFleetServer(t)
	a := startAgent(t, testConfig(t, s))
	stopTasksOnCleanup(t, s, a)
	j, alloc := service(t, shell("t", `echo up; exec sleep 600`))
	s.run(j, alloc)
	s.waitStatus(t, allocID, cluster.AllocClientRunning)
	pid := taskPID(t, a.cfg.DataDir, allocID)

	s.mu.Lock()
	s.mute = true // drop status updates from now on
	s.mu.Unlock()
	s.stop()
	rxtest.Await(t, "the agent to notice the outage", func() bool { return !a.uplink.Connected() })
	// An exit during the outage is reported after reconnecting.
	if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	rxtest.Await(t, "the task to exit", func() bool { return a.allocs.Get(allocID).Ended() })
	rxtest.Await(t, "its update to be queued", func() bool { return a.uplink.Pending() == 1 })
	s.mu.Lock()
	s.mute = false
	s.mu.Unlock()
	s.listen(t, s.address)
	got := s.waitStatus(t, allocID, cluster.AllocClientFailed)
	if !hasEvent(got, "t", "Terminated", "Exit Code: 137, Signal: 9") {
		t.Errorf("unexpected events %+v", got.TaskStates["t"].Events)
	}
	rxtest.Await(t, "the acknowledgment", func() bool { return a.uplink.Pending() == 0 })
}

func TestUnacknowledgedStatusIsResent(t *testing.T) {
	s := newFleetServer(t)
	a := startAgent(t, testConfig(t, s))
	stopTasksOnCleanup(t, s, a)
	s.mu.Lock()
	s.mute = true
	s.mu.Unlock()
	j, alloc := service(t, shell("t", `exec sleep 600`))
	s.run(j, alloc)
	s.wait(t, "the server to drop a status batch", func() bool { return s.batches > 0 })
	rxtest.Await(t, "the task", func() bool {
		r := a.allocs.Get(allocID)
		if r == nil {
			return false
		}
		status, _ := r.Status()
		return status == cluster.AllocClientRunning
	})
	s.change(func() { s.mute = false; s.hangUp() })
	s.waitStatus(t, allocID, cluster.AllocClientRunning)
}

func TestOlderEpochIsIgnored(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, shell("t", `exec sleep 600`))
	s.run(j, alloc)
	s.waitStatus(t, allocID, cluster.AllocClientRunning)
	s.edit(allocID, func(a *cluster.Allocation) {
		a.Epoch = 9
		a.DesiredStatus = cluster.AllocDesiredStop
	})
	s.edit(allocID, func(a *cluster.Allocation) {
		a.Epoch = 12
		a.DesiredStatus = cluster.AllocDesiredRun
	})
	s.wait(t, "the newer epoch", func() bool { return s.reported[allocID].Epoch == 12 })
	if got := s.alloc(allocID); got.ClientStatus != cluster.AllocClientRunning || hasEvent(got, "t", "Killing", "") {
		t.Errorf("the agent applied an update from an older epoch: %s", eventTypes(got, "t"))
	}
}

func TestTerminalAllocIsNotRun(t *testing.T) {
	s := newFleetServer(t)
	a := startAgent(t, testConfig(t, s))
	stopTasksOnCleanup(t, s, a)
	j, done := service(t, shell("t", `exec sleep 600`))
	done.ID = "22222222-67e5-efac-7b92-e754dc4a5431"
	done.ClientStatus = cluster.AllocClientFailed
	_, stopped := service(t, j.TaskGroups[0].Tasks[0])
	stopped.ID = "33333333-67e5-efac-7b92-e754dc4a5431"
	stopped.DesiredStatus = cluster.AllocDesiredStop
	s.run(j, done)
	s.run(j, stopped)
	s.waitStatus(t, stopped.ID, cluster.AllocClientComplete)
	if a.allocs.Get(done.ID) != nil || a.allocs.Get(stopped.ID) != nil {
		t.Error("the agent ran a terminal allocation")
	}
}

// TestReplacementWaitsForLostAlloc replaces an allocation while its node is disconnected. The replacement must not
// start until the original has stopped.
func TestReplacementWaitsForLostAlloc(t *testing.T) {
	for _, how := range []string{"lost", "forgotten"} {
		t.Run(how, func(t *testing.T) {
			s := newFleetServer(t)
			stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
			held := filepath.Join(t.TempDir(), "held")
			// The directory stands in for a device: mkdir fails while another task holds it.
			script := `trap 'sleep 0.5; rmdir "` + held + `"; exit 0' INT; mkdir "` + held +
				`" || exit 9; while :; do sleep 0.05; done`
			j, old := service(t, shell("t", script))
			s.run(j, old)
			s.waitStatus(t, old.ID, cluster.AllocClientRunning)
			rxtest.Await(t, "the device to be held", func() bool { _, err := os.Stat(held); return err == nil })

			replacement := *old
			replacement.ID = "22222222-67e5-efac-7b92-e754dc4a5431"
			replacement.Epoch = 20
			s.change(func() { // while the node is disconnected
				s.hangUp()
				if lost := *old; how == "lost" {
					lost.DesiredStatus = cluster.AllocDesiredStop
					lost.ClientStatus = cluster.AllocClientLost
					lost.AllocModifyIndex = 20
					s.allocs[old.ID] = &lost
				} else {
					delete(s.allocs, old.ID)
				}
				s.allocs[replacement.ID] = &replacement
			})
			s.wait(t, "the replacement to run", func() bool {
				r := s.reported[replacement.ID]
				return r != nil && r.ClientStatus != cluster.AllocClientPending
			})
			if got := s.waitStatus(t, replacement.ID, cluster.AllocClientRunning); got.TaskStates["t"].Restarts != 0 {
				t.Errorf("the replacement restarted %d times, want 0", got.TaskStates["t"].Restarts)
			}
		})
	}
}

// TestOnlyConflictingAllocsWait checks that an allocation waits while a lost allocation still uses its resources, and
// reports why, even across an agent restart. Allocations without a conflict start immediately.
func TestOnlyConflictingAllocsWait(t *testing.T) {
	const (
		replacementID = "11111111-67e5-efac-7b92-e754dc4a5431"
		otherID       = "22222222-67e5-efac-7b92-e754dc4a5431"
		lostID        = "99999999-67e5-efac-7b92-e754dc4a5431"
	)
	for _, what := range []string{"device GPU-1", "memory", "cpu"} {
		t.Run(what, func(t *testing.T) {
			s := newFleetServer(t)
			cfg := testConfig(t, s)
			cfg.GPUs = gpu.NewFake(exampleGPUs())
			a := startAgent(t, cfg)
			dir := t.TempDir()
			held := filepath.Join(dir, "held")
			release := filepath.Join(dir, "release")
			j, lost := service(t, shell("t",
				`trap 'while [ ! -e "`+release+`" ]; do sleep 0.02; done; rmdir "`+held+`"; exit 0' INT; mkdir "`+held+
					`" || exit 9; while :; do sleep 0.02; done`))
			lost.ID = lostID
			withResources := func(a *cluster.Allocation, device string, memory, cpu int64) *cluster.Allocation {
				a = cluster.Clone(a)
				a.AllocatedResources.Shared.Ports = nil
				a.AllocatedResources.Tasks["t"] = &cluster.AllocatedTaskResources{
					Cpu: cluster.AllocatedCPU{CpuShares: cpu}, Memory: cluster.AllocatedMemory{MemoryMB: memory},
					Devices: []*cluster.AllocatedDevice{
						{Vendor: "nvidia", Type: "gpu", Name: "NVIDIA H100 80GB HBM3", DeviceIDs: []string{device}},
					},
				}
				return a
			}
			all := a.node.Record().NodeResources
			switch what {
			case "memory":
				lost = withResources(lost, "GPU-1", all.Memory.MemoryMB, 0)
			case "cpu":
				lost = withResources(lost, "GPU-1", 0, all.Cpu.CpuShares)
			default:
				lost = withResources(lost, "GPU-1", 1, 1)
			}
			s.run(j, lost)
			s.waitStatus(t, lostID, cluster.AllocClientRunning)
			rxtest.Await(t, "the device to be held", func() bool { _, err := os.Stat(held); return err == nil })

			replacement := withResources(lost, "GPU-0", 1, 1)
			other := withResources(lost, "GPU-0", 0, 0)
			if what == "device GPU-1" {
				replacement = withResources(lost, "GPU-1", 1, 1)
			} else {
				other.AllocatedResources.Tasks["t"].Devices = nil
			}
			replacement.ID = replacementID
			replacement.Epoch = 20
			other.ID = otherID
			other.Epoch = 20
			other.JobID = "other"
			k := cluster.Clone(j)
			k.ID = "other"
			k.Name = "other"
			k.TaskGroups[0].Tasks[0] = shell("t", "exec sleep 600")
			s.updateDesired(func() {
				gone := cluster.Clone(lost)
				gone.DesiredStatus = cluster.AllocDesiredStop
				gone.ClientStatus = cluster.AllocClientLost
				gone.AllocModifyIndex = 20
				s.allocs[lostID] = gone
				s.jobs["other"] = k
				s.allocs[otherID] = other
				s.allocs[replacementID] = replacement
			})
			s.waitStatus(t, otherID, cluster.AllocClientRunning)
			waits := func(times int) {
				t.Helper()
				s.wait(t, "the replacement to report that it is waiting", func() bool {
					r := s.reported[replacementID]
					n := 0
					if r == nil || r.TaskStates["t"] == nil {
						return false
					}
					for _, e := range r.TaskStates["t"].Events {
						if e.Type == "Task Setup" &&
							strings.HasSuffix(e.DisplayMessage, "allocation "+lostID+" of job web, which still uses "+what) {
							n++
						}
					}
					return n == times && r.ClientStatus == cluster.AllocClientPending
				})
			}
			waits(1)
			a.stop()
			cfg.GPUs = gpu.NewFake(exampleGPUs())
			a = startAgent(t, cfg)
			stopTasksOnCleanup(t, s, a)
			waits(2)
			if err := os.WriteFile(release, nil, 0o644); err != nil {
				t.Fatal(err)
			}
			s.wait(t, "the replacement to run", func() bool {
				return s.reported[replacementID].ClientStatus != cluster.AllocClientPending
			})
			s.waitStatus(t, replacementID, cluster.AllocClientRunning)
		})
	}
}

// TestAdmissionTimeout checks that an allocation fails without starting if its port is never released. An allocation
// that is stopped while waiting completes without starting.
func TestAdmissionTimeout(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, first := service(t, shell("t", `exec sleep 600`))
	j.TaskGroups[0].Tasks[0].KillTimeout = time.Millisecond
	s.run(j, first)
	s.waitStatus(t, first.ID, cluster.AllocClientRunning)
	// All three allocations use the same port.
	second := *first
	third := *first
	second.ID = "22222222-67e5-efac-7b92-e754dc4a5431"
	third.ID = "33333333-67e5-efac-7b92-e754dc4a5431"
	s.run(j, &second)
	s.run(j, &third)
	s.wait(t, "both allocations to be blocked", func() bool {
		return hasEvent(s.reported[second.ID], "t", "Task Setup", "still uses port") &&
			hasEvent(s.reported[third.ID], "t", "Task Setup", "still uses port")
	})
	s.stopAlloc(third.ID)
	if got := s.waitStatus(t, third.ID, cluster.AllocClientComplete); hasEvent(got, "t", "Started", "") {
		t.Errorf("the allocation started although it was stopped while waiting: %s", eventTypes(got, "t"))
	}
	got := s.waitStatus(t, second.ID, cluster.AllocClientFailed)
	if !hasEvent(got, "t", "Setup Failure", "waiting for allocation "+first.ID) || hasEvent(got, "t", "Started", "") {
		t.Errorf("port conflict: got events %s, want a setup failure and no start", eventTypes(got, "t"))
	}
	if got := s.alloc(first.ID); got.ClientStatus != cluster.AllocClientRunning {
		t.Errorf("first allocation is %s, want running", got.ClientStatus)
	}
}

func TestNewErrors(t *testing.T) {
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	a := startAgent(t, cfg)
	cfg.HTTPAddr = "none"
	if _, err := New(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), "another agent is running") {
		t.Errorf("data directory in use: got error %v", err)
	}
	cfg.DataDir, cfg.HTTPAddr = t.TempDir(), a.HTTPAddr()
	if _, err := New(t.Context(), cfg); err == nil || !strings.Contains(err.Error(), a.HTTPAddr()) {
		t.Errorf("port in use: got error %v", err)
	}
	if _, err := New(t.Context(), Config{Address: "x"}); err == nil ||
		!strings.Contains(err.Error(), "DataDir") || !strings.Contains(err.Error(), "Servers") ||
		!strings.Contains(err.Error(), `"x"`) {
		t.Errorf("empty configuration: got error %v", err)
	}
}

// getPage returns the body of the agent's HTTP response for path.
func getPage(t *testing.T, a *testAgent, path string) string {
	t.Helper()
	client := &http.Client{
		Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}},
	}
	scheme := "http://"
	if a.cfg.HTTPTLS != nil {
		scheme = "https://"
	}
	resp, err := client.Get(scheme + a.HTTPAddr() + path)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Fatal(resp.Status, err)
	}
	return string(b)
}

func TestHTTP(t *testing.T) {
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	gpus := gpu.NewFake(exampleGPUs())
	half := int64(50)
	gpus.SetStats(gpu.Stats{UUID: "GPU-1", GPUPercent: &half})
	cfg.GPUs = gpus
	a := startAgent(t, cfg)
	s.wait(t, "the node", func() bool { return s.out != nil })
	get := func(path string) string { return getPage(t, a, path) }
	rxtest.Await(t, "the connection in the metrics", func() bool {
		return strings.Contains(get("/metrics"), "rxvision_agent_connected 1")
	})
	for _, want := range []string{
		`rxvision_agent_allocations{status="running"} 0`, "rxvision_blob_cache_limit_bytes",
		`rxvision_gpu_utilization_ratio{device="GPU-1"} 0.5`, `nv_gpu_utilization{gpu_uuid="GPU-1"} 0.5`,
		"nv_cpu_utilization ", "nv_cpu_memory_total_bytes ",
	} {
		if !strings.Contains(get("/metrics"), want) {
			t.Errorf("/metrics lacks %s", want)
		}
	}
	if got := get("/health"); !strings.Contains(got, `"ok":true`) {
		t.Errorf("/health %s", got)
	}
}

func TestGarbageCollection(t *testing.T) {
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	cfg.KeepAllocs = 1
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	for i := range 3 {
		j, alloc := service(t, shell("t", "true"))
		j.Type = cluster.JobTypeBatch
		alloc.ID = fmt.Sprintf("%08d-67e5-efac-7b92-e754dc4a5431", i)
		s.run(j, alloc)
		s.waitStatus(t, alloc.ID, cluster.AllocClientComplete)
		rxtest.Await(t, "the allocation to finish", func() bool { return a.allocs.Get(alloc.ID).Ended() })
	}
	a.allocs.CollectGarbage(time.Now().Add(-time.Hour))
	if left, err := os.ReadDir(a.allocRoot); len(left) != 3 {
		t.Errorf("directories during the grace period: got %v (%v), want all three", left, err)
	}
	a.allocs.CollectGarbage(time.Now())
	left, err := os.ReadDir(a.allocRoot)
	if err != nil || len(left) != 1 || !strings.HasPrefix(left[0].Name(), "00000002") {
		t.Errorf("remaining directories: got %v (%v), want only the newest", left, err)
	}
	_, _, err = s.request(t, &pb.Call{
		Request: &pb.Call_Logs{
			Logs: &pb.LogsRequest{AllocId: "00000000-67e5-efac-7b92-e754dc4a5431", Task: "t", Type: "stdout"},
		},
	})
	if cluster.CodeOf(err) != cluster.CodeNotFound || !strings.Contains(err.Error(), "removed") {
		t.Errorf("logs of a collected allocation: %v", err)
	}
}

// TestUserIsReleasedOnce checks that garbage-collecting an allocation twice releases its user ID only once. An
// allocation is collected twice if its files are removed early to free disk space. By the second call, the ID may
// belong to another allocation.
func TestUserIsReleasedOnce(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	cfg.Users = DefaultUsers
	cfg.Users.Last = cfg.Users.First + 1
	a := startAgent(t, cfg)
	stopTasksOnCleanup(t, s, a)
	run := func(i int) *runner.Alloc {
		j, alloc := service(t, shell("t", "true"))
		j.Type = cluster.JobTypeBatch
		alloc.ID = fmt.Sprintf("%08d-67e5-efac-7b92-e754dc4a5431", i)
		s.run(j, alloc)
		s.waitStatus(t, alloc.ID, cluster.AllocClientComplete)
		rxtest.Await(t, "the allocation to finish", func() bool { return a.allocs.Get(alloc.ID).Ended() })
		return a.allocs.Get(alloc.ID)
	}
	first := run(0)
	if err := first.Collect(); err != nil {
		t.Fatal(err)
	}
	if second, third := run(1).User(), run(2).User(); second != 80001 || third != 80000 {
		t.Fatalf("got users %d and %d, want 80001 and 80000", second, third)
	}
	if err := first.Collect(); err != nil {
		t.Fatal(err)
	}
	j, fourth := service(t, shell("t", "true"))
	s.run(j, fourth)
	got := s.waitStatus(t, fourth.ID, cluster.AllocClientFailed)
	if id := a.allocs.Get(fourth.ID).User(); id != 0 || !strings.Contains(got.ClientDescription, "--task-users") {
		t.Errorf("fourth allocation: got user %d (%s), want none to be available", id, got.ClientDescription)
	}
}
