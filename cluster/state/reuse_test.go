package state

import (
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

// replace purges a job and registers another one with the same ID.
func (h *harness) replace(j *cluster.Job) {
	h.Helper()
	h.must(&DeregisterJob{Namespace: j.Namespace, JobID: j.ID, Purge: true, EvalID: h.id()})
	h.must(&RegisterJob{Job: j, EvalID: h.id()})
}

func TestPlanIsBoundToItsJob(t *testing.T) {
	for name, c := range map[string]struct {
		rules         uint64
		purge, placed bool
	}{
		"updated":                   {rules: CurrentRules, placed: true},
		"purged":                    {rules: CurrentRules, purge: true},
		"purged, in a log of 0.3.0": {rules: fourthRules, purge: true, placed: true},
	} {
		t.Run(name, func(t *testing.T) {
			h := newHarness(t)
			node := testNode(h.id())
			h.must(&RegisterNode{Node: node})
			first := testJob("a", 1)
			res := h.must(&RegisterJob{Job: first, EvalID: h.id()})
			a := testAlloc(h, h.Snapshot().Eval(nil, res.EvalID), first, node)

			if c.purge {
				h.replace(testJob("a", 2))
			} else {
				h.must(&RegisterJob{Job: testJob("a", 2)})
			}
			h.applyUnder(c.rules, &ApplyPlans{Plans: []*cluster.Plan{{
				EvalID: res.EvalID, Namespace: first.Namespace, JobID: first.ID, JobModifyIndex: res.JobModifyIndex,
				Place: []*cluster.Allocation{a},
			}}})

			if placed := h.Snapshot().Alloc(nil, a.ID) != nil; placed != c.placed {
				t.Errorf("got placed = %v, want %v", placed, c.placed)
			}
		})
	}
}

func TestAllocationNeverGetsALaterJob(t *testing.T) {
	h := newHarness(t)
	node := testNode(h.id())
	h.must(&RegisterNode{Node: node})
	a, _ := h.place(testJob("a", 1), node, nil)
	h.must(&UpdateAllocs{Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: cluster.AllocClientLost}}})
	a = h.Snapshot().Alloc(nil, a.ID)
	if h.Snapshot().JobOf(a) == nil {
		t.Fatal("the allocation has no job before the purge")
	}

	h.replace(testJob("a", 2))
	if j := h.Snapshot().JobOf(a); j != nil {
		t.Errorf("got the job created at index %d, want none", j.CreateIndex)
	}
}

func trustedJob() *cluster.Job {
	j := testJob("a", 1)
	j.TaskGroups[0].Workspace = &cluster.Workspace{Tenant: 7 | cluster.TrustedTenant}
	return j
}

func TestOnlyTheFirstVersionIsTrusted(t *testing.T) {
	key := trustedJob().Key()
	for name, change := range map[string]Command{
		"stopped":  &DeregisterJob{Namespace: key.Namespace, JobID: key.ID},
		"scaled":   &ScaleJob{Namespace: key.Namespace, JobID: key.ID, Group: "web", Count: new(int64(2))},
		"reverted": &RegisterJob{Job: trustedJob(), KeepModels: true},
	} {
		t.Run(name, func(t *testing.T) {
			h := newHarness(t)
			h.must(&RegisterJob{Job: trustedJob()})
			h.must(change)

			if !h.Snapshot().JobVersion(nil, key, 0).Trusted() {
				t.Error("the first version is no longer trusted")
			}
			if got := h.Snapshot().Job(nil, key).TaskGroups[0].Workspace.Tenant; got != 7 {
				t.Errorf("the second version has tenant %d, want 7", got)
			}
		})
	}
}

func TestDeletedNamespaceLeavesNoAllocations(t *testing.T) {
	h := newHarness(t)
	node := testNode(h.id())
	h.must(&RegisterNode{Node: node})
	h.must(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "alpha"}}})
	ended := map[string]string{}
	for _, namespace := range []string{"alpha", "default"} {
		j := testJob("a", 1)
		j.Namespace = namespace
		a, _ := h.place(j, node, nil)
		h.must(&DeregisterJob{Namespace: namespace, JobID: j.ID, Purge: true})
		h.must(&UpdateAllocs{Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: cluster.AllocClientComplete}}})
		ended[namespace] = a.ID
	}

	h.must(&DeleteNamespaces{Names: []string{"alpha"}})
	snap := h.Snapshot()
	if snap.Alloc(nil, ended["alpha"]) != nil {
		t.Error("the deleted namespace still has its allocation")
	}
	if got := snap.JobVersions(nil, cluster.JobKey{Namespace: "alpha", ID: "a"}); len(got) > 0 {
		t.Errorf("the deleted namespace still has %d job versions", len(got))
	}
	if snap.Alloc(nil, ended["default"]) == nil {
		t.Error("another namespace has lost its allocation")
	}
}
