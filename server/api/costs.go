package api

import (
	"cmp"
	"errors"
	"net/http"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// readCosts returns a month's GPU costs as JSON or CSV.
func (s *Server) readCosts(r *request) (any, error) {
	month := cmp.Or(r.query.Get("month"), time.Now().UTC().Format(cluster.MonthLayout))
	format := cmp.Or(r.query.Get("format"), "json")
	var errs []error
	if _, err := time.Parse(cluster.MonthLayout, month); err != nil {
		errs = append(errs, badRequest("invalid month %q: use YYYY-MM, such as 2026-12", errtext.Clip(month)))
	}
	if format != "json" && format != "csv" {
		errs = append(errs, badRequest(`unknown format %q: use "json" or "csv"`, errtext.Clip(format)))
	}
	if err := errors.Join(errs...); err != nil {
		return nil, err
	}
	if format == "json" {
		return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
			return query.Result{Body: r.costReport(snap, month), Index: snap.Index(ws, state.TableCostLedger)}
		})
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	report := r.costReport(s.cfg.Store.State().Snapshot(), month)
	return endpoint.Stream(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "text/csv; charset=utf-8")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		return report.WriteCSV(w)
	}), nil
}

// costReport returns the costs that the caller may see. GPU time that no job requested describes the nodes.
func (r *request) costReport(snap *state.Snapshot, month string) *apitype.CostReport {
	report := &apitype.CostReport{Month: month, Costs: []apitype.Cost{}}
	if ledger := snap.CostLedger(nil); ledger != nil {
		report.Through = ledger.Through
		for _, m := range ledger.Months {
			if m.Month == month {
				report.RecordedSeconds = int64(m.Recorded / time.Second)
			}
		}
	}
	visible := r.namespaceFilter(func(namespace string) bool {
		if namespace == "" {
			return r.may(acl.NodeRead, "", "")
		}
		return r.allow(namespace, "") == nil
	})
	seconds := func(ms int64) float64 { return float64(ms) / 1000 }
	for _, c := range snap.Costs(nil, month, r.namespace) {
		if a := c.Account; visible(a.Namespace) {
			report.Costs = append(report.Costs, apitype.Cost{
				Namespace: a.Namespace, Job: a.Job, Model: a.Model, GPU: a.GPU,
				RequestedSeconds: seconds(c.Time.Requested()), UsedSeconds: seconds(c.Time.Used),
				IdleSeconds: seconds(c.Time.Idle), UnmeasuredSeconds: seconds(c.Time.Unmeasured),
				UnrequestedSeconds: seconds(c.Time.Unrequested),
				Client:             a.Client, PromptTokens: c.PromptTokens, CompletionTokens: c.CompletionTokens,
				Person: a.Person, Key: a.Key, Requests: c.Requests,
			})
		}
	}
	return report
}
