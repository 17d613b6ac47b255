package state

import (
	"fmt"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

var testSpec = cluster.EvaluationSpec{Data: "s3://bucket/data"}

// startEvaluation returns the command that ends the evaluation with an accuracy, on the data digestOf(1).
func (r registry) startEvaluation(version uint64, spec cluster.EvaluationSpec, score float64) *FinishModelEvaluation {
	r.Helper()
	j := testJob("evaluate-"+r.id(), 1)
	j.Namespace = "own"
	r.must(&StartModelEvaluation{Model: "m", Version: version, Spec: spec, Job: j})
	return &FinishModelEvaluation{Model: "m", Version: version, JobID: j.ID, Result: &cluster.EvaluationResult{
		DataDigest: digestOf(1), Inputs: 100, Main: "accuracy",
		Metrics: map[string]cluster.Score{"accuracy": cluster.ScoreOf(score)},
	}}
}

func (r registry) evaluate(version uint64, accuracy float64) {
	r.Helper()
	r.must(r.startEvaluation(version, testSpec, accuracy))
}

// newGuardedRegistry returns a registry whose alias requires an accuracy of 0.8, and a drop of at most 0.01.
func newGuardedRegistry(t *testing.T) registry {
	r := newRegistry(t)
	r.must(&SetAliasRequirement{Model: "m", Alias: "prod", Requirement: &cluster.AliasRequirement{
		Spec: testSpec, DataDigest: digestOf(1), Metric: "accuracy",
		Min: new(cluster.ScoreOf(0.8)), MaxDrop: new(cluster.ScoreOf(0.01)),
	}})
	return r
}

func moveTo(version uint64) *SetAlias {
	return &SetAlias{Model: "m", Alias: "prod", Version: version, Force: true}
}

const waits = "waits for an evaluation"

func TestRequirementDecidesPromotions(t *testing.T) {
	r := newGuardedRegistry(t)
	r.rejected(moveTo(2), waits)
	r.evaluate(2, 0.89)
	r.rejected(moveTo(2), waits) // for the current version
	r.evaluate(1, 0.9)
	r.evaluate(3, 0.889999)
	r.evaluate(4, 0.79)

	r.rejected(moveTo(3), "version 3 has 0.889999 against 0.9 of version 1 (100 inputs, 0 failed)")
	r.rejected(moveTo(4), "requires accuracy of at least 0.8, and at most 0.01 below its current version, but version 4")
	r.rejected(&PutModelLink{Link: &cluster.ModelLink{Model: "m", Namespace: "own"}, Move: moveTo(4)}, "has 0.79")
	r.must(moveTo(2))
	r.must(&SetAlias{Model: "m", Alias: "other", Version: 4})
}

func TestRequirementCannotBeAvoided(t *testing.T) {
	r := newGuardedRegistry(t)
	r.evaluate(1, 0.9)
	r.rejected(moveTo(0), "first remove that")
	r.rejected(&DeleteModel{Model: "m"}, "first remove that")

	t.Run("other data", func(*testing.T) {
		finish := r.startEvaluation(2, testSpec, 1)
		finish.Result.DataDigest = digestOf(2)
		r.must(finish)
		r.rejected(moveTo(2), waits)
	})
	t.Run("other settings", func(*testing.T) {
		spec := testSpec
		spec.Settings.Annotations = "easy.csv"
		r.must(r.startEvaluation(2, spec, 1))
		r.rejected(moveTo(2), waits)
	})
	t.Run("another threshold", func(*testing.T) {
		spec := testSpec
		spec.Settings.Threshold = "0.1"
		r.must(r.startEvaluation(2, spec, 1))
		r.rejected(moveTo(2), waits)
		required := &cluster.AliasRequirement{Spec: spec, Min: new(cluster.PerfectScore)}
		r.rejected(&SetAliasRequirement{Model: "m", Alias: "prod", Requirement: required}, "without --threshold")
	})
	t.Run("another pool", func(*testing.T) {
		spec := testSpec
		spec.NodePool = "mine"
		r.must(r.startEvaluation(2, spec, 1))
		r.rejected(moveTo(2), waits)
	})
	t.Run("a changed job", func(*testing.T) {
		finish := r.startEvaluation(2, testSpec, 1)
		j := testJob(finish.JobID, 2)
		j.Namespace = "own"
		r.must(&RegisterJob{Job: j})
		r.must(finish)
		r.rejected(moveTo(2), waits)
		r.rejected(finish, "is no running evaluation")
	})
	t.Run("a pushed result", func(*testing.T) {
		passed := r.Snapshot().ModelVersion(nil, "m", 1).Evaluations
		r.rejected(moveTo(r.push(&cluster.ModelVersion{Model: "m", Digest: digestOf(5), Evaluations: passed})), waits)
	})

	r.must(&SetAliasRequirement{Model: "m", Alias: "prod"})
	r.must(moveTo(2))
}

func TestRollbacksNeverWait(t *testing.T) {
	r := newRegistry(t)
	r.promote(2)
	r.promote(3)
	r.must(&SetAliasRequirement{Model: "m", Alias: "prod", Requirement: &cluster.AliasRequirement{
		Spec: testSpec, DataDigest: digestOf(1), Metric: "accuracy", Min: new(cluster.PerfectScore),
	}})
	r.must(&SetAlias{Model: "m", Alias: "prod", Rollback: true})
	r.must(moveTo(1)) // as MLflow asks for one
	r.rejected(moveTo(3), waits)
	r.rejected(moveTo(2), waits)
}

func TestEvaluationsAreBounded(t *testing.T) {
	r := newRegistry(t)
	stored := func() int { return len(r.Snapshot().ModelVersion(nil, "m", 1).Evaluations) }
	r.evaluate(1, 0.5)
	r.evaluate(1, 0.6)
	if got := stored(); got != 1 {
		t.Errorf("got %d results for the same data, want 1", got)
	}

	for i := range cluster.MaxModelEvaluations {
		r.startEvaluation(1, cluster.EvaluationSpec{Data: fmt.Sprint(i)}, 0)
	}
	start := &StartModelEvaluation{Model: "m", Version: 1, Spec: cluster.EvaluationSpec{Data: "0"}, Job: testJob("j", 1)}
	r.rejected(start, "already evaluates")
	start.Spec = testSpec
	r.rejected(start, "16 running evaluations")
}

func TestRequirementJudgesServedAnswers(t *testing.T) {
	for name, c := range map[string]struct {
		metric  string
		score   cluster.Score
		found   int64
		refusal string
	}{
		"within the tolerance": {cluster.MetricRecall, 450_000, 5, ""},
		"recall":               {cluster.MetricRecall, 449_999, 10, "has a recall of 0.449999 against 0.5 of version 1"},
		"precision":            {cluster.MetricPrecision, 0, 10, "has a precision of 0 against"},
		"worse counts":         {cluster.MetricCountError, 2_000_000, 10, "has a count_error of 2 against"},
		"better counts":        {cluster.MetricCountError, 0, 10, ""},
		"lost class":           {cluster.MetricRecall, 500_000, 4, `has lost the class "rare": of 12, it finds 4 against 10`},
	} {
		t.Run(name, func(t *testing.T) {
			prepare := func(r registry) {
				evaluate := func(version uint64, score cluster.Score, found int64) {
					finish := r.startEvaluation(version, testSpec, 0.9)
					finish.Result.Metrics[c.metric] = score
					finish.Result.Classes = []cluster.ClassCount{{Name: "rare", Labeled: 12, Found: found}}
					r.must(finish)
				}
				evaluate(1, 500_000, 10)
				evaluate(2, c.score, c.found)
			}
			stored := newGuardedRegistry(t) // as 0.3.0 wrote it
			prepare(stored)
			stored.must(moveTo(2))

			r := newRegistry(t)
			r.must(&SetAliasRequirement{Model: "m", Alias: "prod", Requirement: &cluster.AliasRequirement{
				Spec: testSpec, DataDigest: digestOf(1), Metric: "accuracy", Min: new(cluster.Score(0)),
				Tolerance: new(cluster.Score(50_000)), KeepClasses: true,
			}})
			prepare(r)
			if c.refusal == "" {
				r.must(moveTo(2))
			} else {
				r.rejected(moveTo(2), c.refusal)
			}
		})
	}
}

func requireOfProd(r cluster.AliasRequirement) *SetAliasRequirement {
	r.DataDigest = digestOf(1)
	return &SetAliasRequirement{Model: "m", Alias: "prod", Requirement: &r}
}

func TestInvalidRequirements(t *testing.T) {
	r := newRegistry(t)
	valid := new(cluster.PerfectScore)
	r.rejected(requireOfProd(cluster.AliasRequirement{}), "needs a minimum")
	for _, score := range []cluster.Score{-1, cluster.PerfectScore + 1} {
		r.rejected(requireOfProd(cluster.AliasRequirement{Min: &score}), "from 0 to 1")
		r.rejected(requireOfProd(cluster.AliasRequirement{Min: valid, MaxDrop: &score}), "from 0 to 1")
		r.rejected(requireOfProd(cluster.AliasRequirement{Min: valid, Tolerance: &score}), "the tolerance")
	}
	r.rejected(&SetAliasRequirement{Model: "m", Alias: "prod"}, "requires nothing")
}

func TestRequiredMetric(t *testing.T) {
	r := newRegistry(t)
	r.evaluate(1, 0.8)
	r.evaluate(2, 0.8)
	r.must(requireOfProd(cluster.AliasRequirement{Metric: "map", MaxDrop: new(cluster.PerfectScore)}))
	r.rejected(moveTo(2), "has no such metric")

	r.must(requireOfProd(cluster.AliasRequirement{Metric: "accuracy", Min: new(cluster.ScoreOf(0.8))}))
	r.evaluate(3, 0.799999)
	r.rejected(moveTo(3), "requires accuracy of at least 0.8, but version 3 has 0.799999")
	r.must(moveTo(2)) // the minimum itself is enough
}

func TestEvaluationTakesOverNoJob(t *testing.T) {
	r := newRegistry(t)
	r.must(&RegisterJob{Job: testJob("taken", 1)})
	r.rejected(&StartModelEvaluation{Model: "m", Version: 1, Job: testJob("taken", 1)}, "already exists")
	r.rejected(&StartModelEvaluation{
		Model: "m", Version: 1, Job: testJob("new", 1), Predictor: &RegisterJob{Job: testJob("taken", 1), EnforceIndex: true},
	}, "already exists")
}

func TestRequiredData(t *testing.T) {
	r := newRegistry(t)
	required := &PutFolder{Namespace: "own", Name: "data", Parts: folderParts("one")}
	r.must(required)
	r.must(&PutFolder{Namespace: "own", Name: "data", Parts: folderParts("two")})
	spec := cluster.EvaluationSpec{Data: "folder/data@" + required.ID()}
	r.must(requireOfProd(cluster.AliasRequirement{Spec: spec, Min: new(cluster.PerfectScore)}))

	stored := r.Snapshot().CheckpointSet(cluster.FolderKey("own", "data")).Stored
	for i, want := range []string{"m", ""} {
		if got := r.Snapshot().RequiredData(stored[i]); got != want {
			t.Errorf("upload %d is required by %q, want %q", i, got, want)
		}
	}
}

func TestEvaluationOfDeletedVersion(t *testing.T) {
	r := newRegistry(t)
	finish := r.startEvaluation(2, testSpec, 1)
	r.must(&DeleteModel{Model: "m", Version: 2})
	r.rejected(finish, "has no version 2")
}
