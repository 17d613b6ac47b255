package state

import (
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// Tables of the bridge to MLflow.
const (
	TableModelLinks = "model_links"
	TableMLflowRuns = "mlflow_runs"
)

var modelLinkTable = &Table{
	Name: TableModelLinks, Record: 170, New: func() any { return new(cluster.ModelLink) },
	key: func(v any) string { return v.(*cluster.ModelLink).Model },
}

var mlflowRunTable = &Table{
	Name: TableMLflowRuns, Record: 171, New: func() any { return new(cluster.MLflowRun) },
	key: func(v any) string { r := v.(*cluster.MLflowRun); return r.Namespace + sep + r.JobID + sep + r.RunID },
}

// PutModelLink creates, changes or deletes a link. It is rejected with CodeConflict unless Link.ModifyIndex is that of
// the stored link, or 0 if there is none. The optional changes to the model are applied in the same entry, so a move in
// MLflow takes effect exactly once.
type PutModelLink struct {
	Stamp
	Link   *cluster.ModelLink
	Delete bool

	Import        *cluster.MLflowImport // added to the version ImportVersion
	ImportVersion uint64
	Move          *SetAlias // its Stamp is unused
}

// PutMLflowRun records a job's run, sets its status, or deletes the record. A new run is rejected with CodeConflict if
// the job already has an open one with the same key.
type PutMLflowRun struct {
	Stamp
	Run    *cluster.MLflowRun
	Delete bool
}

func (*PutModelLink) kind() Kind { return KindPutModelLink }
func (*PutMLflowRun) kind() Kind { return KindPutMLflowRun }

// ModelLink returns a model's link, or nil.
func (s *Snapshot) ModelLink(ws WatchSet, model string) *cluster.ModelLink {
	return first[cluster.ModelLink](s.txn, ws, TableModelLinks, "id", model)
}

// ModelLinks returns all links, sorted by model.
func (s *Snapshot) ModelLinks() []*cluster.ModelLink {
	return list[cluster.ModelLink](s.txn, nil, TableModelLinks, "id_prefix", "")
}

// MLflowRuns returns the runs whose final status MLflow does not have yet.
func (s *Snapshot) MLflowRuns() []*cluster.MLflowRun {
	return list[cluster.MLflowRun](s.txn, nil, TableMLflowRuns, "id_prefix", "")
}

// OpenMLflowRun returns the job's run that has the key and no status, or nil.
func (s *Snapshot) OpenMLflowRun(job cluster.JobKey, key string) *cluster.MLflowRun {
	for _, r := range list[cluster.MLflowRun](s.txn, nil, TableMLflowRuns, "id_prefix", job.Namespace, job.ID, "") {
		if r.Key == key && r.Status == "" {
			return r
		}
	}
	return nil
}

// CheckModelLink returns an error unless the link's namespace exists and owns the model, if that exists.
func (s *Snapshot) CheckModelLink(l *cluster.ModelLink) *cluster.Error {
	if s.Namespace(nil, l.Namespace) == nil {
		return cluster.Errorf(cluster.CodeInvalid, "nonexistent namespace %q", l.Namespace)
	}
	if m := s.Model(nil, l.Model); m != nil && m.Namespace != l.Namespace {
		return cluster.Errorf(cluster.CodeInvalid,
			"model %q does not belong to namespace %q: link it in the namespace that owns it", l.Model, l.Namespace)
	}
	return nil
}

func (t *tx) putModelLink(c *PutModelLink) *cluster.Error {
	if c.Link == nil {
		return cluster.Errorf(cluster.CodeInvalid, "link is missing")
	}
	l := *c.Link
	if err := cluster.ValidModelName(l.Model); err != nil {
		return cluster.Errorf(cluster.CodeInvalid, "%s", err)
	}
	old := t.ModelLink(nil, l.Model)
	if old == nil && (l.ModifyIndex != 0 || c.Delete) || old != nil && old.ModifyIndex != l.ModifyIndex {
		return cluster.Errorf(cluster.CodeConflict, "the link of model %q was changed meanwhile: try again", l.Model)
	}
	if c.Delete {
		t.delete(TableModelLinks, old)
		return nil
	}
	if old == nil || c.Import != nil || c.Move != nil {
		if rejected := t.CheckModelLink(&l); rejected != nil {
			return rejected
		}
	}

	before := t.Footprint(l.Namespace)
	l.CreateIndex = t.index
	if old != nil {
		l.CreateIndex = old.CreateIndex
	}
	l.ModifyIndex = t.index
	for name, alias := range l.Aliases { // order does not matter
		alias.Waiting = sinceFifth(t, alias.Waiting)
		l.Aliases[name] = alias
	}
	t.put(TableModelLinks, &l)
	if c.Import != nil {
		if rejected := t.addImport(l.Model, c.ImportVersion, c.Import); rejected != nil {
			return rejected
		}
	}
	if c.Move != nil {
		c.Move.Model = l.Model
		if _, rejected := t.setAlias(c.Move); rejected != nil {
			return rejected
		}
	}
	if old != nil { // a namespace at its limit must still learn why its moves are refused
		return nil
	}
	return t.checkGrowth(before)
}

// addImport adds an import to a version, and drops the oldest one if there are too many.
func (t *tx) addImport(model string, version uint64, imported *cluster.MLflowImport) *cluster.Error {
	old := t.ModelVersion(nil, model, version)
	if old == nil {
		return cluster.Errorf(cluster.CodeNotFound, "model %q has no version %d", model, version)
	}
	v := *old
	v.MLflow = append(slices.Clone(old.MLflow[max(0, len(old.MLflow)+1-cluster.MaxMLflowImports):]), imported)
	v.ModifyIndex = t.index
	t.put(TableModelVersions, &v)
	return nil
}

// unlinkModels deletes the links of a deleted namespace.
func (t *tx) unlinkModels(namespace string) {
	for _, l := range t.ModelLinks() {
		if l.Namespace == namespace {
			t.delete(TableModelLinks, l)
		}
	}
}

func (t *tx) putMLflowRun(c *PutMLflowRun) *cluster.Error {
	if c.Run == nil || c.Run.Namespace == "" || c.Run.JobID == "" || c.Run.RunID == "" {
		return cluster.Errorf(cluster.CodeInvalid, "a run needs a namespace, a job and an ID")
	}
	r := *c.Run
	old := first[cluster.MLflowRun](t.txn, nil, TableMLflowRuns, "id", r.Namespace, r.JobID, r.RunID)
	switch {
	case old == nil && (c.Delete || r.Status != ""):
		return cluster.Errorf(cluster.CodeNotFound, "job %q has no run %q", r.JobID, r.RunID)
	case c.Delete:
		t.delete(TableMLflowRuns, old)
		return nil
	case old == nil && t.OpenMLflowRun(cluster.JobKey{Namespace: r.Namespace, ID: r.JobID}, r.Key) != nil:
		return cluster.Errorf(cluster.CodeConflict, "job %q already has a run", r.JobID)
	case old == nil:
		r.CreateIndex = t.index
	case old.Status != "":
		return nil
	default:
		r.CreateIndex = old.CreateIndex
		r.EndTime = t.stamp.Time
	}
	r.ModifyIndex = t.index
	t.put(TableMLflowRuns, &r)
	return nil
}
