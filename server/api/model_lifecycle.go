package api

import (
	"fmt"
	"strconv"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

func (s *Server) setAlias(r *request) (any, error) {
	var req apitype.AliasRequest
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	switch {
	case req.Rollback && req.Version != 0:
		return nil, badRequest("set either Version or Rollback, not both")
	case !req.Rollback && req.Version == 0:
		return nil, badRequest("the Version field must be a model version number; use DELETE to remove an alias")
	}
	return s.moveAlias(r, req)
}

func (s *Server) deleteAlias(r *request) (any, error) {
	res, err := s.moveAlias(r, apitype.AliasRequest{})
	return res, s.hideUser(r, err, fmt.Sprintf("alias %q of model %q is followed by a job that your token may not read: "+
		"ask its owner to stop or update the job first", r.params["alias"], r.params["model"]))
}

// hideUser replaces a conflict that names a job in the model's namespace, if the caller may not read such jobs.
func (s *Server) hideUser(r *request, err error, text string) error {
	m := s.cfg.Store.State().Snapshot().Model(nil, r.params["model"])
	if cluster.CodeOf(err) == cluster.CodeConflict && m != nil && !r.may(acl.ReadJob, m.Namespace, "") {
		return cluster.Errorf(cluster.CodeConflict, "%s", text)
	}
	return err
}

func (s *Server) moveAlias(r *request, req apitype.AliasRequest) (any, error) {
	name := r.params["model"]
	alias := r.params["alias"]
	res, err := s.cfg.Store.Apply(r.Context(), &state.SetAlias{
		Model: name, Alias: alias, Version: req.Version, Rollback: req.Rollback, Force: req.Force, Expect: req.Expect,
		By: r.actor(),
	})
	if cluster.CodeOf(err) == cluster.CodePending && s.cfg.Evaluations != nil {
		if err = s.catchUp(r); err == nil {
			err = s.cfg.Evaluations.Await(r.Context(), name, alias, req.Version, req.Retry)
		}
	}
	if err != nil {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	m := snap.Model(nil, name)
	if m == nil {
		return nil, notFound("model %q is not registered", name)
	}
	body := &apitype.AliasResponse{Model: *m, Move: res.Version, Changed: res.Version == res.Index}
	if move := snap.LatestAliasMove(nil, name, alias); move != nil && body.Changed {
		for _, rollout := range move.Rollouts {
			if j := snap.Job(nil, rollout.JobKey()); j != nil && r.may(acl.ReadJob, j.Namespace, "") {
				body.Warnings = append(body.Warnings, quantizedWarnings(snap, j)...)
			}
		}
	}
	return &response{body: body, index: m.ModifyIndex}, nil
}

// actor names the caller for a history. Names of tokens are not unique, so it adds the start of the accessor ID.
func (r *request) actor() string {
	switch c := r.caller; {
	case c.Token != nil:
		return fmt.Sprintf("%.100s (token %.8s)", c.Token.Name, c.Token.AccessorID)
	case c.Task != nil:
		return fmt.Sprintf("allocation %.8s", c.Task.AllocID)
	}
	return "anonymous"
}

// modelHistory returns the moves of a model's aliases. It omits the details of jobs that the caller may not read.
func (s *Server) modelHistory(r *request) (any, error) {
	name := r.params["model"]
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		if snap.Model(ws, name) == nil {
			return missing(snap, ws, state.TableModels, fmt.Sprintf("model %q is not registered", name))
		}
		moves := []*cluster.AliasMove{}
		for _, move := range snap.AliasMoves(ws, name) {
			move = cluster.Clone(move)
			for _, o := range move.Rollouts {
				if !r.may(acl.ReadJob, o.Namespace, "") {
					*o = cluster.AliasRollout{Owner: o.Owner, From: o.From, Status: o.Status}
				}
			}
			moves = append(moves, move)
		}
		return query.Result{Body: moves, Index: snap.Index(ws, state.TableAliasMoves)}
	})
}

// deleteModel deletes a model, or the version in the path.
func (s *Server) deleteModel(r *request) (any, error) {
	cmd := &state.DeleteModel{Model: r.params["model"]}
	if text, ok := r.params["version"]; ok {
		var err error
		if cmd.Version, err = strconv.ParseUint(text, 10, 64); err != nil || cmd.Version == 0 {
			return nil, badRequest("invalid model version %q: use a positive whole number", text)
		}
	}
	res, err := s.cfg.Store.Apply(r.Context(), cmd)
	if err != nil {
		return nil, s.hideUser(r, err,
			fmt.Sprintf("model %q is in use: a token that may read the jobs of its namespace is told how", cmd.Model))
	}
	return &response{body: struct{}{}, index: res.Index}, nil
}

func (s *Server) setModelRetention(r *request) (any, error) {
	cmd := &state.ExpireModelVersions{Model: r.params["model"], Retention: new(cluster.ModelRetention)}
	if err := r.decode(cmd.Retention); err != nil {
		return nil, err
	}
	res, err := s.cfg.Store.Apply(r.Context(), cmd)
	if err != nil {
		return nil, err
	}
	return &response{body: struct{}{}, index: res.Index}, nil
}
