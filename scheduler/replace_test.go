package scheduler

import (
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

func TestDrainedBatchWork(t *testing.T) {
	gang := func(j *cluster.Job) { j.TaskGroups[0].Gang = &cluster.Gang{} }
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.run(service("plain", 1, batch))
		w.run(service("gang", 2, batch, gang))
		w.run(service("resumes", 2, batch, gang))
		member := w.wantLive(w.agents(), "resumes", 2)[0]
		w.must(&state.UpdateAllocs{Allocs: []*cluster.Allocation{{
			ID: member.ID, ClientStatus: cluster.AllocClientRunning,
			Checkpoints: map[string]*cluster.Checkpoint{"t": {Step: 1}},
		}}})
		w.node("n2", 0)
		w.must(&state.UpdateDrain{NodeID: "n1", Strategy: &cluster.DrainStrategy{Deadline: -1}})
		w.wantLive(w.settle(), "resumes", 0)
		w.must(&state.UpdateDrain{NodeID: "n1", MarkEligible: true})
		w.wantLive(w.agents(), "resumes", 2)
		time.Sleep(2 * time.Hour)
		for _, job := range []string{"plain", "gang"} {
			w.evaluate(job)
			w.wantLive(w.agents(), job, 0)
		}
		w.must(&state.DeregisterJob{Namespace: cluster.DefaultNamespace, JobID: "plain", EvalID: "stop"})
		w.run(service("plain", 1, batch))
		w.wantLive(w.agents(), "plain", 1)
	})
}

// TestDrainLeavesTimeToSave checks how long before its deadline a drain stops a group that saves its work.
func TestDrainLeavesTimeToSave(t *testing.T) {
	policy := &cluster.CheckpointPolicy{Keep: 1}
	for name, c := range map[string]struct {
		policy *cluster.CheckpointPolicy
		stored int64 // bytes
		lead   time.Duration
	}{
		"without checkpoints":  {nil, 0, 30 * time.Second},
		"before the first one": {policy, 0, time.Minute},
		"with a large one":     {policy, 30_000 << 20, 30*time.Second + 10*time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(w *world) {
				w.node("n1", 0)
				n := cluster.Clone(w.settle().Node(nil, "n1"))
				n.Attributes = map[string]string{cluster.AttrFeatureLevel: cluster.CurrentFeatureLevel()}
				w.must(&state.RegisterNode{Node: n})
				w.run(service("train", 1, batch, func(j *cluster.Job) {
					j.TaskGroups[0].Gang = &cluster.Gang{}
					j.TaskGroups[0].Checkpoints = c.policy
				}))
				a := w.wantLive(w.agents(), "train", 1)[0]
				if c.stored > 0 {
					part := &cluster.CheckpointPart{Manifest: "m", Size: c.stored, Tree: &cluster.CheckpointTree{All: "a", Saves: "a"}}
					w.must(&state.ReportCheckpoint{AllocID: a.ID, Report: cluster.CheckpointReport{Open: true}})
					w.must(&state.ReportCheckpoint{AllocID: a.ID, Report: cluster.CheckpointReport{Add: part}})
				}

				w.must(&state.UpdateDrain{NodeID: "n1", Strategy: &cluster.DrainStrategy{Deadline: time.Hour}})
				time.Sleep(time.Hour - c.lead - 5*time.Second)
				w.wantLive(w.settle(), "train", 1)
				time.Sleep(10 * time.Second)
				w.wantLive(w.settle(), "train", 0)
			})
		})
	}
}

// TestStuckDeploymentReverts checks that a release without reschedule attempts is reverted before any time passes.
func TestStuckDeploymentReverts(t *testing.T) {
	strict := func(j *cluster.Job) {
		j.TaskGroups[0].ReschedulePolicy = &cluster.ReschedulePolicy{}
		j.TaskGroups[0].Update.AutoRevert = true
	}
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.run(service("web", 1, strict))
		w.agents()
		w.run(service("web", 1, strict, func(j *cluster.Job) { j.TaskGroups[0].Tasks[0].User = "broken" }))
		broken := w.wantLive(w.settle(), "web", 1)[0]
		w.report(broken, cluster.AllocClientFailed, false)
		snap := w.agents()
		d := snap.Deployment(nil, broken.DeploymentID)
		if !strings.HasSuffix(d.StatusDescription, "cannot be rescheduled - rolling back to job version 0") {
			t.Fatalf("the deployment is %s: %s", d.Status, d.StatusDescription)
		}
		if a := w.wantLive(snap, "web", 1)[0]; a.JobVersion != 2 {
			t.Errorf("version %d is running, want 2", a.JobVersion)
		}
	})
}

