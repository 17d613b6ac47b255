package state

import (
	"cmp"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// AdjustJob changes a batch job that waits or runs. It creates no version, so nothing restarts or runs again. A zero
// value keeps its setting.
type AdjustJob struct {
	Stamp
	Namespace, JobID string
	Priority         int
	TimeLimit        time.Duration // the MaxRunDuration of all groups
	StopGroup        string
	ByOperator       bool // a team's maximums do not apply
	EvalID           string
}

func (*AdjustJob) kind() Kind { return KindAdjustJob }

func (t *tx) adjustJob(c *AdjustJob) (Result, *cluster.Error) {
	j := t.Job(nil, cluster.JobKey{Namespace: c.Namespace, ID: c.JobID})
	n := t.Namespace(nil, c.Namespace)
	if j == nil || n == nil {
		return Result{}, cluster.Errorf(cluster.CodeNotFound, "job %q not found", c.JobID)
	}
	if rejected := cmp.Or(t.checkAdjustment(c, n, j), t.checkTimeLimit(c, n, j)); rejected != nil {
		return Result{}, rejected
	}

	t.editInPlace(j, func(v *cluster.Job) {
		if c.Priority != 0 {
			v.Priority = c.Priority
			v.PriorityGranted = c.Priority > n.MaxPriority()
		}
		for _, g := range v.TaskGroups {
			g.MaxRunDuration = cmp.Or(c.TimeLimit, g.MaxRunDuration)
			g.Stopped = g.Stopped || g.Name == c.StopGroup
		}
	})
	if c.EvalID != "" {
		t.evalJob(t.Job(nil, j.Key()), cluster.TriggerJobRegister, c.EvalID, 0)
	}
	t.touch(IndexCapacity) // other jobs may now come first, or preempt this one
	return Result{JobModifyIndex: j.JobModifyIndex, Version: j.Version, EvalID: c.EvalID}, nil
}

func (t *tx) checkAdjustment(c *AdjustJob, n *cluster.Namespace, j *cluster.Job) *cluster.Error {
	mayExceed := c.ByOperator && t.IsTeam(n.Name)
	switch {
	case j.Type != cluster.JobTypeBatch || j.Spawns():
		return cluster.Errorf(cluster.CodeInvalid, "job %q is not a run: edit its job file, and submit it again", j.ID)
	case j.Stop || j.Status == cluster.JobStatusDead:
		return cluster.Errorf(cluster.CodeConflict, "job %q has ended: continue it with `rxvision job retry`", j.ID)
	case c.StopGroup != "" && j.Group(c.StopGroup) == nil:
		return cluster.Errorf(cluster.CodeNotFound,
			"job %q has no group %.100q: see `rxvision job status`", j.ID, c.StopGroup)
	case c.Priority < 0 || c.Priority > cluster.MaxPriority:
		return cluster.Errorf(cluster.CodeInvalid, "invalid priority %d: use 1 to %d", c.Priority, cluster.MaxPriority)
	case c.Priority > n.MaxPriority() && !mayExceed:
		return cluster.Errorf(cluster.CodeInvalid,
			"the priority is %d, but namespace %q allows at most %d (%s): lower it, or ask an operator",
			c.Priority, n.Name, n.MaxPriority(), cluster.MetaMaxPriority)
	}
	return nil
}

func (t *tx) checkTimeLimit(c *AdjustJob, n *cluster.Namespace, j *cluster.Job) *cluster.Error {
	if c.TimeLimit == 0 {
		return nil
	}
	if c.TimeLimit < 0 || c.TimeLimit > cluster.MaxRunLimit {
		return cluster.Errorf(cluster.CodeInvalid,
			"invalid time limit %s: use a positive duration of at most %s", c.TimeLimit, cluster.MaxRunLimit)
	}
	if problem := n.RunTimeProblem(c.TimeLimit); problem != "" && !c.ByOperator {
		return cluster.Errorf(cluster.CodeInvalid, "the time limit %s", problem)
	}

	// A user who means "two more hours" must not end the run by mistake.
	for _, a := range t.AllocsOf(j) {
		g := j.Group(a.TaskGroup)
		if g == nil || a.Terminal() {
			continue
		}
		started := g.RunStartedAt(a.Unpacked().TaskStates)
		elapsed := time.Duration(t.stamp.Time - int64(started))
		if started != 0 && elapsed >= c.TimeLimit {
			return cluster.Errorf(cluster.CodeInvalid,
				"the time limit is %s, but job %q has already run for %s: name the total time, counted from its start",
				c.TimeLimit, j.ID, elapsed.Round(time.Second))
		}
	}
	return nil
}

// editInPlace calls edit on copies of a job's current version and of the versions that still run. It stores the changed
// ones under their old numbers, and sends them to their nodes. The edit must not be one that needs a restart.
func (t *tx) editInPlace(j *cluster.Job, edit func(*cluster.Job)) {
	running := map[uint64][]*cluster.Allocation{}
	for _, a := range t.AllocsOf(j) {
		if !a.Terminal() {
			running[a.JobVersion] = append(running[a.JobVersion], a)
		}
	}

	for _, v := range t.JobVersions(nil, j.Key()) {
		if v.Version != j.Version && running[v.Version] == nil {
			continue
		}
		edited := cluster.Clone(v)
		edit(edited)
		if !cluster.SpecEqual(edited, v) {
			t.putVersion(edited)
			t.resend(running[v.Version]...)
		}
	}
}

// updateRunLimits applies a namespace's changed limits to its stored batch jobs. A job that runs keeps its time limit,
// because a new one could end it without a warning.
func (t *tx) updateRunLimits(old, n *cluster.Namespace) {
	timeChanged := n.MaxRunTime() != old.MaxRunTime() || n.DefaultRunTime() != old.DefaultRunTime()
	changed := timeChanged || n.MaxGPUIdle() != old.MaxGPUIdle()
	if t.stamp.Rules < sixthRules || !changed {
		return
	}

	for _, j := range t.Jobs(nil, n.Name, "") {
		if !j.Finite() {
			continue
		}
		runs := slices.ContainsFunc(t.AllocsOf(j), (*cluster.Allocation).Occupies)
		t.editInPlace(j, func(v *cluster.Job) {
			for _, g := range v.TaskGroups {
				n.LimitGPUIdle(g)
				if timeChanged && !runs {
					n.LimitRunTime(g)
				}
			}
		})
	}
}
