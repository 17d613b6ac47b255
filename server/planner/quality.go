package planner

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/jobgen"
	"github.com/rxvision/rxvision/internal/tree"
)

// evaluate returns a job that scores a version on labeled data.
func (s *scope) evaluate(r *apitype.EvaluateRequest) (*draft, error) {
	switch {
	case r.Workers < 0 || r.Workers > cluster.MaxEvaluationWorkers:
		return nil, invalid("--workers %d: use 1 to %d", r.Workers, cluster.MaxEvaluationWorkers)
	case r.Workers > 1 && s.purpose == ToPrint:
		return nil, invalid("--workers needs two jobs, and --print shows one: remove either flag")
	}
	if t, err := strconv.ParseFloat(cmp.Or(r.Settings.Threshold, "1"), 64); err != nil || !(t >= 0.001 && t <= 1) {
		return nil, invalid("--threshold %.40q: use a number from 0.001 to 1", r.Settings.Threshold)
	}
	_, v, err := s.findVersion(r.Model)
	if err != nil {
		return nil, err
	}

	spec := s.evaluationSpec(r)
	flags := map[string]string{"threshold": spec.Settings.Threshold, "scoring": strconv.Itoa(spec.Settings.Scoring)}
	if spec.NewClasses {
		flags["new-classes"] = "accept"
	}
	var sources []cluster.DataSource
	if earlier := s.earlierPredictions(v, &spec); earlier != nil {
		flags["earlier"] = earlier.Predictions
		sources = []cluster.DataSource{{Name: "earlier", Source: earlier.Files}}
	}
	d, err := s.qualityJob(r, "evaluate", 1, flags, sources...)
	if err != nil {
		return nil, err
	}

	for i := range spec.Workers {
		flags["shard"], flags["shards"] = strconv.Itoa(i), strconv.Itoa(spec.Workers)
		worker, err := s.qualityJob(r, "evaluate", 1, flags, sources...)
		if err != nil {
			return nil, err
		}
		g := worker.file.Groups[0]
		g.Name = numbered("worker", i, spec.Workers)
		d.workers = append(d.workers, g)
	}
	d.evaluation = &state.StartModelEvaluation{Model: v.Model, Version: v.Version, Spec: spec}
	d.mayWait = s.keepsScoring && spec.Settings.Scoring == 0 // a requirement of 0.3.0, which had no --queue
	return d, s.snap.Supports(d.evaluation)
}

// earlierPredictions returns a result whose predictions an evaluation can reuse, or nil. They must come from the same
// kind of task and the same pool, because its nodes are trusted with them.
func (s *scope) earlierPredictions(v *cluster.ModelVersion, spec *cluster.EvaluationSpec) *cluster.EvaluationResult {
	suits := func(e *cluster.ModelEvaluation) bool {
		if e.Result == nil || e.Result.Predictions == "" {
			return false
		}
		sameTask := e.Spec.Settings.Resources == spec.Settings.Resources && e.Spec.NodePool == spec.NodePool
		_, files, err := s.snap.Input(s.Namespace, e.Result.Files)
		isStored := err == nil && files.JobIndex == e.JobIndex
		return sameTask && isStored
	}
	sameData := func(e *cluster.ModelEvaluation) bool { return e.Spec.Data == spec.Data && suits(e) }
	if e := cmp.Or(v.LastEvaluation(sameData), v.LastEvaluation(suits)); e != nil && s.purpose == ToSubmit {
		return e.Result
	}
	return nil
}

// addPredictor adds the job with an evaluation's workers. The evaluation's own job waits for it, and gets its files.
func (p *Plan) addPredictor() error {
	d := *p.draft
	d.file.Name += cluster.PredictorSuffix
	d.file.Groups = d.workers
	job, _, err := p.admit(&d)
	if err != nil {
		return err
	}

	p.job.After = []string{job.ID}
	scorer := p.job.TaskGroups[0].Workspace
	for _, g := range job.TaskGroups {
		g.Workspace.Tenant |= cluster.TrustedTenant
		scorer.Data = append(scorer.Data, cluster.DataSource{Name: g.Name, Source: cluster.JobPrefix + job.ID + "/" + g.Name})
	}
	d.evaluation.Predictor = &state.RegisterJob{Job: job, EnforceIndex: true, EvalID: uuid.NewString()}
	return nil
}

