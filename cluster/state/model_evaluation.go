package state

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// StartModelEvaluation registers a new job, and records it as an evaluation of a model version. It is rejected with
// CodeConflict if the version is already being evaluated with the same data and settings.
type StartModelEvaluation struct {
	Stamp
	Model   string
	Version uint64
	Spec    cluster.EvaluationSpec
	Job     *cluster.Job
	EvalID  string // of the request to schedule the job

	// Predictor registers the job with the workers, if there are several. Both jobs thus get the same index.
	Predictor *RegisterJob `json:",omitempty"`
}

// FinishModelEvaluation ends a running evaluation. It fails the evaluation if its job is no longer as it was started.
type FinishModelEvaluation struct {
	Stamp
	Model   string
	Version uint64
	JobID   string
	Result  *cluster.EvaluationResult // nil if it has failed
	Problem string
}

// SetAliasRequirement sets or removes the requirement of an alias, which need not exist.
type SetAliasRequirement struct {
	Stamp
	Model, Alias string
	Requirement  *cluster.AliasRequirement // nil removes it
}

func (*StartModelEvaluation) kind() Kind  { return KindStartModelEvaluation }
func (*FinishModelEvaluation) kind() Kind { return KindFinishModelEvaluation }
func (*SetAliasRequirement) kind() Kind   { return KindSetAliasRequirement }

func (t *tx) findVersion(model string, version uint64) (*cluster.Model, *cluster.ModelVersion, *cluster.Error) {
	m, v := t.Model(nil, model), t.ModelVersion(nil, model, version)
	if m == nil || v == nil {
		return nil, nil, cluster.Errorf(cluster.CodeNotFound, "model %.128q has no version %d", model, version)
	}
	return m, v, nil
}

func isRunning(e *cluster.ModelEvaluation) bool { return e.Status == cluster.EvaluationRunning }

func (t *tx) startModelEvaluation(c *StartModelEvaluation) *cluster.Error {
	m, v, rejected := t.findVersion(c.Model, c.Version)
	if rejected != nil {
		return rejected
	}
	if job := v.EvaluatedBy(&c.Spec); job != "" {
		return cluster.Errorf(cluster.CodeConflict, "job %q already evaluates version %d on this data", job, v.Version)
	}
	kept := slices.Clone(v.Evaluations)
	if len(kept) >= cluster.MaxModelEvaluations {
		oldest := slices.IndexFunc(kept, func(e *cluster.ModelEvaluation) bool { return !isRunning(e) })
		if oldest < 0 {
			return cluster.Errorf(cluster.CodeInvalid, "version %d has %d running evaluations: wait for one, or stop its job",
				v.Version, len(kept))
		}
		kept = slices.Delete(kept, oldest, oldest+1)
	}

	before := t.Footprint(m.Namespace)
	if c.Predictor != nil {
		if _, rejected := t.registerJob(c.Predictor); rejected != nil {
			return rejected
		}
	}
	res, rejected := t.registerJob(&RegisterJob{Job: c.Job, EnforceIndex: true, EvalID: c.EvalID})
	if rejected != nil {
		return rejected
	}
	t.putEvaluations(m, v, append(kept, &cluster.ModelEvaluation{
		Spec: c.Spec, Namespace: c.Job.Namespace, JobID: c.Job.ID, JobIndex: res.JobModifyIndex,
		Status: cluster.EvaluationRunning, CreateTime: t.stamp.Time,
	}))
	return t.checkGrowth(before)
}

// RunsUnchanged reports whether an evaluation's job is still the one that the servers wrote.
func (s *Snapshot) RunsUnchanged(e *cluster.ModelEvaluation) bool {
	j := s.Job(nil, e.JobKey())
	return j != nil && j.JobModifyIndex == e.JobIndex && !j.Stop
}

