package agent

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// childConfig configures an agent that runs in a child process.
type childConfig struct {
	DataDir, Server, Executable, Cgroup string
	StopTasks                           bool
	Share                               Share
	Engines                             map[string]string
	Join                                []string // cgroup directories to create and enter
	IDs                                 int      `json:"-"` // number of mapped user IDs, as in a container; 0 means all
}

// agentChild is the main function of the child process. It exits cleanly on SIGTERM.
func agentChild(config string) int {
	var c childConfig
	if err := json.Unmarshal([]byte(config), &c); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 2
	}
	for _, dir := range c.Join {
		if err := errors.Join(os.Mkdir(dir, 0o755), os.WriteFile(dir+"/cgroup.procs", []byte("0"), 0)); err != nil {
			fmt.Fprintln(os.Stderr, err)
			return 2
		}
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	a, err := New(ctx, Config{
		DataDir: c.DataDir, Servers: []string{c.Server}, HTTPAddr: "none", Name: "child", RawExec: true, Cgroup: c.Cgroup,
		Executable: c.Executable, ORTLibrary: c.Executable, GPUs: gpu.None{}, StopTasksOnExit: c.StopTasks,
		Unisolated: mayRunUnisolated,
		Share:      c.Share, Engines: driver.EngineOptions{Hosts: c.Engines},
		Log: slog.New(slog.NewTextHandler(os.Stderr, nil)),
	})
	if err == nil {
		fmt.Println("up")
		err = a.Run(ctx)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return 0
}

// child is an agent that runs in a child process.
type child struct {
	cmd *exec.Cmd
	log *logBuffer
}

func startChild(t *testing.T, c childConfig) *child {
	t.Helper()
	exe, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	c.Executable = exe
	c.Cgroup = cmp.Or(c.Cgroup, testCgroup)
	arg, err := json.Marshal(c)
	if err != nil {
		t.Fatal(err)
	}
	k := &child{cmd: exec.Command(exe, "agent-child", string(arg)), log: &logBuffer{}}
	k.cmd.Stderr = k.log
	if c.IDs > 0 {
		ids := []syscall.SysProcIDMap{{Size: c.IDs}}
		k.cmd.SysProcAttr = &syscall.SysProcAttr{
			Cloneflags: syscall.CLONE_NEWUSER, UidMappings: ids, GidMappings: ids, GidMappingsEnableSetgroups: true,
		}
	}
	out, err := k.cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := k.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		k.kill(syscall.SIGKILL)
		if t.Failed() {
			t.Log(k.log.b.String())
		}
	})
	line, err := bufio.NewReader(out).ReadString('\n')
	if err != nil && !errors.Is(err, io.EOF) || line != "up\n" {
		t.Fatalf("the agent did not come up: %q %v\n%s", line, err, k.log.b.String())
	}
	return k
}

// kill sends a signal and waits for the process to exit.
func (k *child) kill(sig syscall.Signal) {
	if k.cmd.ProcessState == nil {
		_ = k.cmd.Process.Signal(sig)
		_ = k.cmd.Wait()
	}
}

// stopOrphansOnCleanup starts one more agent when the test finishes. That agent stops any tasks left behind by agents
// that the test killed.
func stopOrphansOnCleanup(t *testing.T, s *fleetServer, dir string) {
	t.Cleanup(func() {
		s.change(func() { clear(s.allocs) })
		cfg := testConfig(t, s)
		cfg.DataDir = dir
		a := startAgent(t, cfg)
		rxtest.Await(t, "all tasks to stop", func() bool {
			return a.uplink.Connected() && len(a.allocs.All()) == 0
		})
	})
}

