package state

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// CreateModelVersion adds the next version of a model, creating the model if needed. If the model already has a
// version with the same digest, that version is returned.
type CreateModelVersion struct {
	Stamp
	Version     *cluster.ModelVersion // Version 0: assign the next number
	Description string
	Namespace   string `json:",omitempty"` // owner, if the model is new
}

func (*CreateModelVersion) kind() Kind { return KindCreateModelVersion }

// SetModelNamespaces sets a model's owner and the other namespaces that may serve it. Replicas that lose access keep
// running but receive no more requests.
type SetModelNamespaces struct {
	Stamp
	Model     string
	Namespace string   // "": unchanged
	Allowed   []string // replaces the previous list
}

func (*SetModelNamespaces) kind() Kind { return KindSetModelNamespaces }

// servesModels reports whether any task of the job serves a model.
func servesModels(j *cluster.Job) bool {
	return slices.ContainsFunc(j.TaskGroups, func(g *cluster.TaskGroup) bool {
		return g != nil && slices.ContainsFunc(g.Tasks, func(t *cluster.Task) bool { return t != nil && t.Model != nil })
	})
}

// JobsServing returns the active jobs that serve models, even if they have no allocations.
func (s *Snapshot) JobsServing(ws WatchSet) []*cluster.Job {
	return list[cluster.Job](s.txn, ws, TableJobs, "serves_prefix")
}

// Model returns a model by name.
func (s *Snapshot) Model(ws WatchSet, name string) *cluster.Model {
	return first[cluster.Model](s.txn, ws, TableModels, "id", name)
}

// Models returns all models, sorted by name.
func (s *Snapshot) Models(ws WatchSet) []*cluster.Model {
	return list[cluster.Model](s.txn, ws, TableModels, "id_prefix", "")
}

// ModelVersion returns one version of a model.
func (s *Snapshot) ModelVersion(ws WatchSet, model string, version uint64) *cluster.ModelVersion {
	return first[cluster.ModelVersion](s.txn, ws, TableModelVersions, "id", model, seq(version))
}

// ModelVersions returns a model's versions, newest first.
func (s *Snapshot) ModelVersions(ws WatchSet, model string) []*cluster.ModelVersion {
	return reverse(list[cluster.ModelVersion](s.txn, ws, TableModelVersions, "id_prefix", model, ""))
}

var digestRe = regexp.MustCompile(`^sha256:[0-9a-f]{64}$`)

func (t *tx) createModelVersion(c *CreateModelVersion) (Result, *cluster.Error) {
	if c.Version == nil {
		return Result{}, cluster.Errorf(cluster.CodeInvalid, "model version is missing")
	}
	if err := cluster.ValidModelName(c.Version.Model); err != nil {
		return Result{}, cluster.Errorf(cluster.CodeInvalid, "%s", err)
	}
	if !digestRe.MatchString(c.Version.Digest) {
		return Result{}, cluster.Errorf(cluster.CodeInvalid,
			"invalid digest %q: want sha256: and 64 hex digits", c.Version.Digest)
	}
	for _, step := range c.Version.Steps() {
		if v := t.ModelVersion(nil, step.Name, step.Version); v == nil || v.Digest != step.Digest {
			return Result{}, cluster.Errorf(cluster.CodeUnknownModel,
				"model %q version %d, which model %q needs, is not registered with digest %s",
				step.Name, step.Version, c.Version.Model, step.Digest)
		}
	}
	m := t.Model(nil, c.Version.Model)
	if m == nil {
		m = &cluster.Model{Name: c.Version.Model, Description: c.Description, CreateTime: t.stamp.Time, CreateIndex: t.index}
		if c.Namespace != "" {
			if t.Namespace(nil, c.Namespace) == nil {
				return Result{}, cluster.Errorf(cluster.CodeInvalid,
					"nonexistent namespace %q: create it first with `rxvision team add %s`", c.Namespace, c.Namespace)
			}
			m.Namespace = c.Namespace
		}
	}
	if v := t.VersionByDigest(m.Name, c.Version.Digest); v != nil {
		return Result{Version: v.Version}, nil
	}
	v := cluster.Clone(c.Version)
	v.Evaluations = nil // a node reports most of a version, but only a job of ours can measure it
	if v.Origin != nil {
		if err := t.resolveOrigin(v.Origin); err != nil {
			return Result{}, err
		}
		t.describeRun(v.Origin)
	}
	n := *m
	n.LatestVersion = m.LastNumber() + 1
	n.ModifyIndex = t.index
	if c.Description != "" {
		n.Description = c.Description
	}
	v.Version = n.LatestVersion
	v.Submitter = sinceFifth(t, v.Submitter)
	v.CreateTime = t.stamp.Time
	v.CreateIndex = t.index
	v.ModifyIndex = t.index
	before := t.Footprint(n.Namespace)
	t.put(TableModels, &n)
	t.put(TableModelVersions, v)
	for _, digest := range v.Digests() {
		if a := t.RetiredArtifact(nil, digest); a != nil {
			t.delete(TableRetiredArtifacts, a)
		}
	}
	return Result{Version: v.Version}, cmp.Or(t.checkGrowth(before), t.checkModelLimit(n.Namespace))
}

