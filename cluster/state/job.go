package state

import (
	"bytes"
	"cmp"
	"maps"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// RegisterJob atomically creates a job version and its evaluation. Periodic and parameterized jobs get no evaluation.
// If the specification has not changed, the job keeps its Version and JobModifyIndex. Each onnx task is pinned to a
// specific model version, and the job is rejected if a model is unknown.
type RegisterJob struct {
	Stamp
	Job            *cluster.Job
	Submission     *cluster.JobSubmission
	EnforceIndex   bool
	JobModifyIndex uint64 // checked if EnforceIndex is set; 0: the job must not exist
	PreserveCounts bool
	EvalID         string
	EvalPriority   int // 0: the job's priority

	// Ensembles lists the model versions that are defined inside the job. If the job is accepted, they are recorded in
	// the order listed. They have no version numbers until then, so tasks refer to them by DigestRef.
	Ensembles []*cluster.ModelVersion `json:",omitempty"`

	// PreserveResources keeps the resources of the tasks that the job already has, except for their ports.
	PreserveResources bool `json:",omitempty"`

	// KeepModels keeps the model versions that Job is pinned to, as a revert must. It still follows its aliases.
	KeepModels bool `json:",omitempty"`
}

// DeregisterJob stops a job by creating a version with Stop set. With Purge, it deletes the job.
type DeregisterJob struct {
	Stamp
	Namespace, JobID string
	Purge            bool
	EvalID           string
	EvalPriority     int
	NoShutdownDelay  bool
}

// TagVersion adds or removes a job version tag (Nomad: job tag). Tagged versions are retained.
type TagVersion struct {
	Stamp
	Namespace, JobID string
	Name             string
	Description      string
	Version          *uint64 // nil: the current one
	Unset            bool
}

// SetJobStability marks a job version stable or not.
type SetJobStability struct {
	Stamp
	Namespace, JobID string
	Version          uint64
	Stable           bool
}

func (*RegisterJob) kind() Kind     { return KindRegisterJob }
func (*DeregisterJob) kind() Kind   { return KindDeregisterJob }
func (*SetJobStability) kind() Kind { return KindSetJobStability }
func (*TagVersion) kind() Kind      { return KindTagVersion }

// Job returns the current version of a job.
func (s *Snapshot) Job(ws WatchSet, k cluster.JobKey) *cluster.Job {
	return first[cluster.Job](s.txn, ws, TableJobs, "id", k.Namespace, k.ID)
}

// Jobs returns the jobs in a namespace ("*" for all) whose ID starts with prefix, sorted by namespace and ID.
func (s *Snapshot) Jobs(ws WatchSet, namespace, prefix string) []*cluster.Job {
	if namespace != "*" {
		return list[cluster.Job](s.txn, ws, TableJobs, "id_prefix", namespace, prefix)
	}
	all := list[cluster.Job](s.txn, ws, TableJobs, "id_prefix", "")
	if prefix == "" {
		return all
	}
	var out []*cluster.Job
	for _, j := range all {
		if strings.HasPrefix(j.ID, prefix) {
			out = append(out, j)
		}
	}
	return out
}

// JobVersion returns one version of a job. Numbers can be reused after a purge, so use JobOf for an allocation.
func (s *Snapshot) JobVersion(ws WatchSet, k cluster.JobKey, version uint64) *cluster.Job {
	return first[cluster.Job](s.txn, ws, TableJobVersions, "id", k.Namespace, k.ID, seq(version))
}

// JobOf returns the job version that an allocation was placed for, or nil if it is gone. The version has the
// allocation's group. A later job with the same ID and version number is never returned.
func (s *Snapshot) JobOf(a *cluster.Allocation) *cluster.Job {
	j := s.JobVersion(nil, a.JobKey(), a.JobVersion)
	if j == nil || j.CreateIndex != a.JobCreateIndex || j.Group(a.TaskGroup) == nil {
		return nil
	}
	return j
}

// JobVersions returns the stored versions of a job, newest first.
func (s *Snapshot) JobVersions(ws WatchSet, k cluster.JobKey) []*cluster.Job {
	return reverse(list[cluster.Job](s.txn, ws, TableJobVersions, "id_prefix", k.Namespace, k.ID, ""))
}

// Submission returns the source of a job version.
func (s *Snapshot) Submission(ws WatchSet, k cluster.JobKey, version uint64) *cluster.JobSubmission {
	return first[cluster.JobSubmission](s.txn, ws, TableSubmissions, "id", k.Namespace, k.ID, seq(version))
}

// Summary returns a job's counts.
func (s *Snapshot) Summary(ws WatchSet, k cluster.JobKey) *cluster.JobSummary {
	return first[cluster.JobSummary](s.txn, ws, TableSummaries, "id", k.Namespace, k.ID)
}

// Summaries returns the counts of all jobs, sorted by namespace and ID.
func (s *Snapshot) Summaries(ws WatchSet) []*cluster.JobSummary {
	return list[cluster.JobSummary](s.txn, ws, TableSummaries, "id_prefix", "")
}

// MaxJobVersions limits the stored versions of a job. The newest stable version is kept regardless.
const MaxJobVersions = 6

func (t *tx) registerJob(c *RegisterJob) (Result, *cluster.Error) {
	if c.Job == nil || c.Job.ID == "" || len(c.Job.TaskGroups) == 0 {
		return Result{}, cluster.Errorf(cluster.CodeInvalid, "job registration requires a job with an ID and task groups")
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
		if v != nil {
			v.Submitter = j.Submitter
		}
		create := &CreateModelVersion{Version: v, Namespace: j.Namespace, Description: "of job " + cluster.Printable(j.ID)}
		if _, rejected := t.createModelVersion(create); rejected != nil {
			return Result{}, rejected
		}
	}
	pin := t.PinModels
	if c.KeepModels {
		pin = t.checkPins
	}
	if rejected := pin(j); rejected != nil {
		return Result{}, rejected
	}
	if rejected := t.CheckFeatures(j); rejected != nil {
		return Result{}, rejected
	}
	if t.stamp.Rules >= fifthRules && !c.KeepModels {
		if rejected := t.checkTrials(j); rejected != nil {
			return Result{}, rejected
		}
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
	if hasServices(j) {
		t.adoptNames()
	}
	before := t.Footprint(j.Namespace)
	j = t.putJob(j, old)
	if c.Submission != nil && c.Submission.Source != "" {
		s := c.Submission
		s.Namespace = j.Namespace
		s.JobID = j.ID
		s.Version = j.Version
		s.JobModifyIndex = j.JobModifyIndex
		t.put(TableSubmissions, s)
	}
	if rejected := cmp.Or(t.checkGrowth(before), t.claimJobNames(j)); rejected != nil {
		return Result{}, rejected
	}
	res := Result{JobModifyIndex: j.JobModifyIndex, Version: j.Version}
	if c.EvalID != "" && !j.Spawns() {
		t.evalJob(j, cluster.TriggerJobRegister, c.EvalID, c.EvalPriority)
		res.EvalID = c.EvalID
	}
	return res, nil
}

// preserveResources copies the resources of the tasks in old to those in j. Ports are not preserved, because the new
// version's services and driver options refer to them.
func preserveResources(j, old *cluster.Job) {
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
			kept := cluster.Clone(was.Resources)
			kept.Networks = task.Resources.Networks
			task.Resources = kept
		}
	}
}

