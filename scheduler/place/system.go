package place

import (
	"maps"
	"math"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// System and sysbatch jobs run one allocation of each group on every eligible node (Nomad:
// https://developer.hashicorp.com/nomad/docs/concepts/scheduling/schedulers). Each node has one of three outcomes:
//   - It is filtered out, which is reported as a failure only if all nodes are.
//   - It is full. If preemption cannot make room, the evaluation blocks until the node has capacity.
//   - It gets an allocation.
//
// Allocations on an ineligible node keep running until the node is drained or lost.
//
// A constraint such as distinct_hosts can keep a group off a node where another group of the job is running. In a
// sysbatch job, the excluded group waits for the running one to finish.

// DescStagger describes the evaluation that continues a system job's rolling update.
const DescStagger = "created to continue the update after the stagger interval"

// planSystem plans a system group's new allocations, and as many destructive updates as its update block allows now.
func (p *planner) planSystem(g *group) {
	for _, w := range g.Wants {
		if !w.Moves {
			g.Counts.Place++
		}
	}
	p.result.Queued[g.Name] = 0
	var crowded []unplaced
	start := func(w reconcile.Want) (started bool) {
		if p.full() {
			p.result.Queued[g.Name]++
			return true
		}
		if p.useClaim(g, w) {
			return true
		}
		left := p.left
		if metric := p.placeOn(g, w); metric != nil {
			crowded = append(crowded, unplaced{g, g.search, []reconcile.Want{w}, metric})
		}
		return p.left < left // the plan has a new placement or stop
	}
	for _, w := range g.Wants {
		start(w)
	}

	// An update that does not fit takes no part of the limit, or it would hold up all other nodes.
	batch := p.currentBatch(g)
	for _, a := range g.Destructive {
		if !batch.hasRoom() {
			g.Counts.Ignore++
			continue
		}
		g.Counts.DestructiveUpdate++
		w := reconcile.Want{Name: a.Name, Prev: a, Stop: cluster.ReasonUpdating, Node: p.byID[a.NodeID].node}
		g.Wants = append(g.Wants, w)
		if start(w) {
			batch.room--
		}
	}

	if len(crowded) > 0 && p.mayPreempt() && !p.full() {
		crowded = p.preemptOnNodes(crowded, batch)
	}
	for _, m := range crowded {
		p.recordFull(m)
	}
	if batch.deferred {
		p.scheduleNextBatch(batch.next, g.Spec.Update.Stagger)
	}
}

// useClaim reports whether an earlier preemption has made room for w, or is still doing so. It places w or keeps its
// claim.
func (p *planner) useClaim(g *group, w reconcile.Want) bool {
	c := p.held[p.claimKey(w.Name, w.Node.ID)]
	if c == nil {
		return false
	}
	if p.waiting(c) {
		p.result.Queued[g.Name]++
		p.keepClaims(g, c)
		return true
	}
	if w.Stop != "" {
		p.adjustCount(w.Prev, -1)
	}
	if a := p.redeem(g, g.search, c); a != nil {
		p.finalize(g, p.job, w, a)
		return true
	}
	if w.Stop != "" {
		p.adjustCount(w.Prev, 1)
	}
	return false
}

// preemptOnNodes evicts other allocations from the full nodes of one group. It returns the nodes that stay full.
func (p *planner) preemptOnNodes(crowded []unplaced, batch *updateBatch) (rest []unplaced) {
	req := p.preemptRequest(crowded[0], true)
	req.mayReclaim = false
	pr := newPreemptor(req)
	pr.search.catchUp()
	before := *batch
	for _, m := range crowded {
		size := (len(p.claims)+len(pr.claims))*placeBytes + (len(p.evictions)+len(pr.victimIDs))*stopBytes
		hasRoom := len(pr.claims) < maxClaims && size < maxClaimBytes && !p.canceled()
		isUpdate := m.wants[0].Stop == cluster.ReasonUpdating
		hasRoom = hasRoom && (!isUpdate || batch.hasRoom())
		hasRoom = hasRoom && (isUpdate || !p.wouldBorrow(m.group, len(p.claims)+len(pr.claims)+1))
		if !hasRoom || p.excessOfClaims(m.group, len(pr.claims)+1) != nil || !pr.claimCheapest(m.wants[0]) {
			rest = append(rest, m)
		} else if isUpdate {
			batch.room--
		}
	}
	p.retryPreemption(pr.protectedUntil)
	pr.spareVictims()
	if !pr.fitsQuota() {
		pr.uncount()
		*batch = before
		return crowded
	}
	p.commit(pr)
	return rest
}

// reportUnmatched records a failure for each system group that has no allocation because all nodes were filtered out.
// It must be called after p.finish, which creates a blocked evaluation if it sees any failure. That evaluation would
// keep a sysbatch job from ever ending.
func (p *planner) reportUnmatched() {
	if p.job == nil || !p.job.PerNode() {
		return
	}
	for _, g := range p.groups {
		allFiltered := g.search != nil && len(g.search.list) == 0 && g.search.metric.NodesFiltered > 0
		if !allFiltered || g.Counts.Ignore+g.Counts.InPlaceUpdate > 0 {
			continue
		}
		metric := g.search.metric
		g.search.explainMissing(&metric)
		p.result.Failed[g.Name] = &metric
		p.result.Eval.FailedTGAllocs = p.result.Failed
	}
}

// An updateBatch limits a system group's updates to max_parallel per stagger interval, if both are set.
type updateBatch struct {
	room     int          // updates that may still start
	next     cluster.Time // when there is room again
	deferred bool         // an update has to wait until then
}

// hasRoom reports whether another update may start. If not, it notes that one is waiting.
func (b *updateBatch) hasRoom() bool {
	b.deferred = b.deferred || b.room <= 0
	return b.room > 0
}

func (p *planner) currentBatch(g *group) *updateBatch {
	u := g.Spec.Update
	hasStagger := u != nil && u.MaxParallel > 0 && u.Stagger > 0
	if !hasStagger || len(g.Destructive) == 0 {
		return &updateBatch{room: math.MaxInt}
	}
	// first is the creation time of the oldest replacement in the current interval.
	room := u.MaxParallel
	first := cluster.Time(0)
	for _, a := range p.allocs {
		created := cluster.Time(a.CreateTime)
		switch {
		case a.TaskGroup != g.Name:
		case stoppingForUpdate(a) && a.NextAllocation == "":
			// The allocation is stopping to make room for its replacement, so its update is already in progress.
			room--
		case p.reconciler.Current(a) && a.PreviousAllocation != "" && created.Add(u.Stagger) > p.in.Now:
			room--
			first = earlier(first, created)
		}
	}
	return &updateBatch{room: room, next: earlier(first, p.in.Now).Add(u.Stagger)}
}

// stoppingForUpdate reports whether an allocation was stopped for an update and has not exited yet.
func stoppingForUpdate(a *cluster.Allocation) bool {
	return a.ServerTerminal() && !a.ClientTerminal() && a.StopReason() == cluster.ReasonUpdating
}

func earlier(a, b cluster.Time) cluster.Time {
	if a == 0 {
		return b
	}
	return min(a, b)
}

// scheduleNextBatch creates the evaluation that continues an update, unless such an evaluation is already due by the
// given time. The wait argument is stored in Evaluation.Wait for the CLI to display.
func (p *planner) scheduleNextBatch(at cluster.Time, wait time.Duration) {
	for _, e := range slices.Concat(p.reader.OpenEvalsByJob(p.in.Eval.JobKey()), p.followups) {
		dueInTime := e.WaitUntil != 0 && e.WaitUntil <= at
		if e.ID != p.in.Eval.ID && e.TriggeredBy == cluster.TriggerRollingUpdate && dueInTime {
			return
		}
	}
	e := p.newEval(cluster.TriggerRollingUpdate, DescStagger)
	e.Status = cluster.EvalStatusPending
	e.Wait = wait
	e.WaitUntil = at
	p.followups = append(p.followups, e)
}

// placeOn places w on w.Node if it can. If other jobs fill the node, it returns the metrics of the attempt.
func (p *planner) placeOn(g *group, w reconcile.Want) (full *cluster.AllocMetric) {
	if w.Stop != "" {
		p.adjustCount(w.Prev, -1)
	}
	p.counts.flush()
	h := p.byID[w.Node.ID]
	fits, metric := g.search.checkHost(h, p.counts.onJob, p.counts.onGroup[g.Name])
	if fits {
		p.placeOnHost(g, p.job, g.search, w, h, metric)
		return nil
	}
	k := &g.search.list[g.search.at[h.index]]
	if k.exhausted == "" {
		// The node has room, but distinct_hosts or distinct_property rules it out because of the job's other
		// allocations. It counts as filtered.
		if w.Stop != "" {
			p.adjustCount(w.Prev, 1)
		}
		// A sysbatch job records a failure, so that it is retried once those allocations finish.
		if p.job.Finite() && p.result.Failed[g.Name] == nil {
			p.result.Failed[g.Name] = metric
		}
		return nil
	}
	if p.stopsFirst(g, g.search, w) {
		return nil
	}
	return metric
}

// recordFull adds a full node to its group's failure.
func (p *planner) recordFull(m unplaced) {
	g := m.group
	k := &g.search.list[g.search.at[p.byID[m.wants[0].Node.ID].index]]
	switch first := p.result.Failed[g.Name]; {
	case first == nil:
		g.search.explainMissing(m.metric)
		p.result.Failed[g.Name] = m.metric
	case first.DimensionExhausted == nil: // the first failure was due to the quota, not a node
		first.CoalescedFailures++
	default: // one metric covers all full nodes
		first.CoalescedFailures++
		first.NodesExhausted++
		countExhausted(first.DimensionExhausted, first.ClassExhausted, k, 1)
	}
}

// checkHost reports whether h can take one allocation. The metrics count only h as exhausted. Other full nodes may
// already be running the job, so they are not necessarily failures.
func (s *search) checkHost(h *host, job, group tallies) (fits bool, m *cluster.AllocMetric) {
	s.catchUp()
	k := &s.list[s.at[h.index]]
	metric := s.metric
	metric.DimensionExhausted = map[string]int{}
	metric.ClassExhausted = map[string]int{}
	m = &metric
	if k.exhausted != "" {
		m.NodesExhausted = 1
		countExhausted(m.DimensionExhausted, m.ClassExhausted, k, 1)
		return false, m
	}
	x := choice{candidate: k, group: group.on(h.index)}
	if r := s.rejection(h.index, job.on(h.index), x.group); r != admitted {
		m.ConstraintFiltered = maps.Clone(m.ConstraintFiltered)
		if r == rejectedHosts {
			m.NodesFiltered++
			m.ConstraintFiltered[operandDistinctHosts]++
		} else {
			l := s.limits[r]
			l.rejected[l.valueOf[h.index]]++
			m.NodesFiltered += l.reasons(m.ConstraintFiltered)
		}
		return false, m
	}
	x.norm = s.norm(&x)
	m.ScoreMetaData = []*cluster.NodeScore{{NodeID: h.node.ID, Scores: s.scores(&x), Norm: x.norm}}
	return true, m
}
