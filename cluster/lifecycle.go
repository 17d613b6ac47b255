package cluster

import "slices"

// Hooks of a task's lifecycle block as Nomad names them.
const (
	HookPrestart  = "prestart"
	HookPoststart = "poststart"
	HookPoststop  = "poststop"
)

// TaskLifecycle schedules an auxiliary task before the main tasks start, after they start, or after all other tasks
// exit (Nomad: https://developer.hashicorp.com/nomad/docs/job-specification/lifecycle).
type TaskLifecycle struct {
	Hook    string
	Sidecar bool // keeps running alongside the main tasks and is stopped after them
}

// Once reports whether the task runs once to completion. It returns false if l is nil, which denotes a main task.
func (l *TaskLifecycle) Once() bool { return l != nil && !l.Sidecar }

// Is reports whether a task has the hook; a main task has none.
func (l *TaskLifecycle) Is(hook string) bool { return l != nil && l.Hook == hook }

// HasMainTask reports whether the group has a task without a lifecycle block.
func (g *TaskGroup) HasMainTask() bool {
	return slices.ContainsFunc(g.Tasks, func(t *Task) bool { return t != nil && t.Lifecycle == nil })
}

// Overlap computes the peak demand of an allocation's tasks for one resource. Prestart and poststop tasks do not run at
// the same time as the main tasks, unless they are sidecars.
type Overlap struct{ before, main, after, sidecars int64 }

// Add adds a task's demand.
func (o *Overlap) Add(l *TaskLifecycle, amount int64) {
	switch {
	case l == nil || l.Once() && l.Hook == HookPoststart:
		o.main += amount
	case l.Sidecar:
		o.sidecars += amount
	case l.Hook == HookPrestart:
		o.before += amount
	default:
		o.after += amount
	}
}

// Plus returns o + times*x. Both must describe the same tasks.
func (o Overlap) Plus(x Overlap, times int64) Overlap {
	return Overlap{
		o.before + times*x.before, o.main + times*x.main, o.after + times*x.after, o.sidecars + times*x.sidecars,
	}
}

// Room returns the largest demand that a task can add without raising the peak above limit.
func (o Overlap) Room(l *TaskLifecycle, limit int64) int64 {
	o.Add(l, limit) // the task's phase is now the highest one
	return max(0, 2*limit-o.Peak())
}

// Peak returns the highest concurrent demand.
func (o *Overlap) Peak() int64 { return o.sidecars + max(o.before, o.main, o.after) }
