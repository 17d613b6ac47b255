package state

import "github.com/rxvision/rxvision/cluster"

// UpdateDeployment sets a deployment's status, allocation health or canary analysis progress.
type UpdateDeployment struct {
	Stamp
	Update *cluster.DeploymentStatusUpdate // an empty Status leaves the status unchanged
	EvalID string                          // evaluation to create, "" for none
	// Healthy and Unhealthy list the IDs of allocations whose health an operator has set.
	Healthy   []string `json:",omitempty"`
	Unhealthy []string `json:",omitempty"`
	// Trials advances the canary analyses of groups.
	Trials []*cluster.CanaryAnalysisUpdate `json:",omitempty"`
}

func (*UpdateDeployment) kind() Kind { return KindUpdateDeployment }

// HealthyCanaries counts the live, healthy canaries of a deployment's group.
func (s *Snapshot) HealthyCanaries(d *cluster.Deployment, group string) (n int) {
	for _, id := range d.TaskGroups[group].PlacedCanaries {
		if a := first[cluster.Allocation](s.txn, nil, TableAllocs, "id", id); a != nil && liveAndHealthy(a) {
			n++
		}
	}
	return n
}

// ProgressDue returns the deadline by which another allocation must become healthy, or 0 if there is none. Missing the
// deadline fails the deployment. A group has no deadline while its canaries are healthy and await promotion.
func (s *Snapshot) ProgressDue(d *cluster.Deployment) (due cluster.Time) {
	if d.Status != cluster.DeploymentRunning {
		return 0
	}
	for name, g := range d.TaskGroups { // order does not matter
		switch {
		case g.HealthyAllocs >= g.DesiredTotal || g.RequireProgressBy == 0:
		case g.Unpromoted() && s.HealthyCanaries(d, name) >= g.DesiredCanaries:
		case due == 0 || g.RequireProgressBy < due:
			due = g.RequireProgressBy
		}
	}
	return due
}

// EndedDeployments lists a job's terminal deployments without decoding them.
func (s *Snapshot) EndedDeployments(k cluster.JobKey) []Ended {
	return s.txn.ended(TableDeployments, k)
}

// Deployment returns a deployment by its full ID.
func (s *Snapshot) Deployment(ws WatchSet, id string) *cluster.Deployment {
	return first[cluster.Deployment](s.txn, ws, TableDeployments, "id", id)
}

// Deployments returns the deployments whose ID starts with prefix, sorted by ID.
func (s *Snapshot) Deployments(ws WatchSet, prefix string) []*cluster.Deployment {
	return list[cluster.Deployment](s.txn, ws, TableDeployments, "id_prefix", prefix)
}

// ActiveDeployments returns the running and paused deployments.
func (s *Snapshot) ActiveDeployments(ws WatchSet) []*cluster.Deployment {
	return list[cluster.Deployment](s.txn, ws, TableDeployments, "active_prefix", "")
}

// DeploymentsByJob returns a job's deployments.
func (s *Snapshot) DeploymentsByJob(ws WatchSet, k cluster.JobKey) []*cluster.Deployment {
	return list[cluster.Deployment](s.txn, ws, TableDeployments, "job", k.Namespace, k.ID)
}

// LatestDeployment returns the job's newest deployment.
func (s *Snapshot) LatestDeployment(ws WatchSet, k cluster.JobKey) *cluster.Deployment {
	var latest *cluster.Deployment
	for _, d := range s.DeploymentsByJob(ws, k) {
		if latest == nil || d.CreateIndex > latest.CreateIndex {
			latest = d
		}
	}
	return latest
}

func (t *tx) putDeployment(d, old *cluster.Deployment) {
	d.CreateIndex = t.index
	d.ModifyIndex = t.index
	d.CreateTime = t.stamp.Time
	d.ModifyTime = t.stamp.Time
	if old != nil {
		d.CreateIndex = old.CreateIndex
		d.CreateTime = old.CreateTime
	}
	if d.Status == cluster.DeploymentRunning && d.DescribeAnalyses() != "" {
		d.StatusDescription = d.RunningDescription()
	}
	t.put(TableDeployments, d)
}

