package cluster

import (
	"fmt"
	"slices"
	"strconv"
)

// Limits of the evaluations of a model.
const (
	MaxModelEvaluations  = 16 // of one version; the oldest are dropped
	MaxEvaluationMetrics = 16
	MaxEvaluationText    = 1000               // bytes in a setting or a problem
	MaxEvaluationClasses = 2000               // that a result counts
	MaxEvaluationWorkers = MaxDataSources - 2 // the other sources are the data and earlier predictions
)

// ServedScoring is the EvaluationSettings.Scoring of new evaluations. It adds the metrics at the served settings, and
// takes the limit of objects from the data. Requirements of 0.3.0 have 0, and keep their way of scoring.
const ServedScoring = 1

// Metrics of the answers that clients get.
const (
	MetricPrecision = "precision"
	MetricRecall    = "recall"
	// MetricCountError is the sum of each photo's error in the number of objects, divided by the labeled objects.
	// Unlike other metrics, lower is better, and it can exceed 1.
	MetricCountError = "count_error"
)

// PredictorSuffix turns the ID of an evaluation's job into that of the job with its workers, if it has several.
const PredictorSuffix = "-predict"

// Statuses of a ModelEvaluation.
const (
	EvaluationRunning   = "running"
	EvaluationSucceeded = "succeeded"
	EvaluationFailed    = "failed"
)

// A Score is the value of a metric, in millionths. Higher is better.
type Score int64

// PerfectScore is the score 1.
const PerfectScore Score = 1_000_000

// ScoreOf rounds a number to a Score.
func ScoreOf(value float64) Score { return Score(value*float64(PerfectScore) + 0.5) }

// Float returns the score as a number from 0 to 1.
func (s Score) Float() float64 { return float64(s) / float64(PerfectScore) }

// String returns the score with the digits that it needs, such as 0.9125.
func (s Score) String() string { return strconv.FormatFloat(s.Float(), 'f', -1, 64) }

// An EvaluationSpec describes the data of an evaluation, and the job that scores a model on it.
type EvaluationSpec struct {
	Data     string   // the Source of a DataSource in the model's namespace
	Secrets  []string `json:",omitempty"` // paths of the variables whose AWS_* items open a bucket
	NodePool string   `json:",omitempty"`
	Spot     bool     `json:",omitempty"`
	Queue    bool     `json:",omitempty"` // the job waits even if no existing node fits
	Workers  int      `json:",omitempty"` // tasks that share the inputs; 0 for one
	Settings EvaluationSettings

	// NewClasses accepts data with classes that the model lacks. Their inputs count as wrong.
	NewClasses bool `json:",omitempty"`
}

// EvaluationSettings holds everything but the data and the model that can change a result. Paths are in the data.
type EvaluationSettings struct {
	Annotations string `json:",omitempty"` // a file of COCO, the YAML file of YOLO, or a table
	Split       string `json:",omitempty"` // of YOLO's data
	LabelColumn string `json:",omitempty"`
	Columns     string `json:",omitempty"` // of a table, separated by commas: what the model reads
	ClassNames  string `json:",omitempty"` // a JSON file that maps the data's names to the model's
	MemoryMiB   int    `json:",omitempty"` // a lack of it can make inputs fail; 0: derived from the model
	Resources   string `json:",omitempty"` // the other apitype.Resources, such as GPUs, as JSON
	Threshold   string `json:",omitempty"` // a probability that replaces the served one; no requirement has it
	Scoring     int    `json:",omitempty"` // set by the servers; see ServedScoring
}

// Optimization holds the settings of a search for a faster version.
type Optimization struct {
	Recipes   []string `json:",omitempty"` // default: those that suit the model
	Tolerance float64  // how much of the main metric may be lost, if the data has labels
	Agreement float64  // the share of the answers that must stay the same otherwise; 0: the task's default
}

// A ModelEvaluation is the measurement of a model version's quality on labeled data. The servers write its job.
type ModelEvaluation struct {
	Spec      EvaluationSpec
	Namespace string // of the job
	JobID     string // also identifies the evaluation
	JobIndex  uint64 // the job's JobModifyIndex; a job that anybody has changed records no result

	Status     string
	Problem    string `json:",omitempty"` // why it has failed
	CreateTime int64
	Result     *EvaluationResult `json:",omitempty"` // nil unless it has succeeded
}

// JobKey returns the key of the evaluation's job.
func (e *ModelEvaluation) JobKey() JobKey { return JobKey{Namespace: e.Namespace, ID: e.JobID} }

// Runs reports whether the evaluation has that spec.
func (e *ModelEvaluation) Runs(spec *EvaluationSpec) bool {
	sameData := e.Spec.Data == spec.Data && slices.Equal(e.Spec.Secrets, spec.Secrets)
	sameNodes := e.Spec.NodePool == spec.NodePool && e.Spec.Spot == spec.Spot
	return sameData && sameNodes && e.Spec.Settings == spec.Settings
}

// Measures reports whether the evaluation has a result for the data with that digest, wherever it is stored. The
// settings must be those of spec, and so must the pool, because its nodes are trusted with the result.
func (e *ModelEvaluation) Measures(dataDigest string, spec *EvaluationSpec) bool {
	sameJob := e.Spec.Settings == spec.Settings && e.Spec.NodePool == spec.NodePool
	return sameJob && e.Result != nil && e.Result.DataDigest == dataDigest
}

