package api

import (
	"cmp"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"strings"
	"unicode"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/auth"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/identity"
	"github.com/rxvision/rxvision/server/mlflow"
)

const (
	// maxMLflowCalls limits the concurrent requests to MLflow's proxy.
	maxMLflowCalls = 512
	// maxRegisteredName is MLflow's limit on the name of a registered model, in bytes.
	maxRegisteredName = 256
	// mlflowHintPath receives MLflow's webhooks. They only hasten the next poll, so they need no token.
	mlflowHintPath = "/rxvision/webhook"
)

// ServeMLflow serves MLflow's API and UI. It must not share an origin with ServeHTTP, because artifacts can be HTML.
func (s *Server) ServeMLflow(w http.ResponseWriter, hr *http.Request) {
	// Browsers send the token as the password of basic authentication.
	if _, password, ok := hr.BasicAuth(); ok {
		hr.Header.Set("X-Nomad-Token", password)
	}
	routine := mlflow.Routine(hr)
	proxy := &route{
		pattern: "/mlflow/*path", handle: (*Server).proxyMLflow, access: access{scope: scopeOpen}, foreign: true,
		audit: auditRule{skipReceived: routine, skipComplete: routine, changes: mlflow.Changes(hr)},
	}
	s.handleRoute(w, hr, proxy, map[string]string{}, nil, nil)
}

func (s *Server) proxyMLflow(r *request) (any, error) {
	bridge := s.cfg.MLflow
	if bridge == nil {
		return nil, errNoMLflow
	}
	if r.URL.Path == mlflowHintPath && r.Method == http.MethodPost {
		bridge.Hint()
		return null{}, nil
	}
	caller, err := s.mlflowCaller(r)
	if err != nil {
		return nil, err
	}
	namespace := mlflow.Namespace(s.cfg.Store.State().Snapshot(), r.Request, caller)
	r.bodyNamespace = namespace

	call := mlflow.Request{Request: r.Request, Caller: caller, Namespace: namespace}
	if err := call.Authorize(); err != nil {
		return nil, s.mlflowError(r, err)
	}

	charged := s.requester(r)
	switch {
	case caller.Alloc != nil:
		charged.Tenant = "namespace " + namespace
	case !caller.Belongs(namespace): // it loads the UI or moves an alias, and may name any namespace
		charged.Tenant = "the group of callers from other namespaces"
	}
	release, err := s.mlflowCalls.Acquire("", charged)
	if err != nil {
		return nil, err
	}
	r.cleanups = append(r.cleanups, release)
	r.Body = struct {
		io.Reader
		io.Closer
	}{limit.NewPacedReader(r.http, r.Body, s.cfg.Limits.UploadRate), r.Body}

	return streamFunc(func(w http.ResponseWriter) error {
		return s.mlflowError(r, bridge.Serve(w, call))
	}), nil
}

// mlflowError adds the status and the headers that belong to an error of the proxy, which may be nil.
func (s *Server) mlflowError(r *request, err error) error {
	if mlflow.Retryable(err) {
		r.http.Header().Set(cluster.MLflowUnsentHeader, "true")
	}
	if errors.Is(err, mlflow.ErrBusy) {
		return &statusError{http.StatusTooManyRequests, err}
	}
	if cluster.CodeOf(err) == cluster.CodeForbidden && acl.Secret(r.Header) == "" && s.cfg.ACL.Enabled {
		return challenge(r, err)
	}
	return err
}

// mlflowCaller authenticates the caller. A task is identified even without ACLs, because its job has a run. An
// anonymous caller needs a policy even to load the UI, so that a browser asks for a token at once.
func (s *Server) mlflowCaller(r *request) (c mlflow.Caller, err error) {
	secret := acl.Secret(r.Header)
	if s.cfg.ACL.Enabled || identity.IsToken(secret) {
		r.caller, err = s.identify(r)
	}
	switch {
	case cluster.CodeOf(err) == cluster.CodeForbidden:
		return c, challenge(r, err)
	case err != nil:
		return c, err
	case !s.cfg.ACL.Enabled:
		r.caller.ACL = acl.All
	case secret == "" && !r.caller.ACL.AllowSome(acl.ReadJob):
		return c, challenge(r, errDenied)
	}

	c.ACL = r.caller.ACL
	if task := r.caller.Task; task != nil {
		if c.Alloc = s.cfg.Store.State().Snapshot().Alloc(nil, task.AllocID); c.Alloc == nil {
			return c, auth.ErrTokenNotFound
		}
	}
	return c, nil
}

