package state

import (
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

func TestPurgedJobUntilItsTasksEnd(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	a, _ := h.place(testJob("web", 1), n, nil)
	purge := &DeregisterJob{Namespace: a.Namespace, JobID: a.JobID, Purge: true}
	h.must(purge)
	stoppedAt := h.index

	h.must(&RegisterJob{Job: testJob("web", 1)})
	if !h.Snapshot().Purged(a) {
		t.Error("a new job of the same name has undone the purge")
	}

	limited := &cluster.Namespace{Name: a.Namespace, Meta: map[string]string{cluster.MetaMaxStopTime: "1m"}}
	for _, c := range []Command{
		purge,
		&UpdateDrain{NodeID: n.ID, Strategy: &cluster.DrainStrategy{Deadline: time.Minute}},
		&UpsertNamespaces{Namespaces: []*cluster.Namespace{limited}},
	} {
		h.must(c)
		got := h.Snapshot().Alloc(nil, a.ID)
		if got.AllocModifyIndex != h.index {
			t.Errorf("after %T, the node is not sent the allocation again", c)
		}
		if got.StoppedAt() != stoppedAt {
			t.Errorf("after %T, StoppedAt() = %d, want %d", c, got.StoppedAt(), stoppedAt)
		}
	}

	if jobs := h.Snapshot().JobsWithStopping(a.Namespace); len(jobs) != 1 || jobs[0].Status != cluster.JobStatusStopping {
		t.Errorf("got the jobs %+v, want one that is stopping", jobs)
	}
	h.must(&UpdateAllocs{Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: cluster.AllocClientComplete}}})
	if jobs := h.Snapshot().JobsWithStopping(a.Namespace); len(jobs) != 0 {
		t.Errorf("got the jobs %+v after the allocation has ended, want none", jobs)
	}
}
