package scheduler

import (
	"maps"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place"
)

// Steps is a deterministic scheduler for simulation. It makes a leader's decisions one call at a time, with no
// goroutines, clock or randomness of its own. It uses the same code as Scheduler.Run for queueing, planning, retries,
// deployments, drains, periodic launches and garbage collection. Use a new Steps for each leadership term.
type Steps struct {
	queue *queue
	state <-chan struct{} // closed when the state is replaced
	keep  Retention
	newID func() string

	collector *collector
	launcher  *launcher
	cache     place.Cache
	tally     place.Tally
	plans     int
}

// mixPlans is the number of Plan calls between updates of the workload mix.
const mixPlans = 64

// NewSteps returns a Steps for a new leadership term. Unset retention settings take their defaults.
func NewSteps(keep Retention, newID func() string) *Steps {
	keep.defaults()
	s := &Steps{queue: newQueue(), keep: keep, newID: newID}
	s.collector = newCollector(&s.keep)
	s.launcher = newLauncher(func(*cluster.Job, error) {})
	return s
}

// Batch is a set of evaluations planned on the same snapshot.
type Batch struct {
	steps   *Steps
	items   []*item
	results []*place.Result
}

// Plan dequeues up to max ready evaluations, at most one per job, and plans them on snap. The batch is nil if there is
// nothing to commit. The caller must call Settle on every batch, but may plan further batches first to simulate
// concurrent workers. Plan also returns when to call it again if the state does not change, or 0 for never.
func (s *Steps) Plan(snap *state.Snapshot, now cluster.Time, max int) (b *Batch, next cluster.Time) {
	if s.state != snap.Abandoned() {
		s.state = snap.Abandoned()
		s.queue.invalidate()
	}
	open := func(from uint64) []*cluster.Evaluation { return snap.OpenEvalsFrom(nil, from) }
	s.queue.updateShares(snap, now)
	next, _ = s.queue.sync(open, snap.Index(nil, state.IndexCapacity), snap.SchedulerConfig(nil).PauseEvalBroker, now)
	b = &Batch{steps: s}
	if s.plans%mixPlans == 0 {
		s.cache.Expect(mixOf(snap, &s.tally))
	}
	s.plans++
	var view *place.View
	for len(b.items) == 0 {
		taken := s.queue.takeReady(max)
		if len(taken) == 0 {
			return nil, next
		}

		var round roundResults
		if taken[0].inRound {
			view = nil // a round needs a view of its own
			round = planRound(s.cache.View(snap), snap, taken, place.Input{Now: now, NewID: s.newID, MaxBytes: planBytes}, nil)
		} else if view == nil {
			view = s.cache.View(snap)
		}
		for _, i := range taken {
			eval := snap.Eval(nil, i.eval.ID)
			if eval == nil || eval.Terminal() {
				s.queue.finish(i)
				continue
			}
			r := round.byEval[eval.ID]
			if !i.inRound {
				r = planOne(view, snap, eval, now, s.newID, 1)
			}
			if r == nil || unchanged(eval, r) {
				s.queue.keepBlocked(i, snap, round)
				continue
			}
			b.items = append(b.items, i)
			b.results = append(b.results, r)
		}
	}
	return b, next
}

// Results returns the placement results of the batch, including their plans.
func (b *Batch) Results() []*place.Result { return b.results }

// Command returns the command that commits the batch.
func (b *Batch) Command() *state.ApplyPlans {
	cmd := &state.ApplyPlans{}
	for _, r := range b.results {
		cmd.Plans = append(cmd.Plans, r.Plan)
	}
	return cmd
}

// Settle records the result of committing the batch. It returns commands that mark evaluations as failed, which the
// caller must commit.
func (b *Batch) Settle(res state.Result, err error, now cluster.Time) []state.Command {
	var cmds []state.Command
	q := b.steps.queue
	for n, i := range b.items {
		out := outcome{index: res.Index, err: err}
		if err == nil {
			out.PlanResult = res.Plans[n]
		}
		if why := q.settle(i, b.results[n], out); why != "" {
			cmds = append(cmds, failEvalCommand(i.eval, why, now, b.steps.newID))
			q.retry(i, 0, 0) // keep it queued until the command is applied
		}
	}
	return cmds
}

// Watch checks deployments, drains and periodic jobs and returns the commands to commit now.
func (s *Steps) Watch(snap *state.Snapshot, now cluster.Time) (cmds []state.Command) {
	for _, d := range snap.ActiveDeployments(nil) {
		if due := snap.ProgressDue(d); due != 0 && due <= now {
			cmds = append(cmds, failDeploymentCommand(d, cluster.DeploymentDescProgressDeadline, s.newID))
		}
		// Steps has no metrics, so canary analyses advance by time alone.
		for _, name := range slices.Sorted(maps.Keys(d.TaskGroups)) {
			g := d.TaskGroups[name]
			if d.Status != cluster.DeploymentRunning || g.Trial == nil || !g.Unpromoted() {
				continue
			}
			if u := advanceAnalysis(g, name, snap.HealthyCanaries(d, name), nil, now); u != nil {
				cmds = append(cmds, &state.UpdateDeployment{
					Update: &cluster.DeploymentStatusUpdate{DeploymentID: d.ID}, Trials: []*cluster.CanaryAnalysisUpdate{u},
				})
			}
		}
	}
	d := scanDrains(snap, nil, now, nil)
	for _, n := range d.empty {
		cmds = append(cmds, &state.UpdateDrain{NodeID: n.ID, Complete: true})
	}
	if len(d.move) > 0 {
		cmds = append(cmds, d.command(s.newID))
	}
	launches, _ := s.launcher.poll(snap, nil, now, s.newID)
	for _, l := range launches {
		cmds = append(cmds, l)
	}
	return cmds
}

// Collect returns the commands for one full garbage collection.
func (s *Steps) Collect(snap *state.Snapshot, now cluster.Time) (cmds []state.Command) {
	for done := false; !done; {
		var page []state.Command
		page, done = s.collector.page(snap, now)
		cmds = append(cmds, page...)
	}
	return cmds
}

// Census computes the metrics that a leader derives from the state, and discards them.
func (s *Steps) Census(snap *state.Snapshot, now cluster.Time) {
	allocs := snap.Allocs(nil, "")
	c := newCensus(snap, allocs)
	new(waitTracker).count(c, snap, now)
	new(failureTracker).count(c, snap, allocs, now)
	pendingOf(snap)
}