// evalJob creates a pending evaluation. Priority 0 selects the job's priority. The priority is capped at the
// namespace's maximum.
func (t *tx) evalJob(j *cluster.Job, trigger, id string, priority int) {
	e := t.newEval(j, trigger, id)
	if priority != 0 {
		e.Priority = priority
	}
	if n := t.Namespace(nil, j.Namespace); n != nil {
		e.Priority = min(e.Priority, maxPriority(n, j))
	}
	t.putEvals([]*cluster.Evaluation{e})
}

func checkModifyIndex(c *RegisterJob, old *cluster.Job) *cluster.Error {
	if !c.EnforceIndex {
		return nil
	}
	const enforcing = "Enforcing job modify index %d: "
	switch {
	case c.JobModifyIndex == 0 && old != nil:
		return cluster.Errorf(cluster.CodeConflict, enforcing+"job already exists", c.JobModifyIndex)
	case c.JobModifyIndex != 0 && old == nil:
		return cluster.Errorf(cluster.CodeConflict, enforcing+"job does not exist", c.JobModifyIndex)
	case old != nil && old.JobModifyIndex != c.JobModifyIndex:
		return cluster.Errorf(cluster.CodeConflict, enforcing+"job exists with conflicting job modify index: %d",
			c.JobModifyIndex, old.JobModifyIndex)
	}
	return nil
}