func (t *tx) setModelNamespaces(c *SetModelNamespaces) *cluster.Error {
	old := t.Model(nil, c.Model)
	if old == nil {
		return cluster.Errorf(cluster.CodeNotFound, "model %q is not registered", c.Model)
	}
	if len(c.Allowed) > cluster.MaxTenantList {
		return cluster.Errorf(cluster.CodeInvalid, "model %q: %d allowed namespaces exceed the limit of %d",
			c.Model, len(c.Allowed), cluster.MaxTenantList)
	}
	m := *old
	m.ModifyIndex = t.index
	m.AllowedNamespaces = nil
	if c.Namespace != "" {
		m.Namespace = c.Namespace
	}
	if m.Namespace == "" {
		return cluster.Errorf(cluster.CodeInvalid,
			"model %q belongs to no namespace yet, so any namespace may serve it: specify an owner",
			c.Model)
	}
	for _, name := range append([]string{m.Namespace}, c.Allowed...) {
		switch {
		case name == cluster.AllNamespaces && name != m.Namespace:
		case t.Namespace(nil, name) == nil:
			return cluster.Errorf(cluster.CodeInvalid, "model %q: nonexistent namespace %q", c.Model, name)
		}
		if name != m.Namespace && !slices.Contains(m.AllowedNamespaces, name) {
			m.AllowedNamespaces = append(m.AllowedNamespaces, name)
		}
	}
	slices.Sort(m.AllowedNamespaces)
	before := t.Footprint(m.Namespace)
	t.put(TableModels, &m)
	if err := t.checkGrowth(before); err != nil || m.Namespace == old.Namespace {
		return err
	}
	return t.checkModelLimit(m.Namespace)
}

// unshareModels removes a deleted namespace from all model allow lists, so that a new namespace with the same name
// does not inherit access. It fails if the namespace still owns a model.
func (t *tx) unshareModels(namespace string) *cluster.Error {
	for _, m := range t.Models(nil) {
		if m.Namespace == namespace {
			return cluster.Errorf(cluster.CodeInvalid,
				"namespace %q owns model %q: transfer the model first with `rxvision model share %s --owner NAMESPACE`, "+
					"or delete it",
				namespace, m.Name, m.Name)
		}
		if slices.Contains(m.AllowedNamespaces, namespace) {
			n := *m
			n.ModifyIndex = t.index
			n.AllowedNamespaces = slices.DeleteFunc(slices.Clone(m.AllowedNamespaces), func(name string) bool {
				return name == namespace
			})
			t.put(TableModels, &n)
		}
	}
	return nil
}

// forbiddenModels returns a problem for each model that the job's namespace may not serve.
func (s *Snapshot) forbiddenModels(j *cluster.Job) (problems []string) {
	for _, g := range j.TaskGroups {
		for _, task := range g.Tasks {
			if task.Model == nil {
				continue
			}
			if m := s.Model(nil, task.Model.Name); m != nil && !m.Allows(j.Namespace) {
				problems = append(problems,
					fmt.Sprintf("%s: model %q belongs to namespace %q, "+
						"and jobs of namespace %q may not serve it: its owner can allow this with `rxvision model share %s %s`",
						modelField(g, task), m.Name, m.Namespace, j.Namespace, m.Name, j.Namespace))
			}
		}
	}
	return problems
}