// EvaluationResult summarizes an evaluation.
type EvaluationResult struct {
	DataDigest     string // sha256:<hex> of the paths and contents of the data's files
	Inputs, Failed int64  // failed inputs count as wrong
	Main           string // the usual metric for the task
	Metrics        map[string]Score
	Files          string // the stored tree with the details, as a Workspace names it

	Classes     []ClassCount `json:",omitempty"` // their order depends only on the data and the settings
	Ignored     string       `json:",omitempty"` // what the scores leave out, such as crowds
	Predictions string       `json:",omitempty"` // sha256:<hex> of the predictions in Files, which users can replace
}

// A ClassCount holds how many of a class's inputs or objects a model gets right at the served settings.
type ClassCount struct {
	Name           string
	Labeled, Found int64
}

// LostSince reports whether a class that an earlier version found is lost: none is left of at least half of its
// examples, or less than half is left, and the difference is too large for chance.
func (c ClassCount) LostSince(earlier ClassCount) bool {
	const minDifference = 5
	isGone := c.Found == 0 && earlier.Found > 0 && 2*earlier.Found >= earlier.Labeled
	isHalved := 2*c.Found < earlier.Found && earlier.Found-c.Found >= minDifference
	return isGone || isHalved
}

// Evaluation returns the version's evaluation with the given job, or nil. The receiver may be nil.
func (v *ModelVersion) Evaluation(jobID string) *ModelEvaluation {
	return v.LastEvaluation(func(e *ModelEvaluation) bool { return e.JobID == jobID })
}

// EvaluatedBy returns the ID of the job that is evaluating the version with a spec, or "". The receiver may be nil.
func (v *ModelVersion) EvaluatedBy(spec *EvaluationSpec) string {
	e := v.LastEvaluation(func(e *ModelEvaluation) bool { return e.Status == EvaluationRunning && e.Runs(spec) })
	if e == nil {
		return ""
	}
	return e.JobID
}

// LastEvaluation returns the version's newest evaluation that matches, or nil. The receiver may be nil.
func (v *ModelVersion) LastEvaluation(match func(*ModelEvaluation) bool) *ModelEvaluation {
	if v == nil {
		return nil
	}
	for _, e := range slices.Backward(v.Evaluations) {
		if match(e) {
			return e
		}
	}
	return nil
}

// An AliasRequirement is the evaluation that a version must pass before an alias moves to it.
type AliasRequirement struct {
	Spec       EvaluationSpec
	DataDigest string
	Metric     string
	Min        *Score `json:",omitempty"`
	MaxDrop    *Score `json:",omitempty"` // below the alias's current version

	// Tolerance is how much worse than in the current version MetricPrecision, MetricRecall and MetricCountError may be.
	Tolerance   *Score `json:",omitempty"`
	KeepClasses bool   `json:",omitempty"` // see ClassCount.LostSince
}

// Compares reports whether the requirement needs a result of the alias's current version.
func (r *AliasRequirement) Compares() bool {
	return r.MaxDrop != nil || r.Tolerance != nil || r.KeepClasses
}

// Regression describes how a result is too much worse than the current one, such as "has 0.8 against 0.9", or returns
// "".
func (r *AliasRequirement) Regression(next, current *EvaluationResult) string {
	if now, before := next.Metrics[r.Metric], current.Metrics[r.Metric]; r.MaxDrop != nil && now < before-*r.MaxDrop {
		return fmt.Sprintf("has %s against %s", now, before)
	}

	for _, name := range []string{MetricRecall, MetricPrecision, MetricCountError} {
		now, hasNow := next.Metrics[name]
		before, hasBefore := current.Metrics[name]
		loss := before - now
		if name == MetricCountError {
			loss = -loss
		}
		if applies := r.Tolerance != nil && hasNow && hasBefore; applies && loss > *r.Tolerance {
			return fmt.Sprintf("has a %s of %s against %s", name, now, before)
		}
	}

	for i, before := range current.Classes[:min(len(current.Classes), len(next.Classes))] {
		if now := next.Classes[i]; r.KeepClasses && now.LostSince(before) {
			return fmt.Sprintf("has lost the class %q: of %d, it finds %d against %d",
				now.Name, now.Labeled, now.Found, before.Found)
		}
	}
	return ""
}

// ResultOf returns the version's result for the requirement's data and settings, or nil.
func (r *AliasRequirement) ResultOf(v *ModelVersion) *EvaluationResult {
	if e := v.LastEvaluation(func(e *ModelEvaluation) bool { return e.Measures(r.DataDigest, &r.Spec) }); e != nil {
		return e.Result
	}
	return nil
}

// String describes the requirement, such as "accuracy of at least 0.9".
func (r *AliasRequirement) String() string {
	text := r.limits()
	if r.Tolerance != nil {
		text += fmt.Sprintf("; precision, recall and count error at most %s worse", r.Tolerance)
	}
	if r.KeepClasses {
		text += "; no lost class"
	}
	return text
}

func (r *AliasRequirement) limits() string {
	switch {
	case r.Min != nil && r.MaxDrop != nil:
		return fmt.Sprintf("%s of at least %s, and at most %s below its current version", r.Metric, r.Min, r.MaxDrop)
	case r.Min != nil:
		return fmt.Sprintf("%s of at least %s", r.Metric, r.Min)
	}
	return fmt.Sprintf("%s at most %s below its current version", r.Metric, r.MaxDrop)
}
