package history

import (
	"cmp"
	"maps"
	"slices"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// maxAllocs limits the allocations of a run, and those whose logs are stored at one time.
const maxAllocs = 100

// A Run is a batch job as it ended.
type Run struct {
	apitype.JobResult
	Job    *cluster.Job
	Allocs []*cluster.Allocation // with only the fields that describe what happened
	Items  []apitype.JobItem     // only in a stored run
}

// notable returns at most maxAllocs allocations. It prefers failed ones, and then keeps the order.
func notable(allocs []*cluster.Allocation) []*cluster.Allocation {
	var failed, others []*cluster.Allocation
	for _, a := range allocs {
		if a.ClientStatus == cluster.AllocClientFailed && len(failed) < maxAllocs/2 {
			failed = append(failed, a)
		} else {
			others = append(others, a)
		}
	}
	return append(failed, others[:min(len(others), maxAllocs-len(failed))]...)
}

// Describe returns the run of a batch job that has finished. It returns nil for other jobs, and if the state no longer
// shows how the job ended.
func Describe(snap *state.Snapshot, j *cluster.Job) *Run {
	if !j.Finite() || j.Spawns() || j.Status != cluster.JobStatusDead {
		return nil
	}
	allocs := snap.AllocsOf(j)
	notRun := snap.NotRun(j)
	forgotten := len(allocs) == 0 && !j.Stop && notRun == ""
	if forgotten || slices.ContainsFunc(allocs, (*cluster.Allocation).Active) {
		return nil
	}

	run := &Run{Job: j}
	run.JobResult = apitype.JobResult{
		Namespace: j.Namespace, ID: j.ID, Type: j.Type, Priority: j.Priority, Submitted: cluster.Time(j.SubmitTime),
	}
	run.Result, run.ExitCode = outcome(j, allocs)
	if run.Result == apitype.ResultFailed {
		run.Cause = j.Tally(allocs).Failed[0].Cause
	}
	if notRun != "" {
		run.Result, run.ExitCode, run.Reason = apitype.ResultFailed, nil, notRun
	}
	if len(allocs) > 0 && j.Stop { // stopping a job adds a version
		run.Submitted = cluster.Time(cmp.Or(snap.JobOf(allocs[0]), j).SubmitTime)
	}
	for _, a := range allocs {
		if a.JobVersion == allocs[0].JobVersion {
			started, finished := times(a)
			run.Started = min(cmp.Or(run.Started, started), cmp.Or(started, run.Started))
			run.Finished = max(run.Finished, finished)
		}
	}
	run.Finished = cmp.Or(run.Finished, run.Submitted)
	run.Started = min(run.Started, run.Finished) // they may come from two clocks

	for _, a := range notable(allocs) {
		run.Allocs = append(run.Allocs, &cluster.Allocation{
			ID: a.ID, Namespace: a.Namespace, Name: a.Name, NodeID: a.NodeID, NodeName: a.NodeName, JobID: a.JobID,
			JobVersion: a.JobVersion, TaskGroup: a.TaskGroup, DesiredStatus: a.DesiredStatus, ClientStatus: a.ClientStatus,
			TaskStates: taskStates(a), CreateIndex: a.CreateIndex, CreateTime: a.CreateTime,
			ModifyTime: a.ModifyTime, Cause: a.Cause, Progress: a.Progress,
		})
	}
	return run
}

// times returns when a finished allocation started, or 0, and when it ended.
func times(a *cluster.Allocation) (started, finished cluster.Time) {
	for _, t := range taskStates(a) {
		first := t.StartedAt // of the last run
		if i := slices.IndexFunc(t.Events, func(e *cluster.TaskEvent) bool { return e.Type == "Started" }); i >= 0 {
			first = min(first, cluster.Time(t.Events[i].Time))
		}
		started = min(cmp.Or(started, first), cmp.Or(first, started))
		finished = max(finished, t.FinishedAt)
	}
	reported := cluster.Time(a.ModifyTime) // by a server's clock, so a node cannot extend the retention
	return started, min(cmp.Or(finished, reported), reported)
}

// outcome returns the result of a dead job, given its allocations, newest first. Only the last attempt at each piece of
// work counts.
func outcome(j *cluster.Job, allocs []*cluster.Allocation) (result string, code *int) {
	switch t := j.Tally(allocs); {
	case j.NeverRan(allocs):
		return apitype.ResultStopped, nil
	case len(t.Failed) > 0 && (!j.Stop || t.Succeeded+len(t.Failed) == t.Wanted):
		return apitype.ResultFailed, exitCode(t.Failed)
	case t.AllSucceeded():
		return apitype.ResultSucceeded, new(0)
	}
	return apitype.ResultStopped, nil
}

// exitCode returns the last exit code of a task that failed, or nil if none has exited.
func exitCode(allocs []*cluster.Allocation) *int {
	for _, a := range allocs {
		states := taskStates(a)
		for _, task := range slices.Sorted(maps.Keys(states)) {
			for _, e := range slices.Backward(states[task].Events) {
				if states[task].Failed && e.ExitCode != 0 {
					return new(e.ExitCode)
				}
			}
		}
	}
	return nil
}

// taskStates returns the states of an allocation's tasks, without the malformed ones that a node may have sent.
func taskStates(a *cluster.Allocation) map[string]*cluster.TaskState {
	states := maps.Clone(a.Unpacked().TaskStates)
	maps.DeleteFunc(states, func(_ string, t *cluster.TaskState) bool {
		return t == nil || slices.Contains(t.Events, nil)
	})
	return states
}

// HasEnded reports whether a job is dead, and none of its allocations can still write files.
func HasEnded(snap *state.Snapshot, j *cluster.Job) bool {
	return j.Status == cluster.JobStatusDead && !slices.ContainsFunc(snap.AllocsOf(j), (*cluster.Allocation).Active)
}

// FinalFiles returns the files that this very version of a job with one allocation stored when it succeeded.
func FinalFiles(snap *state.Snapshot, j *cluster.Job) (cluster.CheckpointKey, *cluster.StoredCheckpoint, error) {
	key, c, err := snap.Input(j.Namespace, cluster.JobPrefix+j.ID)
	if err != nil || c.Kind != cluster.KindFinal || c.JobIndex != j.JobModifyIndex {
		return key, nil, cluster.Errorf(cluster.CodeNotFound, "its last files are not stored")
	}
	return key, c, nil
}

// Events returns the events of one type that an allocation's tasks still have.
func Events(a *cluster.Allocation, eventType string) (events []*cluster.TaskEvent) {
	states := taskStates(a)
	for _, task := range slices.Sorted(maps.Keys(states)) {
		for _, e := range states[task].Events {
			if e.Type == eventType {
				events = append(events, e)
			}
		}
	}
	return events
}
