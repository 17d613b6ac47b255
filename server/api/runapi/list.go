package runapi

import (
	"cmp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/runs"
)

// Sizes of a page of runs.
const (
	defaultRuns = 25
	maxRuns     = 200
)

// listRuns returns a page of the batch jobs, newest first. With the parameter recent, it omits those that only the
// history has.
func (h *Handlers) listRuns(r *endpoint.Request) (any, error) {
	s, selectionErr := parseSelection(r, defaultRuns, maxRuns)
	withMetrics, metricsErr := query.Bool(r.Query, "metrics")
	recent, recentErr := query.Bool(r.Query, "recent")
	if err := cmp.Or(selectionErr, metricsErr, recentErr); err != nil {
		return nil, err
	}
	if err := r.CatchUp(); err != nil {
		return nil, err
	}
	if err := r.AcquireQueued(h.Lists); err != nil {
		return nil, err
	}

	snap, visible := h.Snapshot(), r.Visible()
	out := &apitype.Runs{Runs: []apitype.Run{}}
	for _, ns := range snap.Namespaces(nil, "") {
		requested := r.Namespace == cluster.AllNamespaces || r.Namespace == ns.Name
		if !visible(ns.Name) || !requested {
			continue
		}
		found, present := s.newestIn(snap, ns.Name)
		out.Runs = append(out.Runs, found...)
		if recent || h.History == nil {
			continue
		}
		stored, err := h.History.List(r.Context(), ns.Name, present)
		if err != nil {
			out.Warning = "older runs are missing, because the history is unavailable"
		}
		out.Runs = append(out.Runs, slices.DeleteFunc(stored, s.excludes)...)
	}

	slices.SortStableFunc(out.Runs, func(a, b apitype.Run) int { return cmp.Compare(b.Submitted, a.Submitted) })
	out.More = len(out.Runs) > s.offset+s.limit
	out.Runs = page(out.Runs, s.offset, s.limit)
	if withMetrics {
		h.addMetrics(r, out)
	}
	return out, nil
}

// newestIn returns enough of a namespace's runs in the state to fill the page, and the IDs of the jobs for which the
// history is not needed.
func (s selection) newestIn(snap *state.Snapshot, namespace string) (found []apitype.Run, present []string) {
	jobs := slices.DeleteFunc(snap.Jobs(nil, namespace, ""), func(j *cluster.Job) bool {
		return !j.Finite() || j.Spawns()
	})
	slices.SortStableFunc(jobs, func(a, b *cluster.Job) int { return cmp.Compare(b.SubmitTime, a.SubmitTime) })

	missing := s.offset + s.limit + 1
	for _, j := range jobs {
		if missing == 0 {
			present = append(present, j.ID)
			continue
		}
		run, known := history.Summary(snap, j)
		if !known {
			continue
		}
		present = append(present, j.ID)
		if s.excludes(run) {
			continue
		}
		found = append(found, run)
		if !j.Stop { // the SubmitTime of a stopped job is that of the stop, so it may belong on a later page
			missing--
		}
	}
	return found, present
}

func (s selection) excludes(run apitype.Run) bool {
	text := strings.ToLower(strings.Join([]string{run.ID + "@" + run.Namespace, run.Owner, run.Result, run.Command}, " "))
	return slices.ContainsFunc(strings.Fields(strings.ToLower(s.filter)), func(word string) bool {
		return !strings.Contains(text, word)
	})
}

// addMetrics adds the metrics in the event files that the caller may read, or else those in MLflow.
func (h *Handlers) addMetrics(r *endpoint.Request, list *apitype.Runs) {
	snap := h.Snapshot()
	sets := make([][]runs.Item, len(list.Runs))
	for i, run := range list.Runs {
		if r.May(acl.ReadFS, run.Namespace, "") {
			sets[i] = runs.ItemsForMetrics(snap, cluster.JobKey{Namespace: run.Namespace, ID: run.ID})
		}
	}

	var metrics []map[string]string
	err := r.WithSlot(h.Reads, func() error {
		metrics, list.Loading = h.Runs.Metrics(r.Context(), sets)
		return nil
	})
	if err != nil {
		list.Warning = "the metrics are missing, because the server is busy"
		return
	}
	for i := range list.Runs {
		list.Runs[i].Metrics = metrics[i]
	}
	h.Runs.AddTracked(r.Context(), list.Runs)
}
