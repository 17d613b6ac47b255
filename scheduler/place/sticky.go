package place

import (
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// hostFor returns the best host for w, or nil if w cannot be placed yet. With a sticky disk, w goes to the node of the
// allocation that it replaces, regardless of scores. If w will fit there only after the old allocation exits, w waits.
// If w cannot fit there at all, the scores decide. If the rest of the group must follow w to its node, a node with room
// for all of them goes first.
func (p *planner) hostFor(g *group, search *search, w reconcile.Want) (*host, *cluster.AllocMetric) {
	if home := p.stickyHost(search, w); home != nil {
		search.only = home
		h, metric := search.best(nil, p.counts.onJob, p.counts.onGroup[g.Name])
		search.only = nil
		exiting := p.stillRunning(w.Prev) && w.Prev.ClientStatus != cluster.AllocClientUnknown
		if h != nil || exiting && p.fitsWithout(g, search, home, w.Prev) {
			return h, metric
		}
	}
	if wanted := len(g.Wants) + len(g.Unnamed); wanted > 1 && search.demand.choosesVolumeNode() {
		search.roomFor = wanted
		h, metric := search.best(w.FailedNodes(), p.counts.onJob, p.counts.onGroup[g.Name])
		search.roomFor = 0
		if h != nil {
			return h, metric
		}
	}
	return search.best(w.FailedNodes(), p.counts.onJob, p.counts.onGroup[g.Name])
}

// stickyHost returns the host that has w's sticky disk, or nil if there is none or it is not a candidate.
func (p *planner) stickyHost(search *search, w reconcile.Want) *host {
	prev := w.Predecessor()
	if prev == nil || !search.demand.group.StickyDisk() {
		return nil
	}
	if !(eligibleNodes{search}).Contains(prev.NodeID) {
		return nil
	}
	return p.byID[prev.NodeID]
}
