package state

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/internal/sorted"
)

func samePeriodic(p *cluster.PeriodicConfig, o *cluster.PeriodicConfig) bool {
	if p == nil || o == nil {
		return p == o
	}
	return p == o || string(cluster.Marshal(p)) == string(cluster.Marshal(o))
}

func addChildren(c *cluster.ChildrenSummary, status string, n int64) {
	switch status {
	case cluster.JobStatusPending:
		c.Pending += n
	case cluster.JobStatusRunning:
		c.Running += n
	case cluster.JobStatusDead:
		c.Dead += n
	}
}

// parentKey returns the key of a child's parent.
func parentKey(j *cluster.Job) cluster.JobKey {
	return cluster.JobKey{Namespace: j.Namespace, ID: j.ParentID}
}

// DispatchJob creates a child of a parameterized job, and an evaluation for the child. The child's ID is
// PARENT/dispatch-SECONDS-XXXXXXXX. If an existing child was dispatched with the same idempotency token, that child is
// returned and nothing is created.
type DispatchJob struct {
	Stamp
	Namespace, JobID string
	Payload          []byte
	Meta             map[string]string // merged into the job's meta; the parameterized block must allow the keys
	IDPrefix         string            // optional; inserted after "dispatch-" in the child's ID
	Priority         int               // 0: the job's priority
	IdempotencyToken string
	EvalID           string
	Submitter        string `json:",omitempty"` // of the child
}

// LaunchJob creates a child of a periodic job, and an evaluation for the child. The child's ID is
// PARENT/periodic-SECONDS.
//
// The At field is the scheduled time in Unix nanoseconds. At most one child is launched per scheduled time. With
// PeriodicConfig.ProhibitOverlap, the launch is skipped while a child is unfinished. If At is zero, the launch is
// manual: it ignores running children and does not affect the schedule. A scheduled launch that the namespace no longer
// allows is skipped, and the job's StatusDescription has the reason.
type LaunchJob struct {
	Stamp
	Namespace, JobID string
	At               int64
	EvalID           string
}

func (*DispatchJob) kind() Kind { return KindDispatchJob }
func (*LaunchJob) kind() Kind   { return KindLaunchJob }

// LaunchingJobs returns the jobs with an active schedule, sorted by namespace and ID.
func (s *Snapshot) LaunchingJobs(ws WatchSet) []*cluster.Job {
	return list[cluster.Job](s.txn, ws, TableJobs, "launches_prefix", "")
}

// Launch returns a periodic job's launch record, or nil for other jobs.
func (s *Snapshot) Launch(ws WatchSet, k cluster.JobKey) *cluster.PeriodicLaunch {
	return first[cluster.PeriodicLaunch](s.txn, ws, TablePeriodicLaunches, "id", k.Namespace, k.ID)
}

// Children returns the jobs that were dispatched or launched from a job, sorted by ID.
func (s *Snapshot) Children(ws WatchSet, k cluster.JobKey) (children []*cluster.Job) {
	for _, j := range s.Jobs(ws, k.Namespace, k.ID+"/") {
		if j.ParentID == k.ID {
			children = append(children, j)
		}
	}
	return children
}

// errRegistrationDisabled is returned while RejectJobRegistration is set.
var errRegistrationDisabled = cluster.Errorf(cluster.CodeForbidden,
	"Job registration, dispatch, and scale are disabled by the scheduler configuration")