// setDeploymentStatus updates an active deployment. If the deployment succeeded, its job version is marked stable. If
// the deployment failed and the job is reverted as a result, setDeploymentStatus returns the stable version that was
// restored.
func (t *tx) setDeploymentStatus(u *cluster.DeploymentStatusUpdate) (reverted *uint64) {
	old := t.Deployment(nil, u.DeploymentID)
	if old == nil || !old.Active() {
		return nil
	}
	d := *old
	d.Status = u.Status
	d.StatusDescription = u.StatusDescription
	d.StatusReason = sinceFifth(t, u.StatusReason)
	switch {
	case d.Status == cluster.DeploymentFailed:
		var outcome string
		reverted, outcome = t.failDeployment(old, u.StatusDescription)
		d.StatusDescription += outcome
	case d.Status == cluster.DeploymentRunning && old.Status == cluster.DeploymentPaused:
		d.TaskGroups = t.restartProgress(old)
		d.StatusDescription = d.RunningDescription()
	}
	if !d.Active() {
		d.TaskGroups = cluster.Clone(old).TaskGroups
		for _, g := range d.TaskGroups { // order does not matter
			endAnalysis(g.Trial)
		}
	}
	t.putDeployment(&d, old)
	if d.Status == cluster.DeploymentSuccessful {
		v := t.JobVersion(nil, d.JobKey(), d.JobVersion)
		deployed := v != nil && (v.CreateIndex == d.JobCreateIndex || t.stamp.Rules < fifthRules)
		if deployed {
			t.markStable(v, true)
		}
		t.completeRollouts(&d)
	}
	return reverted
}

// restartProgress restarts the timers of a deployment that resumes after a pause. Each group gets a new progress
// deadline, and its current canary analysis step starts over. The result holds the updated groups.
func (t *tx) restartProgress(d *cluster.Deployment) map[string]*cluster.DeploymentState {
	groups := cluster.Clone(d).TaskGroups
	for _, g := range groups { // order does not matter
		if g.RequireProgressBy != 0 {
			startClock(g, t)
		}
		if g.Trial != nil && g.Trial.Since != 0 {
			g.Trial.Since = cluster.Time(t.stamp.Time)
		}
	}
	return groups
}

// startClock sets the deadline by which the next allocation must become healthy.
func startClock(g *cluster.DeploymentState, t *tx) {
	if g.ProgressDeadline > 0 {
		g.RequireProgressBy = cluster.Time(t.stamp.Time).Add(g.ProgressDeadline)
	}
}

func (t *tx) updateDeployment(c *UpdateDeployment) (Result, *cluster.Error) {
	d := t.Deployment(nil, c.Update.DeploymentID)
	if d == nil {
		return Result{}, cluster.Errorf(cluster.CodeNotFound, "deployment not found")
	}
	if !d.Active() {
		return Result{}, cluster.Errorf(cluster.CodeConflict, "can't change terminal deployment: it is %s", d.Status)
	}
	res := Result{}
	if c.Update.Status != "" {
		res.Reverted = t.setDeploymentStatus(c.Update)
		t.autoPromote(d.ID) // promotion may have become due during a pause
	}
	if rejected := t.setHealth(d, c); rejected != nil {
		return Result{}, rejected
	}
	if len(c.Trials) > 0 {
		if rejected := t.advanceAnalyses(d.ID, c.Trials); rejected != nil {
			return Result{}, rejected
		}
		t.autoPromote(d.ID)
	}
	res.EvalID = t.evalDeployment(d, c.EvalID)
	return res, nil
}

// evalDeployment creates an evaluation for the current version of the deployment's job. It returns the evaluation ID,
// or "" if none was created.
func (t *tx) evalDeployment(d *cluster.Deployment, id string) string {
	j := t.Job(nil, d.JobKey())
	if j == nil || id == "" {
		return ""
	}
	e := t.newEval(j, cluster.TriggerDeploymentWatcher, id)
	e.DeploymentID = d.ID
	t.putEvals([]*cluster.Evaluation{e})
	return id
}

// changeGroup updates the deployment state of an allocation's group, if the
// allocation belongs to an active deployment.
func (t *tx) changeGroup(a *cluster.Allocation, change func(*cluster.DeploymentState)) *cluster.Deployment {
	old := t.Deployment(nil, a.DeploymentID)
	active := a.DeploymentID != "" && old != nil && old.Active()
	if !active || old.TaskGroups[a.TaskGroup] == nil {
		return nil
	}
	d := cluster.Clone(old)
	change(d.TaskGroups[a.TaskGroup])
	t.putDeployment(d, old)
	return d
}

