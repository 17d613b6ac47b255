package modelapi

import (
	"cmp"
	"strings"
	"unicode"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// maxRegisteredName is MLflow's limit on the name of a registered model, in bytes.
const maxRegisteredName = 256

func (h *Handlers) readModelLink(r *endpoint.Request) (any, error) {
	name := r.Params["model"]
	return r.Read(func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		l := snap.ModelLink(ws, name)
		if l == nil {
			return endpoint.Missing(snap, ws, state.TableModelLinks, errNotLinked(name).Error())
		}
		return query.Result{Body: l, Index: l.ModifyIndex}
	})
}

func errNotLinked(model string) error {
	return endpoint.NotFound("model %q is not linked to MLflow", model)
}

// linkModel links a model in the request's namespace. The route's rule covers the model.
func (h *Handlers) linkModel(r *endpoint.Request) (any, error) {
	var req struct{ Name string }
	if err := r.Decode(&req); err != nil {
		return nil, err
	}
	if h.MLflow == nil {
		return nil, endpoint.ErrNoMLflow
	}
	l := &cluster.ModelLink{Model: r.Params["model"], Namespace: r.Namespace, Name: cmp.Or(req.Name, r.Params["model"])}
	if len(l.Name) > maxRegisteredName || strings.ContainsFunc(l.Name, unicode.IsControl) {
		return nil, endpoint.BadRequest("invalid name %.100q: use at most %d bytes without control characters",
			l.Name, maxRegisteredName)
	}
	if err := r.Need(acl.SubmitJob, l.Namespace, ""); err != nil {
		return nil, err
	}
	if err := r.CatchUp(); err != nil {
		return nil, err
	}

	old := h.snapshot().ModelLink(nil, l.Model)
	if old == nil {
		if err := h.applyLink(r, &state.PutModelLink{Link: l}); err != nil {
			return nil, err
		}
		h.MLflow.Hint()
	} else if old.Namespace != l.Namespace || old.Name != l.Name {
		return nil, cluster.Errorf(cluster.CodeConflict,
			"model %q has another link: remove it first with `rxvision model unlink %s`", l.Model, l.Model)
	}
	return h.readModelLink(r)
}

func (h *Handlers) unlinkModel(r *endpoint.Request) (any, error) {
	if err := r.CatchUp(); err != nil {
		return nil, err
	}
	snap := h.snapshot()
	l := snap.ModelLink(nil, r.Params["model"])
	if l == nil {
		return nil, errNotLinked(r.Params["model"])
	}
	owner := l.Namespace
	if m := snap.Model(nil, l.Model); m != nil { // it may have another owner by now
		owner = m.Namespace
	}
	if !r.May(acl.SubmitJob, l.Namespace, "") && !r.May(acl.SubmitJob, owner, "") {
		return nil, endpoint.Denied("submit-job in the model's namespace")
	}
	return endpoint.Null{}, h.applyLink(r, &state.PutModelLink{Link: l, Delete: true})
}

func (h *Handlers) applyLink(r *endpoint.Request, cmd *state.PutModelLink) error {
	if err := h.snapshot().Supports(cmd); err != nil {
		return err
	}
	_, err := h.Store.Apply(r.Context(), cmd)
	return err
}
