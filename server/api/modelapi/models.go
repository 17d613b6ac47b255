package modelapi

import (
	"cmp"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

func (h *Handlers) listModels(r *endpoint.Request) (any, error) {
	return r.Read(func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		var models []*cluster.Model
		for _, m := range snap.Models(ws) {
			if strings.HasPrefix(m.Name, r.Options.Prefix) && r.May(acl.ModelRead, "", m.Name) {
				models = append(models, m)
			}
		}
		return query.List[*cluster.Model]{
			Items: models,
			Index: snap.Index(ws, state.TableModels),
			Order: query.ByName(func(m *cluster.Model) string { return m.Name }),
		}.Page(*r.Options)
	})
}

func (h *Handlers) readModel(r *endpoint.Request) (any, error) {
	name := r.Params["model"]
	return r.Read(func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		m := snap.Model(ws, name)
		if m == nil {
			return endpoint.Missing(snap, ws, state.TableModels, fmt.Sprintf("model %q is not registered", name))
		}
		return query.Result{
			Body:  &apitype.ModelInfo{Model: *m, Versions: snap.ModelVersions(ws, name)},
			Index: m.ModifyIndex,
		}
	})
}

func (h *Handlers) readModelVersion(r *endpoint.Request) (any, error) {
	name := r.Params["model"]
	version, err := strconv.ParseUint(r.Params["version"], 10, 64)
	if err != nil {
		return nil, endpoint.BadRequest("invalid model version %q: use a whole number", r.Params["version"])
	}
	return r.Read(func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		v := snap.ModelVersion(ws, name, version)
		if v == nil {
			return endpoint.Missing(snap, ws, state.TableModelVersions, fmt.Sprintf("model %q has no version %d", name, version))
		}
		return query.Result{Body: v, Index: v.ModifyIndex}
	})
}

func (h *Handlers) models() (Registry, error) {
	if h.Registry == nil {
		return nil, endpoint.NotImplemented("this server has no model registry")
	}
	return h.Registry, nil
}

// startPush checks the push of an ONNX model, and waits for its turn. It returns the results of admitPush and origin.
func (h *Handlers) startPush(r *endpoint.Request) (owner string, origin *cluster.ModelOrigin, err error) {
	if _, err := h.models(); err != nil {
		return "", nil, err
	}
	if err := cluster.ValidModelName(r.Params["model"]); err != nil {
		return "", nil, err
	}
	if owner, err = h.admitPush(r); err != nil {
		return "", nil, err
	}
	if origin, err = h.origin(r, owner); err != nil {
		return "", nil, err
	}
	return owner, origin, h.awaitTurn(r)
}

// pushStored registers an ONNX model from the files of a run.
func (h *Handlers) pushStored(r *endpoint.Request) (any, error) {
	var req apitype.StoredModel
	if err := r.Decode(&req); err != nil {
		return nil, err
	}
	if req.Location == "" {
		return nil, endpoint.BadRequest("Location is empty: use job/RUN/PATH")
	}
	if !r.May(acl.ReadFS, r.Namespace, "") {
		return nil, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: the files of a run need %s in namespace %q", acl.ReadFS, r.Namespace)
	}
	owner, origin, err := h.startPush(r)
	if err != nil {
		return nil, err
	}

	noSteps := func(string) bool { return false }
	v, err := h.Planner.PushStored(r.Context(), r.Namespace, req, func(archive io.Reader) (*cluster.ModelVersion, error) {
		return h.Registry.PushDir(r.Context(), r.Params["model"], owner, r.Query.Get("description"), origin, archive, noSteps)
	})
	if err != nil {
		return nil, err
	}
	return endpoint.Written{Body: v, Index: v.ModifyIndex}, nil
}

