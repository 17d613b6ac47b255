package runner

import (
	"fmt"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// Values of health_check. With "checks" (the default), service checks must also pass. With "manual", an operator
// decides.
const (
	healthChecks = "checks"
	healthManual = "manual"
)

// Reasons why an allocation is unhealthy, in Nomad's wording.
const (
	unhealthyFailed   = "Unhealthy because of failed task"
	unhealthyDeadline = "Task not running for min_healthy_time of %s by deadline"
	unhealthyChecks   = "Services not healthy by deadline"
	unhealthyModel    = "Model not ready for min_healthy_time of %s by deadline"
)

// healthPolicy returns the settings that define the allocation's health. They come from the update block during a
// deployment, or from the migrate block if a node drain waits for the allocation. Otherwise the result is nil.
func healthPolicy(g *cluster.TaskGroup, a *cluster.Allocation) *cluster.UpdateStrategy {
	switch {
	case g == nil:
	case a.DeploymentID != "":
		return g.Update
	case g.DrainsAwait(a):
		m := g.Migrate
		return &cluster.UpdateStrategy{
			HealthCheck: m.HealthCheck, MinHealthyTime: m.MinHealthyTime, HealthyDeadline: m.HealthyDeadline,
		}
	}
	return nil
}

// watchHealth determines the health of an allocation for a deployment or a drain. The allocation is healthy once all of
// the following have held for min_healthy_time:
//   - its main tasks and sidecars are running
//   - its model is ready
//   - its services are registered and their checks pass
//
// The allocation is unhealthy if a task fails or healthy_deadline expires. watchHealth returns the time until the next
// check, or 0 if none is needed until something changes.
func (r *Alloc) watchHealth(now time.Time) time.Duration {
	r.mu.Lock()
	g := r.group()
	policy := healthPolicy(g, r.alloc)
	if policy == nil || policy.HealthCheck == healthManual || r.alloc.ServerTerminal() {
		r.mu.Unlock()
		return 0
	}
	l := r.local
	if l.Deployment != r.alloc.DeploymentID || l.WatchFrom == 0 {
		l.Deployment = r.alloc.DeploymentID
		l.Healthy = nil
		l.WatchFrom = cluster.TimeOf(now)
		if ds := r.alloc.DeploymentStatus; ds != nil && ds.Healthy != nil {
			l.Healthy = ds.Healthy
			l.HealthTime = ds.Timestamp
		}
	}
	if l.Healthy != nil {
		r.mu.Unlock()
		return 0
	}
	since, failed, waiting := r.healthySince(g)
	r.mu.Unlock()
	var unchecked error
	if policy.HealthCheck == healthChecks {
		r.services.Sync() // the job or the tasks may have changed since the last call
		var passing time.Time
		if passing, unchecked = r.services.HealthySince(); passing.After(since) {
			since = passing
		}
	}

	deadline := l.WatchFrom.Std().Add(policy.HealthyDeadline)
	switch {
	case failed != "":
		r.setHealth(now, false, unhealthyFailed, failed)
	case waiting == "" && unchecked == nil && now.Sub(since) >= policy.MinHealthyTime:
		r.setHealth(now, true, "", "")
	case !now.Before(deadline):
		text := unhealthyDeadline
		if r.modelNotReady(waiting) {
			text = unhealthyModel
		}
		text = fmt.Sprintf(text, policy.MinHealthyTime)
		if waiting == "" && unchecked != nil {
			text = unhealthyChecks + ": " + unchecked.Error()
		}
		r.setHealth(now, false, text, waiting)
	case waiting == "" && unchecked == nil:
		return min(since.Add(policy.MinHealthyTime).Sub(now), deadline.Sub(now))
	default:
		return deadline.Sub(now)
	}
	return 0
}

// healthySince returns the time when the last of the tasks became healthy. It also returns the name of any task that
// has failed or is not ready yet. The caller must hold mu.
func (r *Alloc) healthySince(g *cluster.TaskGroup) (since time.Time, failed, waiting string) {
	for _, t := range g.Tasks {
		l := r.local.Tasks[t.Name]
		switch {
		case l == nil:
			continue
		case l.State.State == cluster.TaskStateDead && l.State.Failed:
			return since, t.Name, ""
		case !g.HasMainTask() && t.Lifecycle.Once() && !t.Lifecycle.Is(cluster.HookPoststop):
			if l.State.State == cluster.TaskStatePending {
				waiting = t.Name
			}
		case t.Lifecycle.Once(): // one-shot tasks need not be running
			continue
		case l.State.State != cluster.TaskStateRunning:
			waiting = t.Name
		case t.Serves() && (l.Serving == nil || !l.Serving.Ready):
			waiting = t.Name
		}
		if at := max(l.State.StartedAt, l.Ready).Std(); at.After(since) {
			since = at
		}
	}
	return since, "", waiting
}

// modelNotReady reports whether the named task is running but its model is not ready.
func (r *Alloc) modelNotReady(name string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	l := r.local.Tasks[name]
	return l != nil && l.Serving != nil && !l.Serving.Ready
}

// setHealth records the allocation's health. If the allocation is unhealthy, the given text is added as a task event.
func (r *Alloc) setHealth(now time.Time, healthy bool, text, taskName string) {
	r.log.Info("allocation health", "healthy", healthy, "reason", text)
	r.update(func() {
		r.local.Healthy = &healthy
		r.local.HealthTime = cluster.TimeOf(now)
		for name, t := range r.local.Tasks {
			if !healthy && (taskName == "" || name == taskName) {
				addEvent(t.State, driver.MessageEvent(driver.EventUnhealthy, text))
			}
		}
	})
}
