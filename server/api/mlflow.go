package api

import (
	"cmp"
	"encoding/json"
	"errors"
	"io"
	"net/http"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/access"
	"github.com/rxvision/rxvision/server/api/internal/auth"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/identity"
	"github.com/rxvision/rxvision/server/mlflow"
)

// mlflowHintPath receives MLflow's webhooks. They only hasten the next poll, so they need no token.
const mlflowHintPath = "/rxvision/webhook"

// ServeMLflow serves MLflow's API and UI. It must not share an origin with ServeHTTP, because artifacts can be HTML.
func (s *Server) ServeMLflow(w http.ResponseWriter, hr *http.Request) {
	// Browsers send the token as the password of basic authentication.
	if _, password, ok := hr.BasicAuth(); ok {
		hr.Header.Set("X-Nomad-Token", password)
	}
	routine := mlflow.Routine(hr)
	proxy := &route{
		pattern: "/mlflow/*path", handle: (*Server).proxyMLflow, access: need(access.Open), foreign: true,
		audit: auditRule{skipReceived: routine, skipComplete: routine, changes: mlflow.Changes(hr)},
	}
	s.handleRoute(w, hr, proxy, map[string]string{}, nil, nil)
}

func (s *Server) proxyMLflow(r *request) (any, error) {
	bridge := s.cfg.MLflow
	if !bridge.Enabled() {
		return nil, endpoint.ErrNoMLflow
	}
	if r.URL.Path == mlflowHintPath && r.Method == http.MethodPost {
		bridge.Hint()
		return endpoint.Null{}, nil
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

	return endpoint.Stream(func(w http.ResponseWriter) error {
		stop := s.watchAccess(r, func(probe *request) error {
			now, err := s.identify(probe)
			if err != nil {
				return err
			}
			for _, c := range []acl.Capability{acl.ReadJob, acl.ReadFS, acl.SubmitJob} {
				if caller.ACL.Allow(c, namespace, "") && !now.ACL.Allow(c, namespace, "") {
					return errDenied
				}
			}
			return nil
		})
		defer func() { _ = stop() }() // the proxy reports the cancellation
		call.Request = r.Request
		return s.mlflowError(r, bridge.Serve(w, call))
	}), nil
}

// mlflowError adds the status and the headers that belong to an error of the proxy, which may be nil.
func (s *Server) mlflowError(r *request, err error) error {
	if mlflow.Retryable(err) {
		r.http.Header().Set(cluster.MLflowUnsentHeader, "true")
	}
	if errors.Is(err, mlflow.ErrBusy) {
		return endpoint.WithStatus(http.StatusTooManyRequests, err)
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
	return endpoint.WithStatus(http.StatusUnauthorized, cluster.Errorf(cluster.CodeForbidden,
		"%v: set MLFLOW_TRACKING_TOKEN to an ACL token, or enter it as the password in a browser", err))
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
