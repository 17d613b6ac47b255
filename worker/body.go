package worker

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"sync"
	"sync/atomic"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// A reservation is the part of a budget that one request holds.
type reservation struct {
	budget *budget
	held   int64
}

// add reserves bytes. A negative count releases them.
func (r *reservation) add(more int64) error {
	err := r.budget.reserve(more)
	if err == nil {
		r.held += more
	}
	return err
}

// addEstimate reserves an upper bound. If the budget is smaller, it takes all of it, so that the request runs alone.
func (r *reservation) addEstimate(bytes int) error {
	return r.add(min(int64(bytes), r.budget.limit-r.held))
}

func (r *reservation) release() { r.budget.release(r.held) }

// readBody reads the request body into buf, reserving memory as it goes.
func (w *worker) readBody(x *http1.Exchange, buf *[]byte, memory *reservation) (err error) {
	if err := memory.add(min(int64(cap(*buf)), max(0, x.ContentLength()))); err != nil {
		return err
	}
	if *buf, err = x.ReadBody((*buf)[:0], w.config.MaxBody, memory.add); err != nil {
		return w.bodyError(x, err, len(*buf))
	}
	return nil
}

func (w *worker) bodyError(x *http1.Exchange, err error, got int) error {
	var tooLarge *http.MaxBytesError
	switch {
	case errors.Is(err, errNoMemory):
		return err
	case errors.As(err, &tooLarge):
		return oip.TooLarge(x.ContentLength(), tooLarge.Limit, bodySetting)
	case errors.Is(err, http1.ErrUnsupportedEncoding):
		return oip.Errorf(http.StatusUnsupportedMediaType, "%s", err)
	case errors.Is(err, http1.ErrDecompress):
		return oip.Errorf(http.StatusBadRequest, "%s", err)
	case errors.Is(err, os.ErrDeadlineExceeded):
		return oip.Errorf(http.StatusRequestTimeout, "the body did not arrive within %s: got %d bytes", bodyTimeout, got)
	}
	return oip.Errorf(http.StatusBadRequest, "the body ended early, after %d bytes: %s", got, fmt.Sprint(err))
}

// bodySetting names the settings that limit the request size, for error messages.
const bodySetting = "max_body_bytes in the task's config, or --max-body-bytes of rxvision serve"

// memorySetting names the settings that limit the memory of all requests, for error messages.
const memorySetting = "the task's memory or --body-memory of rxvision serve"

var errNoMemory = oip.Errorf(http.StatusTooManyRequests, "request memory limit reached")

// budget limits the total size of the request bodies in memory.
type budget struct {
	used  atomic.Int64
	limit int64
}

// reserve reserves bytes. A negative count releases them.
func (b *budget) reserve(more int64) error {
	if used := b.used.Add(more); more > 0 && used > b.limit {
		b.used.Add(-more)
		return fmt.Errorf("%w: request bodies would total %d bytes and the limit is %d: try again later, or raise %s",
			errNoMemory, used, b.limit, memorySetting)
	}
	return nil
}

func (b *budget) release(n int64) { b.used.Add(-n) }

// Size limits of pooled buffers.
const (
	minPooled = 64 << 10
	maxPooled = 16 << 20
)

var buffers = sync.Pool{New: func() any {
	b := make([]byte, 0, minPooled)
	return &b
}}

// bufferFor returns a buffer for a body of the given length (-1 if unknown). It avoids tying up a large buffer for a
// small body.
func bufferFor(length int64) *[]byte {
	b := buffers.Get().(*[]byte)
	if cap(*b) > 16*minPooled && length < minPooled {
		buffers.Put(b)
		small := make([]byte, 0, minPooled)
		return &small
	}
	return b
}

func putBuffer(b *[]byte) {
	if cap(*b) <= maxPooled {
		buffers.Put(b)
	}
}
