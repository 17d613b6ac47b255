package cluster

import (
	"cmp"
	"time"
)

// JobStatusStopping marks a dead or purged job whose allocations have not ended. It is listed, but never stored.
const JobStatusStopping = "stopping"

// DefaultKillTimeout is the default time between a task's kill signal and SIGKILL. No deadline shortens it.
const DefaultKillTimeout = 5 * time.Second

// MaxStopTime returns the value of MetaMaxStopTime, or 0.
func (n *Namespace) MaxStopTime() time.Duration {
	limit, _ := time.ParseDuration(n.Meta[MetaMaxStopTime]) // validated when it was set
	return limit
}

// StoppedAt returns the log index at which the servers asked the allocation to stop, or 0 if they have not.
func (a *Allocation) StoppedAt() uint64 {
	if !a.ServerTerminal() {
		return 0
	}
	return cmp.Or(a.StopIndex, a.AllocModifyIndex)
}

// StopSteps is the number of steps in which a group's tasks are stopped.
const StopSteps = 3

// StopStep returns the step in which a task is stopped: the leader first, then the other main tasks, then tasks with
// a lifecycle block. It returns -1 for poststop tasks, which start after the others stop.
func (t *Task) StopStep() int {
	switch {
	case t.Lifecycle.Is(HookPoststop):
		return -1
	case t.Lifecycle != nil:
		return 2
	case t.Leader:
		return 0
	}
	return 1
}

// RequestedStopTime returns how long a stop may take because of what the group's author has set. Unlike
// MaxShutdownTime, it leaves out defaults, and counts only the slowest of the tasks that stop together.
func (g *TaskGroup) RequestedStopTime() (total time.Duration) {
	if g.ShutdownDelay != nil {
		total = min(*g.ShutdownDelay, MaxRunLimit) // the sum must not overflow
	}
	if g.Preempt != nil {
		total += g.Preempt.Grace
	}

	slowest := map[int]time.Duration{}
	for _, t := range g.Tasks {
		wait := min(t.ShutdownDelay, MaxRunLimit)
		if t.KillTimeout > DefaultKillTimeout {
			wait += min(t.KillTimeout, MaxRunLimit)
		}
		if t.Server != nil && t.Meta[MetaModelDrain] != "" {
			wait += t.Server.Drain
		}
		slowest[t.StopStep()] = max(slowest[t.StopStep()], wait)
	}
	for _, wait := range slowest {
		total += wait
	}
	return total
}
