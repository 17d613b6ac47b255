package modelapi

import (
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/jobspec"
)

var errNoEvaluations = cluster.Errorf(cluster.CodeUnavailable, "this server runs no evaluations: ask an active server")

// versionToEvaluate returns a version of the model in the path.
func (h *Handlers) versionToEvaluate(r *endpoint.Request, number string) (*cluster.ModelVersion, error) {
	if h.Evaluations == nil {
		return nil, errNoEvaluations
	}
	if err := r.CatchUp(); err != nil {
		return nil, err
	}
	n, _ := strconv.ParseUint(number, 10, 64) // no version has the number 0
	v := h.snapshot().ModelVersion(nil, r.Params["model"], n)
	if v == nil {
		return nil, endpoint.NotFound("model %q has no version %s", errtext.Clip(r.Params["model"]), errtext.Clip(number))
	}
	return v, nil
}

// finishedEvaluation returns an evaluation that has succeeded.
func (h *Handlers) finishedEvaluation(r *endpoint.Request, version, job string) (*cluster.ModelEvaluation, error) {
	v, err := h.versionToEvaluate(r, version)
	if err != nil {
		return nil, err
	}
	e := v.Evaluation(job)
	if e == nil || e.Result == nil {
		return nil, endpoint.NotFound("version %d of model %q has no result of job %q: see `rxvision model show %[2]s`",
			v.Version, v.Model, errtext.Clip(job))
	}
	return e, nil
}

// readEvaluationDetails shows inputs, so it needs the right to read files where the evaluation ran.
func (h *Handlers) readEvaluationDetails(r *endpoint.Request) (any, error) {
	e, err := h.finishedEvaluation(r, r.Params["version"], r.Params["id"])
	if err != nil {
		return nil, err
	}
	if !r.May(acl.ReadFS, e.Namespace, "") { // the model may have had another owner
		return nil, endpoint.Denied("read-fs in the evaluation's namespace")
	}
	if err := r.Acquire(h.Archives); err != nil {
		return nil, err
	}
	details, err := h.Evaluations.Details(r.Context(), e)
	if err != nil {
		return nil, err
	}
	return endpoint.Stream(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		_, err := w.Write(details)
		return err
	}), nil
}

func (h *Handlers) setRequirement(r *endpoint.Request) (any, error) {
	var req apitype.RequirementRequest
	if err := r.Decode(&req); err != nil {
		return nil, err
	}
	e, err := h.finishedEvaluation(r, fmt.Sprint(req.Version), req.JobID)
	if err != nil {
		return nil, err
	}
	required, err := newRequirement(req, e)
	if err != nil {
		return nil, err
	}
	if err := h.applyRequirement(r, required); err != nil {
		return nil, err
	}

	out := &apitype.RequirementResponse{AliasRequirement: *required}
	warn := func(applies bool, format string, args ...any) {
		if applies {
			out.Warnings = append(out.Warnings, fmt.Sprintf(format, args...))
		}
	}
	snap, alias, score := h.snapshot(), r.Params["alias"], e.Result.Metrics[required.Metric]
	m := cmp.Or(snap.Model(nil, r.Params["model"]), new(cluster.Model))
	recall, hasRecall := e.Result.Metrics[cluster.MetricRecall]
	warn(!snap.IsFollowed(m, alias), "no job follows the alias %q, so the requirement guards nothing yet; "+
		"the model has the aliases %q", alias, slices.Sorted(maps.Keys(m.Aliases)))
	warn(required.Min == nil && m.Aliases[alias] == 0,
		"the alias has no version to compare with, so it will accept any first one")
	warn(required.Min != nil && score < *required.Min, "version %d itself is below the minimum", req.Version)
	warn(score == 0 || (hasRecall && recall == 0),
		"version %d scores 0, and nothing can drop below that: check the labels and the threshold", req.Version)
	warn(e.Spec.Settings.Scoring == 0, "the result is in the form of 0.3.0, so precision, recall and lost classes "+
		"are not checked: evaluate again when all servers are upgraded")
	return out, nil
}

