package place

import (
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// loadDeployment sets p.deployment to the current version's deployment. It cancels a deployment that belongs to an
// older version or a stopped job.
func (p *planner) loadDeployment() {
	d := p.reader.LatestDeployment(nil, p.in.Eval.JobKey())
	if d == nil {
		return
	}
	end := func(description string) {
		if d.Active() {
			p.result.Plan.DeploymentUpdates = append(p.result.Plan.DeploymentUpdates, &cluster.DeploymentStatusUpdate{
				DeploymentID: d.ID, Status: cluster.DeploymentCancelled, StatusDescription: description,
			})
		}
	}
	switch {
	case p.job == nil || p.job.Stop:
		end(cluster.DeploymentDescStoppedJob)
	case d.JobVersion != p.job.Version || d.JobCreateIndex != p.job.CreateIndex:
		end(cluster.DeploymentDescNewerJob)
	case d.Active() || d.Status == cluster.DeploymentFailed:
		p.deployment = d
	case d.Status == cluster.DeploymentSuccessful:
		p.deployed = true
	}
}

// failStuckDeployment fails the running deployment if it can no longer succeed, and reports whether it did. It also
// creates a follow-up evaluation, because the failure may revert the job to an earlier version that then needs
// planning.
func (p *planner) failStuckDeployment(groups []*group) bool {
	i := slices.IndexFunc(groups, func(g *group) bool { return g.Stuck })
	if i < 0 || reconcile.Halted(p.deployment) {
		return false
	}
	d := *p.deployment
	d.Status = cluster.DeploymentFailed
	d.StatusDescription = fmt.Sprintf("%s: group %q cannot be rescheduled", cluster.DeploymentDescFailedAllocs,
		groups[i].Name)
	p.deployment = &d
	p.result.Plan.DeploymentUpdates = append(p.result.Plan.DeploymentUpdates, &cluster.DeploymentStatusUpdate{
		DeploymentID: d.ID, Status: d.Status, StatusDescription: d.StatusDescription,
	})
	next := p.newEval(cluster.TriggerDeploymentWatcher, descAfterFailure)
	next.Status = cluster.EvalStatusPending
	next.DeploymentID = d.ID
	p.followups = append(p.followups, next)
	return true
}

// newDeployment creates a deployment if the job version has changes to roll out and no deployment yet.
func (p *planner) newDeployment(groups []*group) {
	activeService := p.job != nil && !p.job.Stop && p.job.Type == cluster.JobTypeService
	if p.deployment != nil || !activeService {
		return
	}
	states := map[string]*cluster.DeploymentState{}
	for _, g := range groups {
		neverRan := !p.deployed && !g.HasCurrent
		if g.Rolling() && (neverRan || len(g.Destructive)+len(g.InPlace) > 0) {
			states[g.Name] = &cluster.DeploymentState{
				DesiredTotal: g.Spec.Count, ProgressDeadline: g.Spec.Update.ProgressDeadline,
				AutoRevert:      g.Spec.Update.AutoRevert,
				DesiredCanaries: g.Canaries, AutoPromote: g.Canaries > 0 && g.Spec.Update.AutoPromote,
			}
			if g.Canaries > 0 && g.Spec.Trial != nil {
				states[g.Name].Trial = &cluster.CanaryAnalysisState{Policy: g.Spec.Trial}
			}
		}
	}
	if len(states) == 0 {
		return
	}
	p.deployment = &cluster.Deployment{
		ID: p.in.NewID(), Namespace: p.job.Namespace, JobID: p.job.ID,
		JobVersion: p.job.Version, JobModifyIndex: p.job.ModifyIndex, JobSpecModifyIndex: p.job.JobModifyIndex,
		JobCreateIndex: p.job.CreateIndex, TaskGroups: states,
		Status: cluster.DeploymentRunning,
	}
	p.deployment.StatusDescription = p.deployment.RunningDescription()
	p.result.Plan.Deployment = p.deployment
}

// deploymentOf returns the ID of the active deployment that covers g, or "".
func (p *planner) deploymentOf(g *group) string {
	if p.deployment == nil || !p.deployment.Active() || p.deployment.TaskGroups[g.Name] == nil {
		return ""
	}
	return p.deployment.ID
}

// updateLimit returns how many of g's allocations may be replaced now: max_parallel minus the allocations whose
// health is still unknown. It returns 0 while an allocation is unhealthy or canaries await promotion.
func (p *planner) updateLimit(g *group) int {
	if g.Canaries > 0 {
		return 0
	}
	if !g.Rolling() || p.job.Type != cluster.JobTypeService {
		return len(g.Destructive)
	}
	if reconcile.Halted(p.deployment) {
		return 0
	}
	limit := g.Spec.Update.MaxParallel - len(g.Wants) - len(g.Unnamed)
	for _, a := range g.Kept {
		if p.deployment == nil || a.DeploymentID != p.deployment.ID {
			continue
		}
		switch s := a.DeploymentStatus; {
		case s == nil || s.Healthy == nil:
			limit--
		case !*s.Healthy:
			return 0
		}
	}
	return max(limit, 0)
}

// OpenGaps returns, by name, the newest allocation of a service that still awaits its replacement. While a deployment
// is halted or awaits promotion, the scheduler fills only names that have such a record.
func OpenGaps(allocs []*cluster.Allocation, j *cluster.Job) map[string]*cluster.Allocation {
	if j == nil || j.Stop || j.Type != cluster.JobTypeService {
		return nil
	}
	newest := map[string]*cluster.Allocation{}
	for _, a := range allocs {
		g := j.Group(a.TaskGroup)
		if g == nil || a.Canary() || !reconcile.AwaitsReplacement(a, j) || cluster.IndexOf(a.Name) >= g.Count {
			continue
		}
		if old := newest[a.Name]; old == nil || old.CreateIndex < a.CreateIndex {
			newest[a.Name] = a
		}
	}
	return newest
}