// countPlaced counts a placement in its deployment. The first placement sets the progress deadline.
func (t *tx) countPlaced(a *cluster.Allocation) {
	t.changeGroup(a, func(g *cluster.DeploymentState) {
		g.PlacedAllocs++
		if g.RequireProgressBy == 0 {
			startClock(g, t)
		}
		if a.Canary() {
			g.PlacedCanaries = append(g.PlacedCanaries, a.ID)
		}
	})
}

// liveAndHealthy reports whether an allocation is non-terminal and marked healthy.
func liveAndHealthy(a *cluster.Allocation) bool {
	s := a.DeploymentStatus
	return s != nil && s.Healthy != nil && *s.Healthy && !a.Terminal()
}

// uncountHealthy decrements the deployment's healthy count after a healthy allocation stops or becomes unhealthy. This
// makes the deployment wait for a healthy replacement. Without the decrement, the deployment could succeed too early
// and leave an allocation of the old version running.
//
// A deployment without a progress deadline could wait forever for the replacement. Such a deployment therefore fails as
// soon as any allocation fails, even one that had been healthy.
func (t *tx) uncountHealthy(a *cluster.Allocation) {
	d := t.changeGroup(a, func(g *cluster.DeploymentState) {
		g.HealthyAllocs = max(g.HealthyAllocs-1, 0)
		// The deadline is not enforced while healthy canaries await promotion, so it may have passed. Set a new one.
		if g.Unpromoted() && g.RequireProgressBy != 0 {
			startClock(g, t)
		}
		if g.Trial != nil {
			g.Trial.Since = 0
			g.Trial.Waits = ""
		}
	})
	if d != nil && a.ClientStatus == cluster.AllocClientFailed && d.TaskGroups[a.TaskGroup].ProgressDeadline == 0 {
		t.setDeploymentStatus(&cluster.DeploymentStatusUpdate{
			DeploymentID: d.ID, Status: cluster.DeploymentFailed, StatusDescription: cluster.DeploymentDescFailedAllocs,
		})
	}
}

// countHealth counts an allocation as healthy or unhealthy in its deployment. It reports whether the caller may need to
// evaluate the job, either to continue the deployment or to handle its failure.
func (t *tx) countHealth(a *cluster.Allocation, healthy bool) bool {
	if healthy && a.Terminal() {
		return false // a late report for a terminal allocation
	}
	d := t.changeGroup(a, func(g *cluster.DeploymentState) {
		if !healthy {
			g.UnhealthyAllocs++
			return
		}
		g.HealthyAllocs++
		startClock(g, t)
	})
	if d == nil {
		return false
	}
	if !healthy {
		if d.TaskGroups[a.TaskGroup].ProgressDeadline > 0 {
			// Do not fail the deployment, because a replacement may still become healthy before the deadline. Request
			// an evaluation to place the replacement. A failed allocation needs no such request, because every failure
			// already triggers an evaluation.
			return a.ClientStatus != cluster.AllocClientFailed
		}
		t.setDeploymentStatus(&cluster.DeploymentStatusUpdate{
			DeploymentID: d.ID, Status: cluster.DeploymentFailed, StatusDescription: cluster.DeploymentDescFailedAllocs,
		})
		return true
	}
	return !t.autoPromote(d.ID) && !t.succeed(d)
}

// succeed marks a deployment successful if all its allocations are healthy, and reports whether it did so.
func (t *tx) succeed(d *cluster.Deployment) bool {
	for _, g := range d.TaskGroups {
		if g.HealthyAllocs < g.DesiredTotal || g.Unpromoted() {
			return false
		}
	}
	t.setDeploymentStatus(&cluster.DeploymentStatusUpdate{
		DeploymentID: d.ID, Status: cluster.DeploymentSuccessful, StatusDescription: cluster.DeploymentDescSuccessful,
	})
	return true
}

// unfinished reports whether a deployment still has allocations to place or canaries to promote. If it has neither, the
// deployment is only waiting for health reports and needs no new plan.
func (t *tx) unfinished(d *cluster.Deployment) bool {
	if !d.Active() {
		return false
	}
	placed := map[string]int{}
	for _, a := range t.AllocsByDeployment(nil, d.ID) {
		if !a.Terminal() {
			placed[a.TaskGroup]++
		}
	}
	for name, g := range d.TaskGroups {
		if g.HealthyAllocs < g.DesiredTotal && placed[name] < g.DesiredTotal || g.Unpromoted() {
			return true
		}
	}
	return false
}
