package scheduler

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// Task failures count for failureWindow. At most maxFailures are remembered for each replica of a task.
const (
	failureWindow = 10 * time.Minute
	maxFailures   = 100
)

// A failureTracker remembers recent task failures, because an allocation keeps only its last few events. It decodes
// the events of only those allocations that have changed since the previous census.
type failureTracker struct {
	index    uint64 // log index of the previous census
	failures map[replica][]cluster.Time
}

// A replica is one instance of a task, across restarts and replacements of its allocation.
type replica struct {
	job      cluster.JobKey
	jobIndex uint64 // JobModifyIndex of the version that failed
	name     string // of the allocation; for a system job, the node's ID
	task     string
}

// count names the tasks that fail most often. A task counts with its worst replica, so a large job does not stand out
// by its size. The result is the time at which the next failure expires, or 0.
func (t *failureTracker) count(
	c *census, snap *state.Snapshot, allocs []*cluster.Allocation, now cluster.Time,
) (expiry cluster.Time) {
	from := now.Add(-failureWindow)
	for _, a := range allocs {
		if a.ModifyIndex > t.index && cluster.Time(a.ModifyTime) > from {
			t.record(snap, a.Unpacked())
		}
	}
	t.index = snap.Index(nil)
	type task struct {
		job  cluster.JobKey
		name string
	}
	worst := map[task]int{}
	for r, times := range t.failures {
		times = slices.DeleteFunc(times, func(at cluster.Time) bool { return at <= from })
		j := snap.Job(nil, r.job)
		current := j != nil && j.JobModifyIndex == r.jobIndex && j.Status != cluster.JobStatusDead
		if len(times) == 0 || !current {
			delete(t.failures, r)
			continue
		}
		t.failures[r] = times
		expiry = earliest(expiry, slices.Min(times).Add(failureWindow))
		worst[task{r.job, r.task}] = max(worst[task{r.job, r.task}], len(times))
	}
	named := map[string]int{} // by namespace
	for _, k := range slices.SortedFunc(maps.Keys(worst), func(a, b task) int {
		return cmp.Or(cmp.Compare(worst[b], worst[a]), cmp.Compare(a.job.ID, b.job.ID), cmp.Compare(a.name, b.name))
	}) {
		if named[k.job.Namespace]++; named[k.job.Namespace] <= maxNamedJobs {
			c.add(metric.TaskFailures, float64(worst[k]), k.job.Namespace, k.job.ID, k.name)
		}
	}
	return expiry
}

// record remembers the failures among the events of an unpacked allocation.
func (t *failureTracker) record(snap *state.Snapshot, a *cluster.Allocation) {
	for task, taskState := range a.TaskStates {
		if taskState == nil || !slices.ContainsFunc(taskState.Events, isFailure) {
			continue
		}
		j := snap.JobOf(a)
		if j == nil {
			continue
		}
		r := replica{job: j.Key(), jobIndex: j.JobModifyIndex, name: a.Name, task: task}
		if j.PerNode() {
			r.name = a.NodeID
		}
		if t.failures == nil {
			t.failures = map[replica][]cluster.Time{}
		}
		times := t.failures[r]
		for _, e := range taskState.Events {
			if isFailure(e) && !slices.Contains(times, cluster.Time(e.Time)) {
				times = append(times, cluster.Time(e.Time))
			}
		}
		t.failures[r] = times[max(0, len(times)-maxFailures):]
	}
}

// isFailure reports whether e records a decision of the restart policy. After a requested restart, the event
// "Restarting" has no reason.
func isFailure(e *cluster.TaskEvent) bool {
	decision := e != nil && (e.Type == "Restarting" || e.Type == "Not Restarting")
	return decision && e.Details["restart_reason"] != ""
}
