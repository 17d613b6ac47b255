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
	p.endDeployment(d.Status, d.StatusDescription)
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

// rollPastWaiting continues a model's deployment that is held up only by replicas without room. It replaces the running
// replicas one at a time, and then completes the deployment. It must be called after preemption has been tried.
func (p *planner) rollPastWaiting(g *group) {
	if !p.modelLacksRoom() || p.deploymentOf(g) == "" || !p.settled(g) {
		return
	}

	isUnfinished := func(other *group) bool {
		s := p.deployment.TaskGroups[other.Name]
		if s == nil {
			return false
		}
		isFull := s.HealthyAllocs >= s.DesiredTotal
		onlyWaits := p.result.Failed[other.Name] != nil && len(other.Destructive) == 0 && p.settled(other)
		return s.Unpromoted() || (!isFull && !onlyWaits)
	}
	if len(g.Destructive) > 0 {
		p.replaceOne(g)
	} else if !slices.ContainsFunc(p.groups, isUnfinished) {
		p.endDeployment(cluster.DeploymentSuccessful, descSomeWait)
	}
}

// Descriptions of deployments that lack room.
const (
	descSomeWait = "Deployment completed; some replicas still wait for capacity"
	descNoCanary = "Restarted without a canary, for lack of capacity"
)

// modelLacksRoom reports whether the job is a model under the fair-share policy, whose running deployment has found no
// room, and expects none.
func (p *planner) modelLacksRoom() bool {
	isRunning := p.deployment != nil && !reconcile.Halted(p.deployment)
	if !isRunning || len(p.result.Failed) == 0 {
		return false
	}
	expectsRoom := p.deferred || len(p.claims) > 0
	isChanging := p.result.More || len(p.result.Plan.Place)+len(p.result.Plan.Stop) > 0
	if expectsRoom || isChanging {
		return false
	}
	return p.job.ServesModel() && p.reader.TakesTurns(p.job)
}

// settled reports whether g has running replicas, its new ones are healthy, and they make up for all that the
// deployment has stopped. A release therefore never gives away the room of more than one replica.
func (p *planner) settled(g *group) bool {
	var healthy, stopped int
	for _, a := range p.allocs {
		isNew := a.DeploymentID == p.deployment.ID
		switch s := a.DeploymentStatus; {
		case a.TaskGroup != g.Name:
			continue
		case a.ServerTerminal() && a.Occupies():
			return false
		case a.StopReason() == cluster.ReasonUpdating && a.StoppedAt() > p.job.JobModifyIndex:
			stopped++
		case isNew && !a.Terminal():
			if s == nil || s.Healthy == nil || !*s.Healthy {
				return false
			}
			healthy++
		}
	}
	isRunning := len(g.Kept) > 0 && !slices.ContainsFunc(g.Kept, (*cluster.Allocation).Terminal)
	return isRunning && healthy >= stopped
}

// replaceOne stops an old replica of g, if the new version fits in its place. Only `model deploy` does without its
// canary for that: a job file's canary is its author's decision.
func (p *planner) replaceOne(g *group) {
	hasCanary := len(p.deployment.TaskGroups[g.Name].PlacedCanaries) > 0
	needsCanary := g.Canaries > 0 && (hasCanary || p.job.Request == "")
	wasTried := g.Counts.DestructiveUpdate > 0
	if needsCanary || wasTried {
		return
	}

	old := g.Destructive[0]
	w := reconcile.Want{Name: old.Name, Prev: old, Stop: cluster.ReasonUpdating}
	defer p.turn.setAside(w)()
	p.place(g, p.job, p.groupSearch(g), w)

	if g.Canaries > 0 && p.deferred {
		if p.result.Plan.Deployment == nil { // a plan cannot change a stored deployment's groups
			p.endDeployment(cluster.DeploymentCancelled, descNoCanary)
		}
		g.Canaries = 0
		p.deployment = nil
		p.newDeployment(p.groups)
	}
}

func (p *planner) endDeployment(status, description string) {
	p.result.Plan.DeploymentUpdates = append(p.result.Plan.DeploymentUpdates, &cluster.DeploymentStatusUpdate{
		DeploymentID: p.deployment.ID, Status: status, StatusDescription: description,
	})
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
