package place

import (
	"maps"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// Input is a request to plan one evaluation.
type Input struct {
	// Job is the desired job, which may differ from the one in the snapshot. If it is nil, the job was purged and all
	// its allocations are stopped.
	Job *cluster.Job
	// Eval is the evaluation to process. It need not be in the snapshot.
	Eval *cluster.Evaluation
	Now  cluster.Time
	// NewID generates IDs for allocations, deployments and evaluations.
	NewID func() string
	// MaxBytes is the approximate limit on a plan's encoded size; 0 means no limit. A larger change is split into at
	// most MaxParts plans (default 1). If it still does not fit, Result.More is set. Plans of all_at_once jobs are
	// never split.
	MaxBytes, MaxParts int
	// Yields, if not nil, is called when a plan reaches MaxBytes, with the number of plans so far. If it returns true,
	// planning stops so that other evaluations can run.
	Yields func(parts int) bool
	// Canceled, if not nil, is called before each placement. Once it returns true, planning stops early and sets
	// Result.More. The caller must discard that result.
	Canceled func() bool
}

// A planner holds the state for planning one evaluation.
type planner struct {
	*View
	in         Input
	job        *cluster.Job
	allocs     []*cluster.Allocation
	reconciler reconcile.Reconciler
	groups     []*group
	deployment *cluster.Deployment // the job version's active, paused or failed deployment, or nil
	deployed   bool                // the job version's latest deployment has succeeded
	deferred   bool                // a replacement is waiting for its predecessor to exit
	requeued   bool                // a preempted allocation or a gang must exit before it restarts
	held       map[string]*cluster.Claim
	claims     []*cluster.Claim // the job's claims after this plan
	firmGPUs   *gpuLimit        // see systemLimit
	missed     []unplaced
	counts     allocCounts
	left       int // bytes remaining in the current plan
	bounded    bool
	abandoned  bool   // in.Canceled returned true
	quota      string // name of the quota that blocked a placement, or ""
	wait       note   // why the job or the current group may not start yet; see turn.go
	failure    note   // why the job can never start
	followups  []*cluster.Evaluation
	result     *Result

	hasStarted     bool         // it counts toward its parent's limit on parallel children
	tried          int          // number of the missed allocations for which preemption has been tried
	protectedUntil cluster.Time // when the first minimum run time ends that has prevented a preemption
	turn           *turn        // that the job is taking in a round, or nil
	firstSince     cluster.Time // see cluster.Evaluation.FirstSince
}

// Plan processes one evaluation. Its placements count as in use for later plans from the same view.
func (v *View) Plan(in Input) *Result { return v.runPlanner(in).result }

// runPlanner implements Plan and returns the planner, so that Explain can inspect it.
func (v *View) runPlanner(in Input) *planner {
	v.reserve(in.Now)
	p := v.newPlanner(in)
	p.applyClaims(in)
	p.begin()
	for _, g := range p.groups {
		p.planAndCount(g)
	}
	p.preemptForUnplaced()
	p.end()
	return p
}

// begin determines the changes that the job needs.
func (p *planner) begin() {
	p.held = p.heldClaims()
	p.loadDeployment()
	p.groups = p.reconcile()
	if p.failStuckDeployment(p.groups) {
		p.groups = p.reconcile()
	}

	p.wait, p.failure = p.checkTurn()
	p.newDeployment(p.groups)
	p.limitGroups()
}

// planAndCount plans a group, and adds its numbers to the annotations.
func (p *planner) planAndCount(g *group) {
	p.planGroup(g)
	p.result.Annotations.DesiredTGUpdates[g.Name] = &g.Counts
}

// end completes the result, once all groups are planned.
func (p *planner) end() {
	for _, g := range p.groups {
		if m := p.result.Failed[g.Name]; m != nil {
			m.CoalescedFailures += g.omitted
		}
	}
	p.retryPreemption(p.protectedUntil)
	if p.job != nil && p.job.AllAtOnce && len(p.result.Failed) > 0 {
		p.rollBack()
	}

	p.countChildStart()
	p.finish()
	p.updateReservation()
	p.reportUnmatched()
}

// newPlanner returns a planner initialized with the job's existing allocations.
func (v *View) newPlanner(in Input) *planner {
	p := &planner{
		View: v, in: in, job: in.Job, allocs: v.reader.AllocsByJob(nil, in.Eval.JobKey()),
		counts:  allocCounts{cache: v.Cache, onGroup: map[string]tallies{}},
		bounded: in.MaxBytes > 0 && (in.Job == nil || !in.Job.AllAtOnce),
		result: &Result{
			Failed: map[string]*cluster.AllocMetric{}, Queued: map[string]int{},
			Annotations: &cluster.PlanAnnotations{DesiredTGUpdates: map[string]*cluster.DesiredUpdates{}},
		},
	}
	p.newPart()
	for _, a := range p.allocs {
		if !a.Terminal() {
			p.counts.add(a, 1)
		}
	}
	return p
}

// planGroup writes one group's changes into the plan.
func (p *planner) planGroup(g *group) {
	if g.Spec != nil && p.job.PerNode() {
		if p.full() {
			return // left for the next call to Plan
		}
		if g.Spec.Count != 0 {
			g.search = p.groupSearch(g)
		}
		p.reconciler.System(g.Group, eligibleNodes{g.search})
	}
	for _, s := range g.Stops {
		if p.full() {
			break
		}
		p.stop(s.Alloc, s.Order)
	}
	if g.Spec == nil {
		return
	}
	for _, a := range g.InPlace {
		p.updateInPlace(g, a)
	}
	p.scheduleRetries(g)
	p.markUnknown(g)
	if g.minUsage == nil { // a turn has set it already
		g.minUsage = minUsage(p.job, g.Spec)
	}
	if p.job.PerNode() {
		p.planSystem(g)
		return
	}
	slices.SortStableFunc(g.Destructive, func(a, b *cluster.Allocation) int {
		return cluster.IndexOf(a.Name) - cluster.IndexOf(b.Name)
	})
	limit := min(p.updateLimit(g), len(g.Destructive))
	g.Counts.DestructiveUpdate += uint64(limit)
	g.Counts.Ignore += uint64(len(g.Destructive) - limit)
	for _, w := range g.Wants {
		switch {
		case w.Canary:
			g.Counts.Canary++
		case !w.Moves: // moves were already counted as migrations
			g.Counts.Place++
		}
	}
	g.Counts.Place += uint64(len(g.Unnamed))
	lacking := len(g.Wants)
	for _, a := range g.Destructive[:limit] {
		g.Wants = append(g.Wants, reconcile.Want{Name: a.Name, Prev: a, Stop: cluster.ReasonUpdating})
	}
	p.result.Queued[g.Name] = 0
	if len(g.Wants) == 0 {
		return
	}
	if g.Spec.Gang != nil {
		if g.wait.reason != "" || p.full() { // a gang is never split across plans
			p.result.Queued[g.Name] = len(g.Wants)
			return
		}
		p.placeGang(g, p.groupSearch(g))
		return
	}
	f := &filler{planner: p, group: g, searches: map[searchKey]*search{}}
	for _, w := range g.Wants[:lacking] {
		f.fill(w)
	}
	f.fillUnnamed()
	for _, w := range g.Wants[lacking:] {
		f.fill(w)
	}
}

// place finds a node for one allocation of the given job version, or records why there is none.
func (p *planner) place(g *group, job *cluster.Job, search *search, w reconcile.Want) (placed bool) {
	if w.Stop != "" {
		// Stop counting the old allocation, so that rules such as distinct_hosts do not block its replacement.
		p.adjustCount(w.Prev, -1)
	}
	if e := p.excess(g.minUsage); e != nil {
		p.holdBack(g, search, w, e)
		return false
	}
	p.counts.flush()
	h, metric := p.hostFor(g, search, w)
	if h == nil {
		p.fail(g, search, w, metric)
		return false
	}
	return p.placeOnHost(g, job, search, w, h, metric)
}

// placeOnHost places an allocation of the given job version on h if the quota allows it. h must have capacity.
func (p *planner) placeOnHost(
	g *group, job *cluster.Job, search *search, w reconcile.Want, h *host, metric *cluster.AllocMetric,
) (placed bool) {
	a, e := p.occupy(g, search, h, metric)
	if e != nil {
		p.holdBack(g, search, w, e)
		return false
	}
	p.finalize(g, job, w, a)
	return true
}

// occupy tentatively places an unnamed allocation on h, unless that would exceed the quota.
func (p *planner) occupy(
	g *group, search *search, h *host, metric *cluster.AllocMetric,
) (*cluster.Allocation, *excess) {
	id := p.in.NewID()
	resources, err := search.demand.take(h, id, search.mix)
	if err != nil {
		panic(err) // unreachable: the search has just found that the demand fits
	}
	// Recheck the quota now that the devices are known.
	if e := p.excessOn(h, resources); e != nil {
		return nil, e
	}
	return p.put(g, h, id, resources, metric), nil
}

// put creates a tentative allocation and counts it against the host, the job and the quota.
func (p *planner) put(
	g *group, h *host, id string, resources *cluster.AllocatedResources, metric *cluster.AllocMetric,
) *cluster.Allocation {
	a := &cluster.Allocation{
		ID: id, Namespace: p.job.Namespace, EvalID: p.in.Eval.ID,
		NodeID: h.node.ID, NodeName: h.node.Name,
		JobID: p.job.ID, JobCreateIndex: p.job.CreateIndex, TaskGroup: g.Name,
		AllocatedResources: resources, Metrics: metric,
		DesiredStatus: cluster.AllocDesiredRun, ClientStatus: cluster.AllocClientPending,
		CreateTime: int64(p.in.Now), ModifyTime: int64(p.in.Now),
	}
	p.plan(h, a)
	p.counts.add(a, 1)
	p.charge(a, 1)
	if p.turn != nil {
		p.turn.placed(a)
	}
	return a
}

// release removes a tentative allocation that p.put created.
func (p *planner) release(a *cluster.Allocation) {
	p.unplan(p.byID[a.NodeID], a)
	p.counts.add(a, -1)
	p.charge(a, -1)
	if p.round != nil {
		p.round.team(a.Namespace).remove(a.ID)
	}
}

// inheritedCheckpoints returns the checkpoints for the replacement of prev. A member of a gang that has reported none
// itself gets those of the member with the newest.
func inheritedCheckpoints(g *group, prev *cluster.Allocation) map[string]*cluster.Checkpoint {
	newest := func(all map[string]*cluster.Checkpoint) (at cluster.Time) {
		for _, task := range slices.Sorted(maps.Keys(all)) {
			at = max(at, all[task].Time)
		}
		return at
	}
	inherited := prev.Checkpoints
	if g.Spec.Gang == nil || newest(inherited) > cluster.Time(prev.CreateTime) {
		return inherited
	}
	for _, w := range g.Wants {
		if w.Prev != nil && len(w.Prev.Checkpoints) > 0 && newest(w.Prev.Checkpoints) > newest(inherited) {
			inherited = w.Prev.Checkpoints
		}
	}
	return inherited
}

// finalize fills in a tentative allocation from w and the given job version, and adds it to the plan.
func (p *planner) finalize(g *group, job *cluster.Job, w reconcile.Want, a *cluster.Allocation) {
	a.Name = w.Name
	a.JobVersion = job.Version
	if job == p.job {
		a.DeploymentID = p.deploymentOf(g)
	}
	if w.Canary || w.Prev != nil && w.Prev.Canary() {
		a.DeploymentStatus = &cluster.AllocDeploymentStatus{Canary: true}
	}
	if prev := w.Predecessor(); prev != nil {
		a.PreviousAllocation = prev.ID
	}
	if w.Prev != nil {
		a.Checkpoints = inheritedCheckpoints(g, w.Prev)
		a.RescheduleTracker = w.Tracker(p.in.Now)
	}
	if w.Stop != "" {
		p.left -= stopBytes
		p.addStop(w.Prev, w.StopPrev())
	}
	if p.turn != nil {
		a.Standing = p.turn.standingAfter(w.Prev)
		p.turn.started(a)
	}
	p.add(a)
}

// fail records that no node was found for w.
func (p *planner) fail(g *group, search *search, w reconcile.Want, metric *cluster.AllocMetric) {
	if !p.stopsFirst(g, search, w) {
		p.addUnplaced(g, search, []reconcile.Want{w}, metric)
	}
}

// stopsFirst handles an allocation w that does not fit, and counts it as queued. The only obstacle may be the
// allocation that w replaces, for example because it holds a device or port that w needs. In that case, stopsFirst
// stops the old allocation and returns true, and w waits for the exit. Otherwise the old allocation keeps running.
func (p *planner) stopsFirst(g *group, search *search, w reconcile.Want) bool {
	p.result.Queued[g.Name]++
	if w.Prev != nil && !w.Prev.ClientTerminal() {
		h := p.byID[w.Prev.NodeID]
		fitsThere := h != nil && h.node.Ready() && p.fitsWithout(g, search, h, w.Prev)
		if fitsThere || p.fitsWithoutClaims(g, search, w.Name, w.Prev) {
			p.deferred = true
			if w.Stop != "" {
				p.left -= stopBytes
				p.addStop(w.Prev, w.StopPrev())
			}
			return true
		}
	}
	if w.Stop != "" {
		p.adjustCount(w.Prev, 1)
	}
	return false
}

// rollBack removes all new placements and their associated stops. It is used when an all_at_once job does not fit.
func (p *planner) rollBack() {
	plan := p.result.Plan
	replaced := map[string]bool{}
	kept := plan.Place[:0:0]
	for _, a := range plan.Place {
		if !slices.Contains(p.byID[a.NodeID].planned, a) { // updated in place
			kept = append(kept, a)
			continue
		}
		p.release(a)
		p.result.Queued[a.TaskGroup]++
		replaced[a.PreviousAllocation] = true
	}
	plan.Place = kept
	plan.Stop = slices.DeleteFunc(plan.Stop, func(s *cluster.AllocStop) bool {
		return replaced[s.AllocID] &&
			(s.DesiredReason == cluster.ReasonUpdating || reconcile.ReplacesFailure(s.DesiredReason))
	})
}

// fitsWithout reports whether g would fit on h once the given allocation has exited. The caller must already have
// removed that allocation from p.counts.
func (p *planner) fitsWithout(g *group, search *search, h *host, without *cluster.Allocation) bool {
	d := search.demand
	if !d.job.Covers(h.node) || d.filter(h.node) != "" || p.counts.rejection(search, g.Name, h.index) != admitted {
		return false
	}
	p.load(h)
	h.usage.Remove(without)
	h.devicesAt = 0
	fits := d.exhausted(h) == ""
	h.usage.Add(without)
	h.devicesAt = 0
	return fits
}
