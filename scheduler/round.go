package scheduler

import (
	"cmp"
	"context"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place"
)

// maxBlockedPerPerson limits the blocked jobs of one person that a round plans, so that nobody can slow down all
// rounds. Her other jobs move up as these start.
const maxBlockedPerPerson = 256

// takesTurns reports whether an evaluation is planned in a round. The caller must hold mu.
func (q *queue) takesTurns(e *cluster.Evaluation) bool {
	if q.snap == nil || !q.snap.FairShare() {
		return false
	}
	if job := q.snap.Job(nil, e.JobKey()); job != nil {
		return q.snap.TakesTurns(job)
	}
	return q.turns.Len() > 0 // the purged job may have kept capacity from the others
}

// triedAt returns the log index after which freed capacity gives an evaluation a new chance, or 0 if it is due anyway.
func (i *item) triedAt() uint64 {
	if i.eval.Status != cluster.EvalStatusBlocked {
		return 0
	}
	return i.tried
}

// roundIsDue reports whether a worker should start a round. Only one runs at a time. The caller must hold mu.
func (q *queue) roundIsDue() bool {
	if q.inRound > 0 || q.turns.Len() == 0 {
		return false
	}
	first := q.turns.list[0]
	if l := q.jobs[first.eval.JobKey()]; l != nil && l.inFlight {
		return false // the job is being planned outside a round, so the evaluation would stay due after every round
	}
	return first.triedAt() < max(q.capacity, 1)
}

// takeRound dequeues one evaluation of each job that takes turns, whether or not it is blocked. The caller must hold
// mu.
func (q *queue) takeRound() (batch []*item) {
	q.catchUp(nil) // the items of the last round
	items := slices.SortedFunc(slices.Values(q.turns.list), func(a, b *item) int { return beforeInJob(a.eval, b.eval) })
	for _, i := range items {
		if e := q.snap.Eval(nil, i.eval.ID); e == nil || e.Terminal() {
			q.remove(i)
			delete(q.items, i.eval.ID)
			continue
		}
		l := q.jobQueue(i.eval.JobKey())
		if l.inFlight {
			continue
		}

		q.remove(i)
		q.leave(l)
		l.inFlight = true
		i.inFlight = true
		i.inRound = true
		i.cost = 0
		q.inFlight++
		q.inRound++
		batch = append(batch, i)
	}
	return batch
}

// beforeInJob orders the evaluations of a job so that the plan for the first one answers the most others.
func beforeInJob(a, b *cluster.Evaluation) int {
	if blocked := a.Status == cluster.EvalStatusBlocked; blocked != (b.Status == cluster.EvalStatusBlocked) {
		if blocked {
			return 1
		}
		return -1
	}
	return before(a, b)
}

// withRivals returns the inputs, followed by one for each other waiting job that the filter selects. Those jobs keep
// their places in a round, although their plans are not committed. They get the template's settings.
func withRivals(
	snap *state.Snapshot, inputs []place.Input, template place.Input, selects func(*cluster.Job) bool,
) []place.Input {
	seen := map[cluster.JobKey]bool{}
	for _, in := range inputs {
		seen[in.Eval.JobKey()] = true
	}
	for _, e := range snap.OpenEvals(nil) {
		if seen[e.JobKey()] || e.WaitUntil > template.Now {
			continue
		}
		seen[e.JobKey()] = true
		if job := snap.Job(nil, e.JobKey()); job != nil && selects(job) {
			template.Job, template.Eval = job, e
			inputs = append(inputs, template)
		}
	}
	return inputs
}

// withinLimit returns the inputs without the blocked jobs beyond maxBlockedPerPerson. It always keeps the first input.
func withinLimit(inputs []place.Input) []place.Input {
	if len(inputs) <= maxBlockedPerPerson {
		return inputs
	}
	var kept, blocked []place.Input
	for i, in := range inputs {
		e := in.Eval
		isRun := in.Job != nil && !in.Job.ServesModel() && !in.Job.ForRelease()
		justWaits := e.Status == cluster.EvalStatusBlocked && len(e.FailedTGAllocs) > 0 && len(e.Claims) == 0
		if i > 0 && isRun && justWaits && e.FirstSince == 0 {
			blocked = append(blocked, in)
		} else {
			kept = append(kept, in)
		}
	}
	slices.SortStableFunc(blocked, func(a, b place.Input) int {
		return cmp.Or(cmp.Compare(b.Job.Priority, a.Job.Priority), cmp.Compare(a.Job.CreateIndex, b.Job.CreateIndex))
	})

	counts := map[[3]string]int{}
	for _, in := range blocked {
		line := [3]string{in.Job.Namespace, in.Job.Submitter, in.Job.NodePool}
		counts[line]++
		if counts[line] <= maxBlockedPerPerson {
			kept = append(kept, in)
		}
	}
	return kept
}

