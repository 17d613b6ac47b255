package runner

import (
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// As in Nomad, a lifecycle block orders a task relative to the main tasks of its group:
//   - Main tasks start once prestart tasks have succeeded and prestart sidecars have started.
//   - Poststart tasks start once all main tasks have started.
//   - Sidecars stop when no other task is left.
//   - Poststop tasks run last, regardless of the outcome.
//
// The order depends only on task states, so a restarted agent resumes where the previous one left off.

// unblockTasks unblocks every task that the lifecycle order allows to start now. The order applies only to a task's
// first start. Restarts depend only on the restart policy.
func (r *Alloc) unblockTasks() {
	r.mu.Lock()
	defer r.mu.Unlock()
	g := r.group()
	if g == nil {
		return
	}
	for name, t := range r.tasks {
		if spec := g.Task(name); spec != nil && r.mayStart(g, spec.Lifecycle) {
			t.turnOnce.Do(func() { close(t.turn) })
		}
	}
}

// mayStart reports whether a task with lifecycle l may start now. The caller must hold mu.
func (r *Alloc) mayStart(g *cluster.TaskGroup, l *cluster.TaskLifecycle) bool {
	if l.Is(cluster.HookPoststart) && !g.HasMainTask() {
		l = nil // start when a main task would
	}
	for _, t := range g.Tasks {
		other := r.local.Tasks[t.Name]
		if other == nil {
			continue
		}
		s := other.State
		ready := true
		switch {
		case l.Is(cluster.HookPrestart):
		case l == nil && t.Lifecycle.Is(cluster.HookPrestart) && t.Lifecycle.Once():
			ready = s.State == cluster.TaskStateDead && !s.Failed
		case l == nil && t.Lifecycle.Is(cluster.HookPrestart), l.Is(cluster.HookPoststart) && t.Lifecycle == nil:
			ready = s.State != cluster.TaskStatePending
		case l.Is(cluster.HookPoststop) && !t.Lifecycle.Is(cluster.HookPoststop):
			ready = s.State == cluster.TaskStateDead
		}
		if !ready {
			return false
		}
	}
	return true
}

// onlySidecars reports whether all unfinished tasks are sidecars, ignoring poststop tasks. It returns false if a
// service or system job's group has no main task, because such a group's sidecars must keep running. The caller must
// hold mu.
func (r *Alloc) onlySidecars(g *cluster.TaskGroup) bool {
	if !g.HasMainTask() && !r.job.Finite() {
		return false
	}
	sidecars := false
	for _, t := range g.Tasks {
		l := r.local.Tasks[t.Name]
		switch {
		case l == nil || l.State.State == cluster.TaskStateDead || t.Lifecycle.Is(cluster.HookPoststop):
		case t.Lifecycle == nil || t.Lifecycle.Once():
			return false
		default:
			sidecars = true
		}
	}
	return sidecars
}

// endsOnItsOwn reports whether all of the allocation's tasks can finish without a failure, even though the job is meant
// to keep running. This happens if the group has no main task, or if its leader is a one-shot task. The caller must
// hold mu.
func (r *Alloc) endsOnItsOwn() bool {
	g := r.group()
	if g == nil || r.job.Finite() || r.alloc.ServerTerminal() {
		return false
	}
	oneShotLeader := func(t *cluster.Task) bool { return t.Leader && t.Lifecycle.Once() }
	return !g.HasMainTask() || slices.ContainsFunc(g.Tasks, oneShotLeader)
}
