package mlflow

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
)

// Headers that pass the proxy. All others, such as cookies and credentials, do not.
var (
	requestHeaders = []string{
		"Accept", "Content-Type", "If-Modified-Since", "If-None-Match", "Range", "User-Agent",
		"X-Mlflow-Client-Version", "X-Mlflow-Experiment-Id",
	}
	responseHeaders = []string{
		"Accept-Ranges", "Content-Disposition", "Content-Length", "Content-Range", "Content-Type", "Etag",
		"Last-Modified", "Retry-After",
	}
)

// A Request is a call to the proxy.
type Request struct {
	*http.Request
	Caller    Caller
	Namespace string // as Namespace returns it

	route string
}

// Authorize returns an error if the route is not offered, or if the caller lacks its right in the namespace. It reads
// no body, so it can come before any reservation. Serve checks this too, and then the rights to a model.
func (r Request) Authorize() error {
	need := rightOf(r.Method, routeOf(r.URL.Path))
	if need == rightNone {
		return cluster.Errorf(cluster.CodeNotFound,
			"rxvision does not offer this part of MLflow: only tracking, artifacts and the model registry")
	}
	return r.Caller.checkNamespace(need, r.Namespace)
}

// Serve responds to a call to MLflow's API or UI, if the caller may make it. If it returns an error and has written
// nothing, the caller must report the error. MLflow has not seen the request if Retryable is true for that error.
// The caller must limit the number of concurrent calls, and how long a read of the body can block.
func (b *Bridge) Serve(w http.ResponseWriter, r Request) error {
	if err := r.Authorize(); err != nil {
		return err
	}
	r.route = routeOf(r.URL.Path)
	need := rightOf(r.Method, r.route)
	if need == rightSession {
		return b.serveSession(w, r)
	}

	snap := b.cfg.Store.State().Snapshot()
	if snap.Namespace(nil, r.Namespace) == nil {
		return denied("workspace %.128q is not that of a namespace", r.Namespace)
	}
	if err := r.checkPaths(); err != nil {
		return err
	}
	var body *payload
	if need >= rightWrite {
		var err error
		if body, err = b.inspect(w, r); err != nil {
			return err
		}
	}
	if body != nil {
		defer body.release()
		if err := b.checkBody(r, need, body.fields); err != nil {
			return err
		}
	}

	if err := b.ensureWorkspace(r.Context(), r.Namespace); err != nil {
		return unavailable(err)
	}
	if r.Caller.Alloc != nil && body != nil && body.fields != nil {
		done, err := b.serveTask(w, r, body.fields)
		if refusal, ok := errors.AsType[*apiError](err); ok {
			w.WriteHeader(refusal.Status)
			return json.NewEncoder(w).Encode(refusal)
		}
		if done || err != nil {
			return unavailable(err)
		}
	}
	if need >= rightAlias {
		defer b.Hint()
	}
	return b.forward(w, r, body)
}

// inspect checks the fields in the query and the body of a write. It returns the body, or nil if that is streamed.
func (b *Bridge) inspect(w http.ResponseWriter, r Request) (*payload, error) {
	route := writeOf(r.Method, r.route)
	for name := range r.URL.Query() {
		if _, err := route.field(name); err != nil {
			return nil, err
		}
	}
	if route.body == bodyOpaque {
		return nil, nil
	}
	return b.readPayload(w, r, route)
}

// checkPaths checks the paths of a request to the artifact store.
func (r Request) checkPaths() error {
	if file, ok := strings.CutPrefix(r.route, artifactsRoute+"/"); ok {
		return checkArtifactPath(file, r.Namespace)
	}
	if r.route == artifactsRoute {
		return checkArtifactPath(r.URL.Query().Get("path"), r.Namespace)
	}
	return nil
}

// checkBody checks what a call to the registry names in its body.
func (b *Bridge) checkBody(r Request, need right, body object) error {
	if r.route == "model-versions/create" {
		source, _ := body["source"].(string)
		return checkSource(source, r.Namespace)
	}
	if need < rightAlias {
		return nil
	}

	if err := b.cfg.Store.ReadIndex(r.Context(), false); err != nil { // this server may not know a new link yet
		return err
	}
	snap := b.cfg.Store.State().Snapshot()
	if name, _ := body["name"].(string); name == "" {
		return cluster.Errorf(cluster.CodeInvalid, "the body lacks the name of the registered model")
	}
	for _, key := range []string{"name", "new_name"} {
		if value, ok := body[key]; ok {
			name, _ := value.(string)
			if err := r.Caller.checkAliases(snap, r.Namespace, name); err != nil {
				return err
			}
		}
	}
	if need == rightAlias && r.Method == http.MethodPost {
		return b.checkCode(r, snap, fmt.Sprint(body["name"]), body["version"])
	}
	return nil
}

