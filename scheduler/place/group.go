package place

import (
	"iter"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// A group is a reconciled task group with the state that the planner needs to place it.
type group struct {
	*reconcile.Group
	minUsage *state.Usage // minimum quota usage of one allocation

	// omitted counts the allocations in Group.Unnamed that were never tried, because an identical allocation did not
	// fit.
	omitted int

	wait   note    // why it may not start yet
	search *search // system jobs only
}

// reconcile returns the changes that each of the job's groups needs.
func (p *planner) reconcile() []*group {
	p.reconciler = reconcile.New(clusterView{p.View}, reconcile.Input{
		Job:        p.job,
		Allocs:     p.allocs,
		Deployment: p.deployment,
		EvalID:     p.in.Eval.ID,
		Now:        p.in.Now,
		TakesTurns: p.reader.TakesTurns(p.job),
		FleetHold:  p.fleetHold != nil,
		HasClaims:  len(p.held) > 0,
	})
	var groups []*group
	for _, g := range p.reconciler.Groups() {
		groups = append(groups, &group{Group: g})
	}
	return groups
}

// clusterView implements reconcile.Cluster.
type clusterView struct{ view *View }

func (c clusterView) Node(id string) *cluster.Node {
	if h := c.view.byID[id]; h != nil {
		return h.node
	}
	return nil
}

func (c clusterView) JobVersion(key cluster.JobKey, version uint64) *cluster.Job {
	return c.view.reader.JobVersion(nil, key, version)
}

// CanStay implements reconcile.Cluster. Of the required agent features, it checks only those that the new job version
// adds. The agent is already running the old version, so that version's features need no check.
func (clusterView) CanStay(n *cluster.Node, job *cluster.Job, g, old *cluster.TaskGroup) bool {
	d := newDemand(job, g)
	required := old.RequiredFeatures()
	d.features = slices.DeleteFunc(d.features, func(x cluster.FeatureLevel) bool { return slices.Contains(required, x) })
	return d.job.Covers(n) && d.infeasible(n) == ""
}

// eligibleNodes implements reconcile.NodeSet.
type eligibleNodes struct{ search *search }

func (e eligibleNodes) All() iter.Seq[*cluster.Node] {
	return func(yield func(*cluster.Node) bool) {
		for i := range e.search.list {
			if !yield(e.search.list[i].host.node) {
				return
			}
		}
	}
}

func (e eligibleNodes) Contains(nodeID string) bool {
	h := e.search.view.byID[nodeID]
	return h != nil && e.search.at[h.index] >= 0
}