// roundResults holds the outcome of a round.
type roundResults struct {
	byEval map[string]*place.Result // without the evaluations beyond the limit
	// again is set if the round has placed something. A job earlier in the order may be able to preempt that.
	again  bool
	broken *cluster.JobKey // whose planning has panicked; there are then no results
}

// planRound plans the items of a round on a new view of snap. Each input gets the template's settings.
func planRound(
	view *place.View, snap *state.Snapshot, batch []*item, template place.Input, guard place.Guard,
) (out roundResults) {
	var inputs []place.Input
	for _, i := range batch {
		if e := snap.Eval(nil, i.eval.ID); e != nil && !e.Terminal() {
			template.Job, template.Eval = snap.Job(nil, e.JobKey()), e
			inputs = append(inputs, template)
		}
	}
	inputs = withinLimit(withRivals(snap, inputs, template, func(job *cluster.Job) bool {
		return snap.TakesTurns(job) && (guard == nil || guard(job.Key(), func() {})) // not one that is set aside
	}))

	round := view.PlanRound(snap, template.Now, inputs, guard)
	if job, found := round.Broken(); found {
		return roundResults{broken: &job}
	}
	out.byEval = map[string]*place.Result{}
	for n, in := range inputs {
		out.byEval[in.Eval.ID] = round.Result(n)
	}
	for _, i := range batch {
		if r := out.byEval[i.eval.ID]; r != nil && len(r.Plan.Place) > 0 {
			out.again = true
		}
	}
	return out
}

// keepBlocked releases an item for which planning on snap has changed nothing.
func (q *queue) keepBlocked(i *item, snap *state.Snapshot, round roundResults) {
	if round.again {
		q.retry(i, 0, 0)
	} else {
		q.block(i, snap.Index(nil))
	}
}

// dryRound plans a round whose first input is the given one.
func (r *DryRuns) dryRound(snap *state.Snapshot, in place.Input) place.Round {
	inputs := withinLimit(withRivals(snap, []place.Input{in}, in, snap.TakesTurns))
	return r.view(snap).PlanRound(snap, in.Now, inputs, nil)
}

// Queue returns the use of the region's GPUs, and all waiting jobs in order. It changes nothing and works on any
// server. The places of jobs that the fair-share policy does not cover are estimates.
func (r *DryRuns) Queue(ctx context.Context, snap *state.Snapshot, now cluster.Time) (*cluster.Queue, error) {
	template := place.Input{Now: now, NewID: dryIDs(), Canceled: canceledFunc(ctx)}
	inputs := withRivals(snap, nil, template, func(job *cluster.Job) bool { return !job.PerNode() })
	return r.view(snap).PlanRound(snap, now, inputs, nil).Queue(), ctx.Err()
}

// positionInTurns replaces the place of a job that takes turns.
func positionInTurns(p *cluster.QueuePosition, snap *state.Snapshot, job *cluster.Job, now cluster.Time) {
	queue, _ := new(DryRuns).Queue(context.Background(), snap, now) // it fails only if it is canceled
	isJob := func(w cluster.Waiter) bool { return w.Namespace == job.Namespace && w.JobID == job.ID }
	at := slices.IndexFunc(queue.Waiting, isJob)
	if at < 0 {
		return
	}

	count := func(selects func(cluster.Waiter) bool) (position, of int) {
		for i, w := range queue.Waiting {
			if selects(w) {
				of++
			}
			if i == at {
				position = of
			}
		}
		return position, of
	}
	p.Position, p.Of = at+1, len(queue.Waiting)
	p.InPriority, p.OfPriority = count(func(w cluster.Waiter) bool { return w.Priority == job.Priority })
	p.InNamespace, p.OfNamespace = count(func(w cluster.Waiter) bool { return w.Namespace == job.Namespace })
}