// serveSession serves the routes that need no workspace.
func (b *Bridge) serveSession(w http.ResponseWriter, r Request) error {
	switch r.route {
	case "workspaces":
		visible := []object{}
		for _, n := range b.cfg.Store.State().Snapshot().Namespaces(nil, "") {
			if r.Caller.may(acl.ReadJob, n.Name) && (r.Caller.Alloc == nil || n.Name == r.Namespace) {
				visible = append(visible, object{"name": Workspace(n.Name), "description": "Namespace " + n.Name})
			}
		}
		return respond(w, object{"workspaces": visible})
	case "server-info":
		var info object
		if err := b.call(r.Context(), cluster.DefaultNamespace, r.Method, r.URL.Path, nil, &info); err != nil {
			return unavailable(err)
		}
		for key := range info { // clients would go to the bucket, or use routes that are not offered
			if strings.Contains(key, "presigned") || strings.Contains(key, "multipart") {
				info[key] = false
			}
		}
		if features, ok := info["features_enabled"].(object); ok {
			features["gateway"] = false
		}
		return respond(w, info)
	}
	r.Namespace = cluster.DefaultNamespace
	return b.forward(w, r, nil)
}

func respond(w http.ResponseWriter, body any) error {
	w.Header().Set("Content-Type", "application/json")
	return json.NewEncoder(w).Encode(body)
}

// forward passes a request to MLflow and copies the response. A body that is not nil replaces the request's.
func (b *Bridge) forward(w http.ResponseWriter, r Request, body *payload) error {
	out := (&http.Request{Method: r.Method, URL: &url.URL{Path: r.URL.Path}, Header: http.Header{}}).
		WithContext(r.Context())
	copyHeaders(out.Header, r.Header, requestHeaders)
	limit := int64(maxJSON)
	if strings.HasPrefix(r.route, artifactsRoute) {
		limit = b.cfg.MaxFile
	}
	switch {
	case body != nil:
		if text := body.encode(); len(text) > 0 {
			out.Body = io.NopCloser(&net.Buffers{text}) // forgets the text once it is sent
			out.ContentLength = int64(len(text))
		}
	case r.ContentLength > limit:
		return tooLarge(r.ContentLength, limit)
	case r.ContentLength != 0:
		out.Body = http.MaxBytesReader(w, r.Body, limit)
		out.ContentLength = r.ContentLength
	}
	if body == nil || body.fields == nil {
		out.URL.RawQuery = r.URL.Query().Encode() // as checkPaths has read it
	}

	res, err := b.send(out, r.Namespace)
	if body != nil {
		body.release() // the caller may be slow to read the response
	}
	if err != nil {
		return unavailable(err)
	}
	defer res.Body.Close()
	if res.StatusCode == http.StatusUnauthorized {
		return cluster.Errorf(cluster.CodeUnavailable,
			"MLflow refuses the servers' password: have an operator check --mlflow-password-file")
	}
	h := w.Header()
	copyHeaders(h, res.Header, responseHeaders)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("X-Frame-Options", "SAMEORIGIN")
	switch {
	case strings.HasPrefix(r.route, "/static-files/"):
		h.Set("Cache-Control", res.Header.Get("Cache-Control"))
	case r.route != "/":
		// An artifact can be HTML. The sandbox keeps its scripts from using the viewer's credentials for this origin.
		h.Set("Content-Security-Policy", "sandbox")
		h.Set("Cache-Control", "private, no-cache")
	}
	w.WriteHeader(res.StatusCode)
	_, err = io.Copy(w, res.Body)
	return err
}

func copyHeaders(to, from http.Header, names []string) {
	for _, name := range names {
		if values := from[name]; values != nil {
			to[name] = values
		}
	}
}

// unavailable assigns CodeUnavailable to a failed call to MLflow. It keeps the code of any other error.
func unavailable(err error) error {
	if err == nil || errors.Is(err, context.Canceled) || cluster.CodeOf(err) != cluster.CodeInternal {
		return err
	}
	return unavailableError{err}
}

type unavailableError struct{ error }

func (e unavailableError) Unwrap() []error {
	return []error{cluster.Errorf(cluster.CodeUnavailable, "%v", e.error), e.error}
}

// Retryable reports whether Serve failed before MLflow saw the request, so that even a write can be sent again.
func Retryable(err error) bool { return errors.Is(err, errUnreachable) || errors.Is(err, ErrBusy) }
