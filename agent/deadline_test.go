package agent

import (
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// briefStop is a limit on stops that leaves only a moment before the kill signal.
const briefStop = cluster.DefaultKillTimeout + 100*time.Millisecond

func poststopTask(script string) *cluster.Task {
	task := shell("after", script)
	task.Lifecycle = &cluster.TaskLifecycle{Hook: cluster.HookPoststop}
	return task
}

func (s *fleetServer) waitEnded(t *testing.T) {
	t.Helper()
	rxtest.Await(t, "the allocation to end", func() bool {
		a := s.alloc(allocID)
		return a != nil && a.ClientTerminal()
	})
}

func TestNamespaceLimitsAStop(t *testing.T) {
	for name, stall := range map[string]func(*cluster.TaskGroup){
		"delay of the group": func(g *cluster.TaskGroup) { g.ShutdownDelay = new(time.Hour) },
		"delay of the task":  func(g *cluster.TaskGroup) { g.Tasks[0].ShutdownDelay = time.Hour },
		"grace period": func(g *cluster.TaskGroup) {
			g.Gang = &cluster.Gang{}
			g.Preempt = &cluster.PreemptPolicy{Signal: "SIGCONT", Grace: time.Hour}
		},
		"poststop task": func(g *cluster.TaskGroup) { g.Tasks[1] = poststopTask("exec sleep 600") },
		"restarts of a poststop task": func(g *cluster.TaskGroup) {
			g.Tasks[1] = poststopTask("exit 1")
			g.RestartPolicy = &cluster.RestartPolicy{Attempts: 1, Interval: time.Hour, Mode: "delay"}
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newFleetServer(t)
			stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
			j, alloc := service(t, shell("t", "exec sleep 600"), poststopTask("true"))
			stall(j.TaskGroups[0])
			alloc.MaxStopTime = briefStop
			s.run(j, alloc)
			s.waitStatus(t, allocID, cluster.AllocClientRunning)

			s.stopAlloc(allocID)
			s.waitEnded(t)
		})
	}
}

func TestPoststopTaskIsLimitedWithoutARequestToStop(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, shell("t", "true"), poststopTask("exec sleep 600"))
	j.Type = cluster.JobTypeBatch
	alloc.MaxStopTime = briefStop
	s.run(j, alloc)
	s.waitStatus(t, allocID, cluster.AllocClientFailed)
}

func TestDeadlineCutsTheKillTimeoutAfterARestart(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	s := newFleetServer(t)
	config := childConfig{DataDir: t.TempDir(), Server: s.address}
	stopOrphansOnCleanup(t, s, config.DataDir)
	first := startChild(t, config)
	task := shell("t", `trap "" INT TERM; echo up; exec sleep 600`)
	task.KillTimeout = 10 * time.Minute
	j, alloc := service(t, task)
	alloc.MaxStopTime = cluster.DefaultKillTimeout + 2*time.Second
	s.run(j, alloc)
	waitLog(t, s, "t", "up\n")

	s.stopAlloc(allocID)
	s.waitEvent(t, allocID, "t", driver.EventKilling, "")
	first.kill(syscall.SIGKILL)
	startChild(t, config)
	s.waitEnded(t)
}

func TestStoppingTaskGetsNoNamedIdentity(t *testing.T) {
	s := newSigningFleet(t, nil)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	after := poststopTask("true")
	after.Identities = []*cluster.WorkloadIdentity{{Name: "cloud", Env: true}}
	j, alloc := service(t, shell("t", "exec sleep 600"), after)
	alloc.MaxStopTime = time.Hour
	s.run(j, alloc)
	s.waitStatus(t, allocID, cluster.AllocClientRunning)

	s.stopAlloc(allocID)
	s.waitEvent(t, allocID, "after", driver.EventSetupFailure, "the allocation is stopping")
}
