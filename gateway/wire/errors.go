package wire

import (
	"errors"
	"math"
	"net/http"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
)

// BodySetting names the flag that limits body size, for use in error messages.
const BodySetting = "--max-body-bytes on the gateway"

var (
	// ErrNotStarted means that the replica did no work.
	ErrNotStarted = errors.New("not started")
	// ErrClientGone means that writing to the client failed.
	ErrClientGone = errors.New("the client has stopped reading")
)

// Declined reports whether a replica did not start a request or was too busy for it.
func Declined(err error) bool {
	return errors.Is(err, ErrNotStarted) || oip.StatusOf(err) == http.StatusTooManyRequests
}

// MemoryError is a refusal for lack of the gateway's own memory. Another replica would not help.
type MemoryError struct{ Err error }

func (e MemoryError) Error() string { return e.Err.Error() }
func (e MemoryError) Unwrap() error { return e.Err }

// retryAfterError is an error that tells the client when to try again.
type retryAfterError struct {
	error
	after time.Duration
}

func (e *retryAfterError) Unwrap() error { return e.error }

// RetryLater returns err with the time after which the client should try again.
func RetryLater(err error, after time.Duration) error { return &retryAfterError{err, after} }

// RetryAfter returns the Retry-After value for err in seconds, or "" if retrying will not help.
func RetryAfter(err error) string {
	var l *retryAfterError
	if errors.As(err, &l) {
		return strconv.Itoa(int(math.Ceil(l.after.Seconds())))
	}
	if status := oip.StatusOf(err); status == http.StatusTooManyRequests || status == http.StatusServiceUnavailable {
		return "1"
	}
	return ""
}

// Rejection is an error response of a model's server.
type Rejection struct {
	error
	Body []byte // in OpenAI's format
}

func (r *Rejection) Unwrap() error { return r.error }

// NewRejection returns the error for a response or an event of an OpenAI server.
func NewRejection(status int, body []byte) *Rejection {
	if status < http.StatusBadRequest {
		status = http.StatusInternalServerError
	}
	message, body := openai.ReadFailure(status, body)
	return &Rejection{oip.Errorf(status, "%s", message), body}
}
