package cluster

import (
	"cmp"
	"fmt"
	"time"
)

// EventStopWarning is the task event type that announces a stop for a time limit or for idle GPUs.
const EventStopWarning = "Stop Warning"

// EventRunLimit is the task event type for an allocation that reached its group's MaxRunDuration. The allocation
// fails and is not rescheduled automatically, because it would hit the limit again.
const EventRunLimit = "Run Time Limit"

// MaxRunLimit limits MaxRunDuration.
const MaxRunLimit = 10 * 365 * 24 * time.Hour

// MaxPriority is the highest job priority.
const MaxPriority = 100

// limited reports whether the group has a run time limit.
func (g *TaskGroup) limited() bool { return g != nil && g.MaxRunDuration > 0 }

// RunLimited reports whether any group in the job has a run time limit.
func (j *Job) RunLimited() bool {
	for _, g := range j.TaskGroups {
		if g.limited() {
			return true
		}
	}
	return false
}

// RunStartedAt returns when the first of the group's main tasks started, or 0 if none has. If a task has restarted,
// only its latest start is considered.
func (g *TaskGroup) RunStartedAt(states map[string]*TaskState) (at Time) {
	for _, t := range g.Tasks {
		s := states[t.Name]
		mainStarted := t.Lifecycle == nil && s != nil && s.StartedAt != 0
		if mainStarted && (at == 0 || s.StartedAt < at) {
			at = s.StartedAt
		}
	}
	return at
}

// MaxShutdownTime returns the longest time that an allocation takes to stop: the sum of all shutdown delays and kill
// timeouts, and of the time to save its work and to finish open requests.
func (g *TaskGroup) MaxShutdownTime() (d time.Duration) {
	if g.ShutdownDelay != nil {
		d = *g.ShutdownDelay
	}
	if g.SavesOnStop() {
		d += g.PreemptGrace()
	}
	for _, t := range g.Tasks {
		d += t.ShutdownDelay + t.KillTimeout
		if t.Server != nil {
			d += t.Server.Drain
		}
	}
	return d
}

// MaxLifetime returns the longest time that an allocation holds resources after its main tasks start, or 0 if there
// is no limit.
func (g *TaskGroup) MaxLifetime() time.Duration {
	if !g.limited() {
		return 0
	}
	return g.MaxRunDuration + g.MaxShutdownTime()
}

// OverLimit reports whether the allocation was stopped for reaching its group's MaxRunDuration.
func (a *Allocation) OverLimit() bool {
	for _, s := range a.Unpacked().TaskStates {
		if s == nil {
			continue
		}
		for _, e := range s.Events {
			if e.Type == EventRunLimit {
				return true
			}
		}
	}
	return false
}

// WaitsForCapacity reports whether the evaluation is blocked on node capacity, rather than on a quota or claims.
func (e *Evaluation) WaitsForCapacity() bool {
	unplaced := e.Status == EvalStatusBlocked && len(e.FailedTGAllocs) > 0
	return unplaced && e.QuotaLimitReached == "" && len(e.Claims) == 0
}

// DefaultRunTime returns the value of MetaDefaultRunTime, or 0.
func (n *Namespace) DefaultRunTime() time.Duration {
	limit, _ := time.ParseDuration(n.Meta[MetaDefaultRunTime]) // validated when it was set
	return limit
}

// MaxRunTime returns the value of MetaMaxRunTime, or 0.
func (n *Namespace) MaxRunTime() time.Duration {
	limit, _ := time.ParseDuration(n.Meta[MetaMaxRunTime]) // validated when it was set
	return limit
}

// RunTimeProblem returns why the namespace's batch jobs cannot have a time limit, or "".
func (n *Namespace) RunTimeProblem(limit time.Duration) string {
	most := n.MaxRunTime()
	if most == 0 || limit <= most {
		return ""
	}
	return fmt.Sprintf("is %s, but namespace %q allows at most %s: lower it, or ask an operator to extend the run",
		limit, n.Name, most)
}

// LimitRunTime applies the namespace's default and maximum time limit to a group of a batch job.
func (n *Namespace) LimitRunTime(g *TaskGroup) {
	most := n.MaxRunTime()
	g.MaxRunDuration = cmp.Or(g.MaxRunDuration, n.DefaultRunTime(), most)
	if most > 0 {
		g.MaxRunDuration = min(g.MaxRunDuration, most)
		g.TimesAllTasks = g.anyTask(func(t *Task) bool { return t.Lifecycle != nil })
	}
}

// LimitGPUIdle copies the namespace's limit on idle GPUs to a group of a batch job.
func (n *Namespace) LimitGPUIdle(g *TaskGroup) {
	if !g.anyTask(func(t *Task) bool { return t.GPUs() > 0 }) {
		return
	}
	g.Watchdog = cmp.Or(g.Watchdog, new(Watchdog))
	g.Watchdog.MaxGPUIdle = n.MaxGPUIdle()
	if *g.Watchdog == (Watchdog{}) {
		g.Watchdog = nil
	}
}
