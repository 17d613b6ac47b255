package api

import (
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/server/api/internal/limit"
)

// folderPush is a request that lists a folder of weights.
type folderPush struct {
	apitype.Folder
	models Models
	owner  string // namespace
	origin *cluster.ModelOrigin
}

// readFolder decodes a folderPush, and rejects what would fail only after the files have been uploaded.
func (s *Server) readFolder(r *request) (p folderPush, err error) {
	if p.models, err = s.models(); err != nil {
		return p, err
	}
	if err := r.decode(&p.Folder); err != nil {
		return p, err
	}
	if p.owner, err = s.admitPush(r); err != nil {
		return p, err
	}
	if p.origin, err = s.origin(r, p.owner); err != nil {
		return p, err
	}
	return p, s.checkSupported(&state.CreateModelVersion{Version: &cluster.ModelVersion{Platform: cluster.PlatformFiles}})
}

func (s *Server) missingUploads(r *request) (any, error) {
	p, err := s.readFolder(r)
	if err != nil {
		return nil, err
	}
	return p.models.MissingFiles(r.Context(), r.params["model"], p.owner, p.Files)
}

func (s *Server) uploadFile(r *request) (any, error) {
	models, err := s.models()
	if err != nil {
		return nil, err
	}
	if r.ContentLength < 0 {
		return nil, badRequest("the upload has no size: set Content-Length")
	}
	owner, err := s.admitPush(r)
	if err != nil {
		return nil, err
	}
	if _, err := s.acquire(r, s.uploads, ""); err != nil {
		return nil, err
	}

	body := limit.NewPacedReader(r.http, r.Body, s.cfg.Limits.UploadRate)
	err = models.Upload(r.Context(), r.params["model"], owner, r.params["digest"], r.ContentLength, body)
	if body.TooSlow() {
		return nil, errSlow
	}
	return struct{}{}, err
}

func (s *Server) pushFolder(r *request) (any, error) {
	p, err := s.readFolder(r)
	if err != nil {
		return nil, err
	}
	v, err := p.models.PushFiles(
		r.Context(), r.params["model"], p.owner, r.query.Get("description"), p.origin, p.Source, p.Files)
	if err != nil {
		return nil, err
	}
	return &response{body: v, index: v.ModifyIndex}, nil
}