func TestRecoveryAfterAgentKill(t *testing.T) {
	s := newFleetServer(t)
	dir := t.TempDir()
	stopOrphansOnCleanup(t, s, dir)
	k := startChild(t, childConfig{DataDir: dir, Server: s.address})
	update := &cluster.UpdateStrategy{MinHealthyTime: time.Millisecond, HealthyDeadline: time.Hour}

	put := func(id string, kind string, x *cluster.Task) *cluster.Allocation {
		j, alloc := service(t, x)
		j.ID = id
		alloc.JobID = id
		alloc.ID = id
		j.Type = kind
		j.TaskGroups[0].Update = update
		alloc.DeploymentID = "d"
		s.run(j, alloc)
		return alloc
	}
	model := put("model", cluster.JobTypeService, onnxTask("t", s.model("a model")))
	gate := filepath.Join(t.TempDir(), "gate")
	wait := `while [ ! -e ` + gate + ` ]; do sleep 0.05; done; `
	put("ends-well", cluster.JobTypeBatch, shell("t", wait+"exit 0"))
	put("ends-badly", cluster.JobTypeBatch, shell("t", wait+"exit 7"))
	put("vanishes", cluster.JobTypeService, shell("t", "exec sleep 600"))
	for _, id := range []string{"ends-well", "ends-badly", "vanishes"} {
		s.waitStatus(t, id, cluster.AllocClientRunning)
	}
	s.waitHealth(t, "model", true)
	pid := taskPID(t, dir, "vanishes")
	s.wait(t, "the model's process", func() bool { return s.reported["model"].TaskStates["t"].StartedAt != 0 })
	started := s.alloc("model").TaskStates["t"].StartedAt

	k.kill(syscall.SIGKILL)
	post(t, model, "/ready") // the worker keeps serving without an agent
	if err := os.WriteFile(gate, nil, 0o644); err != nil {
		t.Fatal(err)
	}
	s.change(func() { delete(s.allocs, "vanishes"); clear(s.reported) })

	startChild(t, childConfig{DataDir: dir, Server: s.address})
	got := s.waitStatus(t, "ends-well", cluster.AllocClientComplete)
	if st := got.TaskStates["t"]; st.Restarts != 0 || !hasEvent(got, "t", "Terminated", "Exit Code: 0") {
		t.Errorf("successful task: unexpected state %+v or events %s", st, eventTypes(got, "t"))
	}
	got = s.waitStatus(t, "ends-badly", cluster.AllocClientFailed)
	if !hasEvent(got, "t", "Terminated", "Exit Code: 7") {
		t.Errorf("failing task: got events %s, want exit code 7", eventTypes(got, "t"))
	}
	got = s.waitStatus(t, "model", cluster.AllocClientRunning)
	if st := got.TaskStates["t"]; st.Restarts != 0 || st.StartedAt != started ||
		got.Serving == nil || !got.Serving.Ready {
		t.Errorf("unexpected model status after recovery: %+v, %+v", st, got.Serving)
	}
	if got.DeploymentStatus == nil || !*got.DeploymentStatus.Healthy {
		t.Errorf("model: deployment health was lost: %+v", got.DeploymentStatus)
	}
	rxtest.Await(t, "the removed allocation's task to stop", func() bool { return !alive(pid) })
	post(t, model, "/crash")
	s.waitEvent(t, "model", "t", "Terminated", "segmentation fault")
}

// taskPID finds a task's process by its environment.
func taskPID(t *testing.T, dir, alloc string) int {
	t.Helper()
	var found int
	rxtest.Await(t, "the process of "+alloc, func() bool {
		entries, err := os.ReadDir("/proc")
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range entries {
			env, _ := os.ReadFile("/proc/" + e.Name() + "/environ")
			if strings.Contains(string(env), "NOMAD_ALLOC_ID="+alloc+"\x00") && strings.Contains(string(env), dir) {
				found, _ = strconv.Atoi(e.Name())
				return true
			}
		}
		return false
	})
	return found
}

func alive(pid int) bool {
	b, err := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	return err == nil && !strings.Contains(string(b), ") Z ")
}

// countProcesses counts the task processes whose environment refers to the data directory dir.
func countProcesses(dir string) (n int) {
	entries, _ := os.ReadDir("/proc")
	for _, e := range entries {
		env, _ := os.ReadFile("/proc/" + e.Name() + "/environ")
		if strings.Contains(string(env), "NOMAD_TASK_DIR="+dir) {
			n++
		}
	}
	return n
}

// TestKilledAtAnyMoment repeatedly kills the agent while it is starting a task. Each allocation must end up with
// exactly one process.
func TestKilledAtAnyMoment(t *testing.T) {
	s := newFleetServer(t)
	dir := t.TempDir()
	stopOrphansOnCleanup(t, s, dir)
	random := rand.New(rand.NewPCG(rxtest.Seed(t), 0))
	j, alloc := service(t, shell("t", `echo run; exec sleep 600`))
	for round := range 6 {
		id := fmt.Sprintf("%08d-67e5-efac-7b92-e754dc4a5431", round)
		k := startChild(t, childConfig{DataDir: dir, Server: s.address})
		s.wait(t, "the agent", func() bool { return s.out != nil })
		next := cluster.Clone(alloc)
		next.ID = id
		next.AllocatedResources.Shared.Ports = nil
		s.run(j, next)
		time.Sleep(time.Duration(random.IntN(150)) * time.Millisecond) // kill the agent at a random point
		k.kill(syscall.SIGKILL)

		k = startChild(t, childConfig{DataDir: dir, Server: s.address})
		s.waitStatus(t, id, cluster.AllocClientRunning)
		rxtest.Await(t, "one process for each allocation", func() bool { return countProcesses(dir) == round+1 })
		var b []byte
		rxtest.Await(t, "the task's first output", func() bool { // the process may have only just started
			b, _ = os.ReadFile(filepath.Join(dir, "alloc", id, "alloc", "logs", "t.stdout.0"))
			return len(b) > 0
		})
		if string(b) != "run\n" {
			t.Errorf("round %d: log %q", round, b)
		}
		k.kill(syscall.SIGKILL)
	}
}

