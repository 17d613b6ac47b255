package state

import (
	"fmt"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/internal/sorted"
)

// TableRetiredArtifacts holds the files of deleted model versions that the stores may still have.
const TableRetiredArtifacts = "retired_artifacts"

var retiredArtifactTable = &Table{
	Name: TableRetiredArtifacts, Record: 209, New: func() any { return new(cluster.RetiredArtifact) },
	key: func(v any) string { return v.(*cluster.RetiredArtifact).Digest },
}

// DeleteModel deletes one version of a model, or the model with its versions, aliases and history. It is rejected with
// CodeConflict if anything else uses one of these versions. Their files become cluster.RetiredArtifact records.
type DeleteModel struct {
	Stamp
	Model   string
	Version uint64 // 0: the whole model
}

// ExpireModelVersions deletes the versions that Snapshot.ExpiredVersions returns.
type ExpireModelVersions struct {
	Stamp
	Model     string
	Retention *cluster.ModelRetention // replaces the model's retention first; nil: unchanged
}

// ForgetArtifacts deletes the records of retired artifacts whose files are gone. It skips any that were retired again.
type ForgetArtifacts struct {
	Stamp
	Artifacts []*cluster.RetiredArtifact
}

func (*DeleteModel) kind() Kind         { return KindDeleteModel }
func (*ExpireModelVersions) kind() Kind { return KindExpireModelVersions }
func (*ForgetArtifacts) kind() Kind     { return KindForgetArtifacts }

// RetiredArtifacts returns the files that only deleted versions refer to, sorted by digest.
func (s *Snapshot) RetiredArtifacts(ws WatchSet) []*cluster.RetiredArtifact {
	return list[cluster.RetiredArtifact](s.txn, ws, TableRetiredArtifacts, "id_prefix", "")
}

// RetiredArtifact returns a retired artifact by its digest.
func (s *Snapshot) RetiredArtifact(ws WatchSet, digest string) *cluster.RetiredArtifact {
	return first[cluster.RetiredArtifact](s.txn, ws, TableRetiredArtifacts, "id", digest)
}

// AllModelVersions returns the versions of all models, sorted by model and version.
func (s *Snapshot) AllModelVersions(ws WatchSet) []*cluster.ModelVersion {
	return list[cluster.ModelVersion](s.txn, ws, TableModelVersions, "id_prefix", "")
}

// modelUsers describes, by version, one job or ensemble that needs the version.
func (s *Snapshot) modelUsers(m *cluster.Model) map[uint64]string {
	users := map[uint64]string{}
	for _, v := range s.AllModelVersions(nil) {
		for _, step := range v.Steps() {
			if step.Name == m.Name {
				users[step.Version] = "an ensemble has it as a step"
				if s.Model(nil, v.Model).Namespace == m.Namespace {
					users[step.Version] = fmt.Sprintf("it is a step of ensemble %s:%d", v.Model, v.Version)
				}
			}
		}
	}
	for _, move := range s.AliasMoves(nil, m.Name) {
		for _, r := range move.Rollouts {
			if r.Status == cluster.MoveRunning {
				users[r.From] = fmt.Sprintf("the running rollout of alias %q returns to it if it fails", move.Alias)
				users[move.Fallback] = users[r.From]
			}
		}
	}
	for _, j := range list[cluster.Job](s.txn, nil, TableJobVersions, "id_prefix", "") {
		for _, r := range j.Models() {
			if r.Name != m.Name {
				continue
			}
			if use := s.modelUse(j); use != "" {
				users[r.Version] = describeJob(j, m) + use
			}
		}
	}
	return users
}

// modelUse returns the end of a sentence that explains why a job version needs its models, or "" if it does not.
func (s *Snapshot) modelUse(v *cluster.Job) string {
	j := s.Job(nil, v.Key())
	finished := j != nil && j.Status == cluster.JobStatusDead && j.Type != cluster.JobTypeService
	active := j != nil && !j.Stop && !finished && j.CreateIndex == v.CreateIndex
	runs := func(a *cluster.Allocation) bool { return a.JobVersion == v.Version && !a.ClientTerminal() }
	newerStable := func(o *cluster.Job) bool { return o.Stable && o.Version > v.Version }

	switch {
	case active && j.Version == v.Version:
		return " serves it"
	case slices.ContainsFunc(s.AllocsByJob(nil, v.Key()), runs):
		return " still has a replica of it"
	case active && v.VersionTag != nil:
		return " has a tagged version with it"
	case active && v.Stable && !slices.ContainsFunc(s.JobVersions(nil, v.Key()), newerStable):
		return " has it in its last stable version"
	}
	return ""
}

