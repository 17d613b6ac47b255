package scheduler

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// system turns j into a system job, which runs on every node.
func system(j *cluster.Job) {
	j.Type = cluster.JobTypeSystem
	g := j.TaskGroups[0]
	g.Count = 1
	g.Update = nil
	g.Migrate = nil
	g.ReschedulePolicy = nil
}

func sysbatch(j *cluster.Job) {
	system(j)
	j.Type = cluster.JobTypeSysBatch
}

// wantOn checks that the job has one live allocation on each of the given nodes and none elsewhere.
func (w *world) wantOn(snap *state.Snapshot, job string, nodes ...string) {
	w.t.Helper()
	var on []string
	for _, a := range live(snap, job) {
		on = append(on, a.NodeID)
	}
	slices.Sort(on)
	if !slices.Equal(on, nodes) {
		w.t.Fatalf("job %s is on %v, want %v", job, on, nodes)
	}
}

func TestSystemJobFollowsNodes(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.node("n2", 0)
		w.run(service("mon", 1, system))
		w.wantOn(w.agents(), "mon", "n1", "n2")
		w.node("n3", 0)
		w.wantOn(w.agents(), "mon", "n1", "n2", "n3")

		w.status("n2", cluster.NodeStatusDown)
		snap := w.agents()
		w.wantOn(snap, "mon", "n1", "n3")
		if s := snap.Summary(nil, key("mon")).Summary["g"]; s.Lost != 1 || s.Queued != 0 {
			t.Errorf("with a node lost the summary is %+v", s)
		}
		if j := snap.Job(nil, key("mon")); j.Status != cluster.JobStatusRunning {
			t.Errorf("the job is %s", j.Status)
		}
		w.status("n2", cluster.NodeStatusReady)
		w.wantOn(w.agents(), "mon", "n1", "n2", "n3")

		w.must(&state.UpdateEligibility{NodeID: "n3", Eligibility: cluster.NodeIneligible})
		w.wantOn(w.agents(), "mon", "n1", "n2", "n3") // running allocations are unaffected
		w.run(service("mon", 1, system, command("v1")))
		for _, a := range live(w.agents(), "mon") {
			if want := a.NodeID != "n3"; (a.JobVersion == 1) != want {
				t.Errorf("node %s runs version %d", a.NodeID, a.JobVersion)
			}
		}
		w.must(&state.UpdateEligibility{NodeID: "n3", Eligibility: cluster.NodeEligible})
		for _, a := range live(w.agents(), "mon") {
			if a.JobVersion != 1 {
				t.Errorf("node %s runs version %d", a.NodeID, a.JobVersion)
			}
		}

		w.must(&state.DeregisterNode{NodeID: "n1"})
		w.wantOn(w.agents(), "mon", "n2", "n3")
		w.must(&state.DeregisterJob{Namespace: "default", JobID: "mon", EvalID: uuid.NewString()})
		snap = w.agents()
		w.wantOn(snap, "mon")
		if j := snap.Job(nil, key("mon")); j.Status != cluster.JobStatusDead {
			t.Errorf("the stopped job is %s", j.Status)
		}
	})
}

// TestSystemJobWaitsForCapacity checks that a full node counts as a placement failure and is retried, and that a
// filtered node does not count as a failure.
func TestSystemJobWaitsForCapacity(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 1)
		w.node("n2", 0)
		w.run(service("work", 1, gpus(1)))
		w.agents()
		e := w.run(service("gpumon", 1, system, gpus(1)))
		snap := w.settle()
		w.wantOn(snap, "gpumon")
		eval := w.wantEval(snap, e, cluster.EvalStatusComplete)
		w.wantEval(snap, eval.BlockedEval, cluster.EvalStatusBlocked)
		if f := eval.FailedTGAllocs["g"]; f == nil || f.NodesExhausted != 1 ||
			f.NodesFiltered != 1 || eval.QueuedAllocations["g"] != 1 {
			t.Fatalf("the failure is %+v, queued %v", f, eval.QueuedAllocations)
		}
		w.node("n3", 1) // unblocks the evaluation
		snap = w.agents()
		w.wantOn(snap, "gpumon", "n3")
		w.must(&state.DeregisterJob{Namespace: "default", JobID: "work", EvalID: uuid.NewString()})
		snap = w.agents()
		w.wantOn(snap, "gpumon", "n1", "n3")
		w.wantEval(snap, eval.BlockedEval, cluster.EvalStatusComplete)
	})
}

