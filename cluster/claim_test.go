package cluster

import "testing"

// TestClaimOnFreeCapacityIsRetried checks that a claim wakes blocked evaluations only if no exit will do so later.
func TestClaimOnFreeCapacityIsRetried(t *testing.T) {
	for _, awaits := range [][]string{nil, {"victim"}} {
		h := newHarness(t)
		n := testNode(h.id())
		h.must(&RegisterNode{Node: n})
		j := testJob("gang", 1)
		id := h.must(&RegisterJob{Job: j, EvalID: h.id()}).EvalID
		e := Clone(h.Snapshot().Eval(nil, id))
		a := testAlloc(h, e, j, n)
		e.Status = EvalStatusBlocked
		e.Claims = []*Claim{{AllocID: a.ID, Name: a.Name, NodeID: n.ID, Resources: a.AllocatedResources, Awaits: awaits}}
		for _, want := range []bool{awaits == nil, false} { // storing the same claims again must not cause a loop
			index := h.must(&UpdateEvals{Evals: []*Evaluation{e}}).Index
			if got := h.Snapshot().Index(nil, IndexCapacity) == index; got != want {
				t.Errorf("claim that awaits %q: retried = %v, want %v", awaits, got, want)
			}
		}
	}
}
