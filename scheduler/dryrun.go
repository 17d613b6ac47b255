package scheduler

import (
	"context"
	"sync"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place"
)

// DryRuns predicts the effect of registering jobs. It works on any server. The zero value is ready to use and safe
// for concurrent use.
type DryRuns struct {
	mu    sync.Mutex
	tally place.Tally
}

// DryRun is shorthand for new(DryRuns).DryRun.
func DryRun(ctx context.Context, snap *state.Snapshot, job *cluster.Job, now cluster.Time) (*place.Result, error) {
	return new(DryRuns).DryRun(ctx, snap, job, now)
}

// DryRun returns the annotations, placements and failures that registering the job now would produce, like "nomad job
// plan". It changes nothing and works on any server. For a periodic or parameterized job, it plans a child job.
//
// The job must be a complete specification, as produced by jobspec. DryRun copies the job and fills in the fields that
// registration would set, including model versions. If the job refers to models that do not exist, the error lists them
// all. If ctx is canceled, DryRun promptly returns ctx.Err().
func (r *DryRuns) DryRun(
	ctx context.Context, snap *state.Snapshot, job *cluster.Job, now cluster.Time,
) (*place.Result, error) {
	j, err := asRegistered(snap, job)
	if err != nil {
		return nil, err
	}
	j.Periodic = nil
	j.ParameterizedJob = nil
	in := place.Input{Job: j, Eval: dryEval(j), Now: now, NewID: dryIDs(), Canceled: canceledFunc(ctx)}
	if snap.TakesTurns(j) {
		return r.dryRound(snap, in).Result(0), ctx.Err()
	}
	return r.view(snap).Plan(in), ctx.Err()
}

// canceledFunc adapts ctx for use as place.Input.Canceled.
func canceledFunc(ctx context.Context) func() bool { return func() bool { return ctx.Err() != nil } }
