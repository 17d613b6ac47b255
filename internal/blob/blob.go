// Package blob stores models, checkpoints, job artifacts and snapshots, addressed by their SHA-256 digest.
//
// A Store provides durable storage for servers, in a directory or in a bucket of S3, Google or Azure. When Put
// succeeds, the blob is complete, visible and on stable storage. A partial blob is never visible.
//
// A Cache is a size-limited directory on a node that holds the artifacts its tasks need. It resumes interrupted
// downloads, verifies every file before returning it, and never evicts a file that is in use.
//
// Objects is a bucket whose keys the caller chooses. It holds backups and archives, and lets exactly one of many
// writers create a key.
//
// Links signs requests for single objects in S3, with which nodes bypass the servers.
//
// All are safe for concurrent use, and none starts goroutines. Retries are left to the caller, which knows
// whether to try the same source or a different one.
package blob

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"syscall"
)

// Sentinel errors, for use with errors.Is. The wrapping error identifies the blob and suggests a fix.
var (
	// ErrNotFound means that the store has no blob with the given digest or key.
	ErrNotFound = errors.New("blob not found")
	// ErrExists means that the bucket already has an object with the given key.
	ErrExists = errors.New("object exists")
	// ErrTooLarge means that the blob exceeds the given limit or the cache's total capacity.
	ErrTooLarge = errors.New("blob too large")
	// ErrRange means that the offset is negative or past the end of the blob.
	ErrRange = errors.New("offset outside the blob")
	// ErrDigest means that the downloaded data did not match the digest and was deleted.
	ErrDigest = errors.New("digest mismatch")
	// ErrNoSpace means that the disk is full or its quota is exceeded.
	ErrNoSpace = errors.New("no space left on the disk")
	// ErrCacheFull means that the cache cannot free enough space because its files are in use.
	ErrCacheFull = errors.New("cache full")
	// ErrLocked means that another process has the cache directory open.
	ErrLocked = errors.New("cache directory in use")
)

// copyBuffer is the size of the copy buffer in bytes.
const copyBuffer = 256 << 10

// errExcess is returned by copyBytes if the input exceeds the limit.
var errExcess = errors.New("more bytes than expected")

// copyBytes copies at most limit bytes from r to w. To avoid silent truncation, it returns errExcess if r has more
// data. The excess is not written. The context is checked between reads but cannot interrupt a blocked read.
func copyBytes(ctx context.Context, w io.Writer, r io.Reader, limit int64) (int64, error) {
	in := contextReader{ctx, r}
	n, err := io.CopyBuffer(w, io.LimitReader(in, limit), make([]byte, copyBuffer))
	if err != nil || n < limit || limit == math.MaxInt64 {
		return n, err
	}
	_, err = io.ReadFull(in, make([]byte, 1))
	switch {
	case errors.Is(err, io.EOF):
		return n, nil
	case err == nil:
		return n, errExcess
	default:
		return n, err
	}
}

// contextReader is a reader that checks its context before each read.
type contextReader struct {
	ctx context.Context
	r   io.Reader
}

func (c contextReader) Read(p []byte) (int, error) {
	if err := context.Cause(c.ctx); err != nil {
		return 0, err
	}
	return c.r.Read(p)
}

// wrapNoSpace wraps ENOSPC and EDQUOT errors with ErrNoSpace.
func wrapNoSpace(err error) error {
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		return fmt.Errorf("%w: %w", ErrNoSpace, err)
	}
	return err
}
