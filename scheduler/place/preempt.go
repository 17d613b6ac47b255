package place

import (
	"cmp"
	"math"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// PriorityGap is the minimum priority difference between a job and the jobs it preempts, as in Nomad
// (https://developer.hashicorp.com/nomad/docs/concepts/scheduling/preemption).
const PriorityGap = 10

// Status descriptions for preemption. The first is Nomad's.
const (
	descPreempted = "Preempted by alloc ID "

	DescClaims   = "created to place allocations once their claimed capacity is free"
	DescRequeued = "created to replace allocations once they have stopped"
	DescProtect  = "created for a preemption retry when a minimum run time expires"
)

// evicted reports whether an allocation was preempted.
func evicted(a *cluster.Allocation) bool { return a.DesiredStatus == cluster.AllocDesiredEvict }

// mayPreempt reports whether the job may preempt other jobs.
func (p *planner) mayPreempt() bool { return p.preemptionEnabled() && !p.job.AllAtOnce }

// preemptionEnabled reports whether the operator lets jobs of this type preempt.
func (p *planner) preemptionEnabled() bool {
	c := p.config.PreemptionConfig
	switch p.job.Type {
	case cluster.JobTypeService:
		return c.ServiceSchedulerEnabled
	case cluster.JobTypeBatch:
		return c.BatchSchedulerEnabled
	case cluster.JobTypeSystem:
		return c.SystemSchedulerEnabled
	}
	return c.SysBatchSchedulerEnabled
}

// unplaced describes an allocation or a gang that did not fit.
type unplaced struct {
	group  *group
	search *search              // the search that found no host
	wants  []reconcile.Want     // one allocation, or all members of a gang
	metric *cluster.AllocMetric // why it did not fit
}

// addUnplaced records allocations that did not fit. Preemption is tried for them after all regular placements.
func (p *planner) addUnplaced(g *group, search *search, wants []reconcile.Want, metric *cluster.AllocMetric) {
	p.missed = append(p.missed, unplaced{g, search, wants, metric})
}

// preemptForUnplaced tries consolidation and then preemption for the allocations that did not fit. It records the
// remaining failures.
func (p *planner) preemptForUnplaced() {
	claims := len(p.claims)
	evictions := len(p.evictions)
	for _, m := range p.missed[p.tried:] {
		p.tried++
		first := p.result.Failed[m.group.Name]
		if first != nil {
			first.CoalescedFailures++
			continue
		}
		m.search.explainMissing(m.metric)
		planOpen := p.job != nil && !p.canceled() && !p.result.More
		if planOpen && !p.claimLimitReached(claims, evictions) {
			until, ok := p.makeRoom(m)
			if ok {
				continue
			}
			if until != 0 {
				p.protectedUntil = min(cmp.Or(p.protectedUntil, until), until)
			}
		}
		p.result.Failed[m.group.Name] = m.metric
	}
}

// makeRoom tries consolidation and then preemption, as far as the job may. Its results are those of preempt.
func (p *planner) makeRoom(m unplaced) (retryAt cluster.Time, ok bool) {
	if p.turn != nil {
		return p.turn.makeRoom(m)
	}
	if !p.mayPreempt() {
		return 0, false
	}

	if e := p.excessOfClaims(m.group, len(m.wants)); e != nil {
		m.metric.QuotaExhausted = e.reasons
		p.quota = e.allowance.Quota
		return 0, false
	}
	if p.consolidate(m) {
		return 0, true
	}
	return p.preempt(m)
}

// retryPreemption creates an evaluation for the time at which a minimum run time expires, unless that time is 0.
func (p *planner) retryPreemption(protectedUntil cluster.Time) {
	if protectedUntil != 0 && !p.retryScheduled() {
		e := p.newEval(cluster.TriggerPreemption, DescProtect)
		e.Status = cluster.EvalStatusPending
		e.WaitUntil = protectedUntil
		p.followups = append(p.followups, e)
	}
}

// preempt evicts other allocations to make room for m and reports whether it succeeded. It may fail because possible
// victims have not yet reached their minimum run time. In that case, retryAt is when the first victim becomes
// preemptible. Otherwise retryAt is 0.
func (p *planner) preempt(m unplaced) (retryAt cluster.Time, ok bool) {
	req := p.preemptRequest(m, true)
	cacheable := p.cacheable(m)
	if cacheable {
		if f := req.knownFailure(); f != nil {
			return f.protectedUntil, false
		}
	}
	pr := newPreemptor(req)
	if pr.run() {
		p.commit(pr)
		return 0, true
	}
	if cacheable {
		pr.cacheFailure()
	}
	return pr.protectedUntil, false
}

// preemptRequest describes m and the plan so far. It is valid until the plan's claims change.
func (p *planner) preemptRequest(m unplaced, mayEvict bool) preemptRequest {
	return preemptRequest{
		View:       p.View,
		unplaced:   m,
		in:         &p.in,
		allocs:     p.allocs,
		claimed:    p.claims,
		counts:     &p.counts,
		abort:      p,
		mayEvict:   mayEvict,
		mayReclaim: mayEvict && p.mayReclaim(m.group, len(m.wants)),
	}
}

// cacheable reports whether the result of preempting for m would also hold for other jobs with the same demand. The
// result is specific to this job if the job already has allocations or claims, or uses distinct_property.
func (p *planner) cacheable(m unplaced) bool {
	hasPlacements := len(p.result.Plan.Place) > 0 || len(p.result.Earlier) > 0
	hasAllocs := hasPlacements || slices.ContainsFunc(p.allocs, (*cluster.Allocation).Occupies)
	hasClaims := len(p.claims) > 0 || len(p.in.Eval.Claims) > 0
	return !hasAllocs && !hasClaims && len(m.search.limits) == 0
}

// Limits on preemption in one plan. They bound the planning time, since each search for victims can take milliseconds.
// They also bound the size, since all claims and evictions must fit in one log entry.
const (
	maxClaims     = 128       // new claims
	maxClaimBytes = 256 << 10 // size of all the job's claims plus the new evictions
)

// claimLimitReached reports whether the plan has reached its preemption limits. The arguments are the numbers of claims
// and evictions before preemption started. Allocations beyond the limits stay queued and are retried once some victims
// have exited.
func (p *planner) claimLimitReached(claims, evictions int) bool {
	return len(p.claims)-claims >= maxClaims ||
		len(p.claims)*placeBytes+(len(p.evictions)-evictions)*stopBytes >= maxClaimBytes
}

// retryScheduled reports whether another evaluation is already waiting for a minimum run time to expire.
func (p *planner) retryScheduled() bool {
	return slices.ContainsFunc(p.reader.OpenEvalsByJob(p.in.Eval.JobKey()), func(e *cluster.Evaluation) bool {
		delayed := e.Status == cluster.EvalStatusPending && e.WaitUntil > p.in.Now
		return e.ID != p.in.Eval.ID && e.TriggeredBy == cluster.TriggerPreemption && delayed
	})
}

// commit adds pr's claims and evictions to the plan.
func (p *planner) commit(pr *preemptor) {
	for _, c := range pr.claims {
		for _, a := range p.reader.AllocsHolding(nil, c.NodeID) {
			if pr.alreadyLeaving(a) || pr.victimIDs[a.ID] {
				c.Awaits = append(c.Awaits, a.ID)
			}
		}
	}
	for _, u := range pr.victims {
		for _, a := range u.members {
			c := pr.claims[0]
			if i := slices.IndexFunc(pr.claims, func(c *cluster.Claim) bool { return c.NodeID == a.NodeID }); i >= 0 {
				c = pr.claims[i]
			}
			c.Preempts = append(c.Preempts, a.ID)
			p.evict(pr.group, a, c.AllocID)
		}
	}
	p.addClaims(pr.claims)
}

// evict adds an eviction to the plan. The by argument is the ID of the allocation that will use the victim's
// resources.
func (p *planner) evict(g *group, a *cluster.Allocation, by string) {
	g.Counts.Preemptions++
	p.evictions[a.ID] = true
	p.round.leave(a)
	if h := p.byID[a.NodeID]; h != nil {
		p.vacated[h.index] = true
		if p.lowest != nil {
			p.lowest[h.index] = math.MinInt
		}
		p.changed(h)
	}
	p.result.Plan.Stop = append(p.result.Plan.Stop, &cluster.AllocStop{
		Cause:   cluster.CausePreemption,
		AllocID: a.ID, DesiredStatus: cluster.AllocDesiredEvict, DesiredDescription: descPreempted + by, PreemptedBy: by,
	})
	preempted := &cluster.PreemptedAlloc{ID: a.ID, Namespace: a.Namespace, JobID: a.JobID, TaskGroup: a.TaskGroup}
	if j := p.reader.JobVersion(nil, a.JobKey(), a.JobVersion); j != nil {
		preempted.JobType = j.Type
	}
	p.result.Annotations.PreemptedAllocs = append(p.result.Annotations.PreemptedAllocs, preempted)
}
