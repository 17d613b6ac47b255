package apitype

import (
	"net/http"

	"github.com/rxvision/rxvision/cluster"
)

// CodeHeader carries the error code, so that a client can reconstruct the server's error whatever the status.
const CodeHeader = "X-Rxvision-Code"

// WarningHeader describes a problem that remains after a successful restore.
const WarningHeader = "X-Rxvision-Warning"

// OldestEventHeader carries the oldest log index that an event stream can start at. A reader that asked for a lower
// index may have missed events.
const OldestEventHeader = "X-Rxvision-Oldest-Index"

// statuses maps error codes to HTTP statuses. The server overrides them where Nomad responds differently.
var statuses = map[cluster.Code]int{
	cluster.CodeInvalid:      http.StatusBadRequest,
	cluster.CodeNotFound:     http.StatusNotFound,
	cluster.CodeConflict:     http.StatusConflict,
	cluster.CodeUnknownModel: http.StatusUnprocessableEntity,
	cluster.CodeNoLeader:     http.StatusInternalServerError,
	cluster.CodeUnavailable:  http.StatusServiceUnavailable,
	cluster.CodePending:      http.StatusTooEarly,
	cluster.CodeTooLarge:     http.StatusRequestEntityTooLarge,
	cluster.CodeForbidden:    http.StatusForbidden,
	cluster.CodeUnsupported:  http.StatusNotImplemented,
	cluster.CodeInternal:     http.StatusInternalServerError,
}

// StatusOf returns the default HTTP status of an error code.
func StatusOf(code cluster.Code) int { return statuses[code] }

// CodeOf is the inverse of StatusOf, for responses without CodeHeader.
func CodeOf(status int) cluster.Code {
	if status != http.StatusInternalServerError { // ambiguous: two codes map to 500
		for code, s := range statuses {
			if s == status {
				return code
			}
		}
	}
	return cluster.CodeInternal
}
