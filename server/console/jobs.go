package console

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/history"
)

// Values of JobRow.State.
const (
	jobRunning   = "running"
	jobStarting  = "starting"
	jobWaiting   = "waiting"   // some allocations cannot be placed
	jobFailing   = "failing"   // some allocations have failed and have no replacement yet
	jobScheduled = "scheduled" // only its children run
	jobComplete  = "complete"
	jobFailed    = "failed"
	jobStopping  = "stopping"
	jobStopped   = "stopped"
)

// JobRow summarizes a job.
type JobRow struct {
	Namespace, ID, Type, State string
	Submitter                  string
	Priority                   int
	Version                    uint64
	Desired, Running, Queued   int // allocations
	Submitted                  cluster.Time

	text    string
	job     *cluster.Job
	summary *cluster.JobSummary
}

func (j *JobRow) keys() (text, status string) { return j.text, j.State }

func jobRow(snap *state.Snapshot, j *cluster.Job) JobRow {
	row := JobRow{
		Namespace: j.Namespace, ID: j.ID, Type: j.Type, Priority: j.Priority, Version: j.Version,
		Submitted: cluster.Time(j.SubmitTime), Submitter: j.Submitter,
		text: strings.ToLower(j.ID + "@" + j.Namespace + " " + j.Type + " " + j.Submitter),
		job:  j, summary: snap.Summary(nil, j.Key()),
	}
	var groups map[string]cluster.TaskGroupSummary
	if row.summary != nil {
		groups = row.summary.Summary
	}
	failed := false
	for _, g := range j.TaskGroups {
		s := groups[g.Name]
		present := s.Running + s.Starting + s.Queued
		if j.Finite() {
			present += s.Complete
		}
		desired := g.Count
		if j.PerNode() {
			desired = max(present, min(1, s.Failed))
		}
		row.Desired += desired
		row.Running += s.Running
		row.Queued += s.Queued
		failed = failed || present < desired && s.Failed+s.Lost > 0 // these two counts include replaced allocations
	}

	dead := j.Status == cluster.JobStatusDead
	switch {
	case j.Status == cluster.JobStatusStopping:
		row.State = jobStopping
	case j.Stop:
		row.State = jobStopped
	case j.ParentID == "" && (j.Periodic != nil || j.Parameterized()):
		row.State = jobScheduled
	case j.Type == cluster.JobTypeService && row.Desired == 0: // it may be dead, but can be scaled up again
		row.State = jobRunning
	case dead && failed:
		row.State = jobFailed
	case dead:
		row.State = jobComplete
	case row.Queued > 0:
		row.State = jobWaiting
	case failed:
		row.State = jobFailing
	case row.Running > 0 || row.Desired == 0:
		row.State = jobRunning
	default:
		row.State = jobStarting
	}
	return row
}

type jobIndex struct {
	rows       []*JobRow // most recently submitted first
	byKey      []*JobRow // by namespace and ID
	namespaces map[string]*namespaceJobs
}

// namespaceJobs summarizes the jobs of a namespace.
type namespaceJobs struct {
	states            map[string]int
	queue             Queue
	problems, changes []Note
	rollouts          []Note // these need read-job, the others list-jobs
}

func newerJob(a, b *JobRow) int {
	return cmp.Or(cmp.Compare(b.Submitted, a.Submitted), cmp.Compare(b.job.CreateIndex, a.job.CreateIndex),
		cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.ID, b.ID))
}

// updateRows sets the rows of x. It reuses each previous row whose job and summary are still the same records.
func (x *jobIndex) updateRows(snap *state.Snapshot, previous *jobIndex) {
	jobs := snap.JobsWithStopping(cluster.AllNamespaces)
	summaries := snap.Summaries(nil)
	old := previous.byKey
	outdated := map[*JobRow]bool{}
	var fresh []*JobRow
	x.byKey = make([]*JobRow, len(jobs))
	for i, j := range jobs {
		var summary *cluster.JobSummary // a purged job has none
		if len(summaries) > 0 && summaries[0].JobID == j.ID && summaries[0].Namespace == j.Namespace {
			summary, summaries = summaries[0], summaries[1:]
		}
		for ; len(old) > 0 && x.byKey[i] == nil; old = old[1:] {
			row := old[0]
			if row.job == j && row.summary == summary {
				x.byKey[i] = row
				continue
			}
			if cmp.Or(cmp.Compare(row.Namespace, j.Namespace), cmp.Compare(row.ID, j.ID)) > 0 {
				break
			}
			outdated[row] = true
		}
		if x.byKey[i] == nil {
			x.byKey[i] = new(jobRow(snap, j))
			fresh = append(fresh, x.byKey[i])
		}
	}
	for _, row := range old {
		outdated[row] = true
	}

	slices.SortFunc(fresh, newerJob)
	x.rows = make([]*JobRow, 0, len(jobs))
	for _, row := range previous.rows {
		for ; len(fresh) > 0 && newerJob(fresh[0], row) < 0; fresh = fresh[1:] {
			x.rows = append(x.rows, fresh[0])
		}
		if !outdated[row] {
			x.rows = append(x.rows, row)
		}
	}
	x.rows = append(x.rows, fresh...)
}

