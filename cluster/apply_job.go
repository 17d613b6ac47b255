package cluster

import (
	"bytes"
	"maps"
	"slices"

	"github.com/rxvision/rxvision/cluster/internal/engine/codec"
)

// MaxJobVersions limits the stored versions of a job. The newest stable version is kept regardless.
const MaxJobVersions = 6

// SpecEqual reports whether two jobs have the same specification. It ignores bookkeeping fields such as Status, Version
// and the log indexes. It does compare the pinned model versions and the Stop field.
func SpecEqual(a, b *Job) bool {
	return a == b || sameSpec(a, b) || bytes.Equal(specBytes(a), specBytes(b))
}

// sameSpec is the fast path of SpecEqual. It reports whether two jobs point to the same nested values, which is the
// case for shallow copies. A false result is inconclusive.
func sameSpec(a, b *Job) bool {
	return a.Region == b.Region &&
		a.Namespace == b.Namespace &&
		a.ID == b.ID &&
		a.Name == b.Name &&
		a.Type == b.Type &&
		a.Priority == b.Priority &&
		a.AllAtOnce == b.AllAtOnce &&
		a.NodePool == b.NodePool &&
		a.Stop == b.Stop &&
		len(a.TaskGroups) > 0 &&
		slices.Equal(a.TaskGroups, b.TaskGroups) &&
		slices.Equal(a.Datacenters, b.Datacenters) &&
		slices.Equal(a.Constraints, b.Constraints) &&
		maps.Equal(a.Meta, b.Meta) &&
		slices.Equal(a.Affinities, b.Affinities) &&
		slices.Equal(a.Spreads, b.Spreads) &&
		a.UI == b.UI &&
		a.Periodic == b.Periodic &&
		a.ParameterizedJob == b.ParameterizedJob &&
		a.ParentID == b.ParentID &&
		a.Dispatched == b.Dispatched &&
		a.DispatchIdempotencyToken == b.DispatchIdempotencyToken &&
		bytes.Equal(a.Payload, b.Payload)
}

func specBytes(j *Job) []byte {
	c := *j
	c.Status = ""
	c.StatusDescription = ""
	c.Stable = false
	c.Version = 0
	c.SubmitTime = 0
	c.CreateIndex = 0
	c.ModifyIndex = 0
	c.JobModifyIndex = 0
	c.VersionTag = nil
	return Marshal(&c)
}

func (t *tx) registerJob(c *RegisterJob) (Result, *Error) {
	if c.Job == nil || c.Job.ID == "" || len(c.Job.TaskGroups) == 0 {
		return Result{}, Errorf(CodeInvalid, "job registration requires a job with an ID and task groups")
	}
	if t.SchedulerConfig(nil).RejectJobRegistration {
		return Result{}, errRegistrationDisabled
	}
	if rejected := t.checkTenant(c.Job); rejected != nil {
		return Result{}, rejected
	}
	j := c.Job
	old := t.Job(nil, j.Key())
	if rejected := checkModifyIndex(c, old); rejected != nil {
		return Result{}, rejected
	}
	if rejected := checkKind(j, old); rejected != nil {
		return Result{}, rejected
	}
	for _, v := range c.Ensembles { // rolled back if the job is rejected below
		create := &CreateModelVersion{Version: v, Namespace: j.Namespace, Description: "of job " + Printable(j.ID)}
		if _, rejected := t.createModelVersion(create); rejected != nil {
			return Result{}, rejected
		}
	}
	if rejected := t.PinModels(j); rejected != nil {
		return Result{}, rejected
	}
	if c.PreserveCounts && old != nil {
		for _, g := range j.TaskGroups {
			if og := old.Group(g.Name); og != nil {
				g.Count = og.Count
			}
		}
	}
	if c.PreserveResources && old != nil {
		preserveResources(j, old)
	}
	if rejected := checkSize(j); rejected != nil {
		return Result{}, rejected
	}
	j = t.putJob(j, old)
	if c.Submission != nil && c.Submission.Source != "" {
		s := c.Submission
		s.Namespace = j.Namespace
		s.JobID = j.ID
		s.Version = j.Version
		s.JobModifyIndex = j.JobModifyIndex
		t.put(TableSubmissions, s)
	}
	res := Result{JobModifyIndex: j.JobModifyIndex, Version: j.Version}
	if c.EvalID != "" && !j.Spawns() {
		t.evalJob(j, TriggerJobRegister, c.EvalID, c.EvalPriority)
		res.EvalID = c.EvalID
	}
	return res, nil
}

