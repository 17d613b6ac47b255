package endpoint

import (
	"net/http"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// StatusError is an error with an explicit HTTP status.
type StatusError struct {
	Status int
	Err    error
}

func (e *StatusError) Error() string { return e.Err.Error() }
func (e *StatusError) Unwrap() error { return e.Err }

// WithStatus returns a StatusError. Other errors get the status that belongs to their cluster.Code.
func WithStatus(status int, err error) error { return &StatusError{status, err} }

// BadRequest returns an error with status 400.
func BadRequest(format string, args ...any) error {
	return cluster.Errorf(cluster.CodeInvalid, format, args...)
}

// Denied returns an error with status 403 that names what the caller lacks; see acl.ACL.Lack.
func Denied(lack string) error {
	return cluster.Errorf(cluster.CodeForbidden, "Permission denied: this needs %s", lack)
}

// NotFound returns an error with status 404.
func NotFound(format string, args ...any) error {
	return cluster.Errorf(cluster.CodeNotFound, format, args...)
}

// NotImplemented returns an error with status 501.
func NotImplemented(format string, args ...any) error {
	return cluster.Errorf(cluster.CodeUnsupported, format, args...)
}

// Errors that several packages of handlers return.
var (
	ErrDenied    = cluster.Errorf(cluster.CodeForbidden, "Permission denied")
	ErrNoKeyring = NotImplemented("this server has no keyring")
	ErrNoMLflow  = NotImplemented(
		"this server has no MLflow: start the servers with --mlflow-url, or run `rxvision dev --mlflow`")
	ErrSlow = WithStatus(http.StatusRequestTimeout,
		cluster.Errorf(cluster.CodeUnavailable, "the upload was too slow and was aborted: retry over a faster connection"))
)

// Missing returns a not-found result with the table's index and the given message.
func Missing(snap *state.Snapshot, ws state.WatchSet, table, text string) query.Result {
	return query.Result{Index: snap.Index(ws, table), Err: NotFound("%s", text)}
}
