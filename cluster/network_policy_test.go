package cluster

import (
	"fmt"
	"strings"
	"testing"
)

func TestNetworkPolicyFollowsAllocations(t *testing.T) {
	h := newHarness(t)
	closed := map[string]string{MetaNetwork: NetworkClosed, MetaNetworkAllow: "a, b"}
	h.must(&UpsertNamespaces{Namespaces: []*Namespace{{Name: "bank"}, {Name: "bank2"}}})
	n := testNode(h.id())
	h.must(&RegisterNode{Node: n})
	var allocs []*Allocation
	for i, namespace := range []string{"bank", "bank2"} {
		j, e := h.tenant(namespace, "job", false)
		a := testAlloc(h, e, j, n)
		a.AllocatedResources.Shared.Ports = []PortMapping{{Label: "p", HostIP: "10.0.0.1", Value: 80 + i}}
		h.must(&ApplyPlans{Plans: []*Plan{{EvalID: e.ID, Namespace: namespace, JobID: j.ID, Place: []*Allocation{a}}}})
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
			t.Errorf("got %s, want %s", Marshal(got), want)
		}
	}
	h.must(&UpsertNamespaces{Namespaces: []*Namespace{{Name: "bank", Meta: closed}}})
	expect("{bank [a b] [{10.0.0.1 80}]}")
	h.finishAlloc(allocs[0])
	expect("{bank [a b] []}")
}

func TestNamespaceRestrictsNetworkModes(t *testing.T) {
	closed := &Namespace{Meta: map[string]string{MetaNetwork: NetworkClosed}}
	onlyBridge := &Namespace{Capabilities: &NamespaceCapabilities{EnabledNetworkModes: []string{NetworkBridge}}}
	for _, c := range []struct {
		namespace          *Namespace
		mode, config, want string
	}{
		{&Namespace{}, "", `{"network_mode": "host"}`, ""},
		{closed, NetworkNone, `{}`, ""},
		{closed, "cni/lab", `{}`, "cannot be protected"},
		{onlyBridge, NetworkBridge, `{}`, ""},
		{onlyBridge, "", `{}`, `"host" is not allowed`},
		{onlyBridge, NetworkBridge, `{"network_mode": "${meta.mode}"}`, "counts as host mode"},
	} {
		g := &TaskGroup{Tasks: []*Task{{Config: []byte(c.config)}}}
		if c.mode != "" {
			g.Networks = []*NetworkResource{{Mode: c.mode}}
		}
		got := strings.Join(c.namespace.networkProblems(g), "\n")
		if (got == "") != (c.want == "") || !strings.Contains(got, c.want) {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

func TestAllocAddressModes(t *testing.T) {
	s := testScope(nil)
	if _, _, err := s.Endpoint(AddressModeAlloc, "", "a-b"); err == nil {
		t.Error("an allocation without a network has an address")
	}
	s.Alloc.NetworkStatus = &NetworkStatus{Address: "172.25.0.2", AddressIPv6: "fd00::2"}
	for mode, want := range map[string]string{
		AddressModeAuto: "10.0.0.2 2000", AddressModeHost: "10.0.0.2 2000", AddressModeDriver: "172.25.0.2 80",
		AddressModeAlloc: "172.25.0.2 80", AddressModeAllocIPv6: "fd00::2 80",
	} {
		host, port, err := s.Endpoint(mode, "", "a-b")
		if got := fmt.Sprint(host, " ", port); got != want || err != nil {
			t.Errorf("%s: got %s, %v, want %s", mode, got, err, want)
		}
	}
}
