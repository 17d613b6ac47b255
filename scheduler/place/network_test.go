package place

import (
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

func TestMissingNetwork(t *testing.T) {
	const bridge = cluster.AttrNetworkMode + cluster.NetworkBridge
	g := &cluster.TaskGroup{
		Networks: []*cluster.NetworkResource{{Mode: cluster.NetworkBridge, DynamicPorts: []cluster.Port{{Label: "p"}}}},
		Services: []*cluster.Service{{
			Provider: cluster.ServiceProviderConsul, Connect: &cluster.Connect{SidecarService: &cluster.SidecarService{}},
		}},
	}
	d := newDemand(&cluster.Job{}, g)
	n := &cluster.Node{
		Attributes:    map[string]string{cluster.AttrNetworkProblem + cluster.NetworkBridge: "no nft"},
		NodeResources: &cluster.NodeResources{Networks: []*cluster.NetworkResource{{IP: "2001:db8::1"}}},
	}
	for _, step := range []struct{ reason, attribute, value string }{
		{"network mode bridge is unavailable: no nft", bridge, "true"},
		{"no IPv6 --bridge-subnet", cluster.AttrBridgeIPv6, "true"},
		{filterNoMesh, cluster.AttrConsulConnect, "true"},
		{filterNoGRPC, cluster.AttrConsulGRPC, "8502"},
	} {
		if got := d.missingNetwork(n); !strings.Contains(got, step.reason) {
			t.Errorf("got %q, want %q", got, step.reason)
		}
		n.Attributes[step.attribute] = step.value
	}
	if got := d.missingNetwork(n); got != "" {
		t.Errorf("a suitable node is filtered: %s", got)
	}
}
