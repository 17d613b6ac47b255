package api

import (
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// evaluation is the API representation of an evaluation.
type evaluation struct {
	*cluster.Evaluation
	FailedTGAllocs  map[string]*allocMetric
	RelatedEvals    []*evalStub      `json:",omitempty"`
	PlanAnnotations *annotationsView `json:",omitempty"`
}

type annotationsView struct {
	*cluster.PlanAnnotations
	PreemptedAllocs []*cluster.PreemptedAlloc
}

func showAnnotations(a *cluster.PlanAnnotations) *annotationsView {
	if a == nil {
		return nil
	}
	return &annotationsView{a, a.PreemptedAllocs}
}

// evalStub summarizes a related evaluation.
type evalStub struct {
	ID, Type, TriggeredBy, Namespace, JobID, NodeID, DeploymentID  string
	Status, StatusDescription, NextEval, PreviousEval, BlockedEval string
	Priority                                                       int
	WaitUntil                                                      cluster.Time
	CreateIndex, ModifyIndex                                       uint64
	CreateTime, ModifyTime                                         int64
}

func showEval(e *cluster.Evaluation) *evaluation {
	return &evaluation{
		Evaluation: e, FailedTGAllocs: metricsOf(e.FailedTGAllocs), PlanAnnotations: showAnnotations(e.PlanAnnotations),
	}
}

func stubOfEval(e *cluster.Evaluation) *evalStub {
	return &evalStub{
		ID: e.ID, Type: e.Type, TriggeredBy: e.TriggeredBy, Namespace: e.Namespace, JobID: e.JobID, NodeID: e.NodeID,
		DeploymentID: e.DeploymentID, Status: e.Status, StatusDescription: e.StatusDescription, NextEval: e.NextEval,
		PreviousEval: e.PreviousEval, BlockedEval: e.BlockedEval, Priority: e.Priority, WaitUntil: e.WaitUntil,
		CreateIndex: e.CreateIndex, ModifyIndex: e.ModifyIndex, CreateTime: e.CreateTime, ModifyTime: e.ModifyTime,
	}
}

// allocMetric is the API representation of placement metrics, with scores as fractions.
type allocMetric struct {
	*cluster.AllocMetric
	ScoreMetaData []nodeScore
	Scores        absent // replaced by ScoreMetaData
}

type nodeScore struct {
	NodeID    string
	Scores    map[string]float64
	NormScore float64
}

// thousandths is the divisor that converts the integers in cluster.NodeScore to fractions.
const thousandths = 1000

func showMetric(m *cluster.AllocMetric) *allocMetric {
	if m == nil {
		return &allocMetric{AllocMetric: &cluster.AllocMetric{}}
	}
	counts := *m
	for _, c := range []*map[string]int{
		&counts.ClassFiltered, &counts.ConstraintFiltered, &counts.ClassExhausted, &counts.DimensionExhausted,
	} {
		if len(*c) == 0 {
			*c = nil
		}
	}
	out := &allocMetric{AllocMetric: &counts}
	for _, s := range m.ScoreMetaData {
		n := nodeScore{NodeID: s.NodeID, Scores: map[string]float64{}, NormScore: float64(s.Norm) / thousandths}
		for name, v := range s.Scores {
			n.Scores[name] = float64(v) / thousandths
		}
		out.ScoreMetaData = append(out.ScoreMetaData, n)
	}
	return out
}

func metricsOf(failed map[string]*cluster.AllocMetric) map[string]*allocMetric {
	if len(failed) == 0 {
		return nil // clients such as nomad-pack treat an empty map as a failure
	}
	out := make(map[string]*allocMetric, len(failed))
	for group, m := range failed {
		out[group] = showMetric(m)
	}
	return out
}

// related returns the evaluations that are directly or indirectly linked to e.
func related(snap *state.Snapshot, ws state.WatchSet, e *cluster.Evaluation) []*evalStub {
	all := snap.EvalsByJob(ws, e.JobKey())
	neighbors := map[string][]string{} // a link counts in both directions
	exists := map[string]bool{}
	for _, from := range all {
		exists[from.ID] = true
		for _, to := range []string{from.PreviousEval, from.NextEval, from.BlockedEval} {
			neighbors[from.ID] = append(neighbors[from.ID], to)
			neighbors[to] = append(neighbors[to], from.ID)
		}
	}

	reached := map[string]bool{e.ID: true}
	for queue := []string{e.ID}; len(queue) > 0; queue = queue[1:] {
		for _, id := range neighbors[queue[0]] {
			if exists[id] && !reached[id] {
				reached[id] = true
				queue = append(queue, id)
			}
		}
	}

	var out []*evalStub
	for _, other := range all {
		if reached[other.ID] && other.ID != e.ID {
			out = append(out, stubOfEval(other))
		}
	}
	return out
}

func evalPage(r *request, snap *state.Snapshot, ws state.WatchSet, evals []*cluster.Evaluation) query.Result {
	evals = redactAll(r, filterVisible(r, acl.ReadJob, evals, evalNamespace), r.redactor(snap).eval)
	return query.List[*cluster.Evaluation]{
		Items:    evals,
		Index:    snap.Index(ws, state.TableEvals),
		Order:    query.ByIndex(func(e *cluster.Evaluation) (uint64, string) { return e.CreateIndex, e.ID }),
		Render:   func(e *cluster.Evaluation) any { return showEval(e) },
		FilterOn: func(e *cluster.Evaluation) any { return e },
	}.Page(r.opts)
}

func evalNamespace(e *cluster.Evaluation) string { return e.Namespace }

func (s *Server) listEvals(r *request) (any, error) {
	prefix, err := r.idPrefix("eval")
	if err != nil {
		return nil, err
	}
	status := r.query.Get("status")
	job := r.query.Get("job")
	if r.opts.Filter != "" && (status != "" || job != "") {
		return nil, badRequest("Filter expression cannot be used with other filter parameters")
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		evals := inNamespace(r, snap.Evals(ws, prefix), evalNamespace)
		if status != "" || job != "" {
			evals = filter(evals, func(e *cluster.Evaluation) bool {
				statusMatches := status == "" || e.Status == status
				jobMatches := job == "" || e.JobID == job
				return statusMatches && jobMatches
			})
		}
		return evalPage(r, snap, ws, evals)
	})
}