// putJob stores j as the job's next version and returns the stored record. If j has the same specification as old, the
// version number stays the same.
func (t *tx) putJob(j, old *cluster.Job) *cluster.Job {
	keepsTrust := old == nil || t.stamp.Rules < fifthRules // the servers write only a job's first version
	if j.Trusted() && !keepsTrust {
		j = j.Untrusted()
	}

	j.CreateIndex = t.index
	j.ModifyIndex = t.index
	j.JobModifyIndex = t.index
	j.Version = 0
	j.SubmitTime = t.stamp.Time
	j.Submitter = sinceFifth(t, j.Submitter)
	j.Status = cluster.JobStatusPending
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
		j.Output = old.Output
		keepRequest(j, old)
		if cluster.SpecEqual(j, old) {
			j.Version = old.Version
			j.JobModifyIndex = old.JobModifyIndex
			j.Stable = old.Stable
			j.SubmitTime = old.SubmitTime
			j.Submitter = old.Submitter
			j.VersionTag = old.VersionTag
		}
	}
	t.storeJob(j)
	t.trimVersions(j.Key())
	t.ensureSummary(j)
	t.trackLaunches(j, old)
	t.abandonRollouts(old, j)
	if old == nil {
		t.countChild(j, "", j.Status)
	}
	t.dirty[j.Key()] = true
	return j
}

// storeJob writes the job's current version to both the jobs table and the versions table.
func (t *tx) storeJob(j *cluster.Job) {
	t.put(TableJobs, j)
	t.put(TableJobVersions, j)
}

func (t *tx) trimVersions(k cluster.JobKey) {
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
	key := cluster.JobKey{Namespace: c.Namespace, ID: c.JobID}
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
		t.stopPurged(key)
		t.purgeJob(old)
	} else {
		j = t.putJob(j, old)
	}
	res := Result{JobModifyIndex: j.JobModifyIndex, Version: j.Version}
	if c.EvalID != "" && !j.Spawns() {
		t.evalJob(j, cluster.TriggerJobDeregister, c.EvalID, c.EvalPriority)
		res.EvalID = c.EvalID
	}
	return res
}

func (t *tx) skipShutdownDelay(k cluster.JobKey) {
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
func (t *tx) purgeJob(j *cluster.Job) {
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
	t.abandonRollouts(j, nil)
	t.countChild(j, j.Status, cluster.JobStatusDead)
	t.delete(TableJobs, j)
	t.wakeDependents(k)
}

func (t *tx) setJobStability(c *SetJobStability) *cluster.Error {
	k := cluster.JobKey{Namespace: c.Namespace, ID: c.JobID}
	v := t.JobVersion(nil, k, c.Version)
	if v == nil {
		return cluster.Errorf(cluster.CodeNotFound,
			"job %q in namespace %q at version %d not found", c.JobID, c.Namespace, c.Version)
	}
	t.markStable(v, c.Stable)
	return nil
}

// markStable marks a job version as stable or unstable.
func (t *tx) markStable(v *cluster.Job, stable bool) {
	if v.Stable == stable {
		return
	}
	n := *v
	n.Stable = stable
	t.putVersion(&n)
}

// putVersion stores a changed job version. If it is the current version, the jobs table is updated too.
func (t *tx) putVersion(v *cluster.Job) {
	v.ModifyIndex = t.index
	t.put(TableJobVersions, v)
	if cur := t.Job(nil, v.Key()); cur != nil && cur.Version == v.Version && cur.CreateIndex == v.CreateIndex {
		t.put(TableJobs, v)
	}
}

// deriveJobStatuses recomputes the status of every job that the command touched. A job's status is derived from its
// allocations and evaluations.
func (t *tx) deriveJobStatuses() {
	var ended []cluster.JobKey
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
			if status == cluster.JobStatusDead {
				ended = append(ended, k)
			}
		}
	}
	for _, k := range ended { // after the loop, whose order must not matter
		t.wakeDependents(k)
	}
}

func (s *Snapshot) jobStatus(j *cluster.Job) string {
	switch {
	case (j.Spawns() || j.Type == cluster.JobTypeSystem) && j.Stop:
		return cluster.JobStatusDead
	case j.Spawns() || j.Type == cluster.JobTypeSystem:
		return cluster.JobStatusRunning
	}
	any := false
	live := ""
	each(s.txn, func(a *cluster.Allocation) bool {
		if a.JobCreateIndex == j.CreateIndex {
			any = true
			if !a.Terminal() {
				live = cluster.JobStatusRunning
			}
		}
		return live == ""
	}, TableAllocs, "job", j.Namespace, j.ID)
	if live != "" {
		return live
	}
	if len(s.OpenEvalsByJob(j.Key())) > 0 {
		return cluster.JobStatusPending
	}
	each(s.txn, func(*cluster.Evaluation) bool { any = true; return false }, TableEvals, "job", j.Namespace, j.ID)
	// A dead job stays dead even after its allocations and evaluations have been garbage collected.
	if any || j.Stop || j.Status == cluster.JobStatusDead {
		return cluster.JobStatusDead
	}
	return cluster.JobStatusPending
}

