package api

import (
	"fmt"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/jobspec"
	"github.com/rxvision/rxvision/server/registry"
)

// unknownModels reports the unregistered models that a job's tasks refer to. It works on the submitted api.Job,
// because an invalid job cannot be converted to a cluster.Job. To avoid revealing which models exist, unknownModels
// skips those that the caller lacks permission to serve. checkServe rejects jobs that use such models.
func (r *request) unknownModels(snap *state.Snapshot, in *api.Job) (problems jobspec.Problems) {
	for _, g := range in.TaskGroups {
		if g == nil || g.Name == nil {
			continue
		}
		for _, t := range g.Tasks {
			if t == nil {
				continue
			}
			key := "meta." + cluster.MetaModel
			name := t.Meta[cluster.MetaModel]
			if t.Driver == jobspec.DriverONNX {
				key = "config.model"
				name, _ = t.Config["model"].(string)
			}
			ref, err := jobspec.ParseModelRef(name)
			if err != nil || t.Config["ensemble_scheduling"] != nil || t.Meta[cluster.MetaModelSource] != "" {
				continue // jobspec reports invalid references, and the others are registered with the job
			}
			if !r.may(acl.ModelServe, "", ref.Name) {
				continue
			}
			if _, err := snap.ResolveModel(ref); err != nil {
				problems = append(problems, jobspec.Problem{
					Path: fmt.Sprintf("group.%s.task.%s.%s", *g.Name, t.Name, key), Text: err.Error(),
				})
			}
		}
	}
	return problems
}

// mayReadModel reports whether the caller may read a model. Read access is required to use the model as an ensemble
// step.
func (r *request) mayReadModel(model string) bool { return r.may(acl.ModelRead, "", model) }

// checkSteps rejects a task whose model is a pipeline with steps that are closed to the caller. A task that gets the
// files needs model:read for every step. A worker hides the files, so the right to serve a pipeline covers the steps of
// the same owner. It does not cover those of others, or the right to a step could never be withdrawn.
func (r *request) checkSteps(snap *state.Snapshot, g *cluster.TaskGroup, t *cluster.Task) error {
	if t.Model == nil || !r.may(acl.ModelServe, "", t.Model.Name) {
		return nil // checkServe rejects the latter without naming a step
	}
	for _, v := range reachableVersions(snap, t) {
		owner := snap.Model(nil, v.Model).Namespace
		for _, step := range v.Steps() {
			m := snap.Model(nil, step.Name)
			sameOwner := m != nil && m.Namespace == owner
			mayServe := sameOwner || r.may(acl.ModelServe, "", step.Name)
			if r.mayReadModel(step.Name) || (mayServe && !t.MountsModel()) {
				continue
			}
			return cluster.Errorf(cluster.CodeForbidden,
				"Permission denied: task %s of group %s uses model %q, whose version %d has the step %q, which needs %s",
				t.Name, g.Name, v.Model, v.Version, step.Name, acl.ModelRead)
		}
	}
	return nil
}

// reachableVersions returns the registered versions that a task may be pinned to. An alias or the latest version can
// change before the job is committed, so such a reference reaches all of them.
func reachableVersions(snap *state.Snapshot, t *cluster.Task) []*cluster.ModelVersion {
	ref := t.Model
	if ref.Version != 0 {
		if v := snap.ModelVersion(nil, ref.Name, ref.Version); v != nil {
			return []*cluster.ModelVersion{v}
		}
	}
	if jobspec.Graph(t) != nil || t.Meta[cluster.MetaModelSource] != "" {
		return nil // inlineEnsembles checks the version that the job defines
	}
	return snap.ModelVersions(nil, ref.Name)
}