func (s *Server) countEvals(r *request) (any, error) {
	keep, err := r.opts.CompileFilter()
	if err != nil {
		return nil, err
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		index := snap.Index(ws, state.TableEvals)
		evals := redactAll(r, filterVisible(r, acl.ReadJob, inNamespace(r, snap.Evals(ws, ""), evalNamespace),
			evalNamespace), r.redactor(snap).eval)
		count := len(evals)
		if keep != nil {
			count = 0
			for _, e := range evals {
				ok, err := keep(e)
				if err != nil {
					return query.Result{Index: index, Err: err}
				}
				if ok {
					count++
				}
			}
		}
		return query.Result{Index: index, Body: struct {
			Count int
			Index uint64
		}{count, index}}
	})
}

// deleteEvals deletes the listed evaluations, or those in any namespace that match a filter and are no longer needed.
func (s *Server) deleteEvals(r *request) (any, error) {
	var req struct {
		EvalIDs []string
		Filter  string
	}
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	switch {
	case req.Filter != "" && len(req.EvalIDs) > 0:
		return nil, badRequest("evals cannot be deleted by both ID and filter")
	case req.Filter == "" && len(req.EvalIDs) == 0:
		return nil, badRequest("evals must be deleted by either ID or filter")
	case len(req.EvalIDs) > state.MaxDeletedEvals:
		return nil, badRequest("request includes %d evaluation IDs, must be %d or fewer",
			len(req.EvalIDs), state.MaxDeletedEvals)
	}
	if err := s.checkSupported(&state.DeleteEvals{}); err != nil {
		return nil, err
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	if err := snap.CheckEvalsPaused(); err != nil {
		return nil, rejected(err)
	}
	ids := slices.Compact(slices.Sorted(slices.Values(req.EvalIDs)))
	if req.Filter != "" {
		var err error
		if ids, err = deletableEvals(snap, req.Filter); err != nil {
			return nil, err
		}
	}
	reply := struct {
		Count int
		Index uint64
	}{Index: snap.Index(nil)}
	for batch := range slices.Chunk(ids, state.MaxDeletedEvals) {
		res, err := s.cfg.Store.Apply(r.Context(), &state.DeleteEvals{IDs: batch})
		if err != nil {
			if reply.Count > 0 {
				err = fmt.Errorf("only %d of %d evaluations were deleted: %w", reply.Count, len(ids), err)
			}
			return nil, rejected(err)
		}
		reply.Count += len(batch)
		reply.Index = res.Index
	}
	return &response{body: reply, index: reply.Index}, nil
}

// deletableEvals returns the IDs of the evaluations that match a filter expression and may be deleted.
func deletableEvals(snap *state.Snapshot, expression string) ([]string, error) {
	matches, err := query.Options{Filter: expression}.CompileFilter()
	if err != nil {
		return nil, err
	}
	var ids []string
	for _, e := range snap.Evals(nil, "") {
		ok, err := matches(e)
		if err != nil {
			return nil, err
		}
		if ok && snap.EvalNeeded(e) == "" {
			ids = append(ids, e.ID)
		}
	}
	return ids, nil
}

func (s *Server) readEval(r *request) (any, error) {
	id, err := fullUUID(r.params["id"], "eval")
	if err != nil {
		return nil, lookupError("eval", err)
	}
	withRelated, err := query.Bool(r.query, "related")
	if err != nil {
		return nil, err
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		e := snap.Eval(ws, id)
		if e == nil {
			return missing(snap, ws, state.TableEvals, "eval not found")
		}
		if err := r.allow(e.Namespace, ""); err != nil {
			return query.Result{Index: e.ModifyIndex, Err: err}
		}
		out := showEval(r.redactor(snap).eval(e))
		if withRelated {
			out.RelatedEvals = related(snap, ws, e)
		}
		return query.Result{Body: out, Index: e.ModifyIndex}
	})
}

func (s *Server) evalAllocs(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		return allocPage(r, snap, ws, snap.AllocsByEval(ws, r.params["id"]), allocFields{states: true})
	})
}
