package place

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// someday is later than every known time.
const someday cluster.Time = math.MaxInt64

// Thresholds for runs with several GPUs. No timer watches them, so they take effect in the next round.
const (
	overdueAfter = 6 * time.Hour    // in the queue, until a run collects although it is not first in its team
	pauseAfter   = 2 * time.Hour    // of collecting, until a head may preempt older runs that lose little
	smallLoss    = 30 * time.Minute // of unsaved work
	largeLoss    = 2 * time.Hour    // of unsaved work, times the run's GPUs
)

// A collection is the state of a head: a run that is first in its team, and does not fit.
//
// A head collects capacity in two ways. It may preempt the borrowing runs that have overtaken it, wherever they are.
// Against other work, it holds the nodes and the quota on which it could start first.
type collection struct {
	since     cluster.Time // see cluster.Evaluation.FirstSince
	isHead    bool
	lacksRoom bool // it has had its turn, and the nodes were full
	heldBack  bool // another head has kept capacity from it

	isForecast bool         // the next two fields are set
	start      cluster.Time // by which the held nodes are free
	holds      []*claimSet
}

// failed records that the turn has found no room, even by preemption.
func (t *turn) failed(why *cluster.AllocMetric) {
	t.lacksRoom = len(why.QuotaExhausted) == 0
	t.becomeHead()
	if t.isHead && t.since == 0 && t.gpus > 1 && t.lacksRoom && t.seesFreeGPU() {
		t.since = t.in.Now
	}
}

// becomeHead makes the turn a head, unless an earlier one competes for the same resources in its team. An overdue
// run defers only to its owner's heads of at least its size, so that one person's backlog cannot all collect.
func (t *turn) becomeHead() {
	isOverdue := t.isOverdue()
	competes := func(head *turn) bool {
		if isOverdue && (head.person != t.person || head.gpus < t.gpus) {
			return false
		}
		sameKind := (head.gpus > 0) == (t.gpus > 0) && head.fitsQuota() == t.fitsQuota() && head.firm == t.firm
		return head.team == t.team && head.job.NodePool == t.job.NodePool && sameKind
	}
	if t.isHead || (t.since == 0 && slices.ContainsFunc(t.round.heads, competes)) {
		return
	}
	if t.canEverStart() && (t.fitsQuota() || !t.firm) {
		t.isHead = true
		t.round.heads = append(t.round.heads, t)
	}
}

// isOverdue reports whether the turn is for a single run with several GPUs that has waited long for its first start.
func (t *turn) isOverdue() bool {
	isLargeRun := t.gpus > 1 && len(t.job.TaskGroups) == 1
	return isLargeRun && t.standing == nil && t.in.Now > cluster.Time(t.job.SubmitTime).Add(overdueAfter)
}

// fitsQuota reports whether the turn's GPUs fit into the team's quota, beside its services.
func (t *turn) fitsQuota() bool {
	return t.gpus == 0 || t.gpus+int64(len(t.team.servedGPUs)) <= t.team.firmLimit
}

// canEverStart reports whether the turn would start if all runs had ended.
func (t *turn) canEverStart() bool {
	if beyondQuota(t.reader, t.job, t.group.Spec) != "" {
		return false
	}
	return t.fitsBeside(t.group.Spec, t.groupSearch(t.group), t.members, func(h *host) (services []*cluster.Allocation) {
		for _, o := range t.occupancyOf(h).occupants {
			if o.job != nil && !o.job.Finite() {
				services = append(services, o.Allocation)
			}
		}
		return services
	})
}

// seesFreeGPU reports whether a node that suits the turn has an idle GPU.
func (t *turn) seesFreeGPU() bool {
	return slices.ContainsFunc(t.groupSearch(t.group).list, func(k candidate) bool {
		_, idle := k.host.deviceCount()
		return idle > 0
	})
}

// started records that the turn has got an allocation. The heads that it has overtaken begin to collect.
func (t *turn) started(a *cluster.Allocation) {
	r := t.round
	r.forgetFailures()
	t.resign()
	for _, head := range r.heads {
		competes := (head.gpus > 0) == (t.gpus > 0) && (head.lacksRoom || head.team == t.team)
		if head.since == 0 && competes && head.groupSearch(head.group).at[r.byID[a.NodeID].index] >= 0 {
			head.since = r.now
		}
	}
}

// resign ends the turn's time as a head, because it has got its capacity.
func (t *turn) resign() {
	t.isHead = false
	t.round.heads = slices.DeleteFunc(t.round.heads, func(head *turn) bool { return head == t })
}

