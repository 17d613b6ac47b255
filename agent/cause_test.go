package agent

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/rxvision/rxvision/agent/gpu"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// requeuing returns a batch job that requeues, as those of `rxvision run` do.
func requeuing(t *testing.T, script string) (*cluster.Job, *cluster.Allocation) {
	j, alloc := service(t, shell("t", script))
	j.Type = cluster.JobTypeBatch
	j.TaskGroups[0].Meta = map[string]string{cluster.MetaRequeue: "true"}
	return j, alloc
}

func (s *fleetServer) wantFailure(t *testing.T, want cluster.Cause) {
	t.Helper()
	if got := s.waitStatus(t, allocID, cluster.AllocClientFailed).Cause; got != want {
		t.Errorf("got the cause %q, want %q", got, want)
	}
}

func TestCauseOfFailure(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*cluster.TaskGroup)
		want   cluster.Cause
	}{
		"the code of a signal": {func(g *cluster.TaskGroup) { g.Tasks[0] = shell("t", "exit 143") }, cluster.CauseExit},
		"its time limit":       {func(g *cluster.TaskGroup) { g.MaxRunDuration = 1 }, cluster.CauseLimit},
		"a missing command": {
			func(g *cluster.TaskGroup) { g.Tasks[0].Config = []byte(`{"command":"/missing"}`) }, cluster.CauseInvalid,
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newFleetServer(t)
			stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
			j, alloc := requeuing(t, "exec sleep 600")
			c.change(j.TaskGroups[0])
			s.run(j, alloc)
			s.wantFailure(t, c.want)
		})
	}
}

// An init system may stop the agent first, and then signal all that is left.
func TestExitAtShutdownIsNoSuccess(t *testing.T) {
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	a := startAgent(t, cfg)
	s.run(requeuing(t, `trap 'exit 0' TERM; echo up; while :; do sleep 0.05; done`))
	s.waitStatus(t, allocID, cluster.AllocClientRunning)
	waitLog(t, s, "t", "up\n")
	supervisor := a.allocs.Runs()[0].Identity.PID
	a.stop()

	rxtest.Must(t, syscall.Kill(supervisor, syscall.SIGTERM))
	stopTasksOnCleanup(t, s, startAgent(t, cfg))
	s.wantFailure(t, cluster.CauseShutdown)
}

func TestGangMemberDoesNotRestartAlone(t *testing.T) {
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	cfg.StopTasksOnExit = true // as at a shutdown without servers
	a := startAgent(t, cfg)
	j, alloc := requeuing(t, `trap 'exit 0' TERM; echo up; while :; do sleep 0.05; done`)
	j.TaskGroups[0].Gang = new(cluster.Gang)
	j.TaskGroups[0].Count = 2
	s.run(j, alloc)
	waitLog(t, s, "t", "up\n")
	a.stop()

	startAgent(t, cfg)
	s.wantFailure(t, cluster.CauseShutdown)
}

func TestShutdownDrainsTheNode(t *testing.T) {
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	cfg.HostShuttingDown = func() bool { return true }
	a := startAgent(t, cfg)
	s.run(requeuing(t, "exec sleep 600"))
	s.waitStatus(t, allocID, cluster.AllocClientRunning)

	var stopping sync.WaitGroup
	stopping.Go(a.stop)
	s.wait(t, "the notice", func() bool { return s.node.ShuttingDown() })
	s.stopAlloc(allocID)
	stopping.Wait()
	s.waitStatus(t, allocID, cluster.AllocClientComplete)

	startAgent(t, cfg)
	s.wait(t, "the notice to be withdrawn", func() bool { return !s.node.ShuttingDown() })
}

func TestGPUIsTakenDuringTheStart(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	fake := gpu.NewFake(exampleGPUs())
	use := func(mib int64) {
		fake.SetStats(gpu.Stats{
			UUID: "GPU-1", UsedMiB: &mib, MemoryMiB: new(int64(81559)),
			Processes: []gpu.Process{{PID: os.Getpid(), UsedMiB: mib}},
		})
	}
	use(400) // a desktop
	cfg.GPUs = fake
	stopTasksOnCleanup(t, s, startAgent(t, cfg))

	full := filepath.Join(t.TempDir(), "full")
	j, alloc := requeuing(t, "until [ -e "+full+" ]; do sleep 0.05; done; exit 1")
	alloc.AllocatedResources.Tasks["t"].Devices = []*cluster.AllocatedDevice{
		{Vendor: "nvidia", Type: "gpu", DeviceIDs: []string{"GPU-1"}},
	}
	s.run(j, alloc)
	s.waitStatus(t, allocID, cluster.AllocClientRunning)

	use(3000)
	rxtest.Must(t, os.WriteFile(full, nil, 0o644))
	s.wantFailure(t, cluster.CauseBusy)
	s.wait(t, "the GPU's user", func() bool {
		return strings.HasSuffix(s.node.Device("GPU-1").TakenBy, fmt.Sprintf(", PID %d)", os.Getpid()))
	})
	use(400)
	s.wait(t, "the GPU to be free", func() bool { return s.node.Device("GPU-1").Available() })
}
