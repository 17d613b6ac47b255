// Package endpoint defines routes and requests for the packages that add handlers to the API. Package api
// authenticates, authorizes and audits each request before its handler runs, and writes what the handler returns.
package endpoint

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"net/http"
	"net/url"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/access"
	"github.com/rxvision/rxvision/server/api/internal/auth"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// A Route is a row of the route table, whose handler is a method of H. The handler returns a Stream, a Written, a
// *SharedBody, the result of Read, or any other value to encode as JSON.
type Route[H any] struct {
	Method, Pattern string
	Handle          Handler[H]
	Access          access.Rule
}

// A Handler serves a request and returns the body of the response.
type Handler[H any] = func(H, *Request) (any, error)

// Get returns a route for GET.
func Get[H any](pattern string, handle Handler[H], rule access.Rule) Route[H] {
	return Route[H]{http.MethodGet, pattern, handle, rule}
}

// Put returns a route for PUT and POST.
func Put[H any](pattern string, handle Handler[H], rule access.Rule) Route[H] {
	return Route[H]{http.MethodPut, pattern, handle, rule}
}

// Delete returns a route for DELETE.
func Delete[H any](pattern string, handle Handler[H], rule access.Rule) Route[H] {
	return Route[H]{http.MethodDelete, pattern, handle, rule}
}

// A Request has passed the access rule of its route.
type Request struct {
	*http.Request
	Server

	Writer    http.ResponseWriter
	Route     string            // the pattern
	Params    map[string]string // path parameters
	Query     url.Values
	Namespace string
	Options   *query.Options // CatchUp and Read use them
	Caller    *auth.Identity // Reauthorize updates it
}

// Server holds the operations of the API, bound to one request.
type Server interface {
	// Decode reads a JSON body of limited size.
	Decode(v any) error
	// PacedBody returns the body of an upload. Reading it fails if the client is too slow.
	PacedBody() *limit.PacedReader

	// Allow returns a refusal unless the caller satisfies the route's access rule for the namespace and the object.
	Allow(namespace, name string) error
	// Visible returns a predicate that reports whether the caller satisfies the route's rule in a namespace. A handler
	// that lists all namespaces must use it, or the request fails.
	Visible() func(namespace string) bool
	// Admit returns an error unless the caller may use the models, files and other jobs that a job names.
	Admit(j *cluster.Job) (warnings []string, err error)
	// Redact removes what the caller may not see from an explanation.
	Redact(x *cluster.Explanation)
	// Reauthorize checks the token and the route's rule again.
	Reauthorize() error

	// CatchUp waits for this server to catch up with the leader, unless the request allows stale reads.
	CatchUp() error
	// Read serves a blocking query from the state.
	Read(fn query.Func) (any, error)

	// Acquire takes a slot, and holds it until the request ends.
	Acquire(l *limit.Limiter) error
	// AcquireQueued is like Acquire, but waits in a bounded queue if no slot is free.
	AcquireQueued(l *limit.Limiter) error
	// WithSlot is like AcquireQueued, but holds the slot only while work runs.
	WithSlot(l *limit.Limiter, work func() error) error
	// ChargeToModel counts the slots of a request with a signed URL against the namespace of the model.
	ChargeToModel(m *cluster.Model)

	// Logger returns a logger with the IDs of the request.
	Logger() *slog.Logger
}

// May reports whether the caller has capability c in the namespace or on the named object.
func (r *Request) May(c acl.Capability, namespace, name string) bool {
	return r.Caller.ACL.Allow(c, namespace, name)
}

// Need returns a refusal unless May is true. The refusal names the namespace and the object, so the caller must know
// them already.
func (r *Request) Need(c acl.Capability, namespace, name string) error {
	if r.May(c, namespace, name) {
		return nil
	}
	return Denied(r.Caller.ACL.Lack(c, namespace, name))
}

// DecodeStrictly is like Decode, but refuses unknown fields. A newer client's setting must not be ignored.
func (r *Request) DecodeStrictly(v any) error {
	var body json.RawMessage
	if err := r.Decode(&body); err != nil {
		return err
	}
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(v); err != nil {
		return BadRequest("invalid request body: %.300s", err)
	}
	return nil
}