// preserveResources copies the resources of the tasks in old to those in j. Ports are not preserved, because the new
// version's services and driver options refer to them.
func preserveResources(j, old *Job) {
	for _, g := range j.TaskGroups {
		oldGroup := old.Group(g.Name)
		if oldGroup == nil {
			continue
		}
		for _, task := range g.Tasks {
			was := oldGroup.Task(task.Name)
			if was == nil || was.Resources == nil || task.Resources == nil {
				continue
			}
			kept := Clone(was.Resources)
			kept.Networks = task.Resources.Networks
			task.Resources = kept
		}
	}
}

// evalJob creates a pending evaluation. Priority 0 selects the job's priority. The priority is capped at the
// namespace's maximum.
func (t *tx) evalJob(j *Job, trigger, id string, priority int) {
	e := t.newEval(j, trigger, id)
	if priority != 0 {
		e.Priority = priority
	}
	if n := t.Namespace(nil, j.Namespace); n != nil {
		e.Priority = min(e.Priority, n.MaxPriority())
	}
	t.putEvals([]*Evaluation{e})
}

func checkModifyIndex(c *RegisterJob, old *Job) *Error {
	if !c.EnforceIndex {
		return nil
	}
	const enforcing = "Enforcing job modify index %d: "
	switch {
	case c.JobModifyIndex == 0 && old != nil:
		return Errorf(CodeConflict, enforcing+"job already exists", c.JobModifyIndex)
	case c.JobModifyIndex != 0 && old == nil:
		return Errorf(CodeConflict, enforcing+"job does not exist", c.JobModifyIndex)
	case old != nil && old.JobModifyIndex != c.JobModifyIndex:
		return Errorf(CodeConflict, enforcing+"job exists with conflicting job modify index: %d",
			c.JobModifyIndex, old.JobModifyIndex)
	}
	return nil
}

// putJob stores j as the job's next version and returns the stored record. If j has the same specification as old, the
// version number stays the same.
func (t *tx) putJob(j, old *Job) *Job {
	j.CreateIndex = t.index
	j.ModifyIndex = t.index
	j.JobModifyIndex = t.index
	j.Version = 0
	j.SubmitTime = t.stamp.Time
	j.Status = JobStatusPending
	j.Stable = false
	j.VersionTag = nil
	if kept := t.JobVersions(nil, j.Key()); old == nil && len(kept) > 0 {
		// A purged job with the same ID still has stored versions. Continue its numbering to avoid overwriting them.
		j.Version = kept[0].Version + 1
	}
	if old != nil {
		j.CreateIndex = old.CreateIndex
		j.Version = old.Version + 1
		j.Status = old.Status
		if SpecEqual(j, old) {
			j.Version = old.Version
			j.JobModifyIndex = old.JobModifyIndex
			j.Stable = old.Stable
			j.SubmitTime = old.SubmitTime
			j.VersionTag = old.VersionTag
		}
	}
	t.storeJob(j)
	t.trimVersions(j.Key())
	t.ensureSummary(j)
	t.trackLaunches(j, old)
	if old == nil {
		t.countChild(j, "", j.Status)
	}
	t.dirty[j.Key()] = true
	return j
}

// storeJob writes the job's current version to both the jobs table and the versions table.
func (t *tx) storeJob(j *Job) {
	t.put(TableJobs, j)
	t.put(TableJobVersions, j)
}

func (t *tx) trimVersions(k JobKey) {
	versions := t.JobVersions(nil, k) // newest first
	if len(versions) <= MaxJobVersions {
		return
	}
	t.trimVolumeClaims(k, versions)
	used := map[uint64]bool{}
	for _, a := range t.AllocsByJob(nil, k) {
		if !a.ClientTerminal() {
			used[a.JobVersion] = true
		}
	}
	stable := false
	named := t.Lineage(k)
	for i, v := range versions {
		newestStable := v.Stable && !stable
		stable = stable || v.Stable
		referenced := used[v.Version] || named.Version(v.Version) || v.VersionTag != nil
		if i < MaxJobVersions || newestStable || referenced {
			continue
		}
		t.deleteVersion(v)
	}
}

