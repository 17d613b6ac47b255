package place

import (
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// rights decides whom a turn may preempt under the fair-share policy. The preemptor then chooses among those victims.
type rights struct {
	*turn
	demand       *demand
	isGuaranteed bool
}

// Victims are taken from the lowest tier that makes room.
const (
	tierNone          = iota // it may not be preempted
	tierBorrower             // it borrows GPUs, or the cores and memory of a free GPU
	tierLaterBorrower        // it borrows, but its team has runs of a lower priority
	tierOvertaker            // it has filled the gap before a run that collects
	tierOutranked            // plus its priority
)

// holderFor returns the holder of an allocation in the snapshot, even if the ledger has left it out.
func (r *round) holderFor(job *cluster.Job, a *cluster.Allocation) *holder {
	if h := r.team(job.Namespace).holders[a.ID]; h != nil {
		return h
	}
	h := r.holderOf(job, a)
	h.alloc = a
	return h
}

// tierOf returns the tier of a possible victim. If lent is true, the victim may be preempted only as far as its team
// exceeds its guarantee; see affords.
func (x *rights) tierOf(o *occupant) (tier int, lent bool) {
	if o.job == nil || o.system || o.policy.Never || x.couldBePreemptedBy(o.job) {
		return tierNone, false
	}
	h := x.round.holderFor(o.job, o.Allocation)
	switch {
	case x.takesRoomOf(o, h):
		return tierBorrower, false
	case x.takesGapOf(h):
		tier = tierOvertaker
	case x.outranks(o.job):
		tier = tierOutranked + o.priority
	}

	if !x.reclaims(h) {
		return tier, false
	}
	if o.priority > x.round.team(o.Namespace).lowestPriority() {
		return tierLaterBorrower, tier == tierNone
	}
	return tierBorrower, tier == tierNone
}

// couldBePreemptedBy reports whether a job outside the policy would preempt the turn's job in return, by Nomad's rule.
func (x *rights) couldBePreemptedBy(j *cluster.Job) bool {
	isSafe := x.job.ServesModel() && j.Finite()
	return j.Priority >= x.job.Priority+PriorityGap && !isSafe && !x.round.snap.TakesTurns(j)
}

// reclaims reports whether a holder runs on GPUs that its team has borrowed, and that the turn may take back.
func (x *rights) reclaims(h *holder) bool {
	team := x.round.team(h.job.Namespace)
	switch {
	case h.firm || len(h.gpus) == 0 || team.used() <= team.Guaranteed:
		return false
	case urgent(x.job):
		return true
	case team == x.team || x.isOutrankedBy(h.job):
		return false
	}
	hasPrecedence := x.job.OperatorPriority() > h.job.OperatorPriority()
	if hasPrecedence || (x.gpus > 0 && x.displaces(h)) {
		return true
	}

	// A head can be guaranteed although other runs use its team's GPUs. That does not justify a large loss.
	isOwed := x.team.used()+x.gpus <= max(x.team.Guaranteed, valueOr(x.team.Quota, 0))
	return x.isGuaranteed && (isOwed || h.unsaved(x.in.Now) <= largeLoss/time.Duration(h.size))
}

// takesGapOf reports whether the turn displaces a holder that is not protected by its own team's guarantee.
func (x *rights) takesGapOf(h *holder) bool {
	isOwn := h.job.Namespace == x.team.Name
	if !x.overtakenBy(h) {
		return isOwn && x.mayPause(h)
	}
	return len(h.gpus) == 0 || x.isGuaranteed || (isOwn && x.gpus > 0)
}

// outranks reports whether the turn may preempt a job because of its kind or its priority.
func (x *rights) outranks(j *cluster.Job) bool {
	isOwn := j.Namespace == x.team.Name
	prioritiesCount := isOwn || x.job.OperatorPriority() > 0
	isRun := !urgent(j) && (j.Preemptible() || (j.Finite() && j.FromCommand()))
	if isRun && isOwn && urgent(x.job) {
		return true
	}
	followsPolicy := x.job.FromCommand() || x.job.Preemptible() || x.team.Name == cluster.SystemNamespace
	if isRun && followsPolicy && prioritiesCount {
		return j.Priority < x.job.Priority
	}

	// Between job files, Nomad's rule holds.
	isProtected := urgent(j) && (x.job.Finite() || x.job.Preemptible())
	isLower := x.preemptionEnabled() && j.Priority+PriorityGap <= x.job.Priority
	return isLower && !isProtected && (prioritiesCount || !x.round.snap.TakesTurns(j))
}

// takesRoomOf reports whether a holder has borrowed cores and memory that the turn may take back.
func (x *rights) takesRoomOf(o *occupant, h *holder) bool {
	if h.firm || (x.isOutrankedBy(o.job) && !urgent(x.job)) {
		return false
	}
	r := x.round
	if x.gpus == 0 {
		// Cores and memory have no guarantees, so a model takes them only from a team that has more than its own.
		own := r.dominantShare(&x.team.usage.Total) + r.dominantShare(&x.group.minUsage.Total)
		return urgent(x.job) && len(o.usage.Devices) == 0 && r.dominantShare(&r.usageOf(o.Namespace).Total) > own
	}

	on := r.byID[o.NodeID]
	if on == nil || on.strandedBy(x.demand.roomOn(on.node), x.gpus/int64(x.members)) > x.team.firmLimit {
		return false // it would borrow that room itself
	}
	stranded := on.strandedBy(room{o.usage.CPU, o.usage.Memory}, int64(len(o.usage.Devices)))
	return len(o.usage.Devices) == 0 || stranded > r.team(o.Namespace).firmLimit
}

// setbackSeconds is the unsaved work that each earlier preemption of a run counts as.
const setbackSeconds = int64(10 * time.Minute / time.Second)

// weigh sets the cost of a unit by the policy. The victim is one of its members.
func (x *rights) weigh(u *unit, victim *occupant) {
	u.priority, u.lent = x.tierOf(victim)
	u.borrowed = true

	saved := victim.started
	for _, a := range u.members {
		u.gpus = append(u.gpus, gpuIDs(a.NodeID, a.AllocatedResources)...)
		saved = max(saved, lastSave(victim.job.Group(a.TaskGroup), a.Checkpoints, x.in.Now))
	}
	seconds := max(int64(time.Duration(x.in.Now-saved)/time.Second), 0)
	if s := victim.Standing; s != nil {
		seconds += int64(s.Preempted) * setbackSeconds
	}
	u.lost = seconds * max(u.devices, 1)
}

// affords reports whether the team of u still borrows GPUs once the chosen units are gone.
//
// A unit with more GPUs than that takes its team below the guarantee. It is preempted only if the team's smaller runs
// cannot return what is borrowed.
func (x *rights) affords(u *unit, chosen []*unit) bool {
	if !u.lent {
		return true
	}
	team := x.round.team(u.members[0].Namespace)
	taken := map[string]int{}
	for _, other := range chosen {
		if other.members[0].Namespace == team.Name {
			countIDs(taken, other.gpus, 1)
		}
	}
	borrowed := team.used() - team.Guaranteed
	left, size := borrowed-int64(len(taken)), countMissing(u.gpus, taken)
	if size <= max(left, 0) {
		return true
	}

	s := u.members[0].Standing
	hadItsTurn := s != nil && s.FirstSince != 0 && team.used() <= valueOr(team.Quota, 0) // see turn.guaranteed
	smaller := team.gpusOf(func(h *holder) bool { return !h.firm && h.size < size })
	return left > 0 && smaller < borrowed && (!hadItsTurn || urgent(x.job))
}

// freeQuota chooses victims in the turn's own team, cheapest first, until the quota has room for what the preemptor
// wants. It reports whether that is possible.
func (pr *preemptor) freeQuota() bool {
	x := pr.rights
	by := new(state.Usage)
	by.Add(pr.group.minUsage, int64(len(pr.wants)))
	fits := func() bool { return x.exceeds(by, nil) == nil }
	if fits() {
		return true
	}

	var units []*unit
	seen := map[string]bool{}
	for _, h := range x.team.sortedHolders() {
		if h.alloc == nil || seen[h.alloc.NodeID] {
			continue
		}
		seen[h.alloc.NodeID] = true
		for _, u := range pr.victimCandidates(pr.byID[h.alloc.NodeID]) {
			if a := u.members[0]; a.Namespace == x.team.Name && !seen[a.ID] {
				seen[a.ID] = true
				units = append(units, u)
			}
		}
	}
	slices.SortStableFunc(units, func(a, b *unit) int { return a.cost().compare(b.cost()) })

	// Remove units until the quota has room, and then put back those that made no difference.
	var restores []func()
	for !fits() && len(restores) < len(units) {
		restores = append(restores, x.without(units[len(restores)]))
	}
	possible := fits()
	for i, restore := range slices.Backward(restores) {
		restore()
		if possible && !fits() {
			pr.addVictim(units[i])
			defer x.without(units[i])()
		}
	}
	return possible
}

// without stops counting the units that belong to the turn's team, until the returned function is called.
func (x *rights) without(units ...*unit) (restore func()) {
	var removed []*holder
	for _, u := range units {
		for _, a := range u.members {
			removed = append(removed, x.team.remove(a.ID))
		}
	}
	return func() {
		for _, h := range removed {
			x.team.add(h)
		}
	}
}

// claimsFit reports whether claims fit the quota once the victims are gone.
func (x *rights) claimsFit(claims []*cluster.Claim, victims []*unit) bool {
	defer x.without(victims...)()
	by := new(state.Usage)
	var ids []string
	for _, c := range claims {
		by.Add(state.NewUsage(x.team.Name, c.Resources, x.job.Preemptible()), 1)
		ids = append(ids, gpuIDs(c.NodeID, c.Resources)...)
	}
	return x.exceeds(by, ids) == nil
}

// A searchFailure identifies turns for which the same search for victims would fail, while nothing changes.
type searchFailure struct {
	candidates                 *candidates
	job                        *cluster.Job // nil unless the result is specific to the job
	team                       *team
	priority, members          int
	since                      cluster.Time
	lifetime                   time.Duration
	firm, urgent, isRun, batch bool
}

// makeRoom preempts for allocations that did not fit, and reports whether it succeeded. The time is as for
// planner.preempt.
func (t *turn) makeRoom(m unplaced) (retryAt cluster.Time, ok bool) {
	p, r := t.planner, t.round
	defer t.setAside(m.wants[0])()
	if p.mayPreempt() && len(m.metric.QuotaExhausted) == 0 && p.consolidate(m) {
		return 0, true
	}

	key := searchFailure{
		candidates: m.search.candidates, team: t.team, priority: t.job.Priority, members: t.members, since: t.since,
		lifetime: t.group.Spec.MaxLifetime(), firm: t.firm, urgent: urgent(t.job), isRun: t.job.FromCommand(),
		batch: t.job.Finite(),
	}
	if !p.cacheable(m) || t.members > 1 {
		key.job = t.job
	}
	retryAt, hasFailed := r.failures[key]
	if !hasFailed && !t.job.AllAtOnce && r.snap.TakesTurns(t.job) {
		req := p.preemptRequest(m, true)
		req.rights = &rights{turn: t, demand: m.search.demand, isGuaranteed: t.guaranteed()}
		pr := newPreemptor(req)
		if pr.run() {
			p.commit(pr)
			t.resign()
			return 0, true
		}
		retryAt = pr.protectedUntil
		r.failures[key] = retryAt
	}

	if m.search.demand.confined && m.metric.QuotaExhausted == nil {
		m.metric.QuotaExhausted = []string{sharesExhausted}
		p.quota = t.team.Name
	}
	return retryAt, false
}
