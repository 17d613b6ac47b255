package scheduler

import (
	"fmt"
	"testing"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// changeNode registers a node again with a change.
func (w *world) changeNode(name string, change func(*cluster.Node)) {
	n := cluster.Clone(w.settle().Node(nil, name))
	change(n)
	w.must(&state.RegisterNode{Node: n})
}

// csiNode adds a node in a zone, with a healthy node plugin.
func (w *world) csiNode(name, zone string, maxVolumes int64) {
	w.volumeNode(name)
	w.changeNode(name, func(n *cluster.Node) {
		n.CSIInstances = []*cluster.CSIInstance{{
			PluginID: "ebs", Role: cluster.CSITypeNode, Healthy: true, MaxVolumes: maxVolumes,
			Topology: map[string]string{"zone": zone},
		}}
	})
}

func (w *world) registerCSI(id, mode string, zones ...string) {
	v := &cluster.CSIVolume{
		Namespace: "default", ID: id, PluginID: "ebs", ExternalID: id,
		Capabilities: []cluster.CSICapability{{AccessMode: mode, AttachmentMode: cluster.AttachFileSystem}},
	}
	for _, zone := range zones {
		v.Topologies = append(v.Topologies, map[string]string{"zone": zone})
	}
	w.must(&state.UpsertCSIVolume{Volume: v})
}

// withCSI makes a job request the CSI volume "data".
func withCSI(mode string, r cluster.VolumeRequest) func(*cluster.Job) {
	r.Type = cluster.VolumeTypeCSI
	r.AccessMode = mode
	r.AttachmentMode = cluster.AttachFileSystem
	return withVolume(r)
}

func TestCSIPlacementReasons(t *testing.T) {
	inWorld(t, func(w *world) {
		w.volumeNode("plain", "data")
		w.run(service("db", 1, withCSI(cluster.AccessWriter, cluster.VolumeRequest{})))
		w.wantBlockedBy("db", "CSI volume data is not registered")
		w.registerCSI("data", cluster.AccessReader, "east")
		w.wantBlockedBy("db", "has no capability single-node-writer with file-system")
		w.registerCSI("data", cluster.AccessWriter, "east")
		w.wantBlockedBy("db", "needs plugin ebs, which is not on the node")
		w.csiNode("a", "west", 0)
		w.wantBlockedBy("db", "is not reachable from the node's topology")
		w.changeNode("a", func(n *cluster.Node) { n.CSIInstances[0].Healthy = false })
		w.wantBlockedBy("db", "needs plugin ebs, which is unhealthy on the node")
		w.csiNode("b", "east", 0)
		if a := w.wantLive(w.agents(), "db", 1)[0]; a.NodeID != "b" {
			t.Errorf("the job runs on %s, want b", a.NodeID)
		}
	})
}

func TestCSIAccessModes(t *testing.T) {
	for _, test := range []struct {
		mode           string
		readOnly       bool
		running, nodes int
	}{
		{cluster.AccessWriter, false, 1, 1},
		{cluster.AccessWriter, true, 3, 1},
		{cluster.AccessMultiWriter, false, 3, 1},
		{cluster.AccessMultiNodeSingleWriter, false, 1, 1},
		{cluster.AccessMultiNodeSingleWriter, true, 3, 2},
		{cluster.AccessMultiNodeMultiWriter, false, 3, 2},
	} {
		t.Run(fmt.Sprint(test), func(t *testing.T) {
			inWorld(t, func(w *world) {
				w.csiNode("a", "", 0)
				w.csiNode("b", "", 0)
				w.registerCSI("data", test.mode)
				w.run(service("db", 3, withCSI(test.mode, cluster.VolumeRequest{ReadOnly: test.readOnly}),
					func(j *cluster.Job) { j.Spreads = []*cluster.Spread{{Attribute: "${node.unique.id}", Weight: 100}} }))
				snap := w.agents()
				w.wantLive(snap, "db", test.running)
				if got := len(snap.CSIAttachments(nil, "default", "data")); got != test.nodes {
					t.Errorf("the volume is claimed on %d nodes, want %d", got, test.nodes)
				}
			})
		})
	}
}

// TestCSIGroupStaysTogether checks that the first allocation does not take a single-node volume to a node where the
// others do not fit, although that node has the best score.
func TestCSIGroupStaysTogether(t *testing.T) {
	for _, allAtOnce := range []bool{false, true} {
		inWorld(t, func(w *world) {
			w.csiNode("small", "", 0)
			w.changeNode("small", func(n *cluster.Node) { n.NodeResources.Memory.MemoryMB = 1500 })
			w.csiNode("large", "", 0)
			w.registerCSI("data", cluster.AccessMultiWriter)
			w.run(service("db", 2, withCSI(cluster.AccessMultiWriter, cluster.VolumeRequest{}),
				func(j *cluster.Job) { j.AllAtOnce = allAtOnce }))
			w.wantLive(w.agents(), "db", 2)
		})
	}
}

func TestCSIWriterIsReplaced(t *testing.T) {
	inWorld(t, func(w *world) {
		w.csiNode("a", "", 0)
		w.csiNode("b", "", 0)
		w.registerCSI("data", cluster.AccessWriter)
		writes := withCSI(cluster.AccessWriter, cluster.VolumeRequest{})
		w.run(service("db", 1, writes))
		w.agents()
		w.run(service("db", 1, writes, command("v1")))
		w.wantLive(w.settle(), "db", 0) // the old writer must exit first
		old := w.wantLive(w.agents(), "db", 1)[0]

		w.must(&state.UpdateEligibility{NodeID: old.NodeID, Eligibility: cluster.NodeIneligible})
		w.run(service("db", 1, writes, command("v2")))
		moved := w.wantLive(w.agents(), "db", 1)[0]
		if moved.NodeID == old.NodeID {
			t.Fatal("the update did not leave the ineligible node")
		}
		w.must(&state.UpdateDrain{NodeID: moved.NodeID, Strategy: &cluster.DrainStrategy{}})
		w.must(&state.UpdateEligibility{NodeID: old.NodeID, Eligibility: cluster.NodeEligible})
		w.agents()
		if w.wantLive(w.agents(), "db", 1)[0].NodeID != old.NodeID {
			t.Fatal("the drain did not move the writer")
		}

		w.csiNode("c", "", 0)
		w.run(service("rival", 1, writes, func(j *cluster.Job) { j.Type = cluster.JobTypeSystem }))
		w.wantLive(w.agents(), "rival", 0)
		w.must(&state.DeregisterJob{Namespace: "default", JobID: "db", EvalID: uuid.NewString()})
		writer := w.wantLive(w.agents(), "rival", 1)[0]

		// A node lists no plugins for a moment after its agent restarts. That must not stop anything.
		w.changeNode(writer.NodeID, func(n *cluster.Node) { n.CSIInstances = nil })
		if w.wantLive(w.agents(), "rival", 1)[0].ID != writer.ID {
			t.Error("the writer was replaced")
		}
	})
}

func TestCSIPerAllocAndNodeLimit(t *testing.T) {
	inWorld(t, func(w *world) {
		w.csiNode("a", "", 2)
		for i := range 3 {
			w.registerCSI(fmt.Sprintf("data[%d]", i), cluster.AccessWriter)
		}
		w.run(service("db", 3, withCSI(cluster.AccessWriter, cluster.VolumeRequest{PerAlloc: true})))
		w.wantBlockedBy("db", "CSI plugin ebs: at most 2 volumes per node")
		w.csiNode("b", "", 2)
		snap := w.agents()
		for _, a := range w.wantLive(snap, "db", 3) {
			claims := snap.CSIClaims("default", fmt.Sprintf("data[%d]", cluster.IndexOf(a.Name)))
			if len(claims) != 1 || claims[0].AllocID != a.ID {
				t.Errorf("the volume of %s has the claims %+v", a.Name, claims)
			}
		}
	})
}