func (t *tx) dispatchJob(c *DispatchJob) (Result, *cluster.Error) {
	if t.SchedulerConfig(nil).RejectJobRegistration {
		return Result{}, errRegistrationDisabled
	}
	parent := t.Job(nil, cluster.JobKey{Namespace: c.Namespace, ID: c.JobID})
	switch {
	case parent == nil:
		return Result{}, cluster.Errorf(cluster.CodeNotFound, "parameterized job %q not found", c.JobID)
	case !parent.Parameterized():
		return Result{}, cluster.Errorf(cluster.CodeInvalid, "job %q is not a parameterized job", c.JobID)
	case parent.Stop:
		return Result{}, cluster.Errorf(cluster.CodeInvalid, "job %q is stopped", c.JobID)
	}
	if problems := c.problems(parent); problems != nil {
		return Result{}, cluster.Errorf(cluster.CodeInvalid, "%s", strings.Join(problems, "\n"))
	}
	if c.IdempotencyToken != "" {
		if j := first[cluster.Job](t.txn, nil, TableJobs, "token", c.Namespace, c.JobID, c.IdempotencyToken); j != nil {
			return Result{JobID: j.ID, JobModifyIndex: j.JobModifyIndex, Version: j.Version}, nil
		}
	}
	child := *parent
	child.Dispatched = true
	child.Submitter = sinceFifth(t, c.Submitter)
	child.Payload = c.Payload
	child.DispatchIdempotencyToken = c.IdempotencyToken
	if c.Priority != 0 {
		child.Priority = c.Priority
		child.PriorityGranted = parent.PriorityGranted && c.Priority == parent.Priority
	}
	if len(c.Meta) > 0 {
		child.Meta = make(map[string]string, len(parent.Meta)+len(c.Meta))
		maps.Copy(child.Meta, parent.Meta)
		maps.Copy(child.Meta, c.Meta)
	}
	prefix := ""
	if c.IDPrefix != "" {
		prefix = c.IDPrefix + "-"
	}
	if rejected := t.checkChild(&child); rejected != nil {
		return Result{}, rejected
	}
	// Retry until the ID is unused. At 4,000 dispatches per second, the 8-digit suffixes collide about every ten
	// minutes.
	for child.ID == parent.ID || t.Job(nil, child.Key()) != nil {
		child.ID = fmt.Sprintf("%s/dispatch-%s%d-%s", parent.ID, prefix, t.stamp.Time/int64(time.Second), t.newID()[:8])
	}
	return t.spawn(parent, &child, cluster.TriggerJobRegister, c.EvalID), nil
}

// problems validates the dispatch against job j and returns all errors.
func (c *DispatchJob) problems(j *cluster.Job) (problems []string) {
	report := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	p := j.ParameterizedJob
	switch {
	case len(c.Payload) > cluster.MaxPayload:
		report("Payload exceeds maximum size; %d > %d bytes", len(c.Payload), cluster.MaxPayload)
	case len(c.Payload) == 0 && p.Payload == cluster.PayloadRequired:
		report("Dispatch did not provide the payload that job %q requires", j.ID)
	case len(c.Payload) > 0 && p.Payload == cluster.PayloadForbidden:
		report("Dispatch provided a payload, which job %q forbids", j.ID)
	}
	var missing, unknown []string
	for _, key := range p.MetaRequired {
		if _, ok := c.Meta[key]; !ok {
			missing = append(missing, key)
		}
	}
	for _, key := range sorted.Keys(c.Meta) {
		if !slices.Contains(p.MetaRequired, key) && !slices.Contains(p.MetaOptional, key) {
			unknown = append(unknown, key)
		}
	}
	if missing != nil {
		report("Dispatch did not provide required meta keys: %v", missing)
	}
	if unknown != nil {
		report("Dispatch provided meta keys that job %q does not allow: %v", j.ID, unknown)
	}
	if c.Priority < 0 || c.Priority > 100 {
		report("Dispatch priority is %d; it must be between 1 and 100, or 0 to use the job's priority", c.Priority)
	}
	forbidden := func(r rune) bool { return unicode.IsSpace(r) || unicode.IsControl(r) || r == '/' }
	if len(c.IDPrefix) > cluster.MaxIDPrefix || strings.ContainsFunc(c.IDPrefix, forbidden) {
		report("Dispatch ID prefix %.40q must have at most %d bytes, and no space, slash or control character",
			c.IDPrefix, cluster.MaxIDPrefix)
	}
	if len(c.IdempotencyToken) > cluster.MaxIdempotencyToken {
		report("Dispatch idempotency token has %d bytes; at most %d are allowed",
			len(c.IdempotencyToken), cluster.MaxIdempotencyToken)
	}
	return problems
}