func TestStopTasksOnExit(t *testing.T) {
	s := newFleetServer(t)
	dir := t.TempDir()
	stopOrphansOnCleanup(t, s, dir)
	k := startChild(t, childConfig{DataDir: dir, Server: s.address, StopTasks: true})
	j, alloc := service(t, shell("t", `trap 'echo bye; exit 0' INT; echo up; while :; do sleep 0.05; done`))
	s.run(j, alloc)
	waitLog(t, s, "t", "up\n")
	k.kill(syscall.SIGTERM)
	if n := countProcesses(dir); n != 0 {
		t.Errorf("%d processes are still running, want 0", n)
	}
	if got := s.alloc(allocID); got.ClientTerminal() {
		t.Errorf("allocation status = %s, want a non-terminal status", got.ClientStatus)
	}
	s.change(func() { clear(s.reported) })
	startChild(t, childConfig{DataDir: dir, Server: s.address, StopTasks: true})
	got := s.waitStatus(t, allocID, cluster.AllocClientRunning)
	if st := got.TaskStates["t"]; st.Restarts != 0 {
		t.Errorf("resuming the task counted as a restart: %+v", st)
	}
	waitLog(t, s, "t", "up\nbye\nup\n")
}

// TestStartWithoutServers checks that an agent starts its stored allocations while no server is reachable.
func TestStartWithoutServers(t *testing.T) {
	s := newFleetServer(t)
	dir := t.TempDir()
	stopOrphansOnCleanup(t, s, dir)
	k := startChild(t, childConfig{DataDir: dir, Server: s.address, StopTasks: true})
	j, alloc := service(t, shell("t", `echo up; exec sleep 600`))
	s.run(j, alloc)
	waitLog(t, s, "t", "up\n")
	k.kill(syscall.SIGTERM)
	s.stop()
	k = startChild(t, childConfig{DataDir: dir, Server: s.address})
	rxtest.Await(t, "the second start", func() bool {
		b, _ := os.ReadFile(filepath.Join(dir, "alloc", allocID, "alloc", "logs", "t.stdout.0"))
		return string(b) == "up\nup\n"
	})
	k.kill(syscall.SIGKILL)
	s.listen(t, s.address)
}

// TestFewUserIDs runs an agent as root in a user namespace that does not map the task user range, as in a rootless
// container.
func TestFewUserIDs(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	s := newFleetServer(t)
	dir := t.TempDir()
	stopOrphansOnCleanup(t, s, dir)
	startChild(t, childConfig{DataDir: dir, Server: s.address, IDs: 65536})
	user := shell("user", `id -u; id -G; exec sleep 600`)
	user.User = "daemon"
	j, alloc := service(t, shell("t", `touch $NOMAD_ALLOC_DIR/data/x && id -u; exec sleep 600`), user)
	s.run(j, alloc)
	waitLog(t, s, "t", "0\n")
	waitLog(t, s, "user", "1\n1\n")
	info := s.node.Drivers["exec"]
	if info.Detected || !strings.Contains(info.HealthDescription, "--task-users") {
		t.Errorf("exec driver status = %+v, want a hint about --task-users", info)
	}
}

// TestTaskRearrangesItsDirectories checks that a task can be recovered and restarted after it has removed its
// directories or replaced them with links.
func TestTaskRearrangesItsDirectories(t *testing.T) {
	s := newFleetServer(t)
	dir := t.TempDir()
	stopOrphansOnCleanup(t, s, dir)
	k := startChild(t, childConfig{DataDir: dir, Server: s.address})
	j, alloc := service(t, shell("t", `touch tmp/x || exit 1
		rm -r tmp $NOMAD_ALLOC_DIR/data $NOMAD_TASK_DIR; ln -s /var $NOMAD_ALLOC_DIR/data; ln -s /var $NOMAD_TASK_DIR
		echo up; exec sleep 600`))
	j.TaskGroups[0].RestartPolicy = &cluster.RestartPolicy{Attempts: 1, Interval: time.Hour, Mode: "fail"}
	s.run(j, alloc)
	waitLog(t, s, "t", "up\n")
	pid := taskPID(t, dir, allocID)
	k.kill(syscall.SIGKILL)
	s.change(func() { clear(s.reported) })
	startChild(t, childConfig{DataDir: dir, Server: s.address})
	s.waitStatus(t, allocID, cluster.AllocClientRunning)
	if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	waitLog(t, s, "t", "up\nup\n")
}
