package api

import (
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/history"
)

// jobItems returns each group of a job with its values, status and newest files. The job may be only in the history.
func (s *Server) jobItems(r *request) (any, error) {
	withMetrics, err := query.Bool(r.query, "metrics")
	if err != nil {
		return nil, err
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	snap := s.snapshot()
	var out apitype.JobItems
	if j := snap.Job(nil, r.jobKey()); j != nil {
		out.Items = history.Items(snap, j)
	} else if run, err := s.storedRun(r, 0); err == nil {
		out.Items = run.Items
	} else {
		return nil, err
	}

	files := map[string][]*cluster.StoredCheckpoint{} // by group
	for _, set := range snap.JobCheckpointSets(r.jobKey()) {
		if n := len(set.Stored); n > 0 {
			files[set.Key.Group] = append(files[set.Key.Group], set.Stored[n-1])
		}
	}
	var metrics map[string]map[string]string
	if withMetrics && s.cfg.MLflow.Enabled() {
		if _, err = s.acquire(r, s.mlflowCalls, ""); err == nil {
			metrics, err = s.cfg.MLflow.Metrics(r.Context(), r.jobKey())
		}
		if err != nil {
			out.Warning = "the metrics cannot be read from MLflow"
			s.logger(r).Debug("cannot read metrics from MLflow", "error", err)
		}
	}
	for i := range out.Items {
		item := &out.Items[i]
		item.Metrics = metrics[item.Group]
		for _, c := range files[item.Group] {
			size, _ := c.Size()
			item.Files = append(item.Files, apitype.ItemFiles{Checkpoint: c.ID(), Bytes: size})
		}
	}
	return out, nil
}
