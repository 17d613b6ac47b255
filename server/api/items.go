package api

import (
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/runs"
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
	if withMetrics && r.caller.ACL.Allow(acl.ReadFS, r.namespace, "") {
		s.addScalars(r, &out)
	}
	return out, nil
}

// addScalars adds the last values in the event files to the items that have no metrics in MLflow.
func (s *Server) addScalars(r *request, list *apitype.JobItems) {
	byGroup := map[string][]runs.Item{}
	for _, item := range runs.ItemsForMetrics(s.snapshot(), r.jobKey()) {
		byGroup[item.GroupName()] = append(byGroup[item.GroupName()], item)
	}
	if len(byGroup) == 0 {
		return
	}
	sets := make([][]runs.Item, len(list.Items))
	for i, item := range list.Items {
		if len(item.Metrics) == 0 {
			sets[i] = byGroup[item.Group]
		}
	}

	if _, err := s.acquireQueued(r, s.runAPI.Reads); err != nil {
		list.Warning = "metrics are missing, because the server is busy"
		return
	}
	metrics, loading := s.runAPI.Runs.Metrics(r.Context(), sets)
	if loading {
		list.Warning = "metrics are missing, because some event files are not read yet"
	}
	for i, values := range metrics {
		if len(values) > 0 {
			list.Items[i].Metrics = values
		}
	}
}