func (t *tx) launchJob(c *LaunchJob) (Result, *cluster.Error) {
	key := cluster.JobKey{Namespace: c.Namespace, ID: c.JobID}
	parent := t.Job(nil, key)
	switch {
	case parent == nil:
		return Result{}, cluster.Errorf(cluster.CodeNotFound, "periodic job %q not found", c.JobID)
	case parent.Periodic == nil:
		return Result{}, cluster.Errorf(cluster.CodeInvalid, "job %q is not a periodic job", c.JobID)
	case parent.Parameterized():
		return Result{}, cluster.Errorf(cluster.CodeInvalid,
			"job %q is parameterized: only its dispatched children can be launched",
			c.JobID)
	case parent.Stop:
		return Result{}, cluster.Errorf(cluster.CodeInvalid, "job %q is stopped", c.JobID)
	case !parent.Periodic.Enabled:
		return Result{}, cluster.Errorf(cluster.CodeInvalid, "periodic job %q is not enabled", c.JobID)
	}
	at := c.At
	if at == 0 {
		at = t.stamp.Time
	} else {
		last := *t.Launch(nil, key)
		if at <= last.Launch {
			return Result{}, nil // another leader already handled this launch time
		}
		last.Launch = at
		last.ModifyIndex = t.index
		t.put(TablePeriodicLaunches, &last)
		if n := t.Summary(nil, key).Children; parent.Periodic.ProhibitOverlap && n.Pending+n.Running > 0 {
			return Result{}, nil
		}
	}
	if c.At == 0 || t.stamp.Rules >= thirdRules {
		switch rejected := t.checkChild(parent); {
		case rejected == nil:
			t.describeJob(parent, "")
		case c.At == 0:
			return Result{}, rejected
		default: // a rejection would undo the launch record, and the leader would try again at once
			t.describeJob(parent, "the last launch was skipped: "+rejected.Text)
			return Result{Skipped: rejected.Text}, nil
		}
	}
	child := *parent
	child.Periodic = nil
	child.DispatchIdempotencyToken = ""
	child.ID = fmt.Sprintf("%s/periodic-%d", parent.ID, at/int64(time.Second))
	if same := t.Job(nil, child.Key()); same != nil { // already launched in this second, manually or on schedule
		t.evalJob(same, cluster.TriggerPeriodicJob, c.EvalID, 0)
		return Result{JobID: same.ID, EvalID: c.EvalID, JobModifyIndex: same.JobModifyIndex, Version: same.Version}, nil
	}
	return t.spawn(parent, &child, cluster.TriggerPeriodicJob, c.EvalID), nil
}

// describeJob sets a job's StatusDescription.
func (t *tx) describeJob(j *cluster.Job, text string) {
	if j.StatusDescription != text && t.stamp.Rules >= thirdRules {
		described := *j
		described.StatusDescription = text
		t.putVersion(&described)
	}
}

// spawn stores a child job, which is a modified copy of its parent, and creates the child's evaluation.
func (t *tx) spawn(parent, child *cluster.Job, trigger, evalID string) Result {
	child.ParentID = parent.ID
	child.Name = child.ID
	child.StatusDescription = ""
	child = t.putJob(child, nil)
	res := Result{JobID: child.ID, JobModifyIndex: child.JobModifyIndex, Version: child.Version}
	if !child.Spawns() {
		t.evalJob(child, trigger, evalID, 0)
		res.EvalID = evalID
	}
	return res
}

