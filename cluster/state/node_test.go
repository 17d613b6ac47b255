package state

import (
	"fmt"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// A silent node stays disconnected rather than down while its allocations may reconnect. A plan that gives up on a
// reconnected allocation is stale.
func TestSilentNode(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	other := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	h.must(&RegisterNode{Node: other})
	j := testJob("a", 1)
	j.TaskGroups[0].Disconnect = &cluster.DisconnectStrategy{LostAfter: time.Minute, Replace: true}
	a, _ := h.place(j, n, nil)
	node := func() *cluster.Node { return h.Snapshot().Node(nil, n.ID) }
	alloc := func() *cluster.Allocation { return h.Snapshot().Alloc(nil, a.ID) }
	report := func(status string) {
		h.must(&UpdateAllocs{NodeID: n.ID, Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: status}}})
	}
	// giveUp completes the job's newest evaluation with a plan that contains a single AllocStop.
	giveUp := func(status string, place ...*cluster.Allocation) PlanResult {
		var e *cluster.Evaluation
		for _, x := range h.Snapshot().EvalsByJob(nil, a.JobKey()) {
			if x.Status == cluster.EvalStatusPending && (e == nil || x.CreateIndex > e.CreateIndex) {
				e = x
			}
		}
		if e == nil {
			t.Fatal("no evaluation of the job is open")
		}
		s := &cluster.AllocStop{AllocID: a.ID, ClientStatus: status}
		if status == cluster.AllocClientLost {
			s.DesiredStatus = cluster.AllocDesiredStop
		}
		for _, p := range place {
			p.PreviousAllocation = a.ID
			p.EvalID = e.ID
		}
		return h.must(&ApplyPlans{Plans: []*cluster.Plan{{
			EvalID: e.ID, EvalEpoch: e.ModifyIndex, Namespace: "default", JobID: "a", Stop: []*cluster.AllocStop{s},
			Place: place,
			Evals: []*cluster.Evaluation{completed(e)},
		}}}).Plans[0]
	}
	down := &UpdateNodeStatus{Updates: []NodeStatusUpdate{{NodeID: n.ID, Status: cluster.NodeStatusDown}}}

	h.must(down)
	if s := node().Status; s != cluster.NodeStatusDown {
		t.Fatalf("node without running allocations is %s, want down", s)
	}
	h.must(&RegisterNode{Node: n})
	if r := giveUp(cluster.AllocClientLost); !r.Stale || alloc().Terminal() {
		t.Fatalf("a plan gave up on a reconnected allocation: %+v", r)
	}
	report(cluster.AllocClientRunning)
	h.must(down)
	if s := node().Status; s != cluster.NodeStatusDisconnected {
		t.Fatalf("node with a recoverable allocation is %s, want disconnected", s)
	}
	b := testAlloc(h, &cluster.Evaluation{}, h.Snapshot().Job(nil, a.JobKey()), other)
	r := giveUp(cluster.AllocClientUnknown, b)
	if r.Stale || alloc().ClientStatus != cluster.AllocClientUnknown || alloc().UnknownSince == 0 {
		t.Fatalf("got result %+v and allocation %+v, want the allocation marked unknown", r, alloc())
	}
	if alloc().Terminal() || !alloc().Occupies() || alloc().NextAllocation != b.ID {
		t.Fatalf("an unknown allocation must keep its resources and link to its replacement: %+v", alloc())
	}

	// The node reconnects. The next plan chooses between the original and the replacement.
	h.must(&RegisterNode{Node: n})
	epoch := alloc().Epoch
	report(cluster.AllocClientRunning)
	if got := alloc(); got.ClientStatus != cluster.AllocClientRunning || got.UnknownSince != 0 || got.Epoch != epoch {
		t.Fatalf("the reconnected allocation is %+v", got)
	}
	var reconnect *cluster.Evaluation
	for _, e := range h.Snapshot().EvalsByJob(nil, a.JobKey()) {
		if e.TriggeredBy == cluster.TriggerReconnect {
			reconnect = e
		}
	}
	if reconnect == nil {
		t.Fatal("no reconnect evaluation was created")
	}
	h.must(&ApplyPlans{Plans: []*cluster.Plan{{
		EvalID: reconnect.ID, Namespace: "default", JobID: "a",
		Stop:  []*cluster.AllocStop{{AllocID: b.ID, DesiredStatus: cluster.AllocDesiredStop, Keeps: a.ID}},
		Evals: []*cluster.Evaluation{completed(reconnect)},
	}}})
	if alloc().NextAllocation != "" {
		t.Errorf("the surviving allocation is still marked as replaced by %s", alloc().NextAllocation)
	}

	// The node never returns. It is marked down when its last allocation is lost.
	h.must(down)
	giveUp(cluster.AllocClientUnknown)
	h.now += int64(time.Hour)
	h.must(&UpdateEvals{
		Evals: []*cluster.Evaluation{{ID: h.id(), Namespace: "default", JobID: "a", Status: cluster.EvalStatusPending}},
	})
	giveUp(cluster.AllocClientLost)
	if s := node().Status; s != cluster.NodeStatusDown || alloc().Occupies() {
		t.Errorf("the node is %s, the allocation %s", s, alloc().ClientStatus)
	}
	report(cluster.AllocClientRunning)
	if s := alloc().ClientStatus; s != cluster.AllocClientLost {
		t.Errorf("a lost allocation came back as %s", s)
	}
}

