// Package evaluations starts the evaluations that promotions need, and records the results of all.
//
// A result can open an alias, so no user may influence it. The planner writes the job and stores its code.
// The state machine discards the result of a job that anybody has changed, and the API refuses to exec into it. The job
// cannot report either: the leader reads the result from the files that the job has left.
//
// A job may take predictions from the files of other jobs, which users can delete and replace. So those count only by
// their digest: one that an earlier result has recorded, or that the evaluation's own workers have left.
package evaluations

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/jobgen"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/server/history"
)

const (
	pollInterval = 500 * time.Millisecond
	maxResult    = 2 << 20 // bytes
	maxDetails   = 32 << 20
)

// Store is the part of the replicated store that this package uses.
type Store interface {
	Apply(ctx context.Context, cmd state.Command) (state.Result, error)
	State() *state.State
	IsLeader() bool
}

// Trees reads stored trees of files.
type Trees interface {
	ReadFile(
		ctx context.Context, key cluster.CheckpointKey, c *cluster.StoredCheckpoint, path string, limit int64,
	) ([]byte, error)
}

// A Service runs evaluations. It is safe for concurrent use.
type Service struct {
	Store Store
	Trees Trees
	// Start submits an evaluation in a namespace, and returns the ID of its job.
	Start  func(context.Context, string, *cluster.ModelVersion, cluster.EvaluationSpec) (string, error)
	Logger *slog.Logger
	Panics *panics.Guard // may be nil
}

// Await starts the evaluations that a move of an alias waits for, on the authority of whoever has set its requirement.
// It returns an error with cluster.CodePending that names their jobs. If one has ended without a usable result, the
// error has cluster.CodeInvalid instead, unless retry is set.
func (s *Service) Await(ctx context.Context, model, alias string, version uint64, retry bool) error {
	snap := s.Store.State().Snapshot()
	m := snap.Model(nil, model)
	if m == nil {
		return cluster.Errorf(cluster.CodeNotFound, "model %q is not registered", model)
	}
	required := m.Requirements[alias]
	var jobs []string
	for _, v := range snap.Unevaluated(m, alias, version) {
		last := v.LastEvaluation(func(e *cluster.ModelEvaluation) bool { return e.Runs(&required.Spec) })
		job := v.EvaluatedBy(&required.Spec)
		if last != nil && !retry && job == "" {
			why := last.Problem
			if last.Result != nil {
				why = "its data has changed since it was pinned: restore it, or set the requirement again"
			}
			return cluster.Errorf(cluster.CodeInvalid, "alias %q of model %q requires an evaluation of version %d, but %s",
				alias, model, v.Version, why)
		}
		if job == "" {
			var err error
			if job, err = s.Start(ctx, m.Owner(), v, required.Spec); err != nil {
				return fmt.Errorf("alias %q of model %q requires an evaluation, which cannot start: %w", alias, model, err)
			}
		}
		jobs = append(jobs, fmt.Sprintf("version %d in job %s", v.Version, job))
	}
	if jobs == nil { // it has just ended
		jobs = []string{fmt.Sprint("version ", version)}
	}
	return cluster.Errorf(cluster.CodePending, "alias %q of model %q waits for the evaluation of %s",
		alias, model, strings.Join(jobs, ", and of "))
}

// Details returns the apitype.EvaluationDetails of an evaluation that has succeeded, as its job wrote them.
func (s *Service) Details(ctx context.Context, e *cluster.ModelEvaluation) ([]byte, error) {
	key, c, err := s.Store.State().Snapshot().Input(e.Namespace, e.Result.Files)
	if err != nil {
		return nil, cluster.Errorf(cluster.CodeNotFound, "the files of job %q have been deleted: evaluate again", e.JobID)
	}
	return s.Trees.ReadFile(ctx, key, c, jobgen.DetailsFile, maxDetails)
}

// Run records the results of evaluations while this server is the leader, until ctx is done.
func (s *Service) Run(ctx context.Context) error {
	var idleAt uint64 // the index of the versions when none had a running evaluation
	for sleep.For(ctx, pollInterval) {
		index := s.Store.State().Snapshot().Index(nil, state.TableModelVersions)
		if s.Store.IsLeader() && index != idleAt && s.Collect(ctx) == 0 {
			idleAt = index
		}
	}
	return nil
}

// Collect is one round of Run. It returns the number of evaluations that were running.
func (s *Service) Collect(ctx context.Context) (running int) {
	snap := s.Store.State().Snapshot()
	for _, v := range snap.AllModelVersions(nil) {
		for _, e := range v.Evaluations {
			if e.Status != cluster.EvaluationRunning {
				continue
			}
			running++
			err := s.Panics.Try("evaluations", e.JobKey(), func() error { return s.finish(ctx, snap, v, e) })
			if err != nil && ctx.Err() == nil {
				s.Logger.Debug("cannot record an evaluation; retrying", "job", e.JobID, "error", err)
			}
		}
	}
	return running
}