// checkKind rejects an update that changes whether a job is periodic, is parameterized, or runs on every node. Such a
// change would orphan the job's running allocations. An update that changes ParentID is also rejected.
func checkKind(j, old *cluster.Job) *cluster.Error {
	kind := ""
	switch {
	case old == nil:
	case old.ParentID != j.ParentID:
		return cluster.Errorf(cluster.CodeInvalid,
			"job %q is a child of job %q and cannot be registered on its own: update the parent instead", j.ID, old.ParentID)
	case (old.Periodic == nil) != (j.Periodic == nil):
		kind = "periodic"
	case old.Parameterized() != j.Parameterized():
		kind = "parameterized"
	case old.Type != j.Type && old.PerNode():
		kind = old.Type
	case old.Type != j.Type && j.PerNode():
		kind = j.Type
	}
	if kind == "" {
		return nil
	}
	return cluster.Errorf(cluster.CodeInvalid,
		"job %q cannot be changed into or from a %s job: purge it first (rxvision job stop --purge %s)",
		j.ID, kind, cluster.Printable(j.ID))
}

// trackLaunches starts a periodic job's schedule at the current time if the schedule is new, changed or resumed.
// Launches that would have been due before now are therefore skipped.
func (t *tx) trackLaunches(j, old *cluster.Job) {
	if j.Periodic == nil {
		return
	}
	if old != nil && old.Launches() && samePeriodic(old.Periodic, j.Periodic) {
		return
	}
	l := &cluster.PeriodicLaunch{
		Namespace: j.Namespace, ID: j.ID, Launch: t.stamp.Time, CreateIndex: t.index, ModifyIndex: t.index,
	}
	if before := t.Launch(nil, j.Key()); before != nil {
		l.CreateIndex = before.CreateIndex
	}
	t.put(TablePeriodicLaunches, l)
}

// countChild updates the counts in a parent's summary when child j changes status. For a new child, from is "".
func (t *tx) countChild(j *cluster.Job, from, to string) {
	if j.ParentID == "" || from == to {
		return
	}
	s := t.Summary(nil, parentKey(j))
	if s == nil || s.Children == nil {
		return // the parent was purged
	}
	n := *s
	c := *s.Children
	addChildren(&c, from, -1)
	addChildren(&c, to, 1)
	n.Children = &c
	n.ModifyIndex = t.index
	t.put(TableSummaries, &n)
}

// childrenOf counts the existing children of a newly registered job. There can be some if an earlier job with the same
// ID was purged and left its children behind.
func (t *tx) childrenOf(j *cluster.Job) *cluster.ChildrenSummary {
	if !j.Spawns() {
		return nil
	}
	c := new(cluster.ChildrenSummary)
	for _, child := range t.Children(nil, j.Key()) {
		addChildren(c, child.Status, 1)
	}
	return c
}

// ParallelChildren returns the parent's limit on concurrent children, and how many of its children are running. A limit
// of 0 means that the given job need not wait, for example because it is not a child or is already running. If the
// parent was purged, the limit comes from the meta that the child inherited at dispatch.
func (s *Snapshot) ParallelChildren(child *cluster.Job) (limit, running int) {
	if child.ParentID == "" || !child.Dispatched {
		return 0, 0
	}
	parent := s.Job(nil, parentKey(child))
	if parent == nil {
		parent = child
	} else if !parent.Spawns() {
		return 0, 0
	}
	n, err := strconv.Atoi(parent.Meta[cluster.MetaMaxParallel])
	if err != nil || n <= 0 {
		return 0, 0
	}
	if now := s.Job(nil, child.Key()); now != nil && now.Status == cluster.JobStatusRunning {
		return 0, 0
	}
	q := newQuery(TableJobs, "runs", []string{child.Namespace, child.ParentID})
	return n, s.txn.rows[q.table.number].Count(q.Index, q.Value)
}

// tryStart reports whether a plan may place allocations for j. It returns false if j would exceed its parent's limit on
// concurrent children. Job statuses are not updated until all of the command's plans are applied, so tryStart keeps its
// own count of the children that the command has started.
func (t *tx) tryStart(j *cluster.Job) bool {
	limit, running := t.ParallelChildren(j)
	if limit == 0 || t.started[j.Key()] > 0 {
		return true
	}
	if running+t.started[parentKey(j)] >= limit {
		return false
	}
	if t.started == nil {
		t.started = map[cluster.JobKey]int{}
	}
	t.started[j.Key()]++
	t.started[parentKey(j)]++
	return true
}
