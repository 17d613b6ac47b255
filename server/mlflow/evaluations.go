package mlflow

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// tagEvaluation names the evaluation of a run. It also starts the tags of a version with its metrics.
const tagEvaluation = "rxvision.evaluation"

// publishEvaluations makes sure that each result of a linked model is a run in the experiment NAME-evaluations. MLflow
// itself records what has been sent, so a restore of either side heals.
func (b *Bridge) publishEvaluations(ctx context.Context, l *cluster.ModelLink) error {
	var experiment string
	var published map[string]runInfo // by job
	for _, v := range b.cfg.Store.State().Snapshot().ModelVersions(nil, l.Model) {
		for _, e := range v.Evaluations {
			if e.Result == nil || e.Namespace != l.Namespace {
				continue
			}
			var err error
			if published == nil {
				if experiment, err = b.namedExperiment(ctx, l.Namespace, l.Name+"-evaluations"); err != nil {
					return err
				}
				if published, err = b.evaluationRuns(ctx, l.Namespace, experiment); err != nil {
					return err
				}
			}
			if run := published[e.JobID]; run.Status != runFinished && run.Stage != "deleted" {
				err = b.publish(ctx, l, v, e, experiment, run.ID)
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}

type runInfo struct {
	ID     string `json:"run_id"`
	Name   string `json:"run_name"`
	Stage  string `json:"lifecycle_stage"`
	Status string
}

// evaluationRuns returns the runs of an experiment by their tagEvaluation, also the deleted ones.
func (b *Bridge) evaluationRuns(ctx context.Context, namespace, experiment string) (map[string]runInfo, error) {
	runs := map[string]runInfo{}
	query := object{"experiment_ids": []string{experiment}, "run_view_type": "ALL", "max_results": pageSize}
	for range maxPages {
		var page struct {
			Runs []struct {
				Info runInfo
				Data struct{ Tags []tag }
			}
			Next string `json:"next_page_token"`
		}
		if err := b.call(ctx, namespace, http.MethodPost, "runs/search", query, &page); err != nil {
			return nil, err
		}
		for _, run := range page.Runs {
			runs[tagValue(run.Data.Tags, tagEvaluation)] = run.Info
		}
		if query["page_token"] = page.Next; page.Next == "" {
			return runs, nil
		}
	}
	return nil, fmt.Errorf("the experiment has more than %d runs: rename it", maxPages*pageSize)
}

// publish logs an evaluation to a run, which it creates if its ID is "". It ends the run last.
func (b *Bridge) publish(
	ctx context.Context, l *cluster.ModelLink, v *cluster.ModelVersion, e *cluster.ModelEvaluation, experiment, run string,
) error {
	started := time.Unix(0, e.CreateTime).UnixMilli()
	if run == "" {
		created, err := b.runCall(ctx, l.Namespace, http.MethodPost, "runs/create", object{
			"experiment_id": experiment, "run_name": e.JobID, "start_time": started,
			"tags": []tag{{tagEvaluation, e.JobID}, {tagNamespace, e.Namespace}, {tagJob, e.JobID}},
		})
		if err != nil {
			return err
		}
		run = created.Run.Info.ID
	}

	values := map[string]float64{"inputs": float64(e.Result.Inputs), "failed_inputs": float64(e.Result.Failed)}
	for name, score := range e.Result.Metrics {
		values[name] = score.Float()
	}
	var metrics []object
	for name, value := range values {
		metrics = append(metrics, object{"key": name, "value": value, "timestamp": started})
	}
	params := []tag{{"model", v.Model}, {"version", fmt.Sprint(v.Version)}, {"data_digest", e.Result.DataDigest}}
	batch := object{"run_id": run, "metrics": metrics, "params": params}
	if err := b.call(ctx, l.Namespace, http.MethodPost, "runs/log-batch", batch, nil); err != nil {
		return err
	}

	s := aliasSync{Bridge: b, link: l}
	foreign := func(i *cluster.MLflowImport) bool { return i.Namespace != l.Namespace || i.Name != l.Name }
	for _, imported := range slices.DeleteFunc(slices.Clone(v.MLflow), foreign) {
		kept, err := s.exists(ctx, imported.From)
		if err != nil {
			return err
		}
		if kept && e.Spec.Settings.Threshold == "" {
			key := fmt.Sprintf("%s.%.12s.%s", tagEvaluation, e.Result.DataDigest[len("sha256:"):], e.Result.Main)
			s.tag(ctx, imported.From.Version, key, e.Result.Metrics[e.Result.Main].String())
		}
	}
	end := object{"run_id": run, "status": runFinished, "end_time": time.Now().UnixMilli()}
	return b.call(ctx, l.Namespace, http.MethodPost, "runs/update", end, nil)
}