// resolveOrigin verifies o against the state and fills in the missing fields. If o names an allocation, the job,
// version and evaluation are taken from that allocation. Otherwise the job's current version is used.
func (s *Snapshot) resolveOrigin(o *cluster.ModelOrigin) *cluster.Error {
	if o.Namespace == "" {
		o.Namespace = cluster.DefaultNamespace
	}
	if o.AllocID == "" {
		j := s.Job(nil, cluster.JobKey{Namespace: o.Namespace, ID: o.JobID})
		if j == nil {
			return cluster.Errorf(cluster.CodeNotFound,
				"the model's origin, job %q in namespace %q, is not known", o.JobID, o.Namespace)
		}
		o.JobVersion = j.Version
		o.EvalID = ""
		return nil
	}
	a := s.Alloc(nil, o.AllocID)
	switch {
	case a == nil:
		return cluster.Errorf(cluster.CodeNotFound, "the model's origin, allocation %q, is not known", o.AllocID)
	case o.JobID != "" && o.JobID != a.JobID || o.Namespace != a.Namespace:
		return cluster.Errorf(cluster.CodeInvalid,
			"the model's origin, allocation %s, belongs to job %q in namespace %q, not to %q in %q",
			a.ID, a.JobID, a.Namespace, o.JobID, o.Namespace)
	}
	*o = cluster.ModelOrigin{
		Namespace: a.Namespace, JobID: a.JobID, JobVersion: a.JobVersion, AllocID: a.ID, EvalID: a.EvalID,
	}
	return nil
}

// describeRun adds the commit and the data of a job to an origin that has been resolved. The job can be purged later.
func (t *tx) describeRun(o *cluster.ModelOrigin) {
	o.Commit, o.Data = "", nil
	j := t.Job(nil, cluster.JobKey{Namespace: o.Namespace, ID: o.JobID})
	if t.stamp.Rules < fifthRules || j == nil || j.Version != o.JobVersion || j.Output != nil {
		return
	}
	if len(j.TaskGroups) > 0 && j.TaskGroups[0].Workspace != nil { // the items of a sweep share their data
		o.Commit = j.Meta[cluster.CommitKey]
		o.Data = slices.Clone(j.TaskGroups[0].Workspace.Data)
	}
}

// CheckOrigin returns an error if o is not a valid origin. Call it before accepting the model's upload. The error
// reveals nothing about other namespaces than that of o.
func (s *Snapshot) CheckOrigin(o cluster.ModelOrigin) error {
	namespace := cmp.Or(o.Namespace, cluster.DefaultNamespace)
	if a := s.Alloc(nil, o.AllocID); o.AllocID != "" && (a == nil || a.Namespace != namespace) {
		return cluster.Errorf(cluster.CodeNotFound,
			"the model's origin, allocation %q, is not known in namespace %q", o.AllocID, namespace)
	}
	if err := s.resolveOrigin(&o); err != nil {
		return err
	}
	return nil
}

// Lineage identifies which of a job's versions, allocations and evaluations took part in producing a model version.
// These records are never garbage collected. A nil Lineage is empty.
type Lineage struct{ from []*cluster.ModelVersion }

// Alloc reports whether the allocation produced a model.
func (l *Lineage) Alloc(id string) bool {
	return l.any(func(o *cluster.ModelOrigin) bool { return o.AllocID == id })
}

// Eval reports whether the evaluation placed an allocation that produced a model.
func (l *Lineage) Eval(id string) bool {
	return l.any(func(o *cluster.ModelOrigin) bool { return o.EvalID == id })
}

// Version reports whether the job version produced a model.
func (l *Lineage) Version(version uint64) bool {
	return l.any(func(o *cluster.ModelOrigin) bool { return o.JobVersion == version })
}

func (l *Lineage) any(ok func(*cluster.ModelOrigin) bool) bool {
	if l == nil {
		return false
	}
	for _, v := range l.from {
		if ok(v.Origin) {
			return true
		}
	}
	return false
}

// Lineage returns a job's lineage, or nil if the job produced no model version.
func (s *Snapshot) Lineage(k cluster.JobKey) *Lineage {
	from := list[cluster.ModelVersion](s.txn, nil, TableModelVersions, "origin", k.Namespace, k.ID)
	if len(from) == 0 {
		return nil
	}
	return &Lineage{from: from}
}

// ResolveModel returns the model version that r refers to now. It is the only function that interprets a model
// reference. The error has CodeUnknownModel and is meant for the user.
func (s *Snapshot) ResolveModel(r *cluster.ModelRef) (*cluster.ModelVersion, error) {
	latest := s.latestVersion(r.Name)
	if latest == 0 {
		return nil, cluster.Errorf(cluster.CodeUnknownModel,
			"unknown model %q: push it first with `rxvision model push %s PATH`", r.Name, r.Name)
	}
	var version uint64
	switch {
	case byDigest(r):
		if v := s.VersionByDigest(r.Name, r.Digest); v != nil {
			return v, nil
		}
		return nil, cluster.Errorf(cluster.CodeUnknownModel, "model %q has no version with digest %s", r.Name, r.Digest)
	case r.Alias != "":
		if m := s.Model(nil, r.Name); m != nil {
			version = m.Aliases[r.Alias]
		}
		if version == 0 {
			return nil, cluster.Errorf(cluster.CodeUnknownModel, "model %q has no alias %q", r.Name, r.Alias)
		}
	case strings.Contains(r.Reference, ":"):
		version = r.Version
	default:
		version = latest
	}
	if v := s.ModelVersion(nil, r.Name, version); v != nil {
		return v, nil
	}
	for _, v := range s.pending {
		if v.Model == r.Name && v.Version == version {
			return v, nil
		}
	}
	return nil, errNoVersion(cluster.CodeUnknownModel, r.Name, version, s.lastNumber(r.Name), latest)
}

