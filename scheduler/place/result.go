package place

import (
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// Result is the outcome of planning an evaluation.
type Result struct {
	// Plan is never nil. Plan.Evals holds the processed evaluation and its follow-ups, and is empty if More is set.
	Plan *cluster.Plan
	// Earlier holds the parts of a large change that precede Plan. Commit each part only if the previous one was fully
	// applied; otherwise plan again.
	Earlier []*cluster.Plan
	// Failed holds the failure metrics of each group that could not be fully placed.
	Failed map[string]*cluster.AllocMetric
	// Queued counts the unplaced allocations of each group.
	Queued map[string]int
	// Annotations summarizes the plan's changes by group.
	Annotations *cluster.PlanAnnotations
	// Eval is the processed evaluation with its new status.
	Eval *cluster.Evaluation
	// More indicates that the result is incomplete. Commit it and plan again.
	More bool
}

// Parts returns all plans in commit order.
func (r *Result) Parts() []*cluster.Plan { return slices.Concat(r.Earlier, []*cluster.Plan{r.Plan}) }

// Empty reports whether the plan changes neither allocations nor deployments.
func (r *Result) Empty() bool {
	p := r.Plan
	changesAllocs := len(r.Earlier) > 0 || len(p.Place) > 0 || len(p.Stop) > 0
	return !changesAllocs && p.Deployment == nil && len(p.DeploymentUpdates) == 0
}

// Approximate fixed overhead of an encoded stop and an encoded placement, in bytes.
const (
	stopBytes  = 250
	placeBytes = 400
)

// newPart starts a new, empty plan.
func (p *planner) newPart() {
	key := p.in.Eval.JobKey()
	plan := &cluster.Plan{EvalID: p.in.Eval.ID, EvalEpoch: p.in.Eval.ModifyIndex, Namespace: key.Namespace, JobID: key.ID}
	if p.job != nil {
		plan.JobVersion = p.job.Version
		plan.JobModifyIndex = p.job.JobModifyIndex
		plan.AllAtOnce = p.job.AllAtOnce
	}
	p.result.Plan = plan
	p.left = p.in.MaxBytes
}

// canceled reports whether the caller has canceled planning. If so, nothing more is added to the plan.
func (p *planner) canceled() bool {
	if p.in.Canceled != nil && !p.result.More && p.in.Canceled() {
		p.result.More = true
		p.abandoned = true
	}
	return p.abandoned
}

// full reports whether the result can take no more changes, and sets More if so. When the current plan reaches its
// size limit, full starts another part if allowed.
func (p *planner) full() bool {
	switch r := p.result; {
	case p.canceled():
	case !p.bounded || p.left > 0 || r.More:
	case len(r.Earlier)+1 < p.in.MaxParts && (p.in.Yields == nil || !p.in.Yields(len(r.Earlier)+1)):
		r.Earlier = append(r.Earlier, r.Plan)
		p.newPart()
	default:
		r.More = true
	}
	return p.result.More
}

// stop adds a stop to the plan and removes the allocation from the job's counts.
func (p *planner) stop(a *cluster.Allocation, order *cluster.AllocStop) {
	p.left -= stopBytes
	p.addStop(a, order)
	p.adjustCount(a, -1)
}

// addStop adds a stop to the plan without updating counts or the size budget.
func (p *planner) addStop(a *cluster.Allocation, s *cluster.AllocStop) {
	p.stopping[s.AllocID] = true
	if !a.Terminal() {
		p.round.leave(a)
	}
	p.touch(a)
	p.result.Plan.Stop = append(p.result.Plan.Stop, s)
}

// adjustCount removes a live allocation from the job's counts (by = -1) or restores it (by = 1).
func (p *planner) adjustCount(a *cluster.Allocation, by int) {
	if !a.Terminal() {
		p.counts.add(a, by)
	}
}

func (p *planner) add(a *cluster.Allocation) {
	if p.bounded {
		p.left -= placeBytes + len(cluster.Marshal(a.AllocatedResources)) + len(cluster.Marshal(a.Metrics))
	}
	if a.CreateIndex > 0 {
		p.updated[a.ID] = true
		p.touch(a)
	}
	p.result.Plan.Place = append(p.result.Plan.Place, a)
}

// updateInPlace updates a running allocation to the job's current version.
func (p *planner) updateInPlace(g *group, old *cluster.Allocation) {
	if p.full() {
		return
	}
	g.Counts.InPlaceUpdate++
	a := *old.Unpacked()
	a.EvalID = p.in.Eval.ID
	a.JobVersion = p.job.Version
	a.JobCreateIndex = p.job.CreateIndex
	// The node reports the task states. Leave them out of the plan; the state machine keeps the stored ones.
	a.TaskStates = nil
	if id := p.deploymentOf(g); a.DeploymentID != id {
		a.DeploymentID = id
		a.DeploymentStatus = nil
	}
	p.add(&a)
}