// overtakenBy reports whether a holder has filled the gap while the turn was collecting, and so must give way. A run
// that has collected for longer is no such holder, so two heads never preempt each other in turn.
func (t *turn) overtakenBy(h *holder) bool {
	if t.since == 0 || h.alloc == nil || h.firm || t.isOutrankedBy(h.job) {
		return false
	}
	if s := h.alloc.Standing; s != nil && s.FirstSince != 0 {
		return s.FirstSince > t.since
	}
	return cluster.Time(h.alloc.CreateTime) >= t.since
}

// mayPause reports whether the turn has collected for so long that a smaller run with little unsaved work must give
// way, even if that run started first. The caller must respect the guarantees of other teams.
func (t *turn) mayPause(h *holder) bool {
	hasWaited := t.since != 0 && t.in.Now > t.since.Add(pauseAfter)
	isSmaller := h.size > 0 && h.size < t.gpus
	mayYield := h.alloc != nil && !h.firm && !t.isOutrankedBy(h.job)
	return hasWaited && isSmaller && mayYield && h.unsaved(t.in.Now) < smallLoss
}

// displaces reports whether a holder must give way to the turn because that is collecting.
func (t *turn) displaces(h *holder) bool { return t.overtakenBy(h) || t.mayPause(h) }

// unsaved returns for how long the holder has worked since its start or its last checkpoint.
func (h *holder) unsaved(now cluster.Time) time.Duration {
	a := h.alloc
	if a == nil {
		return 0
	}
	saved := lastSave(h.job.Group(a.TaskGroup), a.Checkpoints, now)
	return time.Duration(now - max(saved, cluster.Time(a.CreateTime)))
}

// isOutrankedBy reports whether a job has a higher priority that counts against the turn.
func (t *turn) isOutrankedBy(j *cluster.Job) bool {
	if j.Namespace == t.job.Namespace {
		return j.Priority > t.job.Priority
	}
	return j.OperatorPriority() > t.job.OperatorPriority()
}

// applyHolds makes the capacity unavailable that is claimed, or that the heads keep from this turn. The returned
// function releases the latter.
func (t *turn) applyHolds() (release func()) {
	var ahead []*turn
	for _, head := range t.round.heads {
		if head == t {
			break
		}
		if t.mustLeaveRoomFor(head) {
			ahead = append(ahead, head)
		}
	}
	t.applyClaims(t.in)

	var kept []string
	for _, head := range ahead {
		t.heldBack = true
		for _, s := range head.holds {
			t.countClaims(s, true)
		}
		if head.team == t.team {
			h := head.quotaHolder()
			t.team.add(h)
			kept = append(kept, h.id)
		}
	}
	return func() {
		for _, id := range kept {
			t.team.remove(id)
		}
	}
}

// mustLeaveRoomFor reports whether a head holds capacity against the turn. It does not if the head could preempt the
// turn's allocations later, or if they end in time.
func (t *turn) mustLeaveRoomFor(head *turn) bool {
	if !t.firm || urgent(t.job) {
		return false
	}
	precedes := head.fitsQuota()
	if head.team != t.team {
		precedes = head.lacksRoom && (head.guaranteed() || urgent(head.job) || !t.guaranteed())
	}
	if !precedes {
		return false
	}

	head.forecastHolds()
	lifetime := t.group.Spec.MaxLifetime()
	endsInTime := lifetime > 0 && head.start != someday && t.in.Now.Add(lifetime) <= head.start
	return !endsInTime
}

// quotaHolder returns a holder that stands for the head's part of the quota.
func (t *turn) quotaHolder() *holder {
	h := &holder{id: t.in.Eval.ID + t.group.Name, job: t.job, person: t.person, usage: new(state.Usage), firm: true}
	h.usage.Add(t.group.minUsage, int64(t.members))
	for i := range t.gpus {
		h.gpus = append(h.gpus, fmt.Sprint("/", t.in.Eval.ID, "-", i))
	}
	return h
}

// forecastHolds chooses the nodes on which the head could start first, once in each round.
func (t *turn) forecastHolds() {
	if t.isForecast {
		return
	}
	t.isForecast = true
	t.start = someday

	t.applyClaims(t.in)
	for _, head := range t.round.heads {
		for _, s := range head.holds {
			t.countClaims(s, true)
		}
	}
	p := t.newPlanner(t.in)
	p.turn = t
	slots, _ := p.earliestSlots(t.group, t.members, nil)

	for i, slot := range slots {
		t.start = latest(slots)
		claim := &cluster.Claim{AllocID: fmt.Sprint(t.in.Eval.ID, " ", i), Resources: slot.Resources, Awaits: slot.Awaits}
		t.holds = addClaim(t.holds, claimSet{job: t.job.Key(), priority: math.MinInt, host: slot.host}, claim)
	}
	t.reservations.list = append(t.reservations.list, t.holds...)
}

