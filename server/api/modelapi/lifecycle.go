package modelapi

import (
	"cmp"
	"fmt"
	"strconv"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

func (h *Handlers) setAlias(r *endpoint.Request) (any, error) {
	var req apitype.AliasRequest
	if err := r.Decode(&req); err != nil {
		return nil, err
	}
	switch {
	case req.Rollback && req.Version != 0:
		return nil, endpoint.BadRequest("set either Version or Rollback, not both")
	case !req.Rollback && req.Version == 0:
		return nil, endpoint.BadRequest("the Version field must be a model version number; use DELETE to remove an alias")
	}
	return h.moveAlias(r, req)
}

func (h *Handlers) deleteAlias(r *endpoint.Request) (any, error) {
	res, err := h.moveAlias(r, apitype.AliasRequest{})
	return res, h.hideUser(r, err, fmt.Sprintf("alias %q of model %q is followed by a job that your token may not read: "+
		"ask its owner to stop or update the job first", r.Params["alias"], r.Params["model"]))
}

// hideUser replaces a conflict that names a job in the model's namespace, if the caller may not read such jobs.
func (h *Handlers) hideUser(r *endpoint.Request, err error, text string) error {
	m := h.snapshot().Model(nil, r.Params["model"])
	if cluster.CodeOf(err) == cluster.CodeConflict && m != nil && !r.May(acl.ReadJob, m.Namespace, "") {
		return cluster.Errorf(cluster.CodeConflict, "%s", text)
	}
	return err
}

func (h *Handlers) moveAlias(r *endpoint.Request, req apitype.AliasRequest) (any, error) {
	name := r.Params["model"]
	alias := r.Params["alias"]
	res, err := h.Store.Apply(r.Context(), &state.SetAlias{
		Model: name, Alias: alias, Version: req.Version, Rollback: req.Rollback, Force: req.Force, Expect: req.Expect,
		By: actor(r), MayRunIn: h.mayRunIn(r, name),
	})
	if cluster.CodeOf(err) == cluster.CodePending && h.Evaluations != nil {
		if err = r.CatchUp(); err == nil {
			err = h.Evaluations.Await(r.Context(), name, alias, req.Version, req.Retry)
		}
	}
	if err != nil {
		return nil, err
	}
	snap := h.snapshot()
	m := snap.Model(nil, name)
	if m == nil {
		return nil, endpoint.NotFound("model %q is not registered", name)
	}
	body := &apitype.AliasResponse{Model: *m, Move: res.Version, Changed: res.Version == res.Index}
	if move := snap.LatestAliasMove(nil, name, alias); move != nil && body.Changed {
		body.Warnings = snap.MoveWarnings(move)
		for _, rollout := range move.Rollouts {
			if j := snap.Job(nil, rollout.JobKey()); j != nil && r.May(acl.ReadJob, j.Namespace, "") {
				body.Warnings = append(body.Warnings, QuantizedWarnings(snap, j)...)
			}
		}
	}
	return endpoint.Written{Body: body, Index: m.ModifyIndex}, nil
}

// mayRunIn returns state.SetAlias.MayRunIn. It leaves out the namespaces that have no use for the model.
func (h *Handlers) mayRunIn(r *endpoint.Request, model string) (namespaces []string) {
	if r.Caller.ACL.IsManagement() {
		return []string{cluster.AllNamespaces}
	}
	snap := h.snapshot()
	m := cmp.Or(snap.Model(nil, model), new(cluster.Model)) // this server may not know a new model yet
	for _, n := range snap.Namespaces(nil, "") {
		if m.Allows(n.Name) && r.May(acl.SubmitJob, n.Name, "") {
			namespaces = append(namespaces, n.Name)
		}
	}
	return namespaces
}

// actor names the caller for a history. Names of tokens are not unique, so it adds the start of the accessor ID.
func actor(r *endpoint.Request) string {
	switch c := r.Caller; {
	case c.Token != nil:
		return fmt.Sprintf("%.100s (token %.8s)", c.Token.Name, c.Token.AccessorID)
	case c.Task != nil:
		return fmt.Sprintf("allocation %.8s", c.Task.AllocID)
	}
	return "anonymous"
}

// modelHistory returns the moves of a model's aliases. It omits the details of jobs that the caller may not read.
func (h *Handlers) modelHistory(r *endpoint.Request) (any, error) {
	name := r.Params["model"]
	return r.Read(func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		if snap.Model(ws, name) == nil {
			return endpoint.Missing(snap, ws, state.TableModels, fmt.Sprintf("model %q is not registered", name))
		}
		moves := []*cluster.AliasMove{}
		for _, move := range snap.AliasMoves(ws, name) {
			move = cluster.Clone(move)
			for _, o := range move.Rollouts {
				if !r.May(acl.ReadJob, o.Namespace, "") {
					*o = cluster.AliasRollout{Owner: o.Owner, From: o.From, Status: o.Status}
				}
			}
			moves = append(moves, move)
		}
		return query.Result{Body: moves, Index: snap.Index(ws, state.TableAliasMoves)}
	})
}

// deleteModel deletes a model, or the version in the path.
func (h *Handlers) deleteModel(r *endpoint.Request) (any, error) {
	cmd := &state.DeleteModel{Model: r.Params["model"]}
	if text, ok := r.Params["version"]; ok {
		var err error
		if cmd.Version, err = strconv.ParseUint(text, 10, 64); err != nil || cmd.Version == 0 {
			return nil, endpoint.BadRequest("invalid model version %q: use a positive whole number", text)
		}
	}
	res, err := h.Store.Apply(r.Context(), cmd)
	if err != nil {
		return nil, h.hideUser(r, err,
			fmt.Sprintf("model %q is in use: a token that may read the jobs of its namespace is told how", cmd.Model))
	}
	return endpoint.Written{Body: struct{}{}, Index: res.Index}, nil
}

func (h *Handlers) setModelRetention(r *endpoint.Request) (any, error) {
	cmd := &state.ExpireModelVersions{Model: r.Params["model"], Retention: new(cluster.ModelRetention)}
	if err := r.Decode(cmd.Retention); err != nil {
		return nil, err
	}
	res, err := h.Store.Apply(r.Context(), cmd)
	if err != nil {
		return nil, err
	}
	return endpoint.Written{Body: struct{}{}, Index: res.Index}, nil
}
