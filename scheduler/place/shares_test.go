package place

import (
	"fmt"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

// teamWorld returns a node with 40 private addresses, 100 dynamic ports and 4,000 MiB. Red and blue are teams.
func teamWorld(t *testing.T) *world {
	n := mustLine(t, "n cpu=100000 memory=4000 disk=100000").node()
	n.Attributes[cluster.AttrNetworkMode+cluster.NetworkBridge] = "true"
	n.Attributes[cluster.AttrNetworkMode+cluster.NetworkNone] = "true"
	n.Attributes[cluster.AttrBridgeAddresses] = "40"
	n.Attributes[cluster.AttrFeatureLevel] = cluster.CurrentFeatureLevel()
	n.NodeResources.MinDynamicPort, n.NodeResources.MaxDynamicPort = 20000, 20099

	w := &world{nodes: []*cluster.Node{n}, namespaces: map[string]*cluster.Namespace{}}
	for _, name := range []string{"red", "blue"} {
		meta := map[string]string{cluster.MetaHostNetwork: cluster.HostNetworkDenied}
		w.namespaces[name] = &cluster.Namespace{Name: name, Meta: meta}
	}
	return w
}

// placeMany places as many allocations of a new job as fit, and returns them.
func (w *world) placeMany(t *testing.T, namespace, mode string, ports, memory int) []*cluster.Allocation {
	job := fmt.Sprint("job-", len(w.allocs))
	w.versions = nil
	w.version(mustLine(t, "job "+job+" type=batch namespace="+namespace), 0)
	w.version(mustLine(t, "group g count=300 disk=1"), 0)
	w.version(mustLine(t, fmt.Sprint("task t cpu=1 memory=", memory)), 0)
	network := &cluster.NetworkResource{Mode: mode}
	for i := range ports {
		network.DynamicPorts = append(network.DynamicPorts, cluster.Port{Label: fmt.Sprint("p", i)})
	}
	w.versions[0].TaskGroups[0].Networks = []*cluster.NetworkResource{network}

	placed := planAll(w).Plan.Place
	for _, a := range placed {
		a.ID = fmt.Sprintf("held-%04d", len(w.allocs))
		w.allocs = append(w.allocs, a)
	}
	return placed
}

func TestTeamsLeaveRoomForOthers(t *testing.T) {
	for name, c := range map[string]struct {
		mode          string
		ports, memory int
		want          [4]int // of red, red again, blue, and a namespace that is no team
	}{
		"addresses":            {cluster.NetworkBridge, 0, 1, [4]int{20, 0, 10, 10}},
		"ports":                {cluster.NetworkBridge, 10, 1, [4]int{5, 0, 2, 3}},
		"share of companions":  {cluster.NetworkNone, 0, 2, [4]int{125, 0, 125, 300}},
		"memory of companions": {cluster.NetworkNone, 0, 1000, [4]int{3, 0, 0, 0}},
	} {
		t.Run(name, func(t *testing.T) {
			w := teamWorld(t)
			var got [4]int
			for i, namespace := range []string{"red", "red", "blue", "default"} {
				got[i] = len(w.placeMany(t, namespace, c.mode, c.ports, c.memory))
			}
			if got != c.want {
				t.Errorf("placed %v allocations, want %v", got, c.want)
			}
		})
	}
}

func TestStoredJobGetsAPrivateNetwork(t *testing.T) {
	for name, c := range map[string]struct{ grant, attribute, value, want string }{
		"by default":         {want: cluster.NetworkBridge},
		"with a grant":       {grant: cluster.HostNetworkGranted, want: cluster.NetworkHost},
		"an agent of 0.4.0":  {attribute: cluster.AttrFeatureLevel, value: "36"},
		"a node without nft": {attribute: cluster.AttrNetworkMode + cluster.NetworkBridge},
	} {
		t.Run(name, func(t *testing.T) {
			w := teamWorld(t)
			w.nodes[0].Attributes[c.attribute] = c.value
			if c.grant != "" {
				w.namespaces["red"].Meta[cluster.MetaHostNetwork] = c.grant
			}

			got := ""
			for _, a := range w.placeMany(t, "red", cluster.NetworkHost, 1, 3000) {
				got = a.NetworkMode()
			}
			if got != c.want {
				t.Errorf("placed in mode %q, want %q", got, c.want)
			}
		})
	}
}
