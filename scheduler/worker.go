package scheduler

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/scheduler/place"
)

// Planning limits.
const (
	maxBatch      = 64        // evaluations planned on one snapshot
	maxAttempts   = 5         // rejected plans per evaluation
	planBytes     = 256 << 10 // size of one plan; a larger change is split into parts
	partsInFlight = 4         // parts of one change submitted together
	// A large change is planned in steps, and its job returns to the queue after each step. One step produces up to
	// planParts plans, enough for about 18,000 allocations. If other jobs are waiting, a step ends after stepParts
	// plans.
	//
	// When a worker plans several evaluations in one batch, stepParts is also the budget for the whole batch. Once the
	// budget is used up, each remaining evaluation in the batch gets one plan.
	planParts = 64
	stepParts = 16
)

// followUpDelay is the time between a failed evaluation and its follow-up evaluation.
const followUpDelay = time.Minute

// follow keeps the queue in sync with the state.
func (s *Scheduler) follow(ctx context.Context, q *queue) error {
	var abandoned <-chan struct{} // closed when the state is replaced
	return s.watchUrgent(ctx, 0, q.urgent, func(snap *state.Snapshot, ws state.WatchSet) cluster.Time {
		if abandoned != snap.Abandoned() {
			abandoned = snap.Abandoned()
			q.invalidate()
		}
		ws.Add(q.releaseCh())
		capacity := snap.Index(ws, state.IndexCapacity)
		paused := snap.SchedulerConfig(ws).PauseEvalBroker
		open := func(from uint64) []*cluster.Evaluation { return snap.OpenEvalsFrom(ws, from) }
		q.updateShares(snap, now())
		next, c := q.sync(open, capacity, paused, now())
		s.metrics.queued(c)
		return next
	})
}

// worker turns evaluations into plans.
type worker struct {
	*Scheduler
	queue   *queue
	applier *applier
	cache   place.Cache

	id      string
	started time.Time
	busy    atomic.Bool
}

// run processes evaluations. It takes no new ones once the taking context is done.
func (w *worker) run(ctx, taking context.Context) error {
	for taking.Err() == nil {
		batch, err := w.queue.take(taking, maxBatch)
		if err != nil {
			break
		}
		w.busy.Store(true)
		err = w.process(ctx, batch)
		w.busy.Store(false)
		if err != nil {
			return err
		}
	}
	return ctx.Err()
}