func indexJobs(snap *state.Snapshot, previous *jobIndex) *jobIndex {
	x := &jobIndex{namespaces: map[string]*namespaceJobs{}}
	x.updateRows(snap, cmp.Or(previous, new(jobIndex)))
	for _, j := range x.rows {
		n := x.namespaces[j.Namespace]
		if n == nil {
			n = &namespaceJobs{states: map[string]int{}, queue: Queue{Namespace: j.Namespace}}
			x.namespaces[j.Namespace] = n
		}
		n.add(j)
	}
	for _, d := range snap.ActiveDeployments(nil) {
		if n := x.namespaces[d.Namespace]; n != nil && len(n.rollouts) < maxNotes {
			n.rollouts = append(n.rollouts, rolloutProblems(d)...)
		}
	}
	return x
}

// Jobs returns a page of the jobs that the caller may list, most recently submitted first.
func (v *Views) Jobs(ctx context.Context, caller *acl.ACL, f Filter) (Page[JobRow], error) {
	x, err := v.jobs.get(ctx, v.seen)
	if err != nil {
		return Page[JobRow]{}, err
	}
	visible := inNamespaces(caller, acl.ListJobs)
	return paginate(x.rows, f, func(j *JobRow) bool { return visible(j.Namespace) }), nil
}

// maxEvents limits the events on the page of a job or node.
const maxEvents = 100

// Job is the page of a job.
type Job struct {
	JobRow
	NodePool    string
	Command     string // of a batch job, for display
	GPUs        float64
	KeepsFiles  bool
	Groups      []Group
	Allocs      []Alloc // a page of them: unfinished ones first, and then the newest
	TotalAllocs int
	Events      []Event  // of Allocs, newest first
	Rollout     *Rollout // the latest
	May         []acl.Capability
	Expires     cluster.Time // 0 unless only the history has the job
}

// Group is a task group.
type Group struct {
	Name   string
	Count  int
	Models []string // that its tasks serve, or run over a batch
	Batch  bool     // a task runs its model over many inputs
}

// Alloc is an allocation on a job's timeline.
type Alloc struct {
	ID, Name, NodeID, NodeName, Status string
	Version                            uint64 // of the job
	Tasks                              []string
	Canary, Preempted                  bool
	Created, Started, Ended            cluster.Time // the last two are 0 until then
	Checkpoints                        []Checkpoint
	Progress                           *cluster.Progress
}

// Checkpoint is a checkpoint that an allocation wrote.
type Checkpoint struct {
	Step int64
	Time cluster.Time
}

// Event is something that happened to a task or a node.
type Event struct {
	Time               cluster.Time
	Source, Type, Text string
	Failed             bool
}

// JobPage returns the page of a job, with the allocations that f selects. The caller must have read-job.
func JobPage(snap *state.Snapshot, caller *acl.ACL, j *cluster.Job, f Filter) *Job {
	out := &Job{
		JobRow: jobRow(snap, j), NodePool: j.NodePool,
		May: held(caller, j.Namespace, "", acl.SubmitJob, acl.ScaleJob, acl.ReadLogs, acl.ReadFS, acl.AllocExec),
	}
	for _, g := range j.TaskGroups {
		group := Group{Name: g.Name, Count: g.Count}
		for _, t := range g.Tasks {
			if t.Model != nil {
				group.Models = append(group.Models, t.Model.Name)
			}
			group.Batch = group.Batch || t.RunsBatch()
		}
		out.Groups = append(out.Groups, group)
	}
	if d := snap.LatestDeployment(nil, j.Key()); d != nil && d.JobCreateIndex == j.CreateIndex {
		out.Rollout = rollout(d)
	}

	allocs := slices.DeleteFunc(snap.AllocsByJob(nil, j.Key()), func(a *cluster.Allocation) bool {
		return a.CreateIndex < j.CreateIndex // it belongs to a purged job with the same ID
	})
	out.describeRun(j)
	out.addAllocs(snap, allocs, f)
	return out
}

// StoredJobPage is like JobPage, for a job that only the history has. Such a job offers no actions.
func StoredJobPage(snap *state.Snapshot, caller *acl.ACL, run *history.Run, f Filter) *Job {
	out := &Job{
		JobRow: jobRow(snap, run.Job), NodePool: run.Job.NodePool, Expires: run.Expires,
		May: held(caller, run.Namespace, "", acl.ReadLogs, acl.ReadFS),
	}
	out.State = run.Result
	if run.Result == apitype.ResultSucceeded {
		out.State = jobComplete
	}
	out.describeRun(run.Job)
	out.addAllocs(snap, run.Allocs, f)
	return out
}

