package cluster

import (
	"errors"
	"fmt"
)

// Code classifies an error. The code is preserved when the error passes through the log, an RPC or HTTP. Only package
// api maps codes to HTTP statuses.
type Code string

// Error codes.
const (
	CodeInvalid      Code = "invalid"       // the request is invalid
	CodeNotFound     Code = "not-found"     // the object does not exist
	CodeConflict     Code = "conflict"      // a check-and-set failed, or the object already exists
	CodeUnknownModel Code = "unknown-model" // a job names a model that is not registered
	CodeNoLeader     Code = "no-leader"     // no server can accept writes
	CodeUnavailable  Code = "unavailable"   // a required component is temporarily unavailable
	CodePending      Code = "pending"       // the request waits for work that has been started, and can be repeated
	CodeTooLarge     Code = "too-large"     // over a limit
	CodeForbidden    Code = "forbidden"
	CodeUnsupported  Code = "unsupported" // the feature is not implemented
	CodeInternal     Code = "internal"
)

// Error is an error with a Code. Text is one clear sentence for the user.
type Error struct {
	Code Code
	Text string
}

// Error implements error.
func (e *Error) Error() string { return e.Text }

// Is reports whether target is an *Error with the same code and text. A target without text matches any text, so
// errors.Is(err, &Error{Code: c}) tests only the code.
func (e *Error) Is(target error) bool {
	t, ok := target.(*Error)
	return ok && t.Code == e.Code && (t.Text == "" || t.Text == e.Text)
}

// Errorf returns an Error with formatted text.
func Errorf(code Code, format string, args ...any) *Error {
	return &Error{Code: code, Text: fmt.Sprintf(format, args...)}
}

// CodeOf returns the code of the first Error in err's chain, CodeInternal for
// other errors and "" for nil.
func CodeOf(err error) Code {
	if err == nil {
		return ""
	}
	var e *Error
	if errors.As(err, &e) {
		return e.Code
	}
	return CodeInternal
}

// ErrNoLeader is returned by writes and consistent reads while there is no leader.
var ErrNoLeader = &Error{Code: CodeNoLeader, Text: "No cluster leader"}
