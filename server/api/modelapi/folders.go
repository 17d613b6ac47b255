package modelapi

import (
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
)

// folderPush is a request that lists a folder of weights.
type folderPush struct {
	apitype.Folder
	models Registry
	owner  string // namespace
	origin *cluster.ModelOrigin
}

// readFolder decodes a folderPush, and rejects what would fail only after the files have been uploaded.
func (h *Handlers) readFolder(r *endpoint.Request) (p folderPush, err error) {
	if p.models, err = h.models(); err != nil {
		return p, err
	}
	if err := r.Decode(&p.Folder); err != nil {
		return p, err
	}
	if p.owner, err = h.admitPush(r); err != nil {
		return p, err
	}
	if p.origin, err = h.origin(r, p.owner); err != nil {
		return p, err
	}
	version := &cluster.ModelVersion{Platform: cluster.PlatformFiles}
	return p, h.snapshot().Supports(&state.CreateModelVersion{Version: version})
}

func (h *Handlers) missingUploads(r *endpoint.Request) (any, error) {
	p, err := h.readFolder(r)
	if err != nil {
		return nil, err
	}
	return p.models.MissingFiles(r.Context(), r.Params["model"], p.owner, p.Files)
}

func (h *Handlers) uploadFile(r *endpoint.Request) (any, error) {
	models, err := h.models()
	if err != nil {
		return nil, err
	}
	if r.ContentLength < 0 {
		return nil, endpoint.BadRequest("the upload has no size: set Content-Length")
	}
	owner, err := h.admitPush(r)
	if err != nil {
		return nil, err
	}
	if err := h.awaitTurn(r); err != nil {
		return nil, err
	}

	body := r.PacedBody()
	err = models.Upload(r.Context(), r.Params["model"], owner, r.Params["digest"], r.ContentLength, body)
	if body.TooSlow() {
		return nil, endpoint.ErrSlow
	}
	return struct{}{}, err
}

func (h *Handlers) pushFolder(r *endpoint.Request) (any, error) {
	p, err := h.readFolder(r)
	if err != nil {
		return nil, err
	}
	if err := h.awaitTurn(r); err != nil {
		return nil, err
	}
	v, err := p.models.PushFiles(
		r.Context(), r.Params["model"], p.owner, r.Query.Get("description"), p.origin, p.Source, p.Files)
	if err != nil {
		return nil, err
	}
	return endpoint.Written{Body: v, Index: v.ModifyIndex}, nil
}
