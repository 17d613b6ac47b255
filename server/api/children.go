package api

import (
	"cmp"
	"time"

	"github.com/hashicorp/nomad/api"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/cron"
)

// dispatchReply is the response to a dispatch. It has no evaluation if the child job is periodic or was already
// dispatched.
type dispatchReply struct {
	DispatchedJobID string
	EvalID          string
	EvalCreateIndex uint64
	JobCreateIndex  uint64
	Index           uint64
}

// dispatchJob creates a child of a parameterized job. It checks only the caller's permissions. This server's state may
// be stale, so all other validation is left to the state machine.
func (s *Server) dispatchJob(r *request) (any, error) {
	var req api.JobDispatchRequest
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if err := checkJobID(r, cmp.Or(req.JobID, r.params["job"])); err != nil {
		return nil, err
	}
	if err := s.checkServeRegistered(r); err != nil {
		return nil, err
	}
	if err := r.checkAddsWork(s.snapshot()); err != nil {
		return nil, err
	}
	res, err := s.cfg.Store.Apply(r.Context(), &state.DispatchJob{
		Namespace: r.namespace, JobID: r.params["job"], Payload: req.Payload, Meta: req.Meta, Priority: req.Priority,
		IDPrefix: req.IdPrefixTemplate, IdempotencyToken: r.query.Get("idempotency_token"), EvalID: uuid.NewString(),
		Submitter: r.caller.Name,
	})
	if err != nil {
		return nil, rejected(err)
	}
	reply := &dispatchReply{DispatchedJobID: res.JobID, EvalID: res.EvalID, Index: res.Index}
	if res.EvalID != "" {
		reply.EvalCreateIndex = res.Index
	}
	child := s.cfg.Store.State().Snapshot().Job(nil, cluster.JobKey{Namespace: r.namespace, ID: res.JobID})
	if child != nil {
		reply.JobCreateIndex = child.CreateIndex
	}
	return &response{body: reply, index: res.Index}, nil
}

// forceLaunch immediately launches a child of a periodic job, even if no launch is due or other children are still
// running.
func (s *Server) forceLaunch(r *request) (any, error) {
	if err := s.checkServeRegistered(r); err != nil {
		return nil, err
	}
	if err := r.checkAddsWork(s.snapshot()); err != nil {
		return nil, err
	}
	res, err := s.cfg.Store.Apply(r.Context(), &state.LaunchJob{
		Namespace: r.namespace, JobID: r.params["job"], EvalID: uuid.NewString(),
	})
	if err != nil {
		return nil, rejected(err)
	}
	return &response{body: &struct {
		EvalID                 string
		EvalCreateIndex, Index uint64
	}{res.EvalID, res.Index, res.Index}, index: res.Index}, nil
}

// nextLaunch returns a job's next launch time in the job's time zone, or nil if there is none.
func nextLaunch(j *cluster.Job) *time.Time {
	if !j.Launches() {
		return nil
	}
	schedule, err := cron.Parse(j.Periodic.TimeZone, j.Periodic.Crons()...)
	if err != nil {
		return nil // unreachable: the job has been validated
	}
	if next := schedule.Next(time.Now()); !next.IsZero() {
		return &next
	}
	return nil
}