// During a fleet hold, a disconnected node stays disconnected.
func TestHoldKeepsNodes(t *testing.T) {
	h := newHarness(t)
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	a, _ := h.place(testJob("a", 1), n, nil)
	h.must(&UpdateAllocs{
		NodeID: n.ID, Allocs: []*cluster.Allocation{{ID: a.ID, ClientStatus: cluster.AllocClientRunning}},
	})
	h.must(&SetFleetHold{Hold: &cluster.FleetHold{Nodes: 1, Of: 1, Reason: "all nodes are silent"}})
	h.must(&UpdateNodeStatus{Updates: []NodeStatusUpdate{{NodeID: n.ID, Status: cluster.NodeStatusDisconnected}}})
	open := len(h.Snapshot().OpenEvals(nil))
	capacity := h.Snapshot().Index(nil, IndexCapacity)
	h.must(&SetFleetHold{})
	if s := h.Snapshot(); len(s.OpenEvals(nil)) != open+1 || s.Index(nil, IndexCapacity) == capacity {
		t.Error("releasing the hold must create an evaluation and advance the capacity index")
	}
}

// A delayed report about a node or its allocations does not overwrite a newer one.
func TestStaleNodeReports(t *testing.T) {
	h := newHarness(t)
	id := h.id()
	register := func(revision uint64, healthy bool) {
		t.Helper()
		n := testNode(id)
		n.Revision = revision
		n.NodeResources.Devices[0].Instances[0].Healthy = healthy
		h.must(&RegisterNode{Node: n})
	}
	check := func(healthy bool, status string) {
		t.Helper()
		n := h.Snapshot().Node(nil, id)
		if got := n.NodeResources.Devices[0].Instances[0].Healthy; got != healthy || n.Status != status {
			t.Fatalf("the device's health is %t and the node is %s, want %t and %s", got, n.Status, healthy, status)
		}
	}
	register(cluster.Revision(5, 2), true)
	register(cluster.Revision(5, 3), false)
	register(cluster.Revision(5, 2), true)
	check(false, cluster.NodeStatusReady)
	h.must(&UpdateNodeStatus{Updates: []NodeStatusUpdate{{NodeID: id, Status: cluster.NodeStatusDown}}})
	register(cluster.Revision(4, 9), true)
	check(false, cluster.NodeStatusDown)
	register(cluster.Revision(5, 3), false) // re-registers unchanged
	check(false, cluster.NodeStatusReady)
	register(cluster.Revision(6, 0), true)
	check(true, cluster.NodeStatusReady)
	register(0, false) // an agent without revisions
	check(false, cluster.NodeStatusReady)

	a, _ := h.place(testJob("a", 1), h.Snapshot().Node(nil, id), nil)
	report := func(revision uint64, status, want string) {
		t.Helper()
		h.must(&UpdateAllocs{NodeID: id, Allocs: []*cluster.Allocation{{ID: a.ID, Revision: revision, ClientStatus: status}}})
		if got := h.Snapshot().Alloc(nil, a.ID).ClientStatus; got != want {
			t.Fatalf("after a report with revision %d the allocation is %s, want %s", revision, got, want)
		}
	}
	report(cluster.Revision(6, 4), cluster.AllocClientRunning, cluster.AllocClientRunning)
	report(cluster.Revision(6, 3), cluster.AllocClientPending, cluster.AllocClientRunning)
	report(cluster.Revision(5, 8), cluster.AllocClientFailed, cluster.AllocClientRunning)
	report(cluster.Revision(7, 0), cluster.AllocClientPending, cluster.AllocClientPending)
	report(0, cluster.AllocClientRunning, cluster.AllocClientRunning)
	report(cluster.Revision(6, 9), cluster.AllocClientPending, cluster.AllocClientRunning)
	report(cluster.Revision(7, 1), cluster.AllocClientComplete, cluster.AllocClientComplete)
}