func TestSystemJobLeavesLast(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.run(service("web", 1))
		w.run(service("mon", 1, system))
		w.run(service("once", 1, sysbatch))
		w.agents()
		w.must(&state.UpdateDrain{NodeID: "n1", Strategy: &cluster.DrainStrategy{Deadline: time.Hour}})
		w.wantOn(w.settle(), "mon", "n1") // job "web" cannot move, and it must stop before "mon" does
		snap := w.agents()
		w.wantOn(snap, "web")
		w.wantOn(snap, "mon", "n1")
		if !snap.Node(nil, "n1").Drain {
			t.Fatal("the drain completed while a sysbatch allocation was running")
		}
		w.report(live(snap, "once")[0], cluster.AllocClientComplete, true)
		snap = w.agents()
		w.wantOn(snap, "mon")
		n := snap.Node(nil, "n1")
		if n.Drain || n.LastDrain.Status != "complete" {
			t.Fatalf("after the drain the node is %+v", n)
		}
		w.must(&state.UpdateDrain{NodeID: "n1", MarkEligible: true})
		w.wantOn(w.agents(), "mon", "n1")

		w.must(&state.UpdateDrain{NodeID: "n1", Strategy: &cluster.DrainStrategy{Deadline: -1, IgnoreSystemJobs: true}})
		snap = w.agents()
		w.wantOn(snap, "web")
		w.wantOn(snap, "mon", "n1")
		if n := snap.Node(nil, "n1"); n.Drain {
			t.Fatal("a drain that ignores system jobs waits for them")
		}
	})
}

func TestSysBatchOnceOnEachNode(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.run(service("fix", 1, sysbatch))
		done := func(nodes ...string) *state.Snapshot {
			t.Helper()
			snap := w.agents()
			w.wantOn(snap, "fix", nodes...)
			for _, a := range live(snap, "fix") {
				w.report(a, cluster.AllocClientComplete, true)
			}
			snap = w.agents()
			w.wantOn(snap, "fix")
			if j := snap.Job(nil, key("fix")); j.Status != cluster.JobStatusDead {
				t.Errorf("the finished job is %s, want dead", j.Status)
			}
			return snap
		}
		done("n1")
		w.node("n2", 0)
		w.node("n3", 0)
		done("n2", "n3")
		w.evaluate("fix")
		done()
		w.status("n1", cluster.NodeStatusDown)
		w.status("n1", cluster.NodeStatusReady)
		done()
		w.must(&state.DeregisterNode{NodeID: "n3"})
		done()
		w.run(service("fix", 1, sysbatch, command("v1")))
		done("n1", "n2")
	})
}

func TestSystemUpdateIsStaggered(t *testing.T) {
	inWorld(t, func(w *world) {
		for i := range 5 {
			w.node(fmt.Sprintf("n%d", i), 0)
		}
		w.run(service("mon", 1, system))
		w.agents()
		w.run(service("mon", 1, system, command("v1"), func(j *cluster.Job) {
			j.TaskGroups[0].Update = &cluster.UpdateStrategy{MaxParallel: 2, Stagger: time.Minute}
		}))
		want := func(n int) {
			t.Helper()
			updated := 0
			for _, a := range w.wantLive(w.agents(), "mon", 5) {
				if a.JobVersion == 1 {
					updated++
				}
			}
			if updated != n {
				t.Fatalf("%d are updated, want %d", updated, n)
			}
		}
		want(2)
		w.evaluate("mon") // must not bypass the stagger
		want(2)
		time.Sleep(59 * time.Second)
		want(2)
		time.Sleep(2 * time.Second)
		want(4)
		time.Sleep(61 * time.Second)
		want(5)
		if open := w.settle().OpenEvals(nil); len(open) > 0 {
			t.Fatalf("evaluation %+v is still open after the update", open[0])
		}
	})
}

