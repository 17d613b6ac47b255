package agent

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// evict sets the test allocation's desired status to evict.
func evict(s *fleetServer) {
	s.edit(allocID, func(a *cluster.Allocation) { a.DesiredStatus = cluster.AllocDesiredEvict })
}

// TestPreemptionNotice checks that a preempted task is signaled and can save its work during the grace period. It is
// not restarted, regardless of its restart policy. Its final status includes its last checkpoint.
func TestPreemptionNotice(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, shell("t",
		`trap 'echo "{\"step\": 42, \"path\": \"/ckpt/42\"}" > $NOMAD_TASK_DIR/rx_checkpoint.json; exit 3' USR1
echo "from step $RX_CHECKPOINT_STEP at $RX_CHECKPOINT_PATH, rank $RX_GANG_RANK of $RX_GANG_SIZE"
while :; do sleep 0.05; done`))
	alloc.Checkpoints = map[string]*cluster.Checkpoint{"t": {Step: 7, Path: "/ckpt/7", Time: 1}}
	g := j.TaskGroups[0]
	g.RestartPolicy.Attempts = 5
	g.Count = 4
	g.Gang = &cluster.Gang{}
	g.Preempt = &cluster.PreemptPolicy{Signal: "SIGUSR1", Grace: 10 * time.Minute}
	s.run(j, alloc)
	waitLog(t, s, "t", "from step 7 at /ckpt/7, rank 0 of 4\n")
	evict(s)
	got := s.waitStatus(t, allocID, cluster.AllocClientComplete)
	if c := got.Checkpoints["t"]; c == nil || c.Step != 42 ||
		c.Path != "/ckpt/42" || c.Time == 0 {
		t.Errorf("unexpected checkpoint %+v", c)
	}
	if !hasEvent(got, "t", "Signaling", "may save its work for 10m0s") || hasEvent(got, "t", "Restarting", "") ||
		hasEvent(got, "t", "Killing", "") {
		t.Errorf("unexpected events %s", eventTypes(got, "t"))
	}
}

// TestPreemptionGraceExpires checks that a task that ignores the notice is killed after the grace period.
func TestPreemptionGraceExpires(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, shell("t", `trap 'echo told' TERM; echo up; while :; do sleep 0.05; done`))
	task := j.TaskGroups[0].Tasks[0]
	task.KillSignal = "SIGINT"
	task.KillTimeout = 10 * time.Minute
	j.TaskGroups[0].Preempt = &cluster.PreemptPolicy{Grace: time.Second}
	s.run(j, alloc)
	waitLog(t, s, "t", "up\n")
	evict(s)
	got := s.waitStatus(t, allocID, cluster.AllocClientComplete)
	if !hasEvent(got, "t", "Killing", "") {
		t.Errorf("unexpected events %s", eventTypes(got, "t"))
	}
	waitLog(t, s, "t", "up\ntold\n")
	if e := got.TaskStates["t"].Events; e[len(e)-2].Signal != int(syscall.SIGINT) && e[len(e)-2].ExitCode != 130 {
		t.Errorf("got exit event %+v, want SIGINT", e[len(e)-2])
	}
}

// TestStopReachesTheTrainer stops a gang whose program is started in ways that would hide the signal from it, or end
// the task before it has saved. The program exits with 0, which must not count as completion.
func TestStopReachesTheTrainer(t *testing.T) {
	const trainer = `sh -c 'trap "echo signal; sleep 0.3; echo saved; exit 0" USR1; echo up; while :; do sleep 0.05; done'`
	for _, c := range []struct{ name, script, want string }{
		{"exec", "exec %s", ""},
		{"child of a script", "%s; echo went on", ""},
		{"pipeline", "%s | cat; echo went on", ""},
		{"script that forwards", `trap 'kill -USR1 $! 2>/dev/null; echo trap; exit' USR1; %s & wait`, "trap\n"},
		{"script with a trap", `trap 'echo trap; exit' USR1; %s; echo went on`, "trap\n"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newFleetServer(t)
			stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
			j, alloc := service(t, shell("t", fmt.Sprintf(c.script, trainer)))
			j.Type = cluster.JobTypeBatch
			g := j.TaskGroups[0]
			g.Gang = &cluster.Gang{}
			g.Preempt = &cluster.PreemptPolicy{Signal: "SIGUSR1", Grace: 10 * time.Minute}
			s.run(j, alloc)
			waitLog(t, s, "t", "up\n")

			s.edit(allocID, func(a *cluster.Allocation) { a.DesiredStatus = cluster.AllocDesiredStop })
			got := s.waitStatus(t, allocID, cluster.AllocClientFailed)
			waitLog(t, s, "t", "up\nsignal\nsaved\n"+c.want)
			if !strings.Contains(got.ClientDescription, "Stopped before it finished") {
				t.Errorf("got the description %q", got.ClientDescription)
			}
			if !hasEvent(got, "t", "Signaling", "may save its work for 10m0s") || hasEvent(got, "t", "Killing", "") {
				t.Errorf("unexpected events %s", eventTypes(got, "t"))
			}
		})
	}
}

// TestDeadlineShortensTheGrace checks that a node's deadline takes precedence over the group's grace period.
func TestDeadlineShortensTheGrace(t *testing.T) {
	s := newFleetServer(t)
	stopTasksOnCleanup(t, s, startAgent(t, testConfig(t, s)))
	j, alloc := service(t, shell("t", `trap exit TERM; echo up; while :; do sleep 0.05; done`))
	j.TaskGroups[0].Gang = &cluster.Gang{}
	j.TaskGroups[0].Preempt = &cluster.PreemptPolicy{Grace: 10 * time.Minute}
	s.run(j, alloc)
	waitLog(t, s, "t", "up\n")

	s.edit(allocID, func(a *cluster.Allocation) {
		a.DesiredStatus = cluster.AllocDesiredStop
		a.StopBy = cluster.TimeOf(time.Now())
	})
	got := s.waitStatus(t, allocID, cluster.AllocClientComplete)
	if !hasEvent(got, "t", "Signaling", "may save its work for 5s") {
		t.Errorf("unexpected events %s", eventTypes(got, "t"))
	}
}