func (t *tx) finishModelEvaluation(c *FinishModelEvaluation) *cluster.Error {
	m, v, rejected := t.findVersion(c.Model, c.Version)
	if rejected != nil {
		return rejected
	}
	old := v.Evaluation(c.JobID)
	if old == nil || !isRunning(old) {
		return cluster.Errorf(cluster.CodeNotFound, "job %.200q is no running evaluation", c.JobID)
	}

	e := *old
	e.Status = cluster.EvaluationFailed
	switch {
	case !t.RunsUnchanged(old):
		e.Problem = "its job was stopped or changed"
	case c.Result == nil:
		e.Problem = c.Problem
	default:
		e.Status = cluster.EvaluationSucceeded
		e.Result = new(*c.Result)
		e.Result.Classes = sinceFifth(t, c.Result.Classes)
		e.Result.Ignored = sinceFifth(t, c.Result.Ignored)
		e.Result.Predictions = sinceFifth(t, c.Result.Predictions)
	}

	replaced := func(other *cluster.ModelEvaluation) bool {
		sameResult := e.Result != nil && other.Measures(e.Result.DataDigest, &e.Spec)
		earlierFailure := other.Status == cluster.EvaluationFailed && other.Runs(&e.Spec)
		return other == old || sameResult || earlierFailure
	}
	t.putEvaluations(m, v, append(slices.DeleteFunc(slices.Clone(v.Evaluations), replaced), &e))
	return nil
}

// putEvaluations also changes the model's index, so that those who watch the model notice.
func (t *tx) putEvaluations(m *cluster.Model, v *cluster.ModelVersion, all []*cluster.ModelEvaluation) {
	model, version := *m, *v
	model.ModifyIndex = t.index
	version.ModifyIndex = t.index
	version.Evaluations = all
	t.put(TableModels, &model)
	t.put(TableModelVersions, &version)
}

func (t *tx) setAliasRequirement(c *SetAliasRequirement) *cluster.Error {
	old := t.Model(nil, c.Model)
	if old == nil {
		return cluster.Errorf(cluster.CodeNotFound, "model %q is not registered", c.Model)
	}
	if err := cluster.ValidAlias(c.Alias); err != nil {
		return cluster.Errorf(cluster.CodeInvalid, "%s", err)
	}
	r := c.Requirement
	invalid := func(s *cluster.Score) bool { return s != nil && (*s < 0 || *s > cluster.PerfectScore) }
	switch {
	case r == nil && old.Requirements[c.Alias] == nil:
		return cluster.Errorf(cluster.CodeNotFound, "alias %q of model %q requires nothing", c.Alias, c.Model)
	case r != nil && (cmp.Or(r.Min, r.MaxDrop) == nil || invalid(r.Min) || invalid(r.MaxDrop)):
		return cluster.Errorf(cluster.CodeInvalid, "a requirement needs a minimum, a largest drop or both, from 0 to 1")
	case r != nil && invalid(r.Tolerance):
		return cluster.Errorf(cluster.CodeInvalid, "the tolerance %s is not from 0 to 1", r.Tolerance)
	case r != nil && r.Spec.Settings.Threshold != "":
		return cluster.Errorf(cluster.CodeInvalid, "a requirement judges what clients get: evaluate without --threshold")
	}

	m := *old
	m.ModifyIndex = t.index
	m.Requirements = map[string]*cluster.AliasRequirement{}
	maps.Copy(m.Requirements, old.Requirements)
	m.Requirements[c.Alias] = r
	if r == nil {
		delete(m.Requirements, c.Alias)
	}
	if len(m.Requirements) == 0 {
		m.Requirements = nil
	}
	before := t.Footprint(m.Namespace)
	t.put(TableModels, &m)
	return t.checkGrowth(before)
}

// stableVersion returns the version that an alias returns to if its present rollout fails, or 0.
func (s *Snapshot) stableVersion(m *cluster.Model, alias string) uint64 {
	if last := s.LatestAliasMove(nil, m.Name, alias); last != nil && last.Status == cluster.MoveRunning {
		return last.Fallback
	}
	return m.Aliases[alias]
}

