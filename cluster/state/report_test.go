package state

import (
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestMalformedNodes(t *testing.T) {
	for want, damage := range map[string]func(*cluster.NodeResources){
		"null element":        func(r *cluster.NodeResources) { r.Devices[0].Instances[1] = nil },
		"twice":               func(r *cluster.NodeResources) { r.Devices = append(r.Devices, r.Devices[0]) },
		"-1 of a resource":    func(r *cluster.NodeResources) { r.Memory.MemoryMB = -1 },
		"no range of ports":   func(r *cluster.NodeResources) { r.MaxDynamicPort = 1 << 30 },
		"the limit is 100000": func(r *cluster.NodeResources) { r.Cpu.NUMACores = make([]int, 100_000) },
	} {
		t.Run(want, func(t *testing.T) {
			n := testNode("01234567")
			damage(n.NodeResources)
			if _, err := cluster.DecodeNode(cluster.Marshal(n)); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got error %v, want %q", err, want)
			}
		})
	}
}

func TestAdmitReport(t *testing.T) {
	h := newHarness(t)
	node := testNode(h.id())
	h.must(&RegisterNode{Node: node})
	a, _ := h.place(testJob("a", 1), node, nil)
	long := strings.Repeat("x", maxReportBytes)

	t.Run("only what the node may report is kept", func(t *testing.T) {
		u, err := h.Snapshot().AdmitReport(node.ID, &cluster.Allocation{
			ID: a.ID, ClientStatus: cluster.AllocClientRunning, Name: long,
			Serving: &cluster.Serving{Task: "x", Model: "of-another-job", Ready: true},
			TaskStates: map[string]*cluster.TaskState{
				"x": {Restarts: 3, Events: []*cluster.TaskEvent{{Message: long}}}, "invented": {},
			},
		})
		rxtest.Must(t, err)
		h.must(&UpdateAllocs{Allocs: []*cluster.Allocation{u}})

		got := h.Snapshot().Alloc(nil, a.ID)
		if got.Serving != nil {
			t.Errorf("got the endpoint %+v, want none", got.Serving)
		}
		if len(got.TaskStates) != 1 || got.TaskStates["x"].Restarts != 3 {
			t.Errorf("got the tasks %v, want only x, with 3 restarts", got.TaskStates)
		}
	})

	for name, r := range map[string]*cluster.Allocation{
		"an invented status": {ID: a.ID, ClientStatus: "asleep"},
		"too large":          {ID: a.ID, ClientStatus: cluster.AllocClientRunning, ClientDescription: long},
	} {
		t.Run(name, func(t *testing.T) {
			if _, err := h.Snapshot().AdmitReport(node.ID, r); err == nil {
				t.Error("the report was admitted")
			}
		})
	}
}