func TestOlderRulesDropNodeFields(t *testing.T) {
	for rules := uint64(firstRules); rules <= fifthRules; rules++ {
		n := testNode("node-0001")
		n.NodeResources.Cpu.NUMACores = []int{2, 2}
		n.Interruption = &cluster.Interruption{Code: cluster.ReasonShutdown}
		n.NodeResources.Devices = []*cluster.NodeDeviceResource{{Instances: []*cluster.NodeDevice{
			{ID: "GPU-0", Locality: &cluster.NodeDeviceLocality{NUMANode: new(1)}, Draining: true, TakenBy: "ada"},
		}}}
		s := NewState()
		if _, err := s.Apply(1, encodeCommand(&RegisterNode{Node: n}, rules)); err != nil {
			t.Fatal(err)
		}
		r := s.Snapshot().Node(nil, "node-0001").NodeResources
		d := r.Devices[0].Instances[0]
		if kept := rules >= secondRules; (r.Cpu.NUMACores != nil) != kept || (d.Locality.NUMANode != nil) != kept {
			t.Errorf("rules %d stored %+v", rules, r)
		}
		if got := s.Snapshot().Node(nil, n.ID).Interruption; (got.Code != "") != (rules >= fifthRules) {
			t.Errorf("rules %d stored %+v", rules, got)
		}
		if d.Draining != (rules >= fourthRules) || (d.TakenBy != "") != (rules >= fifthRules) {
			t.Errorf("rules %d stored %+v", rules, d)
		}
	}
}

func TestOlderRulesDropReasonsAndProgress(t *testing.T) {
	for rules, kept := range map[uint64]bool{fourthRules: false, fifthRules: true} {
		t.Run(fmt.Sprint("rules ", rules), func(t *testing.T) {
			h, n := newHarness(t), testNode("node-0001")
			h.must(&RegisterNode{Node: n})
			a, _ := h.place(testJob("a", 1), n, nil)
			h.applyUnder(rules, &UpdateAllocs{Allocs: []*cluster.Allocation{{
				ID: a.ID, ClientStatus: cluster.AllocClientRunning, Progress: &cluster.Progress{Done: 1},
				ClientReason: cluster.ReasonStoring, ClientDescription: cluster.ReasonStoring.Text(),
			}}})

			got := h.Snapshot().Alloc(nil, a.ID)
			if (got.ClientReason != "") != kept || (got.Progress != nil) != kept {
				t.Errorf("stored the reason %q and the progress %v", got.ClientReason, got.Progress)
			}
			if !got.Storing() {
				t.Error("the allocation does not count as storing")
			}
		})
	}
}