// finish records an evaluation if its job has ended.
func (s *Service) finish(
	ctx context.Context, snap *state.Snapshot, v *cluster.ModelVersion, e *cluster.ModelEvaluation,
) (err error) {
	cmd := &state.FinishModelEvaluation{Model: v.Model, Version: v.Version, JobID: e.JobID}
	if snap.RunsUnchanged(e) {
		job := snap.Job(nil, e.JobKey())
		if !history.HasEnded(snap, job) {
			return nil
		}

		cmd.Problem = fmt.Sprintf("its job has failed: see `rxvision job logs --namespace %s %s`", e.Namespace, e.JobID)
		if job.NeverRan(snap.AllocsOf(job)) && job.After != nil {
			cmd.Problem = fmt.Sprintf("its workers were stopped or have failed: see `rxvision job status --namespace %s %s`",
				e.Namespace, job.After[0])
		}
		if run := history.Describe(snap, job); run != nil && run.Result == apitype.ResultSucceeded {
			cmd.Result, err = s.readResult(ctx, snap, job)
		}
		if code := cluster.CodeOf(err); code == cluster.CodeUnavailable && !errors.Is(err, tree.ErrDamaged) {
			return err
		}
		if err != nil {
			cmd.Problem = fmt.Sprintf("the result of its job cannot be read: %.500s", err)
		}
	}

	if err := s.stopWorkers(ctx, snap, e); err != nil {
		return err
	}
	_, err = s.Store.Apply(ctx, cmd)
	return err
}

// stopWorkers stops the job that predicts for an evaluation, unless it has ended or a user has changed it.
func (s *Service) stopWorkers(ctx context.Context, snap *state.Snapshot, e *cluster.ModelEvaluation) error {
	job := snap.Job(nil, cluster.JobKey{Namespace: e.Namespace, ID: e.JobID + cluster.PredictorSuffix})
	if job == nil || job.JobModifyIndex != e.JobIndex || job.Status == cluster.JobStatusDead {
		return nil
	}
	_, err := s.Store.Apply(ctx, &state.DeregisterJob{Namespace: job.Namespace, JobID: job.ID, EvalID: uuid.NewString()})
	return err
}

var (
	digestPattern = regexp.MustCompile(`^sha256:[0-9a-f]{64}$`)
	metricPattern = regexp.MustCompile(`^[a-z][a-z0-9_]{0,31}$`)
)

func (s *Service) readResult(
	ctx context.Context, snap *state.Snapshot, job *cluster.Job,
) (*cluster.EvaluationResult, error) {
	key, c, err := history.FinalFiles(snap, job)
	if err != nil {
		return nil, err
	}
	text, err := s.Trees.ReadFile(ctx, key, c, jobgen.ResultFile, maxResult)
	if err != nil {
		return nil, err
	}
	result, err := parseResult(text)
	if err != nil {
		return nil, err
	}
	if err := s.checkWorkers(ctx, snap, job, text); err != nil {
		return nil, err
	}
	result.Files = cluster.JobPrefix + job.ID + "@" + c.ID()
	return result, nil
}

// checkWorkers returns an error unless the predictions that a job's result has taken from workers are those of the job
// that was registered with it.
func (s *Service) checkWorkers(ctx context.Context, snap *state.Snapshot, job *cluster.Job, result []byte) error {
	var taken struct{ FromWorkers []string }
	if err := json.Unmarshal(result, &taken); err != nil {
		return err
	}

	predictor := cluster.JobKey{Namespace: job.Namespace, ID: job.ID + cluster.PredictorSuffix}
	genuine := map[string]bool{}
	for _, set := range snap.JobCheckpointSets(predictor) {
		c := set.Head()
		if c == nil || c.JobIndex != job.JobModifyIndex {
			continue
		}
		text, err := s.Trees.ReadFile(ctx, set.Key, c, jobgen.ResultFile, maxResult)
		if err != nil {
			return err
		}
		var left struct{ Predictions string }
		if err := json.Unmarshal(text, &left); err != nil {
			return err
		}
		genuine[left.Predictions] = true
	}

	if slices.ContainsFunc(taken.FromWorkers, func(digest string) bool { return !genuine[digest] }) {
		return fmt.Errorf("job %q or its files were changed", predictor.ID)
	}
	return nil
}

func parseResult(text []byte) (*cluster.EvaluationResult, error) {
	var r struct {
		DataDigest, Main     string
		Inputs, Failed       int64
		Metrics              map[string]float64
		Classes              []cluster.ClassCount
		Ignored, Predictions string
	}
	if err := json.Unmarshal(text, &r); err != nil {
		return nil, err
	}
	_, hasMain := r.Metrics[r.Main]
	if !hasMain || len(r.Metrics) > cluster.MaxEvaluationMetrics || !digestPattern.MatchString(r.DataDigest) {
		return nil, errors.New("it lacks its main metric or the digest of the data")
	}
	if len(r.Classes) > cluster.MaxEvaluationClasses {
		return nil, fmt.Errorf("it counts more than %d classes", cluster.MaxEvaluationClasses)
	}

	const maxName, maxCountError = 40, 1e9
	for i, c := range r.Classes {
		r.Classes[i].Name = errtext.ClipTo(c.Name, maxName)
	}
	out := &cluster.EvaluationResult{
		DataDigest: r.DataDigest, Inputs: r.Inputs, Failed: r.Failed, Main: r.Main, Metrics: map[string]cluster.Score{},
		Classes: r.Classes, Ignored: errtext.ClipTo(r.Ignored, cluster.MaxEvaluationText),
		Predictions: digestPattern.FindString(r.Predictions),
	}
	for name, value := range r.Metrics {
		highest := 1.0
		if name == cluster.MetricCountError {
			highest = maxCountError
		}
		if !metricPattern.MatchString(name) || value < 0 || value > highest {
			return nil, fmt.Errorf("metric %.40q is %g, not a number from 0 to %g", name, value, highest)
		}
		out.Metrics[name] = cluster.ScoreOf(value)
	}
	return out, nil
}
