package api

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
	"github.com/rxvision/rxvision/server/jobspec"
)

var errNoEvaluations = cluster.Errorf(cluster.CodeUnavailable, "this server runs no evaluations: ask an active server")

// ownTenants sets the servers' jobs apart in the caches of nodes. A user's job could otherwise change the cached
// packages that they install.
const ownTenants = 1 << 52

// ParseOwnJob converts a job file that a server has written to its stored form. Each group must have a workspace.
func (s *Server) ParseOwnJob(hcl string) (*cluster.Job, error) {
	parsed, _, err := jobspec.Parse("job.hcl", []byte(hcl), jobspec.ParseOptions{})
	if err != nil {
		return nil, err
	}
	s.applyNamespaceDefaults(parsed)
	j, _, err := jobspec.FromAPI(parsed, s.jobOptions())
	if err != nil {
		return nil, err
	}
	if n := s.snapshot().Namespace(nil, j.Namespace); n != nil { // otherwise, the registration reports it
		for _, g := range j.TaskGroups {
			applyNamespaceLimits(n, j, g)
			g.Workspace.Tenant += ownTenants
		}
	}
	return j, nil
}

// versionToEvaluate returns a version of the model in the path.
func (s *Server) versionToEvaluate(r *request, number string) (*cluster.ModelVersion, error) {
	if s.cfg.Evaluations == nil {
		return nil, errNoEvaluations
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	n, _ := strconv.ParseUint(number, 10, 64) // no version has the number 0
	v := s.snapshot().ModelVersion(nil, r.params["model"], n)
	if v == nil {
		return nil, notFound("model %q has no version %s", errtext.Clip(r.params["model"]), errtext.Clip(number))
	}
	return v, nil
}

func (s *Server) evaluateModel(r *request) (any, error) {
	var req apitype.EvaluationRequest
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	v, err := s.versionToEvaluate(r, r.params["version"])
	if err != nil {
		return nil, err
	}
	if err := s.checkSupported(new(state.StartModelEvaluation)); err != nil {
		return nil, err
	}
	if _, err := s.acquireQueued(r, s.folderUploads); err != nil {
		return nil, err
	}
	if req.Print || req.Optimize != nil {
		return s.cfg.Evaluations.Plan(r.Context(), v, &req.EvaluationSpec, req.Optimize)
	}
	return s.cfg.Evaluations.Start(r.Context(), v, &req.EvaluationSpec, func(j *cluster.Job) error {
		return r.checkSubmit(s.snapshot(), j)
	})
}

// finishedEvaluation returns an evaluation that has succeeded.
func (s *Server) finishedEvaluation(r *request, version, job string) (*cluster.ModelEvaluation, error) {
	v, err := s.versionToEvaluate(r, version)
	if err != nil {
		return nil, err
	}
	e := v.Evaluation(job)
	if e == nil || e.Result == nil {
		return nil, notFound("version %d of model %q has no result of job %q: see `rxvision model show %[2]s`",
			v.Version, v.Model, errtext.Clip(job))
	}
	return e, nil
}

// readEvaluationDetails shows inputs, so it needs the right to read files where the evaluation ran.
func (s *Server) readEvaluationDetails(r *request) (any, error) {
	e, err := s.finishedEvaluation(r, r.params["version"], r.params["id"])
	if err != nil {
		return nil, err
	}
	if !r.may(acl.ReadFS, e.Namespace, "") { // the model may have had another owner
		return nil, errDenied
	}
	if _, err := s.acquire(r, s.archives, ""); err != nil {
		return nil, err
	}
	details, err := s.cfg.Evaluations.Details(r.Context(), e)
	if err != nil {
		return nil, err
	}
	return streamFunc(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		_, err := w.Write(details)
		return err
	}), nil
}

func (s *Server) setRequirement(r *request) (any, error) {
	var req apitype.RequirementRequest
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	e, err := s.finishedEvaluation(r, fmt.Sprint(req.Version), req.JobID)
	if err != nil {
		return nil, err
	}
	required := &cluster.AliasRequirement{
		Spec: e.Spec, DataDigest: e.Result.DataDigest, Metric: cmp.Or(req.Metric, e.Result.Main),
	}
	if _, measured := e.Result.Metrics[required.Metric]; !measured {
		return nil, badRequest("the evaluation has no metric %q: use %s", errtext.Clip(req.Metric),
			strings.Join(slices.Sorted(maps.Keys(e.Result.Metrics)), ", "))
	}
	for to, from := range map[**cluster.Score]*float64{&required.Min: req.Min, &required.MaxDrop: req.MaxDrop} {
		if from != nil && (*from < 0 || *from > 1) {
			return nil, badRequest("%g is not a number from 0 to 1: one point of accuracy is 0.01", *from)
		}
		if from != nil {
			*to = new(cluster.ScoreOf(*from))
		}
	}
	return required, s.applyRequirement(r, required)
}

func (s *Server) deleteRequirement(r *request) (any, error) { return nil, s.applyRequirement(r, nil) }

func (s *Server) applyRequirement(r *request, required *cluster.AliasRequirement) error {
	_, err := s.cfg.Store.Apply(r.Context(),
		&state.SetAliasRequirement{Model: r.params["model"], Alias: r.params["alias"], Requirement: required})
	return err
}

// checkNotEvaluating refuses to enter a task whose result the servers rely on.
func checkNotEvaluating(snap *state.Snapshot, a *cluster.Allocation, t *cluster.Task) error {
	if t.Model != nil && snap.ModelVersion(nil, t.Model.Name, t.Model.Version).Evaluation(a.JobID) != nil {
		return cluster.Errorf(cluster.CodeForbidden, "Permission denied: job %q evaluates a model, so nobody may enter it: "+
			"to debug it, run the job of `rxvision model evaluate --print`", a.JobID)
	}
	return nil
}

// quantizedWarnings warns of each task that would run a model for CPUs on a GPU. The job's models need not be pinned.
func quantizedWarnings(snap *state.Snapshot, j *cluster.Job) (warnings []string) {
	for _, g := range j.TaskGroups {
		for _, t := range g.Tasks {
			if t.Driver != jobspec.DriverONNX || t.Model == nil || t.GPUs() == 0 {
				continue
			}
			m := cmp.Or(snap.Model(nil, t.Model.Name), new(cluster.Model))
			v := snap.ModelVersion(nil, m.Name, cmp.Or(t.Model.Version, m.Aliases[t.Model.Alias], m.LatestVersion))
			if v == nil || v.Properties[modelconfig.QuantizedProperty] == "" {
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
