package agent

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestRunTimeLimit checks that a task stops gracefully at its run time limit. The task is marked as failed despite
// exit status 0 and is not restarted, regardless of its restart policy. Poststop tasks still run.
func TestRunTimeLimit(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	main := shell("t", `echo "at most $RX_MAX_RUN_DURATION s"; trap 'echo told; exit 0' USR1; while :; `+
		`do sleep 0.05; done`)
	main.KillSignal = "SIGUSR1"
	main.KillTimeout = 10 * time.Minute
	after := shell("after", `echo after`)
	after.Lifecycle = &cluster.TaskLifecycle{Hook: cluster.HookPoststop}
	j, alloc := service(t, main, after)
	g := j.TaskGroups[0]
	g.RestartPolicy.Attempts = 5
	g.MaxRunDuration = 1500 * time.Millisecond
	s.run(j, alloc)
	got := s.waitStatus(t, allocID, cluster.AllocClientFailed)
	const text = "Run time limit of 1.5s reached"
	if !hasEvent(got, "t", cluster.EventRunLimit, text) || hasEvent(got, "t", "Restarting", "") ||
		hasEvent(got, "after", cluster.EventRunLimit, "") {
		t.Errorf("unexpected events %s, %s", eventTypes(got, "t"), eventTypes(got, "after"))
	}
	if st := got.TaskStates; !st["t"].Failed || st["after"].Failed ||
		got.ClientDescription != text || !got.OverLimit() {
		t.Errorf("%q: %+v %+v", got.ClientDescription, st["t"], st["after"])
	}
	waitLog(t, s, "t", "at most 1.5 s\ntold\n")
	waitLog(t, s, "after", "after\n")
}

// The scheduler would run the main task again if it did not learn why the allocation has failed.
func TestRunTimeLimitAfterTheMainTask(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	slow := shell("slow", "touch $NOMAD_ALLOC_DIR/started; exec sleep 600")
	slow.Lifecycle = &cluster.TaskLifecycle{Hook: cluster.HookPoststart}
	j, alloc := service(t, shell("t", "until [ -e $NOMAD_ALLOC_DIR/started ]; do sleep 0.02; done"), slow)
	j.Type = cluster.JobTypeBatch
	j.TaskGroups[0].MaxRunDuration = time.Second
	s.run(j, alloc)
	if got := s.waitStatus(t, allocID, cluster.AllocClientFailed); !got.OverLimit() {
		t.Errorf("got the events %s, want one for the limit", eventTypes(got, "slow"))
	}
}

// TestRunTimeLimitCountsFromTheFirstStart checks that neither task restarts nor agent restarts extend the limit.
func TestRunTimeLimitCountsFromTheFirstStart(t *testing.T) {
	s := newFleetServer(t)
	dir := t.TempDir()
	stopOrphansOnCleanup(t, s, dir)
	k := startChild(t, childConfig{DataDir: dir, Server: s.address})
	put := func(id, script string, limit time.Duration) {
		j, alloc := service(t, shell("t", script))
		j.ID = id
		alloc.JobID = id
		alloc.ID = id
		j.TaskGroups[0].MaxRunDuration = limit
		j.TaskGroups[0].RestartPolicy = &cluster.RestartPolicy{
			Attempts: 1_000_000, Interval: time.Hour, Delay: time.Millisecond, Mode: "fail",
		}
		s.run(j, alloc)
	}
	const limit = 2 * time.Second
	up := filepath.Join(t.TempDir(), "up")
	put("lasts", "touch "+up+"; exec sleep 600", limit)
	put("breaks", "exit 1", limit)
	s.waitStatus(t, "lasts", cluster.AllocClientRunning)
	began := s.alloc("lasts").TaskStates["t"].StartedAt
	got := s.waitStatus(t, "breaks", cluster.AllocClientFailed)
	if !got.OverLimit() || got.TaskStates["t"].Restarts == 0 {
		t.Errorf("crash-looping task: got events %s and %d restarts, want restarts until the limit",
			eventTypes(got, "t"), got.TaskStates["t"].Restarts)
	}

	put("outlives", "exec sleep 600", limit)
	s.waitStatus(t, "outlives", cluster.AllocClientRunning)
	pid := taskPID(t, dir, "outlives")
	k.kill(syscall.SIGKILL)
	begun := s.alloc("outlives").TaskStates["t"].StartedAt
	rxtest.Await(t, "the limit to expire while the agent is down", func() bool {
		return time.Now().After(begun.Add(limit).Std())
	})
	if _, err := os.Stat(up); err != nil || !alive(pid) {
		t.Fatalf("the task did not outlive its agent: %v", err)
	}
	s.change(func() { clear(s.reported) })
	startChild(t, childConfig{DataDir: dir, Server: s.address})
	for id, at := range map[string]cluster.Time{"outlives": begun, "lasts": began} {
		got := s.waitStatus(t, id, cluster.AllocClientFailed)
		st := got.TaskStates["t"]
		if st.StartedAt != at || st.Restarts != 0 ||
			!hasEvent(got, "t", cluster.EventRunLimit, "Run time limit of 2s reached") {
			t.Errorf("%s: %+v, %s", id, st, eventTypes(got, "t"))
		}
	}
}

func TestTeamsTimeLimitCoversPrestartTasks(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	endless := shell("endless", "exec sleep 600")
	endless.Lifecycle = &cluster.TaskLifecycle{Hook: cluster.HookPrestart}
	j, alloc := service(t, shell("t", "true"), endless)
	j.TaskGroups[0].MaxRunDuration = 50 * time.Millisecond
	j.TaskGroups[0].TimesAllTasks = true
	s.run(j, alloc)
	if got := s.waitStatus(t, allocID, cluster.AllocClientFailed); !got.OverLimit() {
		t.Errorf("got the events %s, want one for the limit", eventTypes(got, "endless"))
	}
}
