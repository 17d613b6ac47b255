package place

import (
	"cmp"
	"maps"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// A round plans all waiting jobs that follow the fair-share policy, on one view. Each task group takes its own turn,
// and each placement changes whose turn is next. See "Teams take turns" in scheduler/DESIGN.md.
type round struct {
	*View
	snap  Reader
	now   cluster.Time
	guard Guard

	gpus, cpu, memory int64 // of the region; only healthy GPUs count
	unclaimed         int64 // GPUs that are in no quota
	teams             map[string]*team

	waiters  []*waiter // in the order of the inputs
	behind   []*waiter // those that still wait, in the order of their turns
	heads    []*turn   // the first runs of the teams; see collect.go
	failures map[searchFailure]cluster.Time
	changes  int     // number of starts and stops so far
	broken   *waiter // whose planning has panicked
}

// A waiter is a job in a round.
type waiter struct {
	*planner
	team    *team
	person  *person
	turns   []*turn // all that it has
	pending []*turn // those left in the current phase
	later   []*turn // those left for the next phase
	waits   *turn   // the first that did not start, or nil

	lastFailed *turn // the latest item that found no room, or nil
	failedAt   int   // round.changes at that time
}

// A Guard calls work on behalf of a job, and reports whether it has returned without a panic.
type Guard func(job cluster.JobKey, work func()) bool

// A Round is the outcome of View.PlanRound.
type Round struct{ round *round }

// PlanRound plans the evaluations of several jobs together, at the given time. It must be the first use of a view of
// snap. Each job may have only one input. The guard may be nil.
func (v *View) PlanRound(snap *state.Snapshot, now cluster.Time, inputs []Input, guard Guard) Round {
	r := &round{
		View: v, snap: snap, now: now, guard: guard, teams: map[string]*team{}, failures: map[searchFailure]cluster.Time{},
	}
	v.round = r
	v.reserve(now)
	r.openLedger(inputs)
	r.keepGaps()

	for _, in := range inputs {
		w := &waiter{planner: v.newPlanner(in), team: r.team(in.Eval.Namespace)}
		r.waiters = append(r.waiters, w)
		r.do(w, w.prepare)
	}
	r.shareUnclaimed()

	for _, w := range r.waiters {
		r.do(w, w.continueClaims)
	}
	r.runPhase(func(t *turn) bool { return urgent(t.job) })
	r.runPhase(func(t *turn) bool { return t.job.OperatorPriority() > 0 })
	r.runPhase((*turn).admitGuaranteed)
	r.runPhase(func(*turn) bool { return true })

	for _, w := range r.waiters {
		r.do(w, w.conclude)
	}
	return Round{r}
}

// Broken returns the job whose planning has panicked. If there is one, the round has no results, and the view's Cache
// must be discarded.
func (r Round) Broken() (job cluster.JobKey, found bool) {
	if w := r.round.broken; w != nil {
		return w.in.Eval.JobKey(), true
	}
	return job, false
}

// Result returns the result for the input with the given index.
func (r Round) Result(i int) *Result { return r.round.waiters[i].result }

// Explain is like View.Explain for the input with the given index.
func (r Round) Explain(i int) *cluster.Explanation {
	p := r.round.waiters[i].planner
	p.applyClaims(p.in)
	return explainer{p}.explain()
}

func (r *round) do(w *waiter, work func()) {
	switch {
	case r.broken != nil:
		return
	case r.guard == nil:
		work()
	case !r.guard(w.in.Eval.JobKey(), work):
		r.broken = w
	}
}

// forgetFailures lets all turns search again, because an allocation has started or is being stopped.
func (r *round) forgetFailures() {
	clear(r.failures)
	r.changes++
}

// prepare reconciles the job, and plans the groups that need no capacity now. The others get a turn.
func (w *waiter) prepare() {
	w.begin()
	var since cluster.Time
	for _, e := range w.reader.OpenEvalsByJob(w.in.Eval.JobKey()) {
		since = max(since, e.FirstSince)
	}

	claimed := map[string]bool{}
	for _, c := range w.held { // order does not matter
		claimed[c.TaskGroup] = true
	}
	var others []*turn
	for _, g := range w.groups {
		switch {
		case g.Spec == nil || len(g.Wants)+len(g.Destructive) == 0 || g.wait.reason != "":
			w.planAndCount(g)
		case claimed[g.Name]:
			w.pending = append(w.pending, w.newTurn(g))
		default:
			others = append(others, w.newTurn(g))
		}
	}

	w.later = others
	w.turns = slices.Concat(w.pending, others)
	if len(w.turns) > 0 {
		w.person = w.team.person(w.job.Submitter)
		w.turns[0].since = since
	}
}

// continueClaims takes the turns that have claimed capacity in an earlier round.
func (w *waiter) continueClaims() {
	for _, e := range w.reader.OpenEvalsByJob(w.in.Eval.JobKey()) {
		for _, c := range e.Claims {
			w.team.remove(c.AllocID) // a turn counts those that it keeps
		}
	}
	for _, t := range w.pending {
		t.take()
	}
	w.pending = nil
	w.setClaims(w.in.Eval.JobKey(), w.in.Eval.Priority, w.claims)
}

// conclude completes the job's result.
func (w *waiter) conclude() {
	for _, t := range w.turns {
		if t.since != 0 && w.result.Queued[t.group.Name] > 0 {
			w.firstSince = min(cmp.Or(w.firstSince, t.since), t.since)
		}
	}
	w.end()
}

// runPhase goes through the remaining turns in order. It takes those that are admitted, and leaves the others for the
// next phase.
func (r *round) runPhase(admit func(*turn) bool) {
	teams := r.lineUp()
	for len(teams) > 0 && r.broken == nil {
		for _, t := range teams {
			t.bringForward()
		}
		t := slices.MinFunc(teams, compareTeams)
		p := t.line[0]
		w := p.line[0]

		next := w.pending[0]
		r.do(w, func() {
			if !admit(next) {
				w.later, w.pending = w.pending, nil // a job's items keep their order
				return
			}
			w.pending = w.pending[1:]
			next.take()
		})

		if len(w.pending) == 0 {
			p.line = p.line[1:]
		}
		if len(p.line) == 0 {
			t.line = t.line[1:]
		}
		teams = slices.DeleteFunc(teams, func(t *team) bool { return len(t.line) == 0 })
	}
}

// lineUp puts each job that has turns left into its submitter's line, and returns the teams that have such jobs.
func (r *round) lineUp() (teams []*team) {
	var waiting []*waiter
	for _, w := range r.waiters {
		if len(w.later) > 0 {
			w.pending, w.later = w.later, nil
			waiting = append(waiting, w)
		}
	}
	slices.SortFunc(waiting, func(a, b *waiter) int { return cmp.Or(compareRank(a, b), compareAge(a, b)) })

	for _, w := range waiting {
		if len(w.team.line) == 0 {
			teams = append(teams, w.team)
		}
		if len(w.person.line) == 0 {
			w.team.line = append(w.team.line, w.person)
		}
		w.person.line = append(w.person.line, w)
	}
	return teams
}

// bringForward moves the person whose turn it is to the front of the team's line.
func (t *team) bringForward() {
	i := slices.Index(t.line, slices.MinFunc(t.line, comparePeople))
	t.line[0], t.line[i] = t.line[i], t.line[0]
}

// The following functions define the order. They return a negative number if a comes first.

func compareTeams(a, b *team) int {
	x, y := a.line[0].line[0], b.line[0].line[0]
	return cmp.Or(
		compareModels(x, y),
		cmp.Compare(y.job.OperatorPriority(), x.job.OperatorPriority()),
		compareCollecting(x, y),
		cmp.Compare(a.use/a.weight(), b.use/b.weight()),
		compareAge(x, y),
	)
}

// weight returns the number by which a team's use is divided, so that a larger quota also borrows more.
func (t *team) weight() int64 { return max(t.Guaranteed, 1) }

func comparePeople(a, b *person) int {
	x, y := a.line[0], b.line[0]
	return cmp.Or(compareRank(x, y), cmp.Compare(a.milli, b.milli), cmp.Compare(a.use, b.use), compareAge(x, y))
}

func compareRank(a, b *waiter) int {
	return cmp.Or(compareModels(a, b), cmp.Compare(b.job.Priority, a.job.Priority), compareCollecting(a, b))
}

func compareModels(a, b *waiter) int {
	switch x, y := a.job.ServesModel(), b.job.ServesModel(); {
	case x == y:
		return 0
	case x:
		return -1
	}
	return 1
}

func compareCollecting(a, b *waiter) int {
	return cmp.Compare(cmp.Or(a.pending[0].since, someday), cmp.Or(b.pending[0].since, someday))
}

func compareAge(a, b *waiter) int {
	return cmp.Or(cmp.Compare(a.job.CreateIndex, b.job.CreateIndex), cmp.Compare(a.job.ID, b.job.ID))
}

// Queue describes the GPUs and the waiting jobs as they will be once the round's plans are committed.
func (r Round) Queue() *cluster.Queue {
	q := &cluster.Queue{FairShare: r.round.snap.FairShare(), GPUs: r.round.gpus}
	for _, h := range r.round.hosts {
		q.FreeGPUs += r.round.freeGPUs(h)
	}

	waiters := r.round.behind
	for _, w := range r.round.waiters {
		if w.waits == nil && w.hasQueued() { // it waits for another job
			waiters = append(waiters, w)
		}
	}
	items := map[string]int{}
	for i, w := range waiters {
		row := w.describe()
		row.Position = i + 1
		items[row.Namespace] += row.Items
		q.Waiting = append(q.Waiting, row)
	}

	for _, name := range slices.Sorted(maps.Keys(r.round.teams)) {
		t := r.round.teams[name]
		share := t.TeamShare
		share.Used = t.used()
		share.Waiting = items[name]
		q.Teams = append(q.Teams, share)
	}
	return q
}

// freeGPUs returns the number of a host's GPUs that nothing holds or has claimed.
func (r *round) freeGPUs(h *host) (free int64) {
	if !h.node.Ready() {
		return 0
	}
	use := cluster.NewNodeUsage(h.node)
	for _, a := range r.reader.AllocsHolding(nil, h.node.ID) {
		use.Add(a)
	}

	teams := slices.Collect(maps.Values(r.teams))
	for _, d := range h.with(use).freeDevices() {
		isHeld := slices.ContainsFunc(teams, func(t *team) bool { return t.gpus[h.node.ID+"/"+d.ID] > 0 })
		if d.Whole && !isHeld && h.node.NodeResources.Devices[d.Group].Type == "gpu" {
			free++
		}
	}
	return free
}

func (w *waiter) describe() cluster.Waiter {
	row := cluster.Waiter{
		Namespace: w.job.Namespace, JobID: w.job.ID, Person: w.job.Submitter, Priority: w.job.Priority,
		Submitted: cluster.Time(w.job.SubmitTime), Reason: w.wait.text,
	}
	for _, g := range w.groups {
		queued := w.result.Queued[g.Name]
		if queued == 0 {
			continue
		}
		together := 1
		if g.Spec.Gang != nil {
			together = queued
		}
		if row.Items == 0 {
			for _, d := range g.minUsage.Total.Devices {
				row.MilliGPUs += d.Milli * int64(together)
			}
		}
		row.Items += queued / together
	}

	if t := w.waits; t != nil {
		t.applyClaims(t.in) // an earlier forecast may have left holds in place
		row.Reason = t.reason()
		row.Start = t.knownStart()
	}
	return row
}