func (j *Job) describeRun(job *cluster.Job) {
	const maxCommand = 4096 // bytes
	j.Command = errtext.ClipTo(history.Command(job), maxCommand)
	j.GPUs = history.GPUs(job)
	j.KeepsFiles = slices.ContainsFunc(job.TaskGroups, func(g *cluster.TaskGroup) bool {
		return g.CheckpointTask() != nil
	})
}

// addAllocs adds the allocations that f selects, and their events. It sorts allocs.
func (j *Job) addAllocs(snap *state.Snapshot, allocs []*cluster.Allocation, f Filter) {
	slices.SortFunc(allocs, func(a, b *cluster.Allocation) int {
		return cmp.Or(rank(a.ClientTerminal())-rank(b.ClientTerminal()), cmp.Compare(b.CreateIndex, a.CreateIndex),
			cmp.Compare(cluster.IndexOf(a.Name), cluster.IndexOf(b.Name)), cmp.Compare(a.ID, b.ID))
	})
	j.TotalAllocs = len(allocs)
	for _, a := range head(allocs[min(len(allocs), f.Offset):], f.Limit) {
		a = a.Unpacked()
		j.Allocs = append(j.Allocs, timelineAlloc(snap, a))
		for _, task := range slices.Sorted(maps.Keys(a.TaskStates)) {
			for _, e := range a.TaskStates[task].Events {
				j.Events = append(j.Events, Event{
					Time: cluster.Time(e.Time), Source: a.ID[:min(len(a.ID), 8)] + " " + task, Type: e.Type,
					Text: cmp.Or(e.DisplayMessage, e.Message), Failed: e.FailsTask || e.ExitCode != 0,
				})
			}
		}
	}
	j.Events = newestEvents(j.Events)
}

func rank(last bool) int {
	if last {
		return 1
	}
	return 0
}

func newestEvents(all []Event) []Event {
	slices.Reverse(all)
	slices.SortStableFunc(all, func(a, b Event) int { return cmp.Compare(b.Time, a.Time) })
	return head(all, maxEvents)
}

// timelineAlloc describes an unpacked allocation. It does not say who preempted it, which may be another tenant.
func timelineAlloc(snap *state.Snapshot, a *cluster.Allocation) Alloc {
	out := Alloc{
		ID: a.ID, Name: a.Name, NodeID: a.NodeID, NodeName: a.NodeName, Status: a.ClientStatus, Version: a.JobVersion,
		Tasks: slices.Sorted(maps.Keys(a.TaskStates)), Canary: a.Canary(), Created: cluster.Time(a.CreateTime),
		Preempted: a.PreemptedByAllocation != "" || a.DesiredStatus == cluster.AllocDesiredEvict, Progress: a.Progress,
	}
	for _, t := range a.TaskStates {
		if t.StartedAt != 0 && (out.Started == 0 || t.StartedAt < out.Started) {
			out.Started = t.StartedAt
		}
		out.Ended = max(out.Ended, t.FinishedAt)
	}
	out.Ended = cmp.Or(out.Ended, cluster.Time(a.ModifyTime))
	if !a.ClientTerminal() {
		out.Ended = 0
	}

	add := func(step int64, at cluster.Time) {
		if !slices.ContainsFunc(out.Checkpoints, func(c Checkpoint) bool { return c.Step == step }) {
			out.Checkpoints = append(out.Checkpoints, Checkpoint{step, at})
		}
	}
	for _, index := range []int{cluster.IndexOf(a.Name), 0} { // the members of a gang share index 0
		key := cluster.CheckpointKey{Namespace: a.Namespace, JobID: a.JobID, Group: a.TaskGroup, Index: index}
		if set := snap.CheckpointSet(key); set != nil {
			for _, c := range set.Stored {
				if c.Attempt == a.CreateIndex && c.Kind != cluster.KindFailed && (index == cluster.IndexOf(a.Name) || c.Ranks > 1) {
					add(c.Step, c.Written)
				}
			}
		}
	}
	for _, c := range a.Checkpoints {
		if c.Time >= out.Created { // an older one is the checkpoint that the task resumed from
			add(c.Step, c.Time)
		}
	}
	return out
}

// Rollout is a deployment.
type Rollout struct {
	ID, Namespace, JobID, Status, Description string
	Groups                                    []RolloutGroup
	Promotable                                bool // it has canaries that are not promoted yet
}

// RolloutGroup is a task group's progress in a deployment.
type RolloutGroup struct {
	Name             string
	Desired, Healthy int
	Analysis         *cluster.CanaryAnalysisState
}

func rollout(d *cluster.Deployment) *Rollout {
	out := &Rollout{ID: d.ID, Namespace: d.Namespace, JobID: d.JobID, Status: d.Status, Description: d.StatusDescription}
	for _, name := range slices.Sorted(maps.Keys(d.TaskGroups)) {
		g := d.TaskGroups[name]
		out.Groups = append(out.Groups, RolloutGroup{name, g.DesiredTotal, g.HealthyAllocs, g.Trial})
		out.Promotable = out.Promotable || d.Active() && g.Unpromoted()
	}
	return out
}