// newRequirement returns the requirement that pins an evaluation's data and settings.
func newRequirement(req apitype.RequirementRequest, e *cluster.ModelEvaluation) (*cluster.AliasRequirement, error) {
	required := &cluster.AliasRequirement{
		Spec: e.Spec, DataDigest: e.Result.DataDigest, Metric: cmp.Or(req.Metric, e.Result.Main),
	}
	if _, measured := e.Result.Metrics[required.Metric]; !measured {
		return nil, endpoint.BadRequest("the evaluation has no metric %q: use %s", errtext.Clip(req.Metric),
			strings.Join(slices.Sorted(maps.Keys(e.Result.Metrics)), ", "))
	}
	if required.Metric == cluster.MetricCountError {
		return nil, endpoint.BadRequest("a lower %s is better: limit it with --tolerance", required.Metric)
	}

	if req.Min == nil && req.MaxDrop == nil {
		req.MaxDrop = new(apitype.DefaultMaxDrop)
	}
	if _, findsObjects := e.Result.Metrics[cluster.MetricCountError]; findsObjects {
		req.Tolerance = cmp.Or(req.Tolerance, new(max(apitype.DefaultTolerance, *cmp.Or(req.MaxDrop, new(0.0)))))
	} else if req.Tolerance != nil {
		return nil, endpoint.BadRequest("--tolerance needs a result that counts objects: use --max-drop")
	}
	if e.Spec.Settings.Scoring == cluster.ServedScoring {
		required.KeepClasses = !req.AllowLostClasses
		required.Spec.NewClasses = true
	}

	for to, from := range map[**cluster.Score]*float64{
		&required.Min: req.Min, &required.MaxDrop: req.MaxDrop, &required.Tolerance: req.Tolerance,
	} {
		if from != nil && (*from < 0 || *from > 1) {
			return nil, endpoint.BadRequest("%g is not a number from 0 to 1: one point of accuracy is 0.01", *from)
		}
		if from != nil {
			*to = new(cluster.ScoreOf(*from))
		}
	}
	return required, nil
}

func (h *Handlers) deleteRequirement(r *endpoint.Request) (any, error) {
	return nil, h.applyRequirement(r, nil)
}

func (h *Handlers) applyRequirement(r *endpoint.Request, required *cluster.AliasRequirement) error {
	_, err := h.Store.Apply(r.Context(),
		&state.SetAliasRequirement{Model: r.Params["model"], Alias: r.Params["alias"], Requirement: required})
	return err
}

// QuantizedWarnings warns of each task that would run a model for CPUs on a GPU. The job's models need not be pinned.
func QuantizedWarnings(snap *state.Snapshot, j *cluster.Job) (warnings []string) {
	for _, g := range j.TaskGroups {
		for _, t := range g.Tasks {
			if t.Driver != jobspec.DriverONNX || t.Model == nil || t.GPUs() == 0 {
				continue
			}
			v := versionOf(snap, t)
			if v.Properties[modelconfig.QuantizedProperty] == "" {
				continue
			}
			warning := fmt.Sprintf("version %d of model %q is quantized to int8 for CPUs, but job %q runs it on a GPU, "+
				"where it is usually slower than the original: use that for GPUs", v.Version, v.Model, j.ID)
			if !slices.Contains(warnings, warning) {
				warnings = append(warnings, warning)
			}
		}
	}
	return warnings
}

// TrialWarnings returns a warning for each version that a job would serve, although its trial gave no answer.
func TrialWarnings(snap *state.Snapshot, j *cluster.Job) (warnings []string) {
	for _, g := range j.TaskGroups {
		for _, t := range g.Tasks {
			if !t.Serves() {
				continue
			}
			v := versionOf(snap, t)
			if outcome, _ := v.TrialOutcome(); outcome == cluster.TrialInconclusive || outcome == cluster.TrialSkipped {
				warnings = append(warnings, v.TrialWarning())
			}
		}
	}
	return slices.Compact(warnings)
}

// versionOf returns the version that a task with a model would get now, or an empty one.
func versionOf(snap *state.Snapshot, t *cluster.Task) *cluster.ModelVersion {
	m := cmp.Or(snap.Model(nil, t.Model.Name), new(cluster.Model))
	v := snap.ModelVersion(nil, m.Name, cmp.Or(t.Model.Version, m.Aliases[t.Model.Alias], m.LatestVersion))
	return cmp.Or(v, new(cluster.ModelVersion))
}