// process plans a batch on one snapshot, so that the plans do not conflict. It commits them together and handles
// rejections. It releases every item to the queue unless ctx is canceled.
func (w *worker) process(ctx context.Context, batch []*item) error {
	index := uint64(0)
	for _, i := range batch {
		index = max(index, i.eval.ModifyIndex)
	}
	snap, err := w.store.SnapshotMinIndex(ctx, index)
	if err != nil {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		w.log.Warn("failed to get a snapshot for planning; retrying", "index", index, "in", maxBackoff, "error", err)
		for _, i := range batch {
			w.queue.retry(i, i.attempts, now().Add(maxBackoff))
		}
		return nil
	}

	var round roundResults
	if batch[0].inRound {
		if round = w.planRound(ctx, snap, batch); round.byEval == nil {
			return w.abandonRound(ctx, batch, round.broken)
		}
	}

	var view *place.View // created on first use
	var items []*item
	var results []*place.Result
	var plans []*submission
	parts := planParts
	if len(batch) > 1 {
		parts = stepParts
	}
	for _, i := range batch {
		eval := snap.Eval(nil, i.eval.ID)
		if eval == nil || eval.Terminal() {
			w.queue.finish(i)
			continue
		}
		r := round.byEval[eval.ID]
		if r == nil && i.inRound {
			w.queue.keepBlocked(i, snap, round)
			continue
		}
		planned := r != nil || w.panics.Do("plans", eval.JobKey(), func() {
			if view == nil {
				w.cache.Expect(w.mix.Load())
				view = w.cache.View(snap)
			}
			r = w.plan(ctx, view, snap, eval, parts)
		})
		if !planned { // the view and its cache may be half updated
			view = nil
			w.cache = place.Cache{}
			if err := w.fail(ctx, i, panics.ErrSetAside.Error()); err != nil {
				return err
			}
			continue
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		parts = max(parts-len(r.Earlier), 1)
		if unchanged(eval, r) {
			w.queue.keepBlocked(i, snap, round)
			continue
		}
		items = append(items, i)
		results = append(results, r)
		plans = append(plans, newSubmission(snap, r.Parts()[0]))
	}
	if len(plans) == 0 {
		return nil
	}
	if err := w.applier.submit(ctx, plans); err != nil {
		return err
	}
	// Finish multi-part plans last, so that they do not delay the rest of the batch.
	var long []func() error
	for n, p := range plans {
		out, err := p.outcome(ctx)
		switch r := results[n]; {
		case err != nil:
			return err
		case len(r.Earlier) > 0:
			long = append(long, func() error { return w.commitRemaining(ctx, snap, items[n], r, out) })
		default:
			if err := w.settle(ctx, items[n], r, out); err != nil {
				return err
			}
		}
	}
	for _, rest := range long {
		if err := rest(); err != nil {
			return err
		}
	}
	return nil
}

// planRound plans a batch as a round. After a panic, it returns no results.
func (w *worker) planRound(ctx context.Context, snap *state.Snapshot, batch []*item) (round roundResults) {
	start := time.Now()
	template := place.Input{
		Now: cluster.TimeOf(start), NewID: uuid.NewString, MaxBytes: planBytes, MaxParts: stepParts,
		Canceled: canceledFunc(ctx),
	}
	w.panics.Do("rounds", nil, func() {
		w.cache.Expect(w.mix.Load())
		round = planRound(w.cache.View(snap), snap, batch, template, func(job cluster.JobKey, work func()) bool {
			return w.panics.Do("plans", job, work)
		})
	})
	w.metrics.planned.Observe(time.Since(start).Seconds())
	return round
}

// abandonRound fails the evaluation of the job that has caused a panic, if that is known, and retries the others.
func (w *worker) abandonRound(ctx context.Context, batch []*item, broken *cluster.JobKey) (err error) {
	w.cache = place.Cache{} // it may be half updated
	for _, i := range batch {
		switch {
		case broken == nil:
			w.queue.retry(i, i.attempts, now().Add(maxBackoff))
		case *broken == i.eval.JobKey():
			err = w.fail(ctx, i, panics.ErrSetAside.Error())
		default:
			w.queue.retry(i, i.attempts, 0)
		}
	}
	return err
}

// yields reports whether a step with the given number of parts should end early because other jobs are waiting.
func (w *worker) yields(parts int) bool { return parts >= stepParts && w.queue.hasReady() }

// commitRemaining commits the rest of a multi-part plan. It stops if a part is not fully applied or the job is changed
// or stopped. In those cases it sets r.More, so that the leftover parts are replanned.
//
// The last part marks the evaluation as complete, so it is submitted only after all other parts have been applied. The
// other parts are submitted several at a time and may share a log entry.
func (w *worker) commitRemaining(
	ctx context.Context, snap *state.Snapshot, i *item, r *place.Result, out outcome,
) error {
	rest := r.Parts()[1:]
	for len(rest) > 0 && out.fullyApplied() && !w.changed(snap, i.eval.JobKey()) {
		n := max(min(len(rest)-1, partsInFlight), 1)
		var plans []*submission
		for _, p := range rest[:n] {
			plans = append(plans, newSubmission(snap, p))
		}
		rest = rest[n:]
		if err := w.applier.submit(ctx, plans); err != nil {
			return err
		}
		for _, p := range plans {
			o, err := p.outcome(ctx)
			if err != nil {
				return err
			}
			if out.fullyApplied() {
				out = o
			}
		}
	}
	r.More = r.More || len(rest) > 0
	return w.settle(ctx, i, r, out)
}

// changed reports whether a job has been re-registered, stopped or purged since the snapshot was taken.
func (w *worker) changed(snap *state.Snapshot, key cluster.JobKey) bool {
	was := snap.Job(nil, key)
	is := w.store.State().Snapshot().Job(nil, key)
	if was == nil || is == nil {
		return was != is
	}
	return was.CreateIndex != is.CreateIndex || was.JobModifyIndex != is.JobModifyIndex
}

// plan plans an evaluation in at most the given number of parts. The result is invalid if ctx is done.
func (w *worker) plan(
	ctx context.Context, view *place.View, snap *state.Snapshot, eval *cluster.Evaluation, parts int,
) *place.Result {
	start := time.Now()
	in := inputOf(snap, eval, cluster.TimeOf(start), uuid.NewString, parts)
	in.Yields = w.yields
	in.Canceled = canceledFunc(ctx)
	r := view.Plan(in)
	took := time.Since(start)
	w.metrics.planned.Observe(took.Seconds())
	for _, m := range r.Failed {
		m.AllocationTime = took
	}
	placed := 0
	for _, p := range r.Parts() {
		placed += len(p.Place)
	}
	for _, p := range r.Parts() {
		for _, a := range p.Place {
			if a.Metrics != nil && a.CreateIndex == 0 {
				a.Metrics.AllocationTime = took / time.Duration(placed)
			}
		}
	}
	return r
}

// planOne plans a single evaluation on snap.
func planOne(
	view *place.View, snap *state.Snapshot, eval *cluster.Evaluation, now cluster.Time, newID func() string, parts int,
) *place.Result {
	return view.Plan(inputOf(snap, eval, now, newID, parts))
}

// inputOf returns the placement input for an evaluation in snap.
func inputOf(
	snap *state.Snapshot, eval *cluster.Evaluation, now cluster.Time, newID func() string, parts int,
) place.Input {
	return place.Input{
		Job: snap.Job(nil, eval.JobKey()), Eval: eval, Now: now, NewID: newID, MaxBytes: planBytes, MaxParts: parts,
	}
}

// unchanged reports whether retrying a blocked evaluation made no difference: it is still blocked, with the same number
// of queued allocations and the same kinds of reasons. Such a result is not committed. Blocked evaluations are retried
// whenever an allocation finishes, and committing each retry would rewrite them all just to update their counters.
func unchanged(eval *cluster.Evaluation, r *place.Result) bool {
	stillBlocked := eval.Status == cluster.EvalStatusBlocked && r.Eval.Status == cluster.EvalStatusBlocked
	sameCause := stillBlocked &&
		eval.StatusDescription == r.Eval.StatusDescription && eval.QuotaLimitReached == r.Eval.QuotaLimitReached
	if !sameCause {
		return false
	}
	if !r.Empty() || len(r.Plan.Evals) != 1 {
		return false
	}
	return slices.Equal(eval.Claims, r.Eval.Claims) && eval.FirstSince == r.Eval.FirstSince &&
		maps.Equal(eval.QueuedAllocations, r.Queued) && maps.EqualFunc(eval.FailedTGAllocs, r.Failed, sameReasons)
}

func sameReasons(a, b *cluster.AllocMetric) bool {
	sameKind := func(int, int) bool { return true }
	return (a.NodesEvaluated == 0) == (b.NodesEvaluated == 0) &&
		maps.EqualFunc(a.ConstraintFiltered, b.ConstraintFiltered, sameKind) &&
		maps.EqualFunc(a.DimensionExhausted, b.DimensionExhausted, sameKind) &&
		slices.EqualFunc(a.QuotaExhausted, b.QuotaExhausted, func(x, y string) bool {
			x, _, _ = strings.Cut(x, "(") // ignore the amounts, which change constantly
			y, _, _ = strings.Cut(y, "(")
			return x == y
		})
}

// settle releases an item according to the outcome of its plan.
func (w *worker) settle(ctx context.Context, i *item, r *place.Result, out outcome) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	log := w.log.With("eval", i.eval.ID, "job", i.eval.JobID)
	switch {
	case out.err != nil:
		log.Error("failed to commit plan", "error", out.err)
	case len(out.Refused) > 0:
		w.metrics.refused.Add(float64(len(out.Refused)))
		log.Debug("plan partially rejected", "nodes", out.Refused, "attempt", i.attempts+1)
	default:
		log.Debug("evaluation processed", "placed", len(r.Plan.Place), "stopped", len(r.Plan.Stop), "failed", len(r.Failed),
			"index", out.index)
	}
	if why := w.queue.settle(i, r, out); why != "" {
		return w.fail(ctx, i, why)
	}
	return nil
}