func (h *Handlers) pushModel(r *endpoint.Request) (any, error) {
	owner, origin, err := h.startPush(r)
	if err != nil {
		return nil, err
	}
	body := r.PacedBody()
	mayRead := func(model string) bool { return r.May(acl.ModelRead, "", model) }
	var v *cluster.ModelVersion
	switch name, description := r.Params["model"], r.Query.Get("description"); r.Query.Get("format") {
	case "", "onnx":
		v, err = h.Registry.Push(r.Context(), name, owner, description, origin, body)
	case "tar":
		v, err = h.Registry.PushDir(r.Context(), name, owner, description, origin, body, mayRead)
	default:
		return nil, endpoint.BadRequest("format must be onnx or tar, not %q", r.Query.Get("format"))
	}
	if body.TooSlow() {
		return nil, endpoint.ErrSlow
	}
	if err != nil {
		return nil, err
	}
	return endpoint.Written{Body: v, Index: v.ModifyIndex}, nil
}

// awaitTurn takes a slot for an upload, and queues the request unless the client prefers not to wait. It never queues
// in HTTP/2, where an unread body would stall the other uploads on its connection.
func (h *Handlers) awaitTurn(r *endpoint.Request) error {
	if r.ProtoMajor > 1 || r.Header.Get("Prefer") == "wait=0" {
		return r.Acquire(h.Uploads)
	}
	return r.AcquireQueued(h.Uploads)
}

// admitPush catches up, and returns the namespace that a push is charged to. That is the model's owner, even if the
// model is deleted during the upload. A new model goes to the request's namespace, if the caller may write there.
func (h *Handlers) admitPush(r *endpoint.Request) (owner string, err error) {
	if err := r.CatchUp(); err != nil {
		return "", err
	}
	if m := h.snapshot().Model(nil, r.Params["model"]); m != nil {
		return m.Namespace, nil
	}
	// A token that has only rules for models has no other place for them.
	onlyModels := r.Caller.Task == nil && !r.Caller.ACL.AllowSome(acl.AnyInNamespace)
	if mayCharge(r) || (onlyModels && r.Namespace == cluster.DefaultNamespace) {
		return r.Namespace, nil
	}
	return "", cluster.Errorf(cluster.CodeForbidden,
		"Permission denied: a new model needs %s in namespace %q: choose your own with --namespace",
		acl.SubmitJob, r.Namespace)
}

// mayCharge reports whether the caller may use up the limits of the request's namespace.
func mayCharge(r *endpoint.Request) bool {
	ownTask := r.Caller.Task != nil && r.Caller.Task.Namespace == r.Namespace
	return ownTask || r.May(acl.SubmitJob, r.Namespace, "")
}

// origin returns the job or allocation that produced a model, as given in the query, or nil if neither is given.
func (h *Handlers) origin(r *endpoint.Request, owner string) (*cluster.ModelOrigin, error) {
	o := &cluster.ModelOrigin{Namespace: r.Namespace, JobID: r.Query.Get("job"), AllocID: r.Query.Get("alloc")}
	if o.JobID == "" && o.AllocID == "" {
		return nil, nil
	}
	if !r.May(acl.ReadJob, r.Namespace, "") {
		return nil, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: setting a model's origin needs %s in namespace %q", acl.ReadJob, r.Namespace)
	}
	if r.Namespace != cmp.Or(owner, cluster.DefaultNamespace) && !mayCharge(r) { // an origin is never collected
		return nil, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: an origin outside the model's namespace needs %s in namespace %q", acl.SubmitJob, r.Namespace)
	}
	return o, h.snapshot().CheckOrigin(*o)
}

func (h *Handlers) shareModel(r *endpoint.Request) (any, error) {
	var req apitype.ModelNamespaces
	if err := r.Decode(&req); err != nil {
		return nil, err
	}
	name := r.Params["model"]
	if req.Namespace != "" { // transferring a model also requires access to the new namespace
		if err := r.Allow(req.Namespace, name); err != nil {
			return nil, err
		}
	}
	cmd := &state.SetModelNamespaces{Model: name, Namespace: req.Namespace, Allowed: req.Allowed}
	if err := h.snapshot().Supports(cmd); err != nil {
		return nil, err
	}
	if _, err := h.Store.Apply(r.Context(), cmd); err != nil {
		return nil, err
	}
	m := h.snapshot().Model(nil, name)
	return endpoint.Written{Body: m, Index: m.ModifyIndex}, nil
}
