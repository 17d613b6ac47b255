package scheduler

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place"
)

// Explain describes a registered job: what is running, what is waiting and why, and what its next plan would do. It
// returns nil if the job does not exist. It changes nothing and works on any server. Only the leader knows the job's
// queue position; see [Scheduler.Position]. If ctx is canceled, Explain promptly returns ctx.Err().
func (r *DryRuns) Explain(
	ctx context.Context, snap *state.Snapshot, key cluster.JobKey, now cluster.Time,
) (*cluster.Explanation, error) {
	job := snap.Job(nil, key)
	if job == nil {
		return nil, nil
	}
	eval := &cluster.Evaluation{
		ID: "explain", Namespace: job.Namespace, JobID: job.ID, Type: job.Type, Priority: job.Priority,
		TriggeredBy: cluster.TriggerJobRegister, JobModifyIndex: job.JobModifyIndex, Status: cluster.EvalStatusPending,
	}
	open := snap.OpenEvalsByJob(key)
	for _, e := range open {
		if e.Status == cluster.EvalStatusBlocked {
			eval = e
		}
	}
	x := r.explain(ctx, snap, job, eval, now)
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	for _, e := range open {
		x.Evaluations = append(x.Evaluations, &cluster.OpenEvaluation{
			ID: e.ID, Status: e.Status, TriggeredBy: e.TriggeredBy, Description: e.StatusDescription,
			CreateTime: e.CreateTime, WaitUntil: e.WaitUntil,
		})
	}
	slices.SortStableFunc(x.Evaluations, func(a, b *cluster.OpenEvaluation) int {
		return cmp.Compare(a.CreateTime, b.CreateTime)
	})
	x.Evaluations = x.Evaluations[:min(len(x.Evaluations), cluster.MaxExplained)]
	return x, nil
}

// WhatIf is like Explain, but describes what would happen if the job were registered now. The job argument and the
// errors are the same as for DryRun.
func (r *DryRuns) WhatIf(
	ctx context.Context, snap *state.Snapshot, job *cluster.Job, now cluster.Time,
) (*cluster.Explanation, error) {
	j, err := asRegistered(snap, job)
	if err != nil {
		return nil, err
	}
	spawns := ""
	switch {
	case j.Periodic != nil:
		spawns = "periodic"
	case j.ParameterizedJob != nil:
		spawns = "parameterized"
	}
	j.Periodic = nil
	j.ParameterizedJob = nil
	x := r.explain(ctx, snap, j, dryEval(j), now)
	x.Spawns = spawns
	return x, ctx.Err()
}

func (r *DryRuns) explain(
	ctx context.Context, snap *state.Snapshot, job *cluster.Job, eval *cluster.Evaluation, now cluster.Time,
) *cluster.Explanation {
	in := place.Input{Job: job, Eval: eval, Now: now, NewID: dryIDs(), Canceled: canceledFunc(ctx)}
	var x *cluster.Explanation
	if snap.TakesTurns(job) {
		x = r.dryRound(snap, in).Explain(0)
	} else {
		x = r.view(snap).Explain(in)
	}

	if old := snap.Job(nil, job.Key()); old != nil {
		x.Status = old.Status
	}
	x.Quota = snap.QuotaStatus(job.Namespace)
	for _, g := range x.Groups {
		if x.Quota != nil && g.Failure != nil && x.Quota.Exceeded == nil {
			x.Quota.Exceeded = g.Failure.QuotaExhausted
		}
	}
	return x
}

// Position returns a job's position in the scheduler's queue, or nil if the job has no open evaluation. It fails with
// CodeNoLeader if this server is not running the scheduler. It scans all open evaluations.
func (s *Scheduler) Position(key cluster.JobKey) (*cluster.QueuePosition, error) {
	q := s.queue.Load()
	if q == nil {
		return nil, cluster.Errorf(cluster.CodeNoLeader, "this server is not running the scheduler")
	}

	snap := s.store.State().Snapshot()
	p := q.position(snap, key)
	if job := snap.Job(nil, key); p != nil && snap.TakesTurns(job) {
		positionInTurns(p, snap, job, now())
	}
	return p, nil
}

