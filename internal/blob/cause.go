package blob

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"net"
	"net/http"
	"slices"
	"syscall"
)

// A Cause classifies the failure of a request to a bucket by its remedy.
type Cause string

// The causes.
const (
	CauseFull        Cause = "full"        // no space, or over a quota
	CauseDenied      Cause = "denied"      // the credentials are invalid or lack a permission
	CauseUnreachable Cause = "unreachable" // no response, or an error of the service
	CauseOther       Cause = "other"       // for example, the bucket does not exist
)

// Error codes of S3-compatible stores whose status is misleading. For example, Ceph sends QuotaExceeded with 403.
var (
	fullCodes   = []string{"QuotaExceeded", "XMinioAdminBucketQuotaExceeded"}
	deniedCodes = []string{"ExpiredToken", "InvalidToken"}
)

// CauseOf classifies an error of Objects.
func CauseOf(err error) Cause {
	var code string
	if api, ok := errors.AsType[codeError](err); ok {
		code = api.ErrorCode()
	}
	status := 0
	if response, ok := errors.AsType[statusError](err); ok {
		status = response.HTTPStatusCode()
	}
	// A syscall.Errno implements net.Error, so that interface cannot tell a disk from a network.
	_, network := errors.AsType[*net.OpError](err)
	cut := errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)
	switch {
	case errors.Is(err, ErrNoSpace), status == http.StatusInsufficientStorage, slices.Contains(fullCodes, code):
		return CauseFull
	case network, cut, errors.Is(err, context.DeadlineExceeded), status >= http.StatusInternalServerError:
		return CauseUnreachable
	case status == http.StatusUnauthorized, status == http.StatusForbidden, slices.Contains(deniedCodes, code),
		errors.Is(err, fs.ErrPermission), errors.Is(err, syscall.EROFS):
		return CauseDenied
	}
	return CauseOther
}

// A statusError is an error response from a bucket. The errors of the S3 client implement it too.
type statusError interface {
	error
	HTTPStatusCode() int
}

// A codeError is an error response from S3.
type codeError interface {
	error
	ErrorCode() string
}
