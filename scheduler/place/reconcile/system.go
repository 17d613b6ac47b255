package reconcile

import (
	"iter"
	"maps"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// A NodeSet holds the nodes that are eligible for a group of a system job, whether or not they have free capacity.
type NodeSet interface {
	All() iter.Seq[*cluster.Node]
	Contains(nodeID string) bool
}

// System fills in the changes for a group of a system job, node by node. The set of eligible nodes is not used if the
// group's count is 0.
func (r *Reconciler) System(g *Group, eligible NodeSet) {
	if g.Spec.Count == 0 {
		r.stopGroup(g, g.allocs)
		return
	}
	on := map[string][]*cluster.Allocation{}
	for _, a := range g.allocs {
		if r.lostWhileStopping(a) {
			g.markLost(a)
		}
		on[a.NodeID] = append(on[a.NodeID], a)
	}
	open := map[string]bool{} // nodes without an allocation
	for _, id := range slices.Sorted(maps.Keys(on)) {
		open[id] = !r.reconcileNode(g, eligible, on[id])
	}
	name := systemName(r.in.Job, g)
	for n := range eligible.All() {
		if list, known := on[n.ID]; !known || open[n.ID] {
			w := Want{Name: name, Prev: predecessor(r.in.Job, list), Node: n}
			w.Moves = w.Prev != nil && !w.Prev.Terminal()
			g.Wants = append(g.Wants, w)
		}
	}
}

// systemName returns the name shared by all allocations of a system group. As in Nomad, only their nodes differ.
func systemName(j *cluster.Job, g *Group) string { return j.ID + "." + g.Name + "[0]" }

// predecessor returns the newest allocation of j in list that has not been replaced, or nil.
func predecessor(j *cluster.Job, list []*cluster.Allocation) (left *cluster.Allocation) {
	for _, a := range list {
		unreplaced := a.NextAllocation == "" && a.JobCreateIndex == j.CreateIndex
		if unreplaced && (left == nil || left.CreateIndex < a.CreateIndex) {
			left = a
		}
	}
	return left
}

// reconcileNode reconciles the group's allocations on one node. It reports whether one of them is kept or has
// completed, in which case the node needs no new allocation.
func (r *Reconciler) reconcileNode(g *Group, eligible NodeSet, list []*cluster.Allocation) (taken bool) {
	var holders []named
	for _, a := range list {
		if s := r.stateOf(a); s != ignored && s != leaving {
			holders = append(holders, named{a, s, 0})
		}
	}
	var holder *cluster.Allocation
	for _, h := range sortHolders(g.Spec.Disconnect, holders) {
		if holder != nil {
			r.drop(g, h, holder)
			continue
		}
		if r.keepOnNode(g, eligible, h) {
			holder = h.Allocation
		}
	}
	return holder != nil
}

// keepOnNode reconciles a node's current allocation and reports whether it is kept.
func (r *Reconciler) keepOnNode(g *Group, eligible NodeSet, h named) bool {
	a := h.Allocation
	switch h.state {
	case drained:
		r.stopDrained(g, a)
		return true
	case lost:
		g.markLost(a)
		return false
	case moving:
		// The cause is a drain, an unhealthy device or a manual stop. If the node is still eligible, the allocation is
		// replaced on the same node.
		if eligible.Contains(a.NodeID) {
			g.Counts.Migrate++
		} else {
			g.Counts.Stop++
		}
		why := cluster.ReasonMigrating
		if r.onUnfit(a) {
			why = cluster.ReasonUnfitDevice
		}
		g.stop(a, why)
		return false
	case held:
		r.paused = a
	case disconnected:
		if r.unreachable(a) {
			g.Disconnected = append(g.Disconnected, Timer{a, r.lostAt(g.Spec, a)})
		}
	case failed:
		if set(a.DesiredTransition.ForceReschedule) && eligible.Contains(a.NodeID) {
			g.stop(a, cluster.ReasonRescheduled)
			return false
		}
	case running:
		return r.keepRunning(g, eligible, a)
	}
	// Leave the allocation alone, even if it has failed. A failed allocation has used up its restarts, and a system job
	// cannot reschedule it to another node.
	g.Counts.Ignore++
	return true
}

// keepRunning keeps, updates or stops a running allocation. It returns false if the allocation is stopped.
func (r *Reconciler) keepRunning(g *Group, eligible NodeSet, a *cluster.Allocation) bool {
	ready := r.cluster.Node(a.NodeID).Ready()
	admitted := eligible.Contains(a.NodeID)
	switch {
	case ready && !admitted && !r.canStay(g, a):
		g.Counts.Stop++
		g.stop(a, cluster.ReasonNotNeeded)
		return false
	case !ready || r.Current(a):
		g.Counts.Ignore++
	case r.sameStart(g, a):
		g.InPlace = append(g.InPlace, a)
	case !admitted:
		// The node can keep running the old version but cannot start the new one, for example because its agent is too
		// old.
		g.Counts.Ignore++
	default:
		g.Destructive = append(g.Destructive, a)
	}
	return true
}