// challenge makes a browser ask for a token.
func challenge(r *request, err error) error {
	r.http.Header().Set("WWW-Authenticate", `Basic realm="Enter an ACL token as the password"`)
	return &statusError{http.StatusUnauthorized, cluster.Errorf(cluster.CodeForbidden,
		"%v: set MLFLOW_TRACKING_TOKEN to an ACL token, or enter it as the password in a browser", err)}
}

// writeMLflowError writes an error in the form that MLflow's clients show.
func writeMLflowError(w http.ResponseWriter, err error) {
	status := statusOf(err)
	code := cmp.Or(map[int]string{
		http.StatusUnauthorized: "UNAUTHENTICATED", http.StatusForbidden: "PERMISSION_DENIED",
		http.StatusNotFound: "ENDPOINT_NOT_FOUND", http.StatusTooManyRequests: "REQUEST_LIMIT_EXCEEDED",
		http.StatusServiceUnavailable: "TEMPORARILY_UNAVAILABLE",
	}[status], "BAD_REQUEST")
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(map[string]string{"error_code": code, "message": err.Error()}) // the client may be gone
}

var errNoMLflow = notImplemented(
	"this server has no MLflow: start the servers with --mlflow-url, or run `rxvision dev --mlflow`")

func (s *Server) readModelLink(r *request) (any, error) {
	name := r.params["model"]
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		l := snap.ModelLink(ws, name)
		if l == nil {
			return missing(snap, ws, state.TableModelLinks, errNotLinked(name).Error())
		}
		return query.Result{Body: l, Index: l.ModifyIndex}
	})
}

func errNotLinked(model string) error { return notFound("model %q is not linked to MLflow", model) }

// linkModel links a model in the request's namespace. The route's rule covers the model.
func (s *Server) linkModel(r *request) (any, error) {
	var req struct{ Name string }
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if s.cfg.MLflow == nil {
		return nil, errNoMLflow
	}
	l := &cluster.ModelLink{Model: r.params["model"], Namespace: r.namespace, Name: cmp.Or(req.Name, r.params["model"])}
	if len(l.Name) > maxRegisteredName || strings.ContainsFunc(l.Name, unicode.IsControl) {
		return nil, badRequest("invalid name %.100q: use at most %d bytes without control characters",
			l.Name, maxRegisteredName)
	}
	if !r.may(acl.SubmitJob, l.Namespace, "") {
		return nil, errDenied
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}

	old := s.cfg.Store.State().Snapshot().ModelLink(nil, l.Model)
	if old == nil {
		if err := s.applyLink(r, &state.PutModelLink{Link: l}); err != nil {
			return nil, err
		}
		s.cfg.MLflow.Hint()
	} else if old.Namespace != l.Namespace || old.Name != l.Name {
		return nil, cluster.Errorf(cluster.CodeConflict,
			"model %q has another link: remove it first with `rxvision model unlink %s`", l.Model, l.Model)
	}
	return s.readModelLink(r)
}

func (s *Server) unlinkModel(r *request) (any, error) {
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	l := snap.ModelLink(nil, r.params["model"])
	if l == nil {
		return nil, errNotLinked(r.params["model"])
	}
	owner := l.Namespace
	if m := snap.Model(nil, l.Model); m != nil { // it may have another owner by now
		owner = m.Namespace
	}
	if !r.may(acl.SubmitJob, l.Namespace, "") && !r.may(acl.SubmitJob, owner, "") {
		return nil, errDenied
	}
	return null{}, s.applyLink(r, &state.PutModelLink{Link: l, Delete: true})
}

func (s *Server) applyLink(r *request, cmd *state.PutModelLink) error {
	if err := s.checkSupported(cmd); err != nil {
		return err
	}
	_, err := s.cfg.Store.Apply(r.Context(), cmd)
	return err
}