// position ranks a job among all waiting jobs. Most waiting jobs are blocked on capacity, so the ranking is the order
// in which they will be retried when capacity frees up.
func (q *queue) position(snap *state.Snapshot, key cluster.JobKey) *cluster.QueuePosition {
	evals := snap.OpenEvalsByJob(key)
	if len(evals) == 0 {
		return nil
	}
	p := &cluster.QueuePosition{}
	shares, first := q.fillPosition(p, evals)
	if first == nil { // all the job's evaluations are delayed
		return p
	}
	p.Share = shares[key.Namespace]
	ahead := func(e *cluster.Evaluation) bool {
		order := rankOf(e).compare(rankOf(first))
		if order == 0 && e.Namespace != key.Namespace {
			order = cmp.Compare(shares[e.Namespace], shares[key.Namespace])
		}
		return cmp.Or(order, before(e, first)) < 0
	}
	best := map[cluster.JobKey]*cluster.Evaluation{} // each waiting job's first evaluation
	for _, e := range snap.OpenEvals(nil) {
		if e.WaitUntil > q.clock() {
			continue
		}
		if k := e.JobKey(); best[k] == nil || before(e, best[k]) < 0 {
			best[k] = e
		}
	}
	best[key] = first
	count := func(position, of *int, e *cluster.Evaluation) {
		*of++
		if e == first || ahead(e) {
			*position++
		}
	}
	for _, e := range best {
		count(&p.Position, &p.Of, e)
		if e.Priority == first.Priority {
			count(&p.InPriority, &p.OfPriority, e)
		}
		if e.Namespace == key.Namespace {
			count(&p.InNamespace, &p.OfNamespace, e)
		}
	}
	return p
}

// fillPosition sets the fields of p that depend on the queue's internal state. It returns the shares of all namespaces
// and the job's first evaluation in queue order. That evaluation is nil if all of the job's evaluations are delayed.
func (q *queue) fillPosition(
	p *cluster.QueuePosition, evals []*cluster.Evaluation,
) (shares map[string]float64, first *cluster.Evaluation) {
	q.mu.Lock()
	defer q.mu.Unlock()
	p.Paused = q.paused
	shares = make(map[string]float64, len(q.fair.tenants))
	for name, t := range q.fair.tenants {
		shares[name] = t.share
	}
	if t := q.fair.tenants[evals[0].Namespace]; t != nil {
		for _, x := range t.held {
			p.Held = max(p.Held, x)
		}
	}
	p.Blocked = true
	for _, e := range evals {
		i := q.items[e.ID]
		until := e.WaitUntil
		if i != nil {
			p.Planning = p.Planning || i.inFlight
			p.Attempts = max(p.Attempts, i.attempts)
			until = max(until, i.until)
		}
		if until > q.now {
			if p.WaitUntil == 0 || until < p.WaitUntil {
				p.WaitUntil = until
			}
			continue
		}
		if e.Status != cluster.EvalStatusBlocked {
			p.Blocked = false
		}
		if first == nil || before(e, first) < 0 {
			first = e
		}
	}
	if first == nil {
		p.Blocked = false
	} else {
		p.WaitUntil = 0
	}
	return shares, first
}

// clock returns the time of the last sync.
func (q *queue) clock() cluster.Time {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.now
}

// asRegistered returns a copy of job as it would be stored if it were registered now.
func asRegistered(snap *state.Snapshot, job *cluster.Job) (*cluster.Job, error) {
	j := cluster.Clone(job)
	if err := snap.PinModels(j); err != nil {
		return nil, err
	}
	next := snap.Index(nil) + 1
	j.Version = 0
	j.CreateIndex = next
	j.JobModifyIndex = next
	if old := snap.Job(nil, j.Key()); old != nil {
		j.CreateIndex = old.CreateIndex
		if cluster.SpecEqual(j, old) {
			j.Version = old.Version
			j.JobModifyIndex = old.JobModifyIndex
		} else {
			j.Version = old.Version + 1
		}
	}
	return j, nil
}

// dryEval returns the evaluation that registering j would create.
func dryEval(j *cluster.Job) *cluster.Evaluation {
	return &cluster.Evaluation{
		ID: "dry-run", Namespace: j.Namespace, JobID: j.ID, Type: j.Type, Priority: j.Priority,
		TriggeredBy: cluster.TriggerJobRegister, JobModifyIndex: j.JobModifyIndex, Status: cluster.EvalStatusPending,
	}
}

func dryIDs() func() string {
	ids := 0
	return func() string { ids++; return fmt.Sprintf("dry-run-%d", ids) }
}

// view returns a placement view of snap that uses the snapshot's workload mix.
func (r *DryRuns) view(snap *state.Snapshot) *place.View {
	var cache place.Cache
	r.mu.Lock()
	mix := mixOf(snap, &r.tally)
	r.mu.Unlock()
	cache.Expect(mix)
	return cache.View(snap)
}