func (t *tx) deregisterJob(c *DeregisterJob) Result {
	key := JobKey{c.Namespace, c.JobID}
	old := t.Job(nil, key)
	if old == nil {
		return Result{}
	}
	if c.NoShutdownDelay {
		t.skipShutdownDelay(key)
	}
	stopped := *old
	j := &stopped
	j.Stop = true
	if c.Purge {
		j.ModifyIndex = t.index
		j.JobModifyIndex = t.index
		t.purgeJob(old)
	} else {
		j = t.putJob(j, old)
	}
	res := Result{JobModifyIndex: j.JobModifyIndex, Version: j.Version}
	if c.EvalID != "" && !j.Spawns() {
		t.evalJob(j, TriggerJobDeregister, c.EvalID, c.EvalPriority)
		res.EvalID = c.EvalID
	}
	return res
}

func (t *tx) skipShutdownDelay(k JobKey) {
	yes := true
	for _, a := range t.AllocsByJob(nil, k) {
		if !a.Terminal() {
			a := *a
			a.DesiredTransition.NoShutdownDelay = &yes
			a.ModifyIndex = t.index
			t.put(TableAllocs, &a)
		}
	}
}

// purgeJob deletes a job. It keeps the job versions that unfinished allocations use, so that nodes and the API can
// still read those versions. Each is deleted later, along with its allocations.
func (t *tx) purgeJob(j *Job) {
	k := j.Key()
	used := map[uint64]bool{}
	for _, a := range t.AllocsByJob(nil, k) {
		if !a.ClientTerminal() {
			used[a.JobVersion] = true
		}
	}
	named := t.Lineage(k)
	for _, v := range t.JobVersions(nil, k) {
		if named.Version(v.Version) {
			continue
		}
		if s := t.Submission(nil, k, v.Version); s != nil {
			t.delete(TableSubmissions, s)
		}
		if !used[v.Version] {
			t.delete(TableJobVersions, v)
		}
	}
	if s := t.Summary(nil, k); s != nil {
		t.delete(TableSummaries, s)
	}
	if e := t.Scaling(nil, k); e != nil {
		t.delete(TableScalingEvents, e)
	}
	if l := t.Launch(nil, k); l != nil {
		t.delete(TablePeriodicLaunches, l)
	}
	t.trimVolumeClaims(k, nil)
	t.countChild(j, j.Status, JobStatusDead)
	t.delete(TableJobs, j)
}

func (t *tx) setJobStability(c *SetJobStability) *Error {
	k := JobKey{c.Namespace, c.JobID}
	v := t.JobVersion(nil, k, c.Version)
	if v == nil {
		return Errorf(CodeNotFound, "job %q in namespace %q at version %d not found", c.JobID, c.Namespace, c.Version)
	}
	t.markStable(v, c.Stable)
	return nil
}

// markStable marks a job version as stable or unstable.
func (t *tx) markStable(v *Job, stable bool) {
	if v.Stable == stable {
		return
	}
	n := *v
	n.Stable = stable
	t.putVersion(&n)
}

// putVersion stores a changed job version. If it is the current version, the jobs table is updated too.
func (t *tx) putVersion(v *Job) {
	v.ModifyIndex = t.index
	t.put(TableJobVersions, v)
	if cur := t.Job(nil, v.Key()); cur != nil && cur.Version == v.Version && cur.CreateIndex == v.CreateIndex {
		t.put(TableJobs, v)
	}
}

// deriveJobStatuses recomputes the status of every job that the command touched. A job's status is derived from its
// allocations and evaluations.
func (t *tx) deriveJobStatuses() {
	for k := range t.dirty { // order does not matter
		j := t.Job(nil, k)
		if j == nil {
			continue
		}
		if status := t.jobStatus(j); status != j.Status {
			n := *j
			n.Status = status
			n.ModifyIndex = t.index
			t.storeJob(&n)
			t.countChild(&n, j.Status, status)
		}
	}
}

