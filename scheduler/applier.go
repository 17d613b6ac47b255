package scheduler

import (
	"context"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Limits on the plans in one log entry.
const (
	// entryBytes is the Raft log's limit of 1 MiB per entry, minus room for the command that wraps the plans.
	entryBytes = 1<<20 - 32<<10

	entryPlans = 512
)

// applier commits the plans of all workers, one log entry at a time. Plans that arrive while an entry is being
// committed are batched into the next entry. A worker waits for its plans to be committed before it submits more, so no
// worker has more than maxBatch plans in flight.
type applier struct {
	*Scheduler
	in chan []*submission
}

// submission is a plan waiting to be committed.
type submission struct {
	plan   *cluster.Plan
	size   int
	result chan outcome // buffered, so sending never blocks
}

// outcome is the result of committing a plan.
type outcome struct {
	state.PlanResult
	index uint64
	err   error
}

// fullyApplied reports whether the entire plan was applied.
func (o *outcome) fullyApplied() bool { return o.err == nil && !o.Stale && len(o.Refused) == 0 }

// outcome waits for the result of committing the plan.
func (s *submission) outcome(ctx context.Context) (outcome, error) {
	select {
	case out := <-s.result:
		return out, nil
	case <-ctx.Done():
		return outcome{}, ctx.Err()
	}
}

func newApplier(s *Scheduler) *applier {
	return &applier{Scheduler: s, in: make(chan []*submission, s.WorkerCount())}
}

func newSubmission(snap *state.Snapshot, p *cluster.Plan) *submission {
	return &submission{plan: p, size: snap.EntrySize(p), result: make(chan outcome, 1)}
}

// submit queues plans to be committed. Each receives its outcome on its result channel.
func (a *applier) submit(ctx context.Context, plans []*submission) error {
	select {
	case a.in <- plans:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (a *applier) run(ctx context.Context) error {
	var pending []*submission
	for {
		if len(pending) == 0 {
			select {
			case <-ctx.Done():
				return ctx.Err()
			case pending = <-a.in:
			}
		}
		pending = a.drain(pending)
		n := nextEntryLen(pending)
		a.commit(ctx, pending[:n])
		pending = pending[n:]
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}
}

// drain appends all queued submissions to pending without blocking.
func (a *applier) drain(pending []*submission) []*submission {
	for {
		select {
		case more := <-a.in:
			pending = append(pending, more...)
		default:
			return pending
		}
	}
}

// nextEntryLen returns the number of plans to put in the next entry. The first plan is always included, even if it
// exceeds the size limit.
func nextEntryLen(pending []*submission) int {
	size := 0
	for n, s := range pending {
		if size += s.size; n > 0 && (size > entryBytes || n == entryPlans) {
			return n
		}
	}
	return len(pending)
}

// commit writes one log entry and sends each plan its outcome.
func (a *applier) commit(ctx context.Context, entry []*submission) {
	cmd := &state.ApplyPlans{}
	snap := a.store.State().Snapshot()
	var proposed []*submission
	for _, s := range entry {
		// The state machine makes this check only once no server of 0.3.0 is left.
		if snap.LacksJobOf(s.plan) {
			s.result <- outcome{PlanResult: state.PlanResult{EvalID: s.plan.EvalID, Stale: true}}
			continue
		}
		proposed = append(proposed, s)
		cmd.Plans = append(cmd.Plans, s.plan)
	}
	if len(proposed) == 0 {
		return
	}

	res, err := a.apply(ctx, cmd)
	a.metrics.entries.Inc()
	for i, s := range proposed {
		out := outcome{index: res.Index, err: err}
		if err == nil {
			out.PlanResult = res.Plans[i]
			a.metrics.count(s.plan, out.PlanResult)
		}
		s.result <- out
	}
}
