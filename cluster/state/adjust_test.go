package state

import (
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

func testRun(id string) *cluster.Job {
	j := testJob(id, 1)
	j.Type = cluster.JobTypeBatch
	j.TaskGroups[0].Update = nil
	j.TaskGroups[0].Tasks[0].Resources.Devices = []*cluster.RequestedDevice{{Name: "nvidia/gpu", Count: 1}}
	return j
}

func (h *harness) startRun(id string) *cluster.Allocation {
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	a, _ := h.place(testRun(id), n, nil, n.NodeResources.Devices[0].Instances[0].ID)
	return h.Snapshot().Alloc(nil, a.ID)
}

func (h *harness) setLimits(meta map[string]string) {
	h.must(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: cluster.DefaultNamespace, Meta: meta}}})
}

func TestAdjustJobKeepsItsVersion(t *testing.T) {
	h := newHarness(t)
	a := h.startRun("train")
	h.must(&AdjustJob{Namespace: a.Namespace, JobID: a.JobID, Priority: 10, TimeLimit: time.Hour})

	snap := h.Snapshot()
	j := snap.JobOf(a)
	if j != snap.Job(nil, a.JobKey()) {
		t.Error("the allocation no longer runs the current version")
	}
	if limit := j.TaskGroups[0].MaxRunDuration; j.Priority != 10 || limit != time.Hour {
		t.Errorf("got priority %d and limit %s, want 10 and 1h", j.Priority, limit)
	}
	if snap.Alloc(nil, a.ID).AllocModifyIndex != h.index {
		t.Error("the node is not sent the allocation again")
	}
}

func TestNewLimitsReachStoredJobs(t *testing.T) {
	h := newHarness(t)
	a := h.startRun("running")
	waiting := testRun("waiting")
	h.must(&RegisterJob{Job: waiting})
	h.setLimits(map[string]string{cluster.MetaMaxRunTime: "1h", cluster.MetaMaxGPUIdle: "1m"})

	g := h.Snapshot().JobOf(a).TaskGroups[0]
	if g.Watchdog == nil || g.Watchdog.MaxGPUIdle != time.Minute {
		t.Errorf("the running job has the watchdog %+v, want an idle limit of 1m", g.Watchdog)
	}
	if g.MaxRunDuration != 0 {
		t.Errorf("the running job has the time limit %s, want none", g.MaxRunDuration)
	}
	if got := h.Snapshot().Job(nil, waiting.Key()).TaskGroups[0].MaxRunDuration; got != time.Hour {
		t.Errorf("the waiting job has the time limit %s, want 1h", got)
	}

	h.setLimits(nil)
	if got := h.Snapshot().JobOf(a).TaskGroups[0].Watchdog; got != nil {
		t.Errorf("got the watchdog %+v after its removal", got)
	}
}