// errNoVersion returns the error for a missing version of a model that has used the numbers up to last.
func errNoVersion(code cluster.Code, model string, version, last, newest uint64) *cluster.Error {
	if version > 0 && version <= last {
		return cluster.Errorf(code, "version %d of model %q was deleted; the newest is %d", version, model, newest)
	}
	return cluster.Errorf(code, "model %q has no version %d; the newest is %d", model, version, newest)
}

// checkPins rejects a job that is pinned to a model version that has been deleted.
func (s *Snapshot) checkPins(j *cluster.Job) *cluster.Error {
	for _, r := range j.Models() {
		if v := s.ModelVersion(nil, r.Name, r.Version); v == nil || v.Digest != r.Digest {
			return cluster.Errorf(cluster.CodeUnknownModel, "version %d of model %q was deleted", r.Version, r.Name)
		}
	}
	return nil
}

// PinModels pins the model of each task in j to the version that ResolveModel returns. It modifies j, so j must not be
// shared. The error lists every reference that does not resolve.
func (s *Snapshot) PinModels(j *cluster.Job) *cluster.Error {
	var problems []string
	for _, g := range j.TaskGroups {
		for _, task := range g.Tasks {
			if task.Model == nil {
				continue
			}
			v, err := s.ResolveModel(task.Model)
			if err == nil {
				err = task.CheckLoadable(v)
			}
			if err != nil {
				problems = append(problems, fmt.Sprintf("%s: %v", modelField(g, task), err))
				continue
			}
			if byDigest(task.Model) {
				task.Model.Reference = fmt.Sprintf("%s:%d", v.Model, v.Version)
			}
			task.Pin(v)
		}
	}
	if problems != nil {
		return cluster.Errorf(cluster.CodeUnknownModel, "%s", strings.Join(problems, "\n"))
	}
	return nil
}

// modelField returns the place in a job file that names a task's model.
func modelField(g *cluster.TaskGroup, t *cluster.Task) string {
	if t.Server != nil {
		return fmt.Sprintf("group.%s.task.%s.meta.rx_model", g.Name, t.Name)
	}
	return fmt.Sprintf("group.%s.task.%s.config.model", g.Name, t.Name)
}

func byDigest(r *cluster.ModelRef) bool { return strings.Contains(r.Reference, "@sha256:") }

// WithPendingVersion returns a snapshot in which model references resolve as if v had just been recorded. The tables
// themselves are unchanged, so methods such as ModelVersions do not return v.
func (s *Snapshot) WithPendingVersion(v *cluster.ModelVersion) *Snapshot {
	if s.VersionByDigest(v.Model, v.Digest) != nil {
		return s
	}
	next := *v
	next.Version = s.lastNumber(v.Model) + 1
	with := *s
	with.pending = append(slices.Clip(s.pending), &next)
	return &with
}

// VersionByDigest returns the recorded or pending version of a model that has the digest, or nil.
func (s *Snapshot) VersionByDigest(model, digest string) *cluster.ModelVersion {
	for _, v := range slices.Concat(s.ModelVersions(nil, model), s.pending) {
		if v.Model == model && v.Digest == digest {
			return v
		}
	}
	return nil
}

// lastNumber returns the highest number that a recorded, pending or deleted version of a model has, or 0.
func (s *Snapshot) lastNumber(model string) uint64 {
	last := s.latestVersion(model)
	if m := s.Model(nil, model); m != nil {
		return max(last, m.LastNumber())
	}
	return last
}

// latestVersion returns the highest recorded or pending version of a model, or 0.
func (s *Snapshot) latestVersion(model string) uint64 {
	for _, v := range slices.Backward(s.pending) {
		if v.Model == model {
			return v.Version
		}
	}
	if m := s.Model(nil, model); m != nil {
		return m.LatestVersion
	}
	return 0
}
