package cluster

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
	"unicode"
)

// errRegistrationDisabled is returned while RejectJobRegistration is set.
var errRegistrationDisabled = Errorf(CodeForbidden,
	"Job registration, dispatch, and scale are disabled by the scheduler configuration")

func (t *tx) dispatchJob(c *DispatchJob) (Result, *Error) {
	if t.SchedulerConfig(nil).RejectJobRegistration {
		return Result{}, errRegistrationDisabled
	}
	parent := t.Job(nil, JobKey{c.Namespace, c.JobID})
	switch {
	case parent == nil:
		return Result{}, Errorf(CodeNotFound, "parameterized job %q not found", c.JobID)
	case !parent.Parameterized():
		return Result{}, Errorf(CodeInvalid, "job %q is not a parameterized job", c.JobID)
	case parent.Stop:
		return Result{}, Errorf(CodeInvalid, "job %q is stopped", c.JobID)
	}
	if problems := c.problems(parent); problems != nil {
		return Result{}, Errorf(CodeInvalid, "%s", strings.Join(problems, "\n"))
	}
	if c.IdempotencyToken != "" {
		if j := first[Job](t.txn, nil, TableJobs, "token", c.Namespace, c.JobID, c.IdempotencyToken); j != nil {
			return Result{JobID: j.ID, JobModifyIndex: j.JobModifyIndex, Version: j.Version}, nil
		}
	}
	child := *parent
	child.Dispatched = true
	child.Payload = c.Payload
	child.DispatchIdempotencyToken = c.IdempotencyToken
	if c.Priority != 0 {
		child.Priority = c.Priority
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
	return t.spawn(parent, &child, TriggerJobRegister, c.EvalID), nil
}

// problems validates the dispatch against job j and returns all errors.
func (c *DispatchJob) problems(j *Job) (problems []string) {
	report := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	p := j.ParameterizedJob
	switch {
	case len(c.Payload) > MaxPayload:
		report("Payload exceeds maximum size; %d > %d bytes", len(c.Payload), MaxPayload)
	case len(c.Payload) == 0 && p.Payload == PayloadRequired:
		report("Dispatch did not provide the payload that job %q requires", j.ID)
	case len(c.Payload) > 0 && p.Payload == PayloadForbidden:
		report("Dispatch provided a payload, which job %q forbids", j.ID)
	}
	var missing, unknown []string
	for _, key := range p.MetaRequired {
		if _, ok := c.Meta[key]; !ok {
			missing = append(missing, key)
		}
	}
	for _, key := range sortedKeys(c.Meta) {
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
	if len(c.IDPrefix) > MaxIDPrefix || strings.ContainsFunc(c.IDPrefix, forbidden) {
		report("Dispatch ID prefix %.40q must have at most %d bytes, and no space, slash or control character",
			c.IDPrefix, MaxIDPrefix)
	}
	if len(c.IdempotencyToken) > MaxIdempotencyToken {
		report("Dispatch idempotency token has %d bytes; at most %d are allowed",
			len(c.IdempotencyToken), MaxIdempotencyToken)
	}
	return problems
}

func (t *tx) launchJob(c *LaunchJob) (Result, *Error) {
	key := JobKey{c.Namespace, c.JobID}
	parent := t.Job(nil, key)
	switch {
	case parent == nil:
		return Result{}, Errorf(CodeNotFound, "periodic job %q not found", c.JobID)
	case parent.Periodic == nil:
		return Result{}, Errorf(CodeInvalid, "job %q is not a periodic job", c.JobID)
	case parent.Parameterized():
		return Result{}, Errorf(CodeInvalid, "job %q is parameterized: only its dispatched children can be launched",
			c.JobID)
	case parent.Stop:
		return Result{}, Errorf(CodeInvalid, "job %q is stopped", c.JobID)
	case !parent.Periodic.Enabled:
		return Result{}, Errorf(CodeInvalid, "periodic job %q is not enabled", c.JobID)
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
	if c.At == 0 { // validate only manual launches; scheduled ones rely on the check at job registration
		if rejected := t.checkChild(parent); rejected != nil {
			return Result{}, rejected
		}
	}
	child := *parent
	child.Periodic = nil
	child.DispatchIdempotencyToken = ""
	child.ID = fmt.Sprintf("%s/periodic-%d", parent.ID, at/int64(time.Second))
	if same := t.Job(nil, child.Key()); same != nil { // already launched in this second, manually or on schedule
		t.evalJob(same, TriggerPeriodicJob, c.EvalID, 0)
		return Result{JobID: same.ID, EvalID: c.EvalID, JobModifyIndex: same.JobModifyIndex, Version: same.Version}, nil
	}
	return t.spawn(parent, &child, TriggerPeriodicJob, c.EvalID), nil
}

// spawn stores a child job, which is a modified copy of its parent, and creates the child's evaluation.
func (t *tx) spawn(parent, child *Job, trigger, evalID string) Result {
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
func checkKind(j, old *Job) *Error {
	kind := ""
	switch {
	case old == nil:
	case old.ParentID != j.ParentID:
		return Errorf(CodeInvalid,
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
	return Errorf(CodeInvalid,
		"job %q cannot be changed into or from a %s job: purge it first (nomad job stop -purge %s)",
		j.ID, kind, Printable(j.ID))
}

// trackLaunches starts a periodic job's schedule at the current time if the schedule is new, changed or resumed.
// Launches that would have been due before now are therefore skipped.
func (t *tx) trackLaunches(j, old *Job) {
	if j.Periodic == nil {
		return
	}
	if old != nil && old.Launches() && old.Periodic.equal(j.Periodic) {
		return
	}
	l := &PeriodicLaunch{
		Namespace: j.Namespace, ID: j.ID, Launch: t.stamp.Time, CreateIndex: t.index, ModifyIndex: t.index,
	}
	if before := t.Launch(nil, j.Key()); before != nil {
		l.CreateIndex = before.CreateIndex
	}
	t.put(TablePeriodicLaunches, l)
}

// countChild updates the counts in a parent's summary when child j changes status. For a new child, from is "".
func (t *tx) countChild(j *Job, from, to string) {
	if j.ParentID == "" || from == to {
		return
	}
	s := t.Summary(nil, j.parent())
	if s == nil || s.Children == nil {
		return // the parent was purged
	}
	n := *s
	c := *s.Children
	c.add(from, -1)
	c.add(to, 1)
	n.Children = &c
	n.ModifyIndex = t.index
	t.put(TableSummaries, &n)
}

// childrenOf counts the existing children of a newly registered job. There can be some if an earlier job with the same
// ID was purged and left its children behind.
func (t *tx) childrenOf(j *Job) *ChildrenSummary {
	if !j.Spawns() {
		return nil
	}
	c := new(ChildrenSummary)
	for _, child := range t.Children(nil, j.Key()) {
		c.add(child.Status, 1)
	}
	return c
}
