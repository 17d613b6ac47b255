package place

import (
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// A filler places a group's missing allocations one at a time.
type filler struct {
	*planner
	group    *group
	searches map[searchKey]*search
	// The stuck flag is set when a new allocation does not fit. The group's other new allocations are identical, so
	// they need not be tried. The field f.full holds the metrics of the failed attempt, or nil if the quota was the
	// cause.
	stuck bool
	full  *cluster.AllocMetric
}

// A searchKey identifies the allocations of a group that can share a search.
type searchKey struct {
	version uint64 // of the job
	movable bool   // false for a replacement, which should go where it can stay
}

// fill places one allocation, or records why it must wait.
func (f *filler) fill(w reconcile.Want) {
	p := f.planner
	g := f.group
	if g.wait.reason != "" || p.full() {
		p.result.Queued[g.Name]++
		return
	}
	if p.stillRunning(w.Prev) && p.mustExitFirst(w.Prev) {
		p.result.Queued[g.Name]++
		p.requeued = true
		if c := p.held[w.Name]; c != nil && p.reconciler.JobFor(g.Group, w) == p.job {
			// Consolidation is moving the allocation. Keep the claim on its destination node.
			p.keepClaims(g, c)
		}
		return
	}
	if failure := p.turn.siblingFailure(); failure != nil {
		p.result.Queued[g.Name]++
		p.result.Failed[g.Name] = new(*failure)
		return
	}
	defer p.turn.setAside(w)()
	job := p.reconciler.JobFor(g.Group, w)
	spec := job.Group(g.Name)
	key := searchKey{job.Version, w.Prev == nil && job.MovesWithCheckpoints(spec)}
	if f.searches[key] == nil || spec.HasOwnVolumes() || claimsRestrictively(spec) || p.turn.sharesGPUs() {
		d := p.demandOf(job, spec, w.Name)
		d.movesLater = key.movable && len(d.devices) > 0 && !d.dependsOnSiblings()
		if p.turn.sharesGPUs() && p.held[w.Name] == nil {
			p.turn.confineShares(d)
		}
		f.searches[key] = p.searchFor(d)
	}
	search := f.searches[key]
	if c := p.held[w.Name]; c != nil && job == p.job {
		if p.turn != nil && w.Stop != "" && !p.awaitsExits(c) && p.turn.lacksQuotaNow(c) {
			p.stop(w.Prev, w.StopPrev()) // the room is ready, and the quota cannot hold both
		}
		if p.waiting(c) {
			p.result.Queued[g.Name]++
			p.keepClaims(g, c)
			return
		}
		if w.Stop != "" {
			// Stop counting the old allocation, so that rules such as distinct_hosts do not block its replacement.
			p.adjustCount(w.Prev, -1)
		}
		if a := p.redeem(g, search, c); a != nil {
			p.finalize(g, p.job, w, a)
			f.stuck = false
			return
		}
		if w.Stop != "" {
			p.adjustCount(w.Prev, 1)
		}
	}
	if w.Prev == nil && f.stuck && f.full != nil {
		p.result.Queued[g.Name]++
		p.addUnplaced(g, search, []reconcile.Want{w}, f.full)
		return
	}
	missed := len(p.missed)
	placed := p.place(g, job, search, w)
	f.stuck = w.Prev == nil && !placed && !spec.HasOwnVolumes()
	f.full = nil
	if f.stuck && len(p.missed) > missed {
		f.full = p.missed[missed].metric
	}
}

// mustExitFirst reports whether an allocation must exit before its replacement is placed. That applies to preempted
// allocations and to migrating batch allocations. The replacement needs the old allocation's final checkpoint, and
// batch work must not run on two nodes at once.
func (p *planner) mustExitFirst(a *cluster.Allocation) bool {
	migrate := a.DesiredTransition.Migrate
	migrating := migrate != nil && *migrate
	return evicted(a) || migrating && p.job.Finite()
}

// fillUnnamed places the remaining new allocations until one does not fit.
func (f *filler) fillUnnamed() {
	p := f.planner
	g := f.group
	for n, i := range g.Unnamed {
		if f.stuck || g.wait.reason != "" || p.full() {
			left := len(g.Unnamed) - n
			p.result.Queued[g.Name] += left
			if f.stuck {
				g.omitted = left
			}
			return
		}
		f.fill(reconcile.Want{Name: g.AllocName(p.job.ID, int(i))})
	}
}