// ensureSummary ensures that the job has a summary with an entry for each group.
func (t *tx) ensureSummary(j *cluster.Job) {
	s := t.Summary(nil, j.Key())
	if s == nil || s.CreateIndex != j.CreateIndex {
		s = &cluster.JobSummary{JobID: j.ID, Namespace: j.Namespace, CreateIndex: j.CreateIndex, Children: t.childrenOf(j)}
	}
	n := copySummary(s)
	changed := s.ModifyIndex == 0
	for _, g := range j.TaskGroups {
		if _, ok := n.Summary[g.Name]; !ok {
			n.Summary[g.Name] = cluster.TaskGroupSummary{}
			changed = true
		}
	}
	if changed {
		n.ModifyIndex = t.index
		t.put(TableSummaries, n)
	}
}

func copySummary(s *cluster.JobSummary) *cluster.JobSummary {
	n := *s
	n.Summary = make(map[string]cluster.TaskGroupSummary, len(s.Summary)+1)
	for k, v := range s.Summary {
		n.Summary[k] = v
	}
	return &n
}

// count updates the counts in the job summary when an allocation's client status changes. For a new allocation, from is
// "".
func (t *tx) count(a *cluster.Allocation, from, to string) {
	s := t.Summary(nil, a.JobKey())
	if from == to || s == nil || s.CreateIndex != a.JobCreateIndex {
		return
	}
	n := copySummary(s)
	g := n.Summary[a.TaskGroup]
	addToSummary(&g, from, -1)
	addToSummary(&g, to, 1)
	if from == "" && g.Queued > 0 {
		g.Queued--
	}
	n.Summary[a.TaskGroup] = g
	n.ModifyIndex = t.index
	t.put(TableSummaries, n)
}

func addToSummary(g *cluster.TaskGroupSummary, clientStatus string, n int) {
	switch clientStatus {
	case cluster.AllocClientPending:
		g.Starting += n
	case cluster.AllocClientRunning:
		g.Running += n
	case cluster.AllocClientComplete:
		g.Complete += n
	case cluster.AllocClientFailed:
		g.Failed += n
	case cluster.AllocClientLost:
		g.Lost += n
	case cluster.AllocClientUnknown:
		g.Unknown += n
	}
}

