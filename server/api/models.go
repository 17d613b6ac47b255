package api

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

func (s *Server) listModels(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		models := filter(snap.Models(ws), func(m *cluster.Model) bool {
			return strings.HasPrefix(m.Name, r.opts.Prefix) && r.may(acl.ModelRead, "", m.Name)
		})
		return query.List[*cluster.Model]{
			Items: models,
			Index: snap.Index(ws, state.TableModels),
			Order: query.ByName(func(m *cluster.Model) string { return m.Name }),
		}.Page(r.opts)
	})
}

func (s *Server) readModel(r *request) (any, error) {
	name := r.params["model"]
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		m := snap.Model(ws, name)
		if m == nil {
			return missing(snap, ws, state.TableModels, fmt.Sprintf("model %q is not registered", name))
		}
		return query.Result{
			Body:  &apitype.ModelInfo{Model: *m, Versions: snap.ModelVersions(ws, name)},
			Index: m.ModifyIndex,
		}
	})
}

func (s *Server) readModelVersion(r *request) (any, error) {
	name := r.params["model"]
	version, err := strconv.ParseUint(r.params["version"], 10, 64)
	if err != nil {
		return nil, badRequest("invalid model version %q: use a whole number", r.params["version"])
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		v := snap.ModelVersion(ws, name, version)
		if v == nil {
			return missing(snap, ws, state.TableModelVersions, fmt.Sprintf("model %q has no version %d", name, version))
		}
		return query.Result{Body: v, Index: v.ModifyIndex}
	})
}

func (s *Server) models() (Models, error) {
	if s.cfg.Models == nil {
		return nil, notImplemented("this server has no model registry")
	}
	return s.cfg.Models, nil
}

func (s *Server) pushModel(r *request) (any, error) {
	models, err := s.models()
	if err != nil {
		return nil, err
	}
	if err := cluster.ValidModelName(r.params["model"]); err != nil {
		return nil, err
	}
	owner, err := s.admitPush(r)
	if err != nil {
		return nil, err
	}
	origin, err := s.origin(r, owner)
	if err != nil {
		return nil, err
	}
	if _, err := s.acquire(r, s.uploads, ""); err != nil {
		return nil, err
	}
	body := limit.NewPacedReader(r.http, r.Body, s.cfg.Limits.UploadRate)
	var v *cluster.ModelVersion
	switch name, description := r.params["model"], r.query.Get("description"); r.query.Get("format") {
	case "", "onnx":
		v, err = models.Push(r.Context(), name, owner, description, origin, body)
	case "tar":
		v, err = models.PushDir(r.Context(), name, owner, description, origin, body, r.mayReadModel)
	default:
		return nil, badRequest("format must be onnx or tar, not %q", r.query.Get("format"))
	}
	if body.TooSlow() {
		return nil, errSlow
	}
	if err != nil {
		return nil, err
	}
	return &response{body: v, index: v.ModifyIndex}, nil
}

// admitPush catches up, and returns the namespace that a push is charged to. That is the model's owner, even if the
// model is deleted during the upload. A new model goes to the request's namespace, if the caller may write there.
func (s *Server) admitPush(r *request) (owner string, err error) {
	if err := s.catchUp(r); err != nil {
		return "", err
	}
	if m := s.snapshot().Model(nil, r.params["model"]); m != nil {
		return m.Namespace, nil
	}
	// A token that has only rules for models has no other place for them.
	onlyModels := r.caller.Task == nil && !r.caller.ACL.AllowSome(acl.AnyInNamespace)
	if r.mayCharge() || (onlyModels && r.namespace == cluster.DefaultNamespace) {
		return r.namespace, nil
	}
	return "", cluster.Errorf(cluster.CodeForbidden,
		"Permission denied: a new model needs %s in namespace %q: choose your own with --namespace",
		acl.SubmitJob, r.namespace)
}

// mayCharge reports whether the caller may use up the limits of the request's namespace.
func (r *request) mayCharge() bool {
	ownTask := r.caller.Task != nil && r.caller.Task.Namespace == r.namespace
	return ownTask || r.may(acl.SubmitJob, r.namespace, "")
}

