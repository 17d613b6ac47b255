package api

import (
	"net/http"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/history"
)

// maxHistoryReads limits the concurrent requests that use the storage of the history.
const maxHistoryReads = 64

// openHistory prepares a request that reads the history's storage. A server without storage has an empty history.
func (s *Server) openHistory(r *request) error {
	if s.cfg.History == nil {
		return history.ErrNotFound
	}
	_, err := s.acquire(r, s.historyReads, "")
	return err
}

// listResults returns the results of the finished batch jobs in the state, and of the newest that have left it.
func (s *Server) listResults(r *request) (any, error) {
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	if err := s.openHistory(r); err != nil && s.cfg.History != nil {
		return nil, err
	}
	snap := s.snapshot()
	results := []apitype.JobResult{}
	for _, ns := range filterAllowed(r, snap.Namespaces(nil, ""), func(ns *cluster.Namespace) string { return ns.Name }) {
		if r.namespace != cluster.AllNamespaces && r.namespace != ns.Name {
			continue
		}
		var present []string
		for _, j := range snap.Jobs(nil, ns.Name, "") {
			present = append(present, j.ID)
			if run := history.Describe(snap, j); run != nil {
				results = append(results, run.JobResult)
			}
		}
		if s.cfg.History != nil {
			stored, err := s.cfg.History.List(r.Context(), ns.Name, present)
			if err != nil {
				return nil, err
			}
			for _, run := range stored {
				results = append(results, run.JobResult)
			}
		}
	}
	return results, nil
}

// storedRun returns a run of the request's job from the history. The newest has the index 0.
func (s *Server) storedRun(r *request, index int) (*history.Run, error) {
	if err := s.openHistory(r); err != nil {
		return nil, err
	}
	return s.cfg.History.Get(r.Context(), r.jobKey(), index)
}

// readHistory returns how a job last ended or, with the parameter run, one of its stored runs.
func (s *Server) readHistory(r *request) (any, error) {
	number, err := query.Int(r.query, "run", 0)
	if err != nil {
		return nil, err
	}
	if number < 0 {
		return nil, badRequest("run must not be negative")
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}

	snap := s.snapshot()
	var run *history.Run
	if j := snap.Job(nil, r.jobKey()); j != nil && number == 0 {
		if run = history.Describe(snap, j); run == nil {
			return nil, notFound("the job has no result: it is not a batch job that has finished")
		}
	} else if run, err = s.storedRun(r, int(max(number-1, 0))); err != nil {
		return nil, err
	}
	allocs := showAll(run.Allocs, func(a *cluster.Allocation) *allocStubView {
		stub := stubOfAlloc(snap, a, allocFields{states: true})
		stub.JobType = run.Type
		return showAllocStub(stub)
	})
	return apitype.JobHistory{JobResult: run.JobResult, Job: showJob(run.Job), Allocations: allocs}, nil
}

// readStoredLog returns the stored end of a task's log or, with the parameter offset, that many bytes from its end.
func (s *Server) readStoredLog(r *request) (any, error) {
	_, last, err := r.offset()
	if err != nil {
		return nil, err
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	if err := s.openHistory(r); err != nil {
		return nil, err
	}
	data, err := s.cfg.History.Log(r.Context(), r.jobKey(), r.query.Get("alloc"), r.query.Get("task"), r.query.Get("type"))
	if err != nil {
		return nil, err
	}
	if last > 0 {
		data = data[max(int64(len(data))-last, 0):]
	}
	return endpoint.Stream(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		_, err := w.Write(data)
		return err
	}), nil
}

func (s *Server) deleteHistory(r *request) (any, error) {
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	if err := s.openHistory(r); err != nil {
		return nil, err
	}
	s.recordJob(r)
	return nil, s.cfg.History.Delete(r.Context(), r.jobKey())
}

// recordJob brings the history of the request's job up to date. A failure must not prevent a deletion: the storage may
// be full.
func (s *Server) recordJob(r *request) {
	if s.cfg.History == nil {
		return
	}
	if err := s.cfg.History.RecordJob(r.Context(), r.jobKey()); err != nil {
		s.log.Warn("cannot store the history of a job before a deletion", "namespace", r.namespace, "error", err)
	}
}
