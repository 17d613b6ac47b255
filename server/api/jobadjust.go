package api

import (
	"fmt"
	"slices"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// grantPriority records whether the caller lets a job exceed its team's maximum priority. The namespace must exist.
func (r *request) grantPriority(snap *state.Snapshot, j *cluster.Job) {
	mayExceed := r.caller.ACL.IsManagement() && snap.IsTeam(j.Namespace)
	j.PriorityGranted = mayExceed && j.Priority > snap.Namespace(nil, j.Namespace).MaxPriority()
}

// checkAddsWork refuses a member who would start more work of the job in the path, if that job exceeds its team's
// maximum priority or time.
func (r *request) checkAddsWork(snap *state.Snapshot) error {
	j := snap.Job(nil, r.jobKey())
	n := snap.Namespace(nil, r.namespace)
	missing := j == nil || n == nil // the command reports it
	if missing || r.caller.ACL.IsManagement() {
		return nil
	}
	if j.PriorityGranted {
		return cluster.Errorf(cluster.CodeForbidden, "Permission denied: an operator has given job %q the priority %d: "+
			"ask an operator, or submit the job with a lower priority", j.ID, j.Priority)
	}

	most := n.MaxRunTime()
	limited := j.Finite() && most > 0
	runsLonger := func(g *cluster.TaskGroup) bool { return g.MaxRunDuration == 0 || g.MaxRunDuration > most }
	if limited && slices.ContainsFunc(j.TaskGroups, runsLonger) {
		return cluster.Errorf(cluster.CodeForbidden, "Permission denied: job %q may run longer than the %s that "+
			"namespace %q allows: ask an operator, or submit the job again", j.ID, most, n.Name)
	}
	return nil
}

func (s *Server) adjustJob(r *request) (any, error) {
	var req apitype.JobAdjustment
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if req == (apitype.JobAdjustment{}) {
		return nil, badRequest("nothing to change: name a priority, a time limit or a group to stop")
	}

	_, err := s.cfg.Store.Apply(r.Context(), &state.AdjustJob{
		Namespace: r.namespace, JobID: r.params["job"], EvalID: uuid.NewString(),
		Priority: req.Priority, TimeLimit: req.TimeLimit, StopGroup: req.StopGroup,
		ByOperator: r.caller.ACL.IsManagement(),
	})
	return req, err
}

// stopOwnRuns stops the caller's unfinished runs in one namespace, and returns their IDs.
func (s *Server) stopOwnRuns(r *request) (any, error) {
	if r.caller.Name == "" {
		return nil, badRequest("the request has no person's token, so it owns no runs: log in, or name the job to stop")
	}
	if r.namespace == cluster.AllNamespaces {
		return nil, badRequest("cannot stop runs in namespace %q: name one namespace", r.namespace)
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}

	stopped := []string{}
	for _, j := range s.snapshot().Jobs(nil, r.namespace, "") {
		isLiveRun := j.Finite() && !j.Spawns() && j.Status != cluster.JobStatusDead
		if !isLiveRun || j.Submitter != r.caller.Name {
			continue
		}
		stop := &state.DeregisterJob{Namespace: j.Namespace, JobID: j.ID, EvalID: uuid.NewString()}
		if _, err := s.cfg.Store.Apply(r.Context(), stop); err != nil {
			return nil, fmt.Errorf("stop job %q: %w", j.ID, err)
		}
		stopped = append(stopped, j.ID)
	}
	return stopped, nil
}
