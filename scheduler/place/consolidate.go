package place

import (
	"cmp"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// Consolidation moves at most maxMoves allocations per placement, and tries only the cheapest maxMoveHosts hosts.
const (
	maxMoves     = 4
	maxMoveHosts = 64
)

// Status descriptions for consolidation.
const (
	descMoved = "Moved to make room for alloc ID "

	DescMoves = "created to place allocations that were moved to make room for others"
)

// A consolidationKey identifies a failed consolidation in View.failedMoves. Later jobs with the same demand and
// priority would fail too, so they skip consolidation. The key includes the number of allocations that the view's plans
// have stopped or evicted, so each further stop allows a new attempt.
type consolidationKey struct {
	candidates *candidates // shared by all groups with the same demand
	priority   int         // the job's priority
	leaving    int         // number of allocations stopped or evicted so far
}

// A moveOption is a host on which the demand would fit if some allocations moved elsewhere.
type moveOption struct {
	*host
	units []*unit // the allocations that must move; each unit has one member
	lost  int64   // work lost by moving them; see unit.lost
	tie   uint64  // pseudorandom tie-breaker
}

// A move is an allocation that leaves its host, with its claim on another.
type move struct {
	occupant *occupant
	claim    *cluster.Claim
}

// consolidate frees capacity for one allocation by moving rx_movable allocations to nodes where they fit now. It
// prefers the fewest moves, then the least lost work. Each moved allocation gets a claim on its destination.
// consolidate reports whether it succeeded.
func (p *planner) consolidate(m unplaced) bool {
	if len(m.wants) != 1 || m.group.Spec.Gang != nil || !p.mayPreempt() {
		return false
	}
	p.lowestPriorities()
	if p.movers == 0 {
		return false
	}
	key := consolidationKey{
		candidates: m.search.candidates,
		priority:   p.job.Priority,
		leaving:    len(p.evictions) + len(p.stopping),
	}
	if len(p.allocs) == 0 && p.failedMoves[key] {
		return false
	}

	pr := newPreemptor(p.preemptRequest(m, true))
	pr.search.catchUp()
	pr.counts.flush()
	options := pr.moveOptions()
	for _, option := range options[:min(len(options), maxMoveHosts)] {
		moves := pr.planMoves(option)
		if moves != nil && pr.claimVacated(option, m.wants[0], moves) {
			p.commitMoves(pr, moves)
			return true
		}
	}

	// The failure holds for other jobs only if this job's own allocations, claims and limits played no part in it.
	if len(p.allocs) == 0 && len(p.claims) == 0 && len(m.search.limits) == 0 {
		p.failedMoves[key] = true
	}
	return false
}

// mayMove reports whether o may be moved to make room for this job. An allocation that uses devices is moved only if
// the new allocation needs devices too.
func (pr *preemptor) mayMove(o *occupant) bool {
	hasLocalData := len(o.Volumes()) > 0
	if !o.policy.Move || hasLocalData || o.priority > pr.in.Job.Priority {
		return false
	}
	if o.milli != 0 && len(pr.search.demand.devices) == 0 {
		return false
	}
	protected := o.policy.MinRuntime != 0 && o.started.Add(o.policy.MinRuntime) > pr.in.Now
	return !protected && pr.inScope(o) && !pr.updated[o.ID]
}

// moveOptions returns the hosts on which the demand would fit after at most maxMoves moves, best first.
func (pr *preemptor) moveOptions() (options []moveOption) {
	for i, position := range pr.search.at {
		if position < 0 {
			continue
		}
		h := pr.search.list[position].host
		if len(pr.occupancyOf(h).movable) == 0 || pr.modified[i] || pr.search.outside(i) {
			continue
		}
		if pr.counts.rejection(pr.search, pr.group.Name, i) != admitted {
			continue
		}

		units := pr.fewestMoves(h)
		if units == nil || len(units) > maxMoves {
			continue
		}
		options = append(options, moveOption{
			host: h, units: units, lost: costOf(units).lost, tie: mix(pr.search.seed ^ h.hash),
		})
	}

	slices.SortFunc(options, func(a, b moveOption) int {
		return cmp.Or(cmp.Compare(len(a.units), len(b.units)), cmp.Compare(a.lost, b.lost), cmp.Compare(a.tie, b.tie))
	})
	return options
}

// fewestMoves returns the allocations that must leave h for the demand to fit, or nil if moving cannot free enough. It
// selects them twice, largest first and smallest first, and keeps the shorter list.
func (pr *preemptor) fewestMoves(h *host) []*unit {
	// Rule out the host cheaply if even removing everything up to the job's priority is not enough.
	freeable := pr.project(h).levelAt(pr.in.Job.Priority)
	if freeable == nil || !freeable.covers(pr.search.demand) {
		return nil
	}

	var movable []*unit
	occ := pr.occupancyOf(h)
	for _, i := range occ.movable {
		if resident := &occ.occupants[i]; pr.mayMove(resident) {
			movable = append(movable, pr.unitOf(h, resident))
		}
	}

	slices.SortStableFunc(movable, func(a, b *unit) int {
		return cmp.Or(cmp.Compare(b.size, a.size), cmp.Compare(a.lost, b.lost))
	})
	largestFirst := pr.selectVictims(h, movable)

	slices.SortStableFunc(movable, func(a, b *unit) int {
		return cmp.Or(cmp.Compare(a.size, b.size), cmp.Compare(a.lost, b.lost))
	})
	smallestFirst := pr.selectVictims(h, movable)

	if largestFirst == nil || smallestFirst != nil && len(smallestFirst) < len(largestFirst) {
		return smallestFirst
	}
	return largestFirst
}

// planMoves finds a new host for each allocation that must leave, largest first. It returns nil if any of them cannot
// move. An allocation cannot move if its job has an open evaluation, or if it uses distinct_hosts, distinct_property or
// spread. Those rules depend on where the job's other allocations run.
func (pr *preemptor) planMoves(option moveOption) []move {
	var moves []move
	largestFirst := func(a, b *unit) int { return cmp.Compare(b.size, a.size) }
	for _, u := range slices.SortedStableFunc(slices.Values(option.units), largestFirst) {
		mover := pr.occupantOf(u.members[0])
		if len(pr.reader.OpenEvalsByJob(mover.JobKey())) > 0 {
			return nil
		}
		group := mover.job.Group(mover.TaskGroup)
		demand := pr.newDemand(mover.job, group)
		if demand.dependsOnSiblings() {
			return nil
		}

		elsewhere := &search{
			candidates: pr.candidatesFor(demand), view: pr.View, demand: demand, seed: pr.search.seed,
			without: option.host,
		}
		destination, _ := elsewhere.best(nil, nil, nil)
		if destination == nil {
			return nil
		}
		id := pr.in.NewID()
		resources, err := demand.take(destination, id, elsewhere.mix)
		if err != nil {
			return nil
		}

		// Occupy the capacity until this function returns, so that the remaining moves cannot use it too.
		placeholder := &cluster.Allocation{ID: id, AllocatedResources: resources}
		pr.plan(destination, placeholder)
		defer pr.unplan(destination, placeholder)

		moves = append(moves, move{occupant: mover, claim: &cluster.Claim{
			AllocID: id, Name: mover.Name, TaskGroup: mover.TaskGroup, JobVersion: mover.JobVersion,
			NodeID: destination.node.ID, Resources: resources,
		}})
	}
	return moves
}

// claimVacated claims the option's host for w. It returns false and claims nothing if the devices do not fit or would
// exceed the quota.
func (pr *preemptor) claimVacated(option moveOption, w reconcile.Want, moves []move) bool {
	for _, m := range moves {
		pr.victimIDs[m.occupant.ID] = true
	}
	pr.markModified(option.host)

	id := pr.in.NewID()
	resources, err := pr.search.demand.take(pr.project(option.host).host, id, pr.search.mix)
	pr.claims = []*cluster.Claim{{
		AllocID: id, Name: w.Name, TaskGroup: pr.group.Name, JobVersion: pr.in.Job.Version,
		NodeID: option.node.ID, Resources: resources,
	}}
	if err != nil || !pr.fitsQuota() {
		pr.claims = nil
		clear(pr.victimIDs)
		return false
	}

	pr.victims = option.units
	pr.counts.addPlanned(option.node.ID, pr.group.Name)
	return true
}

// commitMoves adds a consolidation's evictions to the plan. For each moved job, it also adds a blocked evaluation
// that claims capacity on the destination nodes.
func (p *planner) commitMoves(pr *preemptor, moves []move) {
	p.commit(pr)
	id := pr.claims[0].AllocID
	for _, stop := range p.result.Plan.Stop {
		if stop.PreemptedBy == id {
			stop.DesiredDescription = descMoved + id
		}
	}

	var evals []*cluster.Evaluation // one for each job
	for _, m := range moves {
		job := m.occupant.job
		i := slices.IndexFunc(evals, func(e *cluster.Evaluation) bool { return e.JobKey() == job.Key() })
		if i < 0 {
			i = len(evals)
			evals = append(evals, p.newMoveEval(job))
		}
		evals[i].Claims = append(evals[i].Claims, m.claim)
	}
	for _, e := range evals {
		p.setClaims(e.JobKey(), e.Priority, e.Claims)
	}
	p.followups = append(p.followups, evals...)
}

// newMoveEval returns the blocked evaluation that places another job's moved allocations.
func (p *planner) newMoveEval(job *cluster.Job) *cluster.Evaluation {
	e := p.newEval(cluster.TriggerPreemption, DescMoves)
	e.Namespace = job.Namespace
	e.JobID = job.ID
	e.Priority = job.Priority
	e.Type = job.Type
	e.JobModifyIndex = job.JobModifyIndex
	e.PreviousEval = ""
	e.Status = cluster.EvalStatusBlocked
	return e
}