// evaluationSpec returns the spec from which a promotion repeats an evaluation; see RequestFor.
func (s *scope) evaluationSpec(r *apitype.EvaluateRequest) cluster.EvaluationSpec {
	other := updated(apitype.Resources{}, s.resources)
	spec := cluster.EvaluationSpec{
		Data: r.Data, Secrets: r.Secrets, Settings: r.Settings,
		NodePool: value(other.NodePool), Spot: value(other.Spot), Queue: s.queue,
	}
	spec.Settings.MemoryMiB = value(other.MemoryMiB)
	other.NodePool, other.Spot, other.MemoryMiB = nil, nil, nil
	if other != (apitype.Resources{}) {
		spec.Settings.Resources = toJSON(other)
	}
	if r.Workers > 1 {
		spec.Workers = r.Workers
	}

	if !s.keepsScoring {
		spec.Settings.Scoring = cluster.ServedScoring
	}
	if s.snap.Supports(&state.StartModelEvaluation{Spec: spec}) != nil { // during an upgrade
		spec.Settings.Scoring = 0
	}
	spec.NewClasses = r.NewClasses && spec.Settings.Scoring != 0
	return spec
}

// RequestFor returns the request that evaluates a version with a stored spec.
func RequestFor(v *cluster.ModelVersion, spec cluster.EvaluationSpec) (*apitype.JobRequest, error) {
	req := &apitype.JobRequest{Queue: spec.Queue}
	if err := json.Unmarshal([]byte(cmp.Or(spec.Settings.Resources, "{}")), &req.Resources); err != nil {
		return nil, invalid("Settings.Resources: %v", err)
	}
	req.Resources.NodePool = &spec.NodePool
	req.Resources.Spot = &spec.Spot
	req.Resources.MemoryMiB = &spec.Settings.MemoryMiB

	settings := spec.Settings
	settings.MemoryMiB, settings.Resources = 0, ""
	req.Evaluate = &apitype.EvaluateRequest{
		Model: versionRef(v), Data: spec.Data, Secrets: spec.Secrets, Settings: settings,
		Workers: spec.Workers, NewClasses: spec.NewClasses,
	}
	return req, nil
}

// Evaluate starts an evaluation on the servers' own authority, and returns the ID of its job.
func (p *Planner) Evaluate(
	ctx context.Context, namespace string, v *cluster.ModelVersion, spec cluster.EvaluationSpec,
) (string, error) {
	snap := p.Store.State().Snapshot()
	if data := (cluster.DataSource{Source: spec.Data}); !data.InBucket() {
		if _, _, err := snap.Data(namespace, spec.Data); err != nil {
			return "", invalid("the data is not stored: %v", err)
		}
	}
	req, err := RequestFor(v, spec)
	if err != nil {
		return "", err
	}

	admit := func(j *cluster.Job) ([]string, error) { return nil, snap.PinData(j) }
	plan, err := p.Plan(ctx, Caller{Namespace: namespace, ACL: acl.All, Admit: admit, keepsScoring: true}, req, ToSubmit)
	if err != nil {
		return "", err
	}
	job, _, err := plan.submit(ctx)
	return job, err
}

// optimize returns a job that searches for a faster version.
func (s *scope) optimize(r *apitype.OptimizeRequest) (*draft, error) {
	switch {
	case value(s.resources.GPUs) != 0:
		return nil, invalid("--gpus: an optimization measures the speed on CPUs: remove the flag")
	case r.Workers > 1 || r.NewClasses || r.Settings.Threshold != "":
		return nil, invalid("Workers, NewClasses and Threshold apply only to an evaluation: remove them")
	case r.Tolerance <= 0 || r.Tolerance >= 1:
		return nil, invalid("--tolerance %g: use a number between 0 and 1; one point of accuracy is 0.01", r.Tolerance)
	case r.Agreement < 0 || r.Agreement >= 1:
		return nil, invalid("--agreement %g: use a number between 0 and 1", r.Agreement)
	}
	for _, name := range r.Recipes {
		if !slices.Contains(apitype.Recipes, name) {
			return nil, invalid("--recipes: unknown recipe %.50q: use %s", name, strings.Join(apitype.Recipes, ", "))
		}
	}

	const workers = 4 // quantizing holds several copies of the model
	d, err := s.qualityJob(&r.EvaluateRequest, "optimize", workers, map[string]string{
		"recipes": strings.Join(r.Recipes, ","), "tolerance": fmt.Sprint(r.Tolerance), "agreement": fmt.Sprint(r.Agreement),
	})
	if err != nil {
		return nil, err
	}
	d.output, err = s.outputTo(d.version.Model)
	return d, err
}

