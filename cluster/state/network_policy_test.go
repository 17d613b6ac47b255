package state

import (
	"fmt"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

func TestNetworkPolicyFollowsAllocations(t *testing.T) {
	h := newHarness(t)
	closed := map[string]string{cluster.MetaNetwork: cluster.NetworkClosed, cluster.MetaNetworkAllow: "a, b"}
	h.must(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "bank"}, {Name: "bank2"}}})
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	var allocs []*cluster.Allocation
	for i, namespace := range []string{"bank", "bank2"} {
		j, e := h.tenant(namespace, "job", false)
		a := testAlloc(h, e, j, n)
		a.AllocatedResources.Shared.Ports = []cluster.PortMapping{{Label: "p", HostIP: "10.0.0.1", Value: 80 + i}}
		h.must(&ApplyPlans{
			Plans: []*cluster.Plan{{EvalID: e.ID, Namespace: namespace, JobID: j.ID, Place: []*cluster.Allocation{a}}},
		})
		allocs = append(allocs, a)
	}
	ws := WatchSet{}
	if got := h.Snapshot().NetworkPolicy(ws); len(got.Closed) > 0 {
		t.Fatalf("got %+v, want no closed namespaces", got.Closed[0])
	}
	expect := func(want string) {
		t.Helper()
		if !hasFired(ws) {
			t.Error("the watch did not fire")
		}
		ws = WatchSet{}
		if got := h.Snapshot().NetworkPolicy(ws).Closed; len(got) != 1 || fmt.Sprint(*got[0]) != want {
			t.Errorf("got %s, want %s", cluster.Marshal(got), want)
		}
	}
	h.must(&UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "bank", Meta: closed}}})
	expect("{bank [a b] [{10.0.0.1 80 0 0}]}")
	h.finishAlloc(allocs[0])
	expect("{bank [a b] []}")
}

func TestContainersAreSubjectToNetworkPolicy(t *testing.T) {
	for driver, want := range map[string]bool{"docker": true, "podman": true, "exec": false} {
		h := newHarness(t)
		n := testNode(h.id())
		h.must(&RegisterNode{Node: n})
		j := testJob("job", 1)
		j.TaskGroups[0].Tasks[0].Driver = driver
		e := &cluster.Evaluation{ID: h.id()}
		h.must(&RegisterJob{Job: j, EvalID: e.ID})
		if got := h.Snapshot().SubjectToNetworkPolicy(testAlloc(h, e, j, n)); got != want {
			t.Errorf("%s in host mode: got %t, want %t", driver, got, want)
		}
	}
}

func TestPortsAsRanges(t *testing.T) {
	got := asRanges([]cluster.HostPort{{IP: "a", Port: 3}, {IP: "a", Port: 9}, {IP: "b", Port: 5}})
	if want := "[{a 0 3 9} {b 0 5 5}]"; fmt.Sprint(got) != want {
		t.Errorf("got %v, want %s", got, want)
	}
}