// settle releases an item according to the outcome of its plan. If the evaluation must fail, settle returns the
// reason instead, and the caller releases the item.
func (q *queue) settle(i *item, r *place.Result, out outcome) (why string) {
	switch {
	case out.err != nil:
		return fmt.Sprintf("the plan could not be stored: %v", out.err)
	case out.Stale:
		// The plan was based on a record that has since changed or been deleted. Plan again from the current state.
		q.retry(i, i.attempts, 0)
	case len(out.Refused) > 0:
		if i.attempts+1 >= maxAttempts {
			return fmt.Sprintf("maximum attempts reached (%d)", maxAttempts)
		}
		q.retry(i, i.attempts+1, 0)
	case r.More:
		q.yield(i, out.index)
	case r.Eval.Status == cluster.EvalStatusBlocked:
		q.block(i, r.Eval.SnapshotIndex)
	default:
		q.finish(i)
	}
	return ""
}

// fail marks an evaluation as failed and schedules a follow-up.
func (w *worker) fail(ctx context.Context, i *item, why string) error {
	w.metrics.failed.Inc()
	e := i.eval
	_, err := w.apply(ctx, failEvalCommand(e, why, now(), uuid.NewString))
	switch {
	case err == nil:
		w.queue.finish(i)
	case ctx.Err() == nil:
		w.log.Error("could not mark the evaluation as failed; retrying",
			"eval", e.ID, "job", e.JobID, "in", maxBackoff, "error", err)
		w.queue.retry(i, 0, now().Add(maxBackoff))
	}
	return ctx.Err()
}

// failEvalCommand returns the command that fails an evaluation and creates its follow-up.
func failEvalCommand(old *cluster.Evaluation, why string, now cluster.Time, newID func() string) *state.UpdateEvals {
	e := *old
	next := &cluster.Evaluation{
		ID: newID(), Namespace: e.Namespace, Priority: e.Priority, Type: e.Type, JobID: e.JobID,
		JobModifyIndex: e.JobModifyIndex,
		TriggeredBy:    cluster.TriggerFailedFollowUp, Status: cluster.EvalStatusPending, PreviousEval: e.ID,
		StatusDescription: "created because an evaluation of the job failed",
		Wait:              followUpDelay, WaitUntil: now.Add(followUpDelay),
	}
	e.Status = cluster.EvalStatusFailed
	e.StatusDescription = why
	e.StatusReason = ""
	e.NextEval = next.ID
	return &state.UpdateEvals{Evals: []*cluster.Evaluation{&e, next}}
}