// optimized returns the version that an optimization has left.
func optimized(ctx context.Context, files *tree.Contents) (*product, error) {
	const maxResult = 16 << 10 // bytes
	text, err := files.ReadFile(ctx, jobgen.ResultFile, maxResult)
	if err != nil {
		return nil, err
	}
	var result struct{ Chosen, Description string }
	if err := json.Unmarshal(text, &result); err != nil {
		return nil, invalid("%s: %v", jobgen.ResultFile, err)
	}
	if result.Chosen == "" {
		return nil, invalid("%s", result.Description)
	}

	rename := func(path string) (string, bool) { return strings.CutPrefix(path, "optimized/") }
	return &product{files: files.Renamed(rename), text: result.Description}, nil
}

// qualityJob returns a job in which a script of jobgen.Quality starts some workers for a model. The job runs no code
// that a user can choose, so of the secrets it takes only those for a bucket.
func (s *scope) qualityJob(
	r *apitype.EvaluateRequest, script string, workers int, ownFlags map[string]string, more ...cluster.DataSource,
) (*draft, error) {
	const (
		dataDir   = "data"
		pythonMiB = 3072 // for the libraries, and the objects in some thousand photos
	)
	m, v, err := s.findVersion(r.Model)
	if err != nil {
		return nil, err
	}
	if m.Owner() != s.Namespace {
		return nil, invalid("model %q belongs to namespace %q: send the request there", m.Name, m.Owner())
	}
	if !s.ACL.Allow(acl.SubmitJob, m.Namespace, "") {
		return nil, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: model %q has no owner, so this needs %s in all namespaces", m.Name, acl.SubmitJob)
	}

	flags := map[string]string{
		"annotations": r.Settings.Annotations, "split": r.Settings.Split, "label-column": r.Settings.LabelColumn,
		"columns": r.Settings.Columns, "class-names": r.Settings.ClassNames,
	}
	maps.Copy(flags, ownFlags)
	data, dataErr := s.dataList(append([]cluster.DataSource{{Name: dataDir, Source: r.Data}}, more...)...)
	if err := cmp.Or(dataErr, checkEvaluation(r, flags), s.checkSecrets(r.Secrets)); err != nil {
		return nil, err
	}

	command := []string{"python", script + ".py", v.Model, dataDir}
	for _, name := range slices.Sorted(maps.Keys(flags)) {
		if flags[name] != "" {
			command = append(command, "--"+name+"="+flags[name])
		}
	}
	g := commandGroup(command, data)
	g.Meta[cluster.MetaStuckAfter] = time.Hour.String()
	g.TaskMeta = map[string]string{cluster.MetaWorker: versionRef(v), cluster.ListsInputsKey: "true"}

	return &draft{
		file: jobFile{
			Name: randomName(fmt.Sprintf("%s-%.60s-%d", script, v.Model, v.Version)), Groups: []group{g},
			Resources:    withDefaults(s.resources, batchCPU, pythonMiB+workers*workerMemory(v, s.resources)),
			Requirements: "requirements-" + script + ".txt", Python: jobgen.Python,
			Secrets: r.Secrets, SecretNames: cluster.BucketVariables,
		},
		drivers: s.commandDrivers(), program: &program{"rxvision-quality", jobgen.Quality()},
		version: v,
	}, nil
}

// checkEvaluation returns an error for an invalid setting. The flags are those of the script.
func checkEvaluation(r *apitype.EvaluateRequest, flags map[string]string) error {
	texts := slices.AppendSeq([]string{r.Data, strings.Join(r.Secrets, " ")}, maps.Values(flags))
	for _, text := range texts {
		if len(text) > cluster.MaxEvaluationText || strings.ContainsFunc(text, unicode.IsControl) {
			return invalid("%.50q is not one line of at most %d bytes", text, cluster.MaxEvaluationText)
		}
	}
	for _, name := range []string{"annotations", "class-names"} {
		if flags[name] != "" && !filepath.IsLocal(flags[name]) {
			return invalid("--%s %q is not in the data: use a path relative to the data's folder", name, flags[name])
		}
	}

	switch {
	case strings.Contains(r.Data, "#"):
		return invalid("the data %q has a #: write it as %%23", r.Data)
	case r.Settings.MemoryMiB != 0 || r.Settings.Resources != "":
		return invalid("Settings holds resources: move them to the request's Resources")
	}
	return nil
}