// TestSystemUpdatePassesFullNodes updates a job to a size for which most nodes have no room.
func TestSystemUpdatePassesFullNodes(t *testing.T) {
	memory := func(mb int) func(*cluster.Job) {
		return func(j *cluster.Job) { j.TaskGroups[0].Tasks[0].Resources.MemoryMB = mb }
	}
	for _, preempt := range []bool{false, true} {
		inWorld(t, func(w *world) {
			const full, free = 8, 2
			for i := range full {
				w.node(fmt.Sprint("full", i), 0)
			}
			fillPriority := 50
			if preempt {
				w.must(&state.SetSchedulerConfig{Config: &cluster.SchedulerConfiguration{
					SchedulerAlgorithm: "binpack", PreemptionConfig: cluster.PreemptionConfig{SystemSchedulerEnabled: true},
				}})
				fillPriority = 10
			}
			w.run(service("fill", full, memory(8500), priority(fillPriority)))
			w.agents()
			for i := range free {
				w.node(fmt.Sprint("free", i), 0)
			}
			w.run(service("mon", 1, system))
			w.agents()
			w.run(service("mon", 1, system, command("v1"), memory(2000), func(j *cluster.Job) {
				j.TaskGroups[0].Update = &cluster.UpdateStrategy{MaxParallel: 1, Stagger: time.Minute}
			}))

			for minute := range full + free + 2 {
				want := min(minute+1, free)
				if preempt {
					want = min(minute+1, full+free)
				}
				updated := 0
				for _, a := range w.wantLive(w.agents(), "mon", full+free) {
					updated += int(a.JobVersion)
				}
				if updated != want {
					w.tb.Fatalf("preemption %t, minute %d: %d are updated, want %d", preempt, minute, updated, want)
				}
				time.Sleep(61 * time.Second)
			}
			for _, e := range w.settle().OpenEvals(nil) {
				if e.Status != cluster.EvalStatusBlocked {
					t.Errorf("preemption %t: evaluation %+v is still open", preempt, e)
				}
			}
		})
	}
}

// TestSystemJobFailsForGood exhausts the restarts of a system allocation. The allocation must not be replaced until
// an operator requests it.
func TestSystemJobFailsForGood(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.run(service("mon", 1, system))
		w.report(w.wantLive(w.agents(), "mon", 1)[0], cluster.AllocClientFailed, false)
		w.evaluate("mon")
		w.wantOn(w.agents(), "mon")
		a := w.settle().AllocsByJob(nil, key("mon"))[0]
		w.must(&state.UpdateTransitions{
			Transitions: map[string]cluster.DesiredTransition{a.ID: {ForceReschedule: ptr(true)}},
		})
		w.evaluate("mon")
		snap := w.agents()
		w.wantOn(snap, "mon", "n1")
		w.must(&state.UpdateTransitions{
			Transitions: map[string]cluster.DesiredTransition{live(snap, "mon")[0].ID: {Migrate: ptr(true)}},
		})
		w.evaluate("mon")
		snap = w.agents()
		w.wantOn(snap, "mon", "n1")
		if next := live(snap, "mon")[0]; len(snap.AllocsByJob(nil, key("mon"))) != 3 || next.PreviousAllocation == "" {
			t.Fatalf("after a manual stop, the replacement is %+v", next)
		}
	})
}

// TestSysBatchOnDeletedNodeIsCollected checks that a finished sysbatch allocation is collected once its node is
// deregistered.
func TestSysBatchOnDeletedNodeIsCollected(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.node("n2", 0)
		w.run(service("fix", 1, sysbatch))
		for _, a := range w.wantLive(w.agents(), "fix", 2) {
			if a.NodeID == "n1" {
				w.report(a, cluster.AllocClientComplete, true)
			}
		}
		w.must(&state.DeregisterNode{NodeID: "n1"})
		w.agents()
		time.Sleep(48 * time.Hour)
		snap := w.settle()
		if as := snap.AllocsByJob(nil, key("fix")); len(as) != 1 || as[0].NodeID != "n2" {
			t.Fatalf("%d allocations are left, want only the one on n2; first: %+v", len(as), as[0])
		}
	})
}