// ExpiredVersions returns the versions of a model that its retention does not keep at the given time, in unix
// nanoseconds. It omits those that are in use, have an alias, or that a rollback of an alias would return to.
func (s *Snapshot) ExpiredVersions(m *cluster.Model, now int64) []*cluster.ModelVersion {
	versions := s.ModelVersions(nil, m.Name)
	if m.Retention == nil || len(versions) <= m.Retention.Versions {
		return nil
	}
	users := s.modelUsers(m)
	for alias, version := range m.Aliases { // order does not matter
		users[version] = alias
		users[s.rollbackTarget(m, alias)] = alias
	}
	return slices.DeleteFunc(versions[m.Retention.Versions:], func(v *cluster.ModelVersion) bool {
		return users[v.Version] != "" || time.Duration(now-v.CreateTime) < m.Retention.Age
	})
}

func (t *tx) expireModelVersions(c *ExpireModelVersions) *cluster.Error {
	m := t.Model(nil, c.Model)
	if m == nil {
		return cluster.Errorf(cluster.CodeNotFound, "model %q is not registered", c.Model)
	}
	if r := c.Retention; r != nil {
		if r.Versions < 0 || r.Age < 0 {
			return cluster.Errorf(cluster.CodeInvalid,
				"invalid retention of %d versions and %s: neither may be negative", r.Versions, r.Age)
		}
		n := *m
		n.ModifyIndex = t.index
		n.Retention = nil
		if r.Versions > 0 || r.Age > 0 {
			n.Retention = &cluster.ModelRetention{Versions: max(r.Versions, 1), Age: r.Age}
		}
		m = &n
		t.put(TableModels, m)
	}
	t.deleteModelVersions(m, t.ExpiredVersions(m, t.stamp.Time))
	return nil
}

func (t *tx) deleteModel(c *DeleteModel) *cluster.Error {
	m := t.Model(nil, c.Model)
	if m == nil {
		return cluster.Errorf(cluster.CodeNotFound, "model %q is not registered", c.Model)
	}
	if c.Version == 0 && len(m.Requirements) > 0 { // or whoever may push could start again without it
		return cluster.Errorf(cluster.CodeInvalid, "alias %q of model %q requires an evaluation: first remove that, "+
			"with `rxvision model require %[2]s %[1]s --remove`", sorted.Keys(m.Requirements)[0], m.Name)
	}
	versions := t.ModelVersions(nil, m.Name)
	users := t.modelUsers(m)
	if c.Version != 0 {
		v := t.ModelVersion(nil, m.Name, c.Version)
		switch {
		case v == nil:
			return errNoVersion(cluster.CodeNotFound, m.Name, c.Version, m.LastNumber(), m.LatestVersion)
		case len(versions) == 1:
			return cluster.Errorf(cluster.CodeInvalid,
				"version %d is the only version of model %q: delete the model instead", v.Version, m.Name)
		}
		versions = []*cluster.ModelVersion{v}
		for _, alias := range sorted.Keys(m.Aliases) {
			users[m.Aliases[alias]] = fmt.Sprintf("alias %q points at it", alias)
		}
	}

	for _, v := range versions {
		if why := users[v.Version]; why != "" {
			return cluster.Errorf(cluster.CodeConflict, "version %d of model %q is in use: %s", v.Version, m.Name, why)
		}
	}
	t.deleteModelVersions(m, versions)
	return nil
}

// deleteModelVersions deletes versions of a model and retires their files. The model goes with its last version.
func (t *tx) deleteModelVersions(m *cluster.Model, versions []*cluster.ModelVersion) {
	if len(versions) == 0 {
		return
	}
	for _, v := range versions {
		t.delete(TableModelVersions, v)
	}
	held := map[string]bool{}
	for _, v := range t.AllModelVersions(nil) {
		for _, digest := range v.Digests() {
			held[digest] = true
		}
	}
	for _, v := range versions {
		for _, digest := range v.Digests() {
			if !held[digest] {
				t.put(TableRetiredArtifacts,
					&cluster.RetiredArtifact{Digest: digest, Model: v.Model, Version: v.Version, Time: t.stamp.Time})
			}
		}
	}

	left := t.ModelVersions(nil, m.Name)
	if len(left) == 0 {
		for _, move := range t.AliasMoves(nil, m.Name) {
			t.delete(TableAliasMoves, move)
		}
		if l := t.ModelLink(nil, m.Name); l != nil { // it would bring the model back
			t.delete(TableModelLinks, l)
		}
		t.delete(TableModels, m)
		return
	}
	n := *m
	n.ModifyIndex = t.index
	n.LatestVersion = left[0].Version
	n.HighestDeleted = max(m.HighestDeleted, versions[0].Version)
	t.put(TableModels, &n)
}

func (t *tx) forgetArtifacts(c *ForgetArtifacts) {
	for _, gone := range c.Artifacts {
		if a := t.RetiredArtifact(nil, gone.Digest); a != nil && a.Time == gone.Time {
			t.delete(TableRetiredArtifacts, a)
		}
	}
}