// TestMigratingDiskIsKept checks that garbage collection and the drain both wait for the replacement to start.
func TestMigratingDiskIsKept(t *testing.T) {
	inWorld(t, func(w *world) {
		addNode := func(id string) {
			w.node(id, 0)
			n := cluster.Clone(w.settle().Node(nil, id))
			n.Attributes = map[string]string{cluster.AttrFeatureLevel: cluster.CurrentFeatureLevel()}
			w.must(&state.RegisterNode{Node: n})
		}
		addNode("n1")
		w.run(service("web", 1, func(j *cluster.Job) {
			j.TaskGroups[0].EphemeralDisk = &cluster.EphemeralDisk{Migrate: true}
		}))
		old := w.wantLive(w.agents(), "web", 1)[0]
		addNode("n2")
		w.must(&state.UpdateDrain{NodeID: "n1", Strategy: &cluster.DrainStrategy{}})
		w.settle()
		w.report(old, cluster.AllocClientComplete, true)
		for _, want := range []bool{true, false} {
			time.Sleep(2 * time.Hour)
			snap := w.settle()
			kept := snap.Alloc(nil, old.ID) != nil
			if draining := snap.Node(nil, "n1").Drain; kept != want || draining != want {
				t.Fatalf("old allocation kept = %v, draining = %v; want both %v", kept, draining, want)
			}
			w.agents()
		}
	})
}

// TestServiceOutlastsLongShortage checks that a service returns after its only node was down for longer than finished
// allocations are kept, whatever the state of its latest deployment.
func TestServiceOutlastsLongShortage(t *testing.T) {
	for _, status := range []string{cluster.DeploymentSuccessful, cluster.DeploymentFailed} {
		t.Run(status, func(t *testing.T) {
			inWorld(t, func(w *world) {
				w.node("n1", 0)
				w.run(service("web", 1))
				old := w.wantLive(w.agents(), "web", 1)[0]
				if status == cluster.DeploymentFailed {
					w.run(service("web", 1, command("never healthy")))
					w.settle()
					w.report(old, cluster.AllocClientComplete, true)
					time.Sleep(11 * time.Minute)
				}
				before := w.settle().LatestDeployment(nil, key("web"))
				if before.Status != status {
					t.Fatalf("the deployment is %s", before.Status)
				}
				w.status("n1", cluster.NodeStatusDown)
				time.Sleep(2 * time.Hour)
				w.evaluate("web")
				time.Sleep(time.Hour)
				w.node("n2", 0)
				snap := w.agents()
				w.wantLive(snap, "web", 1)
				if d := snap.LatestDeployment(nil, key("web")); d.ID != before.ID {
					t.Errorf("version %d was deployed again: %s", d.JobVersion, d.StatusDescription)
				}
				time.Sleep(2 * time.Hour)
				if left := w.settle().AllocsByNode(nil, "n1"); len(left) != 0 {
					t.Errorf("%d replaced allocations are still kept", len(left))
				}
			})
		})
	}
}

// TestDeployedVersionIsNotDeployedAgain checks that a successful deployment stays final when none of its allocations is
// left. A second deployment could fail for lack of room, and would then halt or revert a version that works.
func TestDeployedVersionIsNotDeployedAgain(t *testing.T) {
	inWorld(t, func(w *world) {
		w.node("n1", 0)
		w.run(service("web", 1))
		only := w.wantLive(w.agents(), "web", 1)[0]
		before := w.settle().LatestDeployment(nil, key("web"))
		w.status("n1", cluster.NodeStatusDown)
		w.settle()
		w.must(&state.Reap{Allocs: []string{only.ID}})
		w.evaluate("web")
		snap := w.settle()
		if n := len(snap.AllocsByJob(nil, key("web"))); n != 0 {
			t.Fatalf("%d allocations are left, want none", n)
		}
		if d := snap.LatestDeployment(nil, key("web")); d.ID != before.ID {
			t.Errorf("version %d was deployed again: %s", d.JobVersion, d.StatusDescription)
		}
	})
}