// departuresFor adds the other runs on a host to the known departures. Those that have overtaken the head can leave at
// once, and the rest will end someday.
func (t *turn) departuresFor(h *host, known []departure) []departure {
	times := map[string]cluster.Time{}
	for _, d := range known {
		times[d.alloc.ID] = d.at
	}

	var all []departure
	for _, a := range slices.Concat(t.reader.AllocsHolding(nil, h.node.ID), h.planned) {
		job := t.reader.JobVersion(nil, a.JobKey(), a.JobVersion)
		switch {
		case job == nil || (!job.Finite() && times[a.ID] == 0):
			continue
		case t.overtakenBy(t.round.holderFor(job, a)):
			all = append(all, departure{at: t.in.Now, alloc: a})
		default:
			all = append(all, departure{at: cmp.Or(times[a.ID], someday), alloc: a})
		}
	}
	slices.SortStableFunc(all, func(a, b departure) int { return cmp.Compare(a.at, b.at) })
	return all
}

// knownStart returns the time by which time limits make room for a team's first run, or 0 if they do not.
func (t *turn) knownStart() cluster.Time {
	if !t.isHead || !t.lacksRoom {
		return 0
	}
	for _, w := range t.round.behind {
		if w.waits == t {
			break
		}
		if !w.waits.isHead || w.waits != w.turns[len(w.turns)-1] {
			return 0 // that work may take the room first
		}
	}
	t.forecastHolds()
	if t.start == someday || t.start <= t.in.Now {
		return 0
	}
	return t.start
}

// keepGaps keeps the resources of the replicas that have failed or stopped, and whose replacements are still to come.
func (r *round) keepGaps() {
	seen := map[cluster.JobKey]bool{}
	for _, e := range r.snap.OpenEvals(nil) {
		if e.Type != cluster.JobTypeService || seen[e.JobKey()] {
			continue
		}
		seen[e.JobKey()] = true
		if job := r.snap.Job(nil, e.JobKey()); r.snap.TakesTurns(job) {
			r.keepGapsOf(job, nil)
		}
	}
}

// keepGapsOf is like keepGaps for one job. It skips the replicas that have just had their turn.
func (r *round) keepGapsOf(job *cluster.Job, tried []reconcile.Want) {
	if job.Stop || !job.ServesModel() {
		return
	}
	newest := map[string]*cluster.Allocation{}
	for _, a := range r.snap.AllocsOf(job) {
		if old := newest[a.Name]; !a.Canary() && (old == nil || old.CreateIndex < a.CreateIndex) {
			newest[a.Name] = a
		}
	}
	for _, w := range tried {
		delete(newest, w.Name)
	}

	for _, name := range slices.Sorted(maps.Keys(newest)) {
		a := newest[name]
		g, h := job.Group(a.TaskGroup), r.byID[a.NodeID]
		isWanted := g != nil && !g.Stopped && cluster.IndexOf(name) < g.Count
		if !isWanted || a.Occupies() || h == nil || !r.isFree(h, a) {
			continue
		}

		t, kept := r.team(job.Namespace), r.holderOf(job, a)
		if t.Quota != nil && int64(len(t.firmGPUs))+countMissing(kept.gpus, t.firmGPUs) > *t.Quota {
			continue // crashing replicas must not keep more than running ones could
		}
		t.add(kept)
		claim := &cluster.Claim{AllocID: a.ID, NodeID: a.NodeID, Resources: a.AllocatedResources}
		gap := &claimSet{job: job.Key(), priority: math.MaxInt, host: h, claims: []*cluster.Claim{claim}}
		r.reservations.list = append(r.reservations.list, gap)
		r.countClaims(gap, true)
	}
}

// isFree reports whether a new allocation could have the resources that a finished one had.
func (r *round) isFree(h *host, a *cluster.Allocation) bool {
	if !h.node.Ready() || a.AllocatedResources == nil {
		return false
	}
	use := r.usage(h)
	use.Add(a)
	return use.Overcommit() == ""
}

// dropGaps releases what keepGaps has kept for a job.
func (r *round) dropGaps(job cluster.JobKey) {
	r.reservations.list = slices.DeleteFunc(r.reservations.list, func(s *claimSet) bool {
		if s.job != job || s.priority != math.MaxInt {
			return false
		}
		r.countClaims(s, false)
		r.team(job.Namespace).remove(s.claims[0].AllocID)
		return true
	})
}
