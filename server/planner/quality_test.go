package planner

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/server/evaluations"
)

var aDigest = fmt.Sprintf("sha256:%064x", 7)

// record completes an evaluation whose result has a further field, and returns what the servers have stored.
func (r *region) record(plan *apitype.JobPlan, field string) *cluster.ModelEvaluation {
	r.complete(plan, fmt.Sprintf(`result.json={"DataDigest":%q,"Main":"map","Metrics":{"map":1},%s}`, aDigest, field))
	(&evaluations.Service{Store: r, Trees: r.Service, Logger: slog.Default()}).Collect(r.t.Context())
	return r.State().Snapshot().ModelVersion(nil, "m", 1).Evaluation(plan.JobID)
}

func TestEarlierPredictions(t *testing.T) {
	r := newRegion(t)
	r.record(r.submit(anEvaluation+`}`), `"Predictions":"`+aDigest+`"`)
	for name, tc := range map[string]struct {
		request string
		want    bool
	}{
		"another threshold": {`, "Settings": {"Threshold": "0.5"}}`, true},
		"another device":    {`}, "Resources": {"GPUs": 1}`, false},
		"another pool":      {`}, "Resources": {"NodePool": "all"}`, false},
	} {
		t.Run(name, func(t *testing.T) {
			job := toJSON(r.job(r.submit(anEvaluation + tc.request).JobID))
			if got := strings.Contains(job, "--earlier="+aDigest); got != tc.want {
				t.Errorf("reuses the predictions: got %t, want %t", got, tc.want)
			}
		})
	}
}

func TestOnlyOwnWorkersCount(t *testing.T) {
	for name, tc := range map[string]struct {
		edited      bool
		taken, want string
	}{
		"genuine":           {false, "a", "succeeded"},
		"substituted files": {false, "b", "its files were changed"},
		"an edited job":     {true, "a", "its files were changed"},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRegion(t)
			plan := r.submit(anEvaluation + `, "Workers": 2}`)
			predictor := cluster.Clone(r.job(plan.JobID + cluster.PredictorSuffix))
			if !predictor.Trusted() {
				t.Error("users can enter the workers")
			}
			eval := r.State().Snapshot().EvalsByJob(nil, predictor.Key())[0].ID
			if tc.edited {
				eval = uuid.NewString()
				predictor.TaskGroups[0].Tasks[0].Env = map[string]string{"PYTHONPATH": "data"}
				r.MustApply(&state.RegisterJob{Job: predictor, EvalID: eval})
			}

			r.complete(&apitype.JobPlan{JobID: predictor.ID, EvalID: eval}, `result.json={"Predictions":"a"}`)
			e := r.record(plan, `"FromWorkers":["`+tc.taken+`"]`)
			wantText(t, e.Status+e.Problem, tc.want)
		})
	}
}

func TestStoppedEvaluationStopsItsWorkers(t *testing.T) {
	r := newRegion(t)
	id := r.submit(anEvaluation + `, "Workers": 2}`).JobID
	r.MustApply(&state.DeregisterJob{Namespace: "default", JobID: id})
	(&evaluations.Service{Store: r, Trees: r.Service, Logger: slog.Default()}).Collect(t.Context())

	if !r.job(id + cluster.PredictorSuffix).Stop {
		t.Error("the workers keep running")
	}
}

func TestStoredRequirementKeepsItsScoringAndWaitsForNodes(t *testing.T) {
	r := newRegion(t)
	r.MustApply(&state.UpsertNodePools{Pools: []*cluster.NodePool{{Name: "empty"}}})
	v := r.State().Snapshot().ModelVersion(nil, "m", 1)
	job, err := r.planner.Evaluate(t.Context(), "default", v, cluster.EvaluationSpec{Data: "s3://b/p", NodePool: "empty"})
	rxtest.Must(t, err)
	wantText(t, toJSON(r.job(job)), "--scoring=0")
}

// unreadableTrees fails every read with an error.
type unreadableTrees struct{ err error }

func (u unreadableTrees) ReadFile(
	context.Context, cluster.CheckpointKey, *cluster.StoredCheckpoint, string, int64,
) ([]byte, error) {
	return nil, u.err
}

func TestEvaluationOutlastsAStorageOutage(t *testing.T) {
	r := newRegion(t)
	plan := r.submit(anEvaluation + `}`)
	r.complete(plan, "result.json")
	collect := func(err error) (running int) {
		return (&evaluations.Service{Store: r, Trees: unreadableTrees{err}, Logger: slog.Default()}).Collect(t.Context())
	}
	status := func() string { return r.State().Snapshot().ModelVersion(nil, "m", 1).Evaluation(plan.JobID).Status }

	collect(cluster.Errorf(cluster.CodeUnavailable, "the bucket is down"))
	wantText(t, status(), cluster.EvaluationRunning)
	collect(tree.ErrDamaged)
	wantText(t, status(), cluster.EvaluationFailed)

	r.submit(anEvaluation + `}`)
	if got := collect(nil); got != 1 {
		t.Errorf("got %d running evaluations, want only the new one", got)
	}
}

func TestFailedJobRecordsNoResult(t *testing.T) {
	r := newRegion(t)
	plan := r.submit(anEvaluation + `}`)
	r.PlaceJob(plan.JobID, plan.EvalID)[0].End()
	for _, e := range r.State().Snapshot().EvalsByJob(nil, r.job(plan.JobID).Key()) {
		done := *e
		done.Status = cluster.EvalStatusComplete
		r.MustApply(&state.UpdateEvals{Evals: []*cluster.Evaluation{&done}})
	}

	(&evaluations.Service{Store: r, Trees: r.Service, Logger: slog.Default()}).Collect(t.Context())
	wantText(t, r.State().Snapshot().ModelVersion(nil, "m", 1).Evaluation(plan.JobID).Problem, "its job has failed")
}
