package api

import (
	"context"
	"errors"
	"net/http"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/limit"
)

// statusOf returns the HTTP status for an error.
func statusOf(err error) int {
	var s *endpoint.StatusError
	var tooLarge *http.MaxBytesError
	var exceeded *limit.ExceededError
	switch {
	case errors.As(err, &s):
		return s.Status
	case errors.As(err, &exceeded):
		return http.StatusTooManyRequests
	case errors.As(err, &tooLarge):
		return http.StatusRequestEntityTooLarge
	}
	return apitype.StatusOf(cluster.CodeOf(err))
}

// errInterrupted is the response to a canceled request.
var errInterrupted = cluster.Errorf(cluster.CodeUnavailable,
	"the server is shutting down; if the request was a write, check whether it took effect before you retry")

// canceled reports whether err was caused by the client disconnecting or the server shutting down.
func canceled(r *http.Request, err error) bool {
	return errors.Is(err, context.Canceled) && r.Context().Err() != nil
}

// rejected assigns status 500 to an error. Nomad uses 500 for well-formed requests that it rejects, such as invalid
// jobs, conflicts and changes to finished deployments.
func rejected(err error) error {
	switch cluster.CodeOf(err) {
	case cluster.CodeInvalid, cluster.CodeConflict, cluster.CodeUnknownModel, cluster.CodeNotFound:
		return endpoint.WithStatus(http.StatusInternalServerError, err)
	}
	return err
}

func rejectedf(format string, args ...any) error {
	return rejected(cluster.Errorf(cluster.CodeConflict, format, args...))
}

// Short names for what most handlers use.
var (
	missing            = endpoint.Missing
	errDenied          = endpoint.ErrDenied
	errNeedsManagement = endpoint.Denied("a management token")
	errNeedsToken      = endpoint.Denied("a token")
)

func badRequest(format string, args ...any) error { return endpoint.BadRequest(format, args...) }
func notFound(format string, args ...any) error   { return endpoint.NotFound(format, args...) }
func notImplemented(format string, args ...any) error {
	return endpoint.NotImplemented(format, args...)
}

var (
	errMethod = endpoint.WithStatus(http.StatusMethodNotAllowed, cluster.Errorf(cluster.CodeInvalid, "Invalid method"))
	errNoACL  = badRequest("ACL support disabled")
	errRegion = endpoint.WithStatus(
		http.StatusInternalServerError, cluster.Errorf(cluster.CodeNotFound, "No path to region"))

	errEmpty      = badRequest("Request body is empty")
	errEnterprise = notImplemented("Nomad Enterprise only endpoint")
)