// servedBefore reports whether an alias has left a version for a newer one, so that going there is a rollback. That is
// not so if a later rollback has left the version again.
func (s *Snapshot) servedBefore(m *cluster.Model, alias string, version uint64) bool {
	for _, move := range s.AliasMoves(nil, m.Name) {
		if move.Alias == alias && move.Fallback == version && move.To != version {
			return move.Kind == cluster.MovePromote && move.To > version
		}
	}
	return false
}

// Unevaluated returns the versions whose results are missing to decide whether an alias may move to a version.
func (s *Snapshot) Unevaluated(m *cluster.Model, alias string, to uint64) (missing []*cluster.ModelVersion) {
	r := m.Requirements[alias]
	if r == nil {
		return nil
	}
	numbers := []uint64{to}
	if r.Compares() {
		numbers = append(numbers, s.stableVersion(m, alias))
	}
	for _, n := range slices.Compact(numbers) {
		if v := s.ModelVersion(nil, m.Name, n); v != nil && r.ResultOf(v) == nil {
			missing = append(missing, v)
		}
	}
	return missing
}

// checkRequirement rejects a move that its alias's requirement forbids, or that must wait for an evaluation.
func (s *Snapshot) checkRequirement(m *cluster.Model, move *cluster.AliasMove) *cluster.Error {
	r := m.Requirements[move.Alias]
	goesBack := move.Kind == cluster.MoveRollback || move.To == move.Fallback || s.servedBefore(m, move.Alias, move.To)
	switch {
	case r == nil || move.To == move.From:
		return nil
	case move.Kind == cluster.MoveRemove: // the next version would have none to be compared with
		return cluster.Errorf(cluster.CodeInvalid, "alias %q of model %q requires an evaluation: first remove that, "+
			"with `rxvision model require %[2]s %[1]s --remove`", move.Alias, m.Name)
	case goesBack:
		return nil
	case s.ModelVersion(nil, m.Name, move.To).Program() != nil:
		return cluster.Errorf(cluster.CodeInvalid, "alias %q of model %q requires an evaluation, but only ONNX models can "+
			"be scored, and version %d brings its own server: use another alias", move.Alias, m.Name, move.To)
	case s.Unevaluated(m, move.Alias, move.To) != nil:
		return cluster.Errorf(cluster.CodePending, "alias %q of model %q waits for an evaluation", move.Alias, m.Name)
	}

	required := strings.ReplaceAll(r.String(), "; ", " and ")
	refuse := func(format string, args ...any) *cluster.Error {
		return cluster.Errorf(cluster.CodeInvalid, "alias %q of model %q requires %s, but "+format,
			append([]any{move.Alias, m.Name, required}, args...)...)
	}
	result := r.ResultOf(s.ModelVersion(nil, m.Name, move.To))
	score, measured := result.Metrics[r.Metric]
	switch {
	case !measured:
		return refuse("version %d has no such metric, because it is for another task", move.To)
	case r.Min != nil && score < *r.Min:
		return refuse("version %d has %s (%d inputs, %d failed)", move.To, score, result.Inputs, result.Failed)
	}
	if base := r.ResultOf(s.ModelVersion(nil, m.Name, move.Fallback)); base != nil {
		if worse := r.Regression(result, base); worse != "" {
			return refuse("version %d %s of version %d (%d inputs, %d failed)",
				move.To, worse, move.Fallback, result.Inputs, result.Failed)
		}
	}
	return nil
}

// RequiredData returns the model whose alias needs a stored tree for its requirement, or "".
func (s *Snapshot) RequiredData(c *cluster.StoredCheckpoint) string {
	for _, m := range s.Models(nil) {
		for _, r := range m.Requirements { // order does not matter
			if _, data, err := s.Data(m.Owner(), r.Spec.Data); err == nil && data == c {
				return m.Name
			}
		}
	}
	return ""
}