func (s *Snapshot) jobStatus(j *Job) string {
	switch {
	case (j.Spawns() || j.Type == JobTypeSystem) && j.Stop:
		return JobStatusDead
	case j.Spawns() || j.Type == JobTypeSystem:
		return JobStatusRunning
	}
	any := false
	live := ""
	each(s.txn, func(a *Allocation) bool {
		if a.JobCreateIndex == j.CreateIndex {
			any = true
			if !a.Terminal() {
				live = JobStatusRunning
			}
		}
		return live == ""
	}, TableAllocs, "job", j.Namespace, j.ID)
	if live != "" {
		return live
	}
	if len(s.OpenEvalsByJob(j.Key())) > 0 {
		return JobStatusPending
	}
	each(s.txn, func(*Evaluation) bool { any = true; return false }, TableEvals, "job", j.Namespace, j.ID)
	// A dead job stays dead even after its allocations and evaluations have been garbage collected.
	if any || j.Stop || j.Status == JobStatusDead {
		return JobStatusDead
	}
	return JobStatusPending
}

// ensureSummary ensures that the job has a summary with an entry for each group.
func (t *tx) ensureSummary(j *Job) {
	s := t.Summary(nil, j.Key())
	if s == nil || s.CreateIndex != j.CreateIndex {
		s = &JobSummary{JobID: j.ID, Namespace: j.Namespace, CreateIndex: j.CreateIndex, Children: t.childrenOf(j)}
	}
	n := copySummary(s)
	changed := s.ModifyIndex == 0
	for _, g := range j.TaskGroups {
		if _, ok := n.Summary[g.Name]; !ok {
			n.Summary[g.Name] = TaskGroupSummary{}
			changed = true
		}
	}
	if changed {
		n.ModifyIndex = t.index
		t.put(TableSummaries, n)
	}
}

// share interns the summary's map, so that summaries with equal counts use the same map.
func (s *JobSummary) share(x *codec.Interner) {
	s.Summary = codec.Share(x, s.Summary, func(b []byte, m map[string]TaskGroupSummary) []byte {
		return codec.AppendMap(b, m, func(b []byte, g TaskGroupSummary) []byte { return appendTaskGroupSummary(b, &g) })
	})
}

func copySummary(s *JobSummary) *JobSummary {
	n := *s
	n.Summary = make(map[string]TaskGroupSummary, len(s.Summary)+1)
	for k, v := range s.Summary {
		n.Summary[k] = v
	}
	return &n
}

// count updates the counts in the job summary when an allocation's client status changes. For a new allocation, from is
// "".
func (t *tx) count(a *Allocation, from, to string) {
	s := t.Summary(nil, a.JobKey())
	if from == to || s == nil || s.CreateIndex != a.JobCreateIndex {
		return
	}
	n := copySummary(s)
	g := n.Summary[a.TaskGroup]
	g.add(from, -1)
	g.add(to, 1)
	if from == "" && g.Queued > 0 {
		g.Queued--
	}
	n.Summary[a.TaskGroup] = g
	n.ModifyIndex = t.index
	t.put(TableSummaries, n)
}

func (g *TaskGroupSummary) add(clientStatus string, n int) {
	switch clientStatus {
	case AllocClientPending:
		g.Starting += n
	case AllocClientRunning:
		g.Running += n
	case AllocClientComplete:
		g.Complete += n
	case AllocClientFailed:
		g.Failed += n
	case AllocClientLost:
		g.Lost += n
	case AllocClientUnknown:
		g.Unknown += n
	}
}

func (t *tx) setQueued(k JobKey, queued map[string]int) {
	s := t.Summary(nil, k)
	if s == nil {
		return
	}
	n := copySummary(s)
	changed := false
	for group, q := range queued {
		if g, ok := n.Summary[group]; ok && g.Queued != q {
			g.Queued = q
			changed = true
			n.Summary[group] = g
		}
	}
	if changed {
		n.ModifyIndex = t.index
		t.put(TableSummaries, n)
	}
}
