package runner

import (
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/hook"
	"github.com/rxvision/rxvision/cluster"
)

// purgeTimeout is how long the tasks of a purged job may run. It leaves a margin within the documented 30 seconds.
const purgeTimeout = 25 * time.Second

// watchDeadline enforces the deadline of a stop. Shortly before it, all waiting ends and all tasks get their kill
// signal. It returns the time until then, or 0 if there is nothing to wait for.
func (r *Alloc) watchDeadline(now time.Time) time.Duration {
	r.mu.Lock()
	stored := r.local.SignalBy
	by := r.signalBy(cluster.TimeOf(now))
	r.mu.Unlock()
	over := r.hurried.Err() != nil || r.allDead()
	if by == 0 || over {
		return 0
	}
	if by != stored {
		r.update(func() { r.local.SignalBy = by })
	}
	if left := by.Std().Sub(now); left > 0 {
		return left
	}

	r.hurry()
	for _, t := range r.tasks {
		t.requestKill(driver.MessageEvent(driver.EventKilling, "The time for stopping the allocation is up"))
	}
	return 0
}

// signalBy returns the time by which all tasks must get their kill signal, or 0 if there is no deadline. The stored
// time only moves closer, so each limit counts from the moment when it first applied. The caller must hold mu.
func (r *Alloc) signalBy(now cluster.Time) cluster.Time {
	by := r.local.SignalBy
	endBy := func(deadline cluster.Time) {
		if at := deadline.Add(-cluster.DefaultKillTimeout); by == 0 || at < by {
			by = at
		}
	}

	if r.alloc.MaxStopTime > 0 && r.stopping() {
		endBy(now.Add(r.alloc.MaxStopTime))
	}
	if r.alloc.Purged {
		endBy(now.Add(purgeTimeout))
	}
	if r.alloc.StopBy != 0 {
		endBy(max(r.alloc.StopBy, now.Add(hook.MinNotice+cluster.DefaultKillTimeout)))
	}
	return by
}

// stopping reports whether the allocation has begun to stop, on request or because its work has ended. The caller must
// hold mu.
func (r *Alloc) stopping() bool {
	select {
	case <-r.stop:
		return true
	default:
	}

	working := false
	for _, t := range r.group().Tasks {
		l := r.local.Tasks[t.Name]
		if l == nil || t.Lifecycle.Is(cluster.HookPoststop) {
			continue
		}
		if l.Stopping {
			return true
		}
		working = working || l.State.State != cluster.TaskStateDead
	}
	return !working
}
