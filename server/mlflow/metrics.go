package mlflow

import (
	"context"
	"fmt"
	"net/http"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// Limits on what Metrics reads.
const (
	maxExperiments = 1000
	maxRuns        = 1000
	maxRunMetrics  = 50
)

// Metrics returns the last value of each metric that a job has logged, by group and name. Of several runs of a group,
// the newest wins. Nested runs do not count.
func (b *Bridge) Metrics(ctx context.Context, job cluster.JobKey) (map[string]map[string]string, error) {
	if !b.Enabled() {
		return nil, nil
	}
	if strings.ContainsAny(job.ID, `'\`) { // MLflow's filters have no escapes
		return nil, nil
	}
	var known struct {
		Experiments []struct {
			ID string `json:"experiment_id"`
		}
	}
	search := object{"max_results": maxExperiments, "order_by": []string{"creation_time DESC"}}
	if err := b.call(ctx, job.Namespace, http.MethodPost, "experiments/search", search, &known); err != nil {
		if hasCode(err, codeMissing) { // the namespace has never used MLflow, and so has no workspace
			return nil, nil
		}
		return nil, err
	}
	var ids []string
	for _, e := range known.Experiments {
		ids = append(ids, e.ID)
	}
	if ids == nil {
		return nil, nil
	}

	var found struct {
		Runs []struct {
			Data struct {
				Tags    []tag
				Metrics []struct {
					Key   string
					Value any // a number, or a text such as "NaN"
				}
			}
		}
	}
	search = object{
		"experiment_ids": ids, "filter": fmt.Sprintf("tags.`%s` = '%s'", tagJob, job.ID), "max_results": maxRuns,
		"order_by": []string{"attributes.start_time DESC"},
	}
	if err := b.call(ctx, job.Namespace, http.MethodPost, "runs/search", search, &found); err != nil {
		return nil, err
	}

	byGroup := map[string]map[string]string{}
	for _, run := range found.Runs {
		group := tagValue(run.Data.Tags, tagGroup)
		if byGroup[group] != nil || len(run.Data.Metrics) == 0 || tagValue(run.Data.Tags, tagParent) != "" {
			continue
		}
		byGroup[group] = map[string]string{}
		for _, m := range run.Data.Metrics[:min(len(run.Data.Metrics), maxRunMetrics)] {
			text := fmt.Sprint(m.Value)
			if number, ok := m.Value.(float64); ok {
				text = fmt.Sprintf("%.6g", number)
			}
			byGroup[group][m.Key] = text
		}
	}
	return byGroup, nil
}
