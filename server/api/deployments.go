package api

import (
	"slices"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

func deploymentPage(r *request, snap *state.Snapshot, ws state.WatchSet, list []*cluster.Deployment) query.Result {
	list = filterVisible(r, acl.ReadJob, list, deploymentNamespace)
	return query.List[*cluster.Deployment]{
		Items: list,
		Index: snap.Index(ws, state.TableDeployments),
		Order: query.ByIndex(func(d *cluster.Deployment) (uint64, string) { return d.CreateIndex, d.ID }),
	}.Page(r.opts)
}

func deploymentNamespace(d *cluster.Deployment) string { return d.Namespace }

func (s *Server) listDeployments(r *request) (any, error) {
	prefix, err := r.idPrefix("deployment")
	if err != nil {
		return nil, err
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		list := inNamespace(r, snap.Deployments(ws, prefix), deploymentNamespace)
		return deploymentPage(r, snap, ws, list)
	})
}

func (s *Server) readDeployment(r *request) (any, error) {
	id, err := fullUUID(r.params["id"], "deployment")
	if err != nil {
		return nil, err
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		d := snap.Deployment(ws, id)
		if d == nil {
			return missing(snap, ws, state.TableDeployments, "deployment not found")
		}
		if err := r.allow(d.Namespace, ""); err != nil {
			return query.Result{Index: d.ModifyIndex, Err: err}
		}
		return query.Result{Body: d, Index: d.ModifyIndex}
	})
}

func (s *Server) deploymentAllocs(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		return allocPage(r, snap, ws, snap.AllocsByDeployment(ws, r.params["id"]), allocFields{states: true})
	})
}

// deploymentReply is the response to a deployment update.
type deploymentReply struct {
	EvalID                string
	EvalCreateIndex       uint64
	DeploymentModifyIndex uint64
	RevertedJobVersion    *uint64
	Index                 uint64
}

// activeDeployment returns the deployment named in the URL path. It fails if the deployment has finished. The verb
// argument names the attempted action in the error message.
func (s *Server) activeDeployment(r *request, verb string) (*cluster.Deployment, error) {
	id, err := fullUUID(r.params["id"], "deployment")
	if err != nil {
		return nil, err
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	d := s.cfg.Store.State().Snapshot().Deployment(nil, id)
	if d == nil {
		return nil, notFound("deployment not found")
	}
	if err := r.allow(d.Namespace, ""); err != nil {
		return nil, err
	}
	if !d.Active() {
		return nil, rejectedf("can't %s terminal deployment", verb)
	}
	return d, nil
}

// updateDeployment sets a deployment's status. If the evaluate argument is true, it also creates an evaluation.
func (s *Server) updateDeployment(
	r *request, d *cluster.Deployment, status, description string, evaluate bool,
) (any, error) {
	cmd := &state.UpdateDeployment{Update: &cluster.DeploymentStatusUpdate{
		DeploymentID: d.ID, Status: status, StatusDescription: description,
	}}
	if status == cluster.DeploymentFailed {
		cmd.Update.StatusReason = cluster.ReasonFailedByUser
	}
	if evaluate {
		cmd.EvalID = uuid.NewString()
	}
	res, err := s.cfg.Store.Apply(r.Context(), cmd)
	if err != nil {
		return nil, rejected(err)
	}
	return deploymentResponse(res), nil
}

// deploymentResponse builds the response to a deployment update.
func deploymentResponse(res state.Result) *response {
	reply := &deploymentReply{
		EvalID: res.EvalID, DeploymentModifyIndex: res.Index, RevertedJobVersion: res.Reverted, Index: res.Index,
	}
	if res.EvalID != "" {
		reply.EvalCreateIndex = res.Index
	}
	return &response{body: reply, index: res.Index}
}

func (s *Server) failDeployment(r *request) (any, error) {
	d, err := s.activeDeployment(r, "fail")
	if err != nil {
		return nil, err
	}
	return s.updateDeployment(r, d, cluster.DeploymentFailed, cluster.ReasonFailedByUser.Text(), true)
}

func (s *Server) pauseDeployment(r *request) (any, error) {
	var req struct {
		DeploymentID string
		Pause        bool
	}
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	verb := "resume"
	if req.Pause {
		verb = "pause"
	}
	d, err := s.activeDeployment(r, verb)
	if err != nil {
		return nil, err
	}
	if req.Pause {
		return s.updateDeployment(r, d, cluster.DeploymentPaused, cluster.DeploymentDescPaused, false)
	}
	return s.updateDeployment(r, d, cluster.DeploymentRunning, cluster.DeploymentDescRunning, true)
}

func (s *Server) promoteDeployment(r *request) (any, error) {
	var req struct {
		DeploymentID string
		All          bool
		Groups       []string
	}
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	d, err := s.activeDeployment(r, "promote")
	switch {
	case err != nil:
		return nil, err
	case req.All && len(req.Groups) > 0:
		return nil, badRequest("cannot set both All and Groups")
	case !req.All && len(req.Groups) == 0:
		return nil, badRequest("no groups to promote: set either All or Groups")
	}
	res, err := s.cfg.Store.Apply(r.Context(), &state.PromoteDeployment{
		DeploymentID: d.ID, Groups: req.Groups, EvalID: uuid.NewString(),
	})
	if err != nil {
		return nil, rejected(err)
	}
	return deploymentResponse(res), nil
}

// setHealth records the allocation health set by an operator (health_check = "manual").
func (s *Server) setHealth(r *request) (any, error) {
	var req struct {
		DeploymentID           string
		HealthyAllocationIDs   []string
		UnhealthyAllocationIDs []string
	}
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	d, err := s.activeDeployment(r, "set health of allocations for a")
	switch {
	case err != nil:
		return nil, err
	case len(req.HealthyAllocationIDs)+len(req.UnhealthyAllocationIDs) == 0:
		return nil, badRequest("must specify at least one healthy/unhealthy allocation ID")
	}
	for _, id := range req.HealthyAllocationIDs {
		if slices.Contains(req.UnhealthyAllocationIDs, id) {
			return nil, badRequest("allocation %s cannot be both healthy and unhealthy", id)
		}
	}
	res, err := s.cfg.Store.Apply(r.Context(), &state.UpdateDeployment{
		Update:  &cluster.DeploymentStatusUpdate{DeploymentID: d.ID},
		Healthy: req.HealthyAllocationIDs, Unhealthy: req.UnhealthyAllocationIDs, EvalID: uuid.NewString(),
	})
	if err != nil {
		return nil, rejected(err)
	}
	return deploymentResponse(res), nil
}

func (s *Server) unblockDeployment(r *request) (any, error) {
	if _, err := s.activeDeployment(r, "unblock"); err != nil {
		return nil, err
	}
	return nil, rejectedf("can't unblock running deployment")
}