func (t *tx) setQueued(k cluster.JobKey, queued map[string]int) {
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

// checkSize rejects a job that asks for too many allocations.
func checkSize(j *cluster.Job) *cluster.Error {
	for _, g := range j.TaskGroups {
		if g != nil && g.Count > cluster.MaxCountWithOwnVolumes && g.HasOwnVolumes() {
			return cluster.Errorf(cluster.CodeInvalid,
				"group %q would have a count of %d; with per_alloc or sticky volumes, the limit is %d",
				g.Name, g.Count, cluster.MaxCountWithOwnVolumes)
		}
	}
	size := j.Size()
	if size <= cluster.MaxJobAllocs {
		return nil
	}
	return cluster.Errorf(cluster.CodeInvalid,
		"job %q would ask for %d allocations in all its groups, canaries included; at most %d are allowed",
		j.ID, size, cluster.MaxJobAllocs)
}

// PerNodeJobs returns the active system and sysbatch jobs, sorted by namespace and ID.
func (s *Snapshot) PerNodeJobs(ws WatchSet) []*cluster.Job {
	return list[cluster.Job](s.txn, ws, TableJobs, "pernode_prefix", "")
}

// evalSystem is called when nodes join or become available. It evaluates each system job whose datacenters and node
// pool include one of the nodes.
//
// To keep evaluations from piling up, it reuses open ones where possible (see reuseEval). Even if ten thousand nodes
// join one by one, each job has only two pending evaluations.
func (t *tx) evalSystem(nodes []*cluster.Node) {
	if len(nodes) == 0 {
		return
	}
	var keys []cluster.JobKey
	for _, j := range t.PerNodeJobs(nil) {
		for _, n := range nodes {
			if n.Ready() && j.Covers(n) {
				if !t.reuseEval(j) {
					keys = append(keys, j.Key())
				}
				break
			}
		}
	}
	n := nodes[0]
	t.evalJobs(keys, cluster.TriggerNodeUpdate, func(e *cluster.Evaluation) {
		e.NodeID = n.ID
		e.NodeModifyIndex = t.index
	})
}

// reuseEval reports whether an open evaluation of the job will take this command's changes into account.
//
// Neither a blocked evaluation nor a single pending one is enough, because the scheduler may already be processing it
// with an older snapshot. If two are pending, reuseEval reuses the later one and advances its ModifyIndex.
func (t *tx) reuseEval(j *cluster.Job) bool {
	var first, last *cluster.Evaluation
	for _, e := range t.OpenEvalsByJob(j.Key()) {
		switch {
		case e.CreateIndex == t.index:
			return true
		case e.Status == cluster.EvalStatusBlocked && t.stamp.Rules < secondRules: // old logs must replay unchanged
			return true
		case !e.Coalescible() || e.Priority != j.Priority:
		case last == nil || e.CreateIndex >= last.CreateIndex:
			first = last
			last = e
		case first == nil || e.CreateIndex > first.CreateIndex:
			first = e
		}
	}
	if first == nil {
		return false
	}
	again := *last
	t.putEvals([]*cluster.Evaluation{&again})
	return true
}

// sameForPlacement reports whether a re-registered node is unchanged in every field that affects placement.
func sameForPlacement(old, n *cluster.Node) bool {
	plain := func(n *cluster.Node) []byte {
		c := *n
		c.Attributes = map[string]string{}
		maps.Copy(c.Attributes, n.Attributes)
		delete(c.Attributes, cluster.AttrCachedModels) // only a preference, which changes with every download
		c.Events = nil
		c.Status = ""
		c.StatusDescription = ""
		c.StatusUpdatedAt = 0
		c.Revision = 0
		c.CreateIndex = 0
		c.ModifyIndex = 0
		return cluster.Marshal(&c)
	}
	return bytes.Equal(plain(old), plain(n))
}

// JobVersionByTag returns the job version with the given tag, or nil.
func (s *Snapshot) JobVersionByTag(ws WatchSet, k cluster.JobKey, name string) *cluster.Job {
	for _, v := range s.JobVersions(ws, k) {
		if v.VersionTag != nil && v.VersionTag.Name == name {
			return v
		}
	}
	return nil
}

// tagVersion sets, replaces or removes a version's tag.
func (t *tx) tagVersion(c *TagVersion) *cluster.Error {
	k := cluster.JobKey{Namespace: c.Namespace, ID: c.JobID}
	current := t.Job(nil, k)
	if current == nil {
		return cluster.Errorf(cluster.CodeNotFound, "job %q not found", c.JobID)
	}
	tagged := t.JobVersionByTag(nil, k, c.Name)
	if c.Unset {
		if tagged == nil {
			return cluster.Errorf(cluster.CodeNotFound, "tag %q not found on job %q", c.Name, c.JobID)
		}
		n := *tagged
		n.VersionTag = nil
		t.putVersion(&n)
		return nil
	}
	version := current.Version
	if c.Version != nil {
		version = *c.Version
	}
	v := t.JobVersion(nil, k, version)
	switch {
	case c.Name == "" || len(c.Name) > cluster.MaxTagName || len(c.Description) > cluster.MaxTagDescription:
		return cluster.Errorf(cluster.CodeInvalid,
			"a tag needs a name of 1 to %d bytes and a description of at most %d bytes",
			cluster.MaxTagName, cluster.MaxTagDescription)
	case v == nil || v.CreateIndex != current.CreateIndex:
		return cluster.Errorf(cluster.CodeNotFound,
			"job %q in namespace %q at version %d not found", c.JobID, c.Namespace, version)
	case tagged != nil && tagged.Version != version:
		return cluster.Errorf(cluster.CodeConflict, "tag %q already exists on a different version of job %q: version %d",
			c.Name, c.JobID, tagged.Version)
	}
	tags := 0
	for _, other := range t.JobVersions(nil, k) {
		if other.VersionTag != nil && other.Version != version {
			tags++
		}
	}
	if tags >= cluster.MaxVersionTags {
		return cluster.Errorf(cluster.CodeConflict,
			"job %q has %d tagged versions, the maximum: unset a tag first", c.JobID, tags)
	}
	n := *v
	n.VersionTag = &cluster.JobVersionTag{Name: c.Name, Description: c.Description, TaggedTime: t.stamp.Time}
	before := t.Footprint(n.Namespace)
	t.putVersion(&n)
	return t.checkGrowth(before)
}