// origin returns the job or allocation that produced a model, as given in the query, or nil if neither is given.
func (s *Server) origin(r *request, owner string) (*cluster.ModelOrigin, error) {
	o := &cluster.ModelOrigin{Namespace: r.namespace, JobID: r.query.Get("job"), AllocID: r.query.Get("alloc")}
	if o.JobID == "" && o.AllocID == "" {
		return nil, nil
	}
	if !r.may(acl.ReadJob, r.namespace, "") {
		return nil, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: setting a model's origin needs %s in namespace %q", acl.ReadJob, r.namespace)
	}
	if r.namespace != cmp.Or(owner, cluster.DefaultNamespace) && !r.mayCharge() { // an origin is never collected
		return nil, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: an origin outside the model's namespace needs %s in namespace %q", acl.SubmitJob, r.namespace)
	}
	return o, s.cfg.Store.State().Snapshot().CheckOrigin(*o)
}

func (s *Server) shareModel(r *request) (any, error) {
	var req apitype.ModelNamespaces
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	name := r.params["model"]
	if req.Namespace != "" { // transferring a model also requires access to the new namespace
		if err := r.allow(req.Namespace, name); err != nil {
			return nil, err
		}
	}
	cmd := &state.SetModelNamespaces{Model: name, Namespace: req.Namespace, Allowed: req.Allowed}
	if err := s.checkSupported(cmd); err != nil {
		return nil, err
	}
	if _, err := s.cfg.Store.Apply(r.Context(), cmd); err != nil {
		return nil, err
	}
	m := s.cfg.Store.State().Snapshot().Model(nil, name)
	return &response{body: m, index: m.ModifyIndex}, nil
}

// readArtifact serves an artifact to a token. The response is private, since caches do not know X-Nomad-Token.
func (s *Server) readArtifact(r *request) (any, error) {
	return s.serveArtifact(r, "private, immutable, max-age=31536000")
}

// serveArtifact serves the artifact in the path, or a single byte range of it.
func (s *Server) serveArtifact(r *request, cacheControl string) (any, error) {
	models, err := s.models()
	if err != nil {
		return nil, err
	}
	if _, err := s.acquire(r, s.downloads, ""); err != nil {
		return nil, err
	}
	digest := r.params["digest"]
	etag := `"` + digest + `"`
	body, size, err := models.Open(r.Context(), digest, 0)
	if err != nil {
		return nil, err
	}
	start, length, partial, ok := byteRange(r.Header.Get("Range"), size)
	if match := r.Header.Get("If-Range"); match != "" && match != etag {
		start = 0
		length = size
		partial = false
		ok = true
	}
	if start > 0 || !ok {
		if err := body.Close(); err != nil {
			return nil, err
		}
	}
	if !ok {
		return nil, errRange(size)
	}
	if start > 0 {
		if body, _, err = models.Open(r.Context(), digest, start); err != nil {
			return nil, err
		}
	}
	return streamFunc(func(w http.ResponseWriter) error {
		defer body.Close()
		h := w.Header()
		h.Set("Content-Type", "application/octet-stream")
		h.Set("Content-Length", strconv.FormatInt(length, 10))
		h.Set("Accept-Ranges", "bytes")
		h.Set("ETag", etag)
		h.Set("Cache-Control", cacheControl)
		status := http.StatusOK
		if partial {
			status = http.StatusPartialContent
			h.Set("Content-Range", fmt.Sprintf("bytes %d-%d/%d", start, start+length-1, size))
		}
		w.WriteHeader(status)
		if r.Method == http.MethodHead {
			return nil
		}
		n, err := io.CopyN(w, body, length)
		if errors.Is(err, io.EOF) {
			return fmt.Errorf("artifact %s ended after %d of %d bytes", digest, start+n, size)
		}
		return err
	}), nil
}

// byteRange parses a Range header (RFC 9110 §14). A malformed or multi-range header selects the entire content. If
// the range starts past the end, ok is false.
func byteRange(header string, size int64) (start, length int64, partial, ok bool) {
	whole := func() (int64, int64, bool, bool) { return 0, size, false, true }
	spec, found := strings.CutPrefix(header, "bytes=")
	from, to, dash := strings.Cut(spec, "-")
	if !found || !dash || strings.Contains(spec, ",") {
		return whole()
	}
	first, err1 := strconv.ParseInt(from, 10, 64)
	last, err2 := strconv.ParseInt(to, 10, 64)
	badFirst := err1 != nil || first < 0
	badLast := to != "" && (err2 != nil || last < first)
	switch {
	case from == "" && err2 == nil && last > 0: // suffix range
		last = min(last, size)
		return size - last, last, size > 0, size > 0
	case badFirst || badLast:
		return whole()
	case first >= size:
		return 0, 0, false, false
	case to == "" || last >= size:
		last = size - 1
	}
	return first, last - first + 1, true, true
}
