package scheduler

import (
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

func TestAllocationsFollowNewAddress(t *testing.T) {
	inWorld(t, func(w *world) {
		setAddress := func(ip string) {
			n := cluster.Clone(w.settle().Node(nil, "n1"))
			n.NodeResources.Networks = []*cluster.NetworkResource{{Mode: "host", IP: ip}}
			w.must(&state.RegisterNode{Node: n})
		}
		w.node("n1", 0)
		setAddress("10.0.0.1")
		w.run(service("web", 1, func(j *cluster.Job) {
			j.TaskGroups[0].Networks = []*cluster.NetworkResource{{DynamicPorts: []cluster.Port{{Label: "http"}}}}
		}))
		w.run(service("portless", 1))
		before := w.wantLive(w.agents(), "portless", 1)[0].ID

		setAddress("10.0.0.2")
		w.agents()
		if got := w.wantLive(w.agents(), "web", 1)[0].AllocatedResources.Shared.Ports[0].HostIP; got != "10.0.0.2" {
			t.Errorf("the port is on %s, want 10.0.0.2", got)
		}
		if got := w.wantLive(w.agents(), "portless", 1)[0].ID; got != before {
			t.Errorf("the allocation without ports is %s, want %s as before", got, before)
		}
	})
}