// inlineEnsembles builds the model versions that are defined in j's tasks: ensembles (pipelines of models), and the
// versions of servers that bring their own weights. It updates each such task to refer to its version, but stores
// nothing. In the returned snapshot, model references resolve as if j had been registered.
func (s *Server) inlineEnsembles(r *request, j *cluster.Job) ([]*registry.Ensemble, *state.Snapshot, error) {
	var ensembles []*registry.Ensemble
	snap := s.cfg.Store.State().Snapshot()
	for _, g := range j.TaskGroups {
		for _, t := range g.Tasks {
			config := jobspec.Graph(t)
			source := t.Meta[cluster.MetaModelSource]
			if config == nil && source == "" {
				continue
			}
			// Catch up before building the first ensemble. The model version of each step is chosen from this server's
			// state, so that state must be current.
			if len(ensembles) == 0 {
				if err := s.catchUp(r); err != nil {
					return nil, nil, err
				}
				snap = s.cfg.Store.State().Snapshot()
			}
			path := fmt.Sprintf("group.%s.task.%s.config", g.Name, t.Name)
			var e *registry.Ensemble
			var err error
			if source != "" {
				path = fmt.Sprintf("group.%s.task.%s.meta.%s", g.Name, t.Name, cluster.MetaModelSource)
				if r.may(acl.ModelPush, "", t.Model.Name) && hasPushedVersion(snap, t.Model.Name) {
					return nil, nil, cluster.Errorf(cluster.CodeInvalid,
						"%s: model %q has pushed weights: remove this key to serve them, or choose another name",
						path, t.Model.Name)
				}
				e, err = registry.NewExternal(t.Model.Name, source)
			} else {
				e, err = registry.NewEnsemble(snap, t.Model.Name, config, r.mayReadModel)
			}
			if err != nil {
				return nil, nil, cluster.Errorf(cluster.CodeOf(err), "%s: %v", path, err)
			}
			e.Path = path
			t.Model = e.Version.DigestRef()
			snap = snap.WithPendingVersion(e.Version)
			ensembles = append(ensembles, e)
		}
	}
	return ensembles, snap, nil
}

// previewModels pins j's models to the versions that registration would choose. It returns the snapshot to use for
// planning j.
func (s *Server) previewModels(r *request, j *cluster.Job) (*state.Snapshot, error) {
	_, snap, err := s.inlineEnsembles(r, j)
	if err != nil {
		return nil, err
	}
	if err := snap.PinModels(j); err != nil {
		return nil, rejected(err)
	}
	if err := snap.CheckFeatures(j); err != nil {
		return nil, rejected(err)
	}
	return snap, nil
}

// applyRegistration commits cmd together with the ensembles that its job defines.
func (s *Server) applyRegistration(r *request, cmd *state.RegisterJob) (state.Result, error) {
	ensembles, snap, err := s.inlineEnsembles(r, cmd.Job)
	if err != nil {
		return state.Result{}, err
	}
	if len(ensembles) == 0 {
		res, err := s.cfg.Store.Apply(r.Context(), cmd)
		return res, rejected(err)
	}
	for _, e := range ensembles {
		if !r.may(acl.ModelPush, "", e.Version.Model) {
			what := "an ensemble"
			if e.Version.Platform == cluster.PlatformFiles {
				what = "a version"
			}
			return state.Result{}, cluster.Errorf(cluster.CodeForbidden,
				"Permission denied: %s defines %s, and registering it as model %q needs %s",
				e.Path, what, e.Version.Model, acl.ModelPush)
		}
	}
	models, err := s.models()
	if err != nil {
		return state.Result{}, err
	}
	if err := snap.Admits(cmd.Job); err != nil { // fail early, before checking the models on a node
		return state.Result{}, rejected(err)
	}
	release, err := s.acquire(r, s.uploads, "")
	if err != nil {
		return state.Result{}, err
	}
	defer release()
	res, err := models.RegisterJob(r.Context(), cmd, ensembles)
	if res.Err != nil {
		err = rejected(err)
	}
	return res, err
}

// hasPushedVersion reports whether the model's latest version holds weights. Jobs that follow that version would fail
// if a version without any replaced it.
func hasPushedVersion(snap *state.Snapshot, model string) bool {
	m := snap.Model(nil, model)
	if m == nil {
		return false
	}
	v := snap.ModelVersion(nil, model, m.LatestVersion)
	return v != nil && (v.Platform != cluster.PlatformFiles || v.Properties["source"] == "")
}

func (s *Server) models() (Models, error) {
	if s.cfg.Models == nil {
		return nil, notImplemented("this server has no model registry")
	}
	return s.cfg.Models, nil
}
