package observe

import (
	"context"
	"io"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
)

const (
	flushEvery  = time.Second
	flushAt     = 64 << 10 // buffered bytes that trigger an early flush
	maxLogBytes = 4 << 20  // beyond this, lines are dropped and counted
	maxLogError = 2 << 10  // bytes; a replica chooses the text of its errors
)

// accessLog writes one line per request in the format of slog.JSONHandler. Writes are batched, because a system call
// per line would dominate the cost of a request.
type accessLog struct {
	w    io.Writer
	wake chan struct{} // capacity 1
	lost atomic.Int64  // number of dropped lines

	mu           sync.Mutex
	lines, spare []byte
}

func newAccessLog(w io.Writer) *accessLog { return &accessLog{w: w, wake: make(chan struct{}, 1)} }

// add buffers the line for a request.
func (l *accessLog) add(now time.Time, r *Request, res *Result, took time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.lines) > maxLogBytes {
		l.lost.Add(1)
		return
	}
	b := now.AppendFormat(append(l.lines, `{"time":"`...), time.RFC3339Nano)
	b = append(append(b, `","level":"`...), level(r, res).String()...)
	b = append(b, `","msg":"request"`...)
	b = logText(b, "method", r.Method)
	b = logText(b, "path", errtext.Clip(r.Path))
	b = logNumber(b, "status", int64(res.Status))
	b = logNumber(b, "took", int64(took))
	b = logText(b, "client", r.Client)
	if r.Person != "" {
		b = logText(b, "person", r.Person)
	}
	if r.Key != "" {
		b = logText(b, "key", r.Key)
	}
	if r.Model != "" {
		b = logText(b, "model", errtext.Clip(r.Model))
		b = logNumber(b, "version", int64(res.Version))
		b = logText(b, "alloc", res.Alloc)
		if res.Rollout != "" {
			b = logText(b, "trial", res.Rollout)
		}
		b = logNumber(b, "attempts", int64(res.Attempts))
	}
	if res.Tokens.Prompt+res.Tokens.Completion > 0 {
		b = logNumber(b, "prompt_tokens", res.Tokens.Prompt)
		b = logNumber(b, "completion_tokens", res.Tokens.Completion)
	}
	if res.Project != "" {
		b = logText(b, "project", res.Project)
	}
	if r.IDs.Request != "" {
		b = logText(b, tracing.RequestKey, r.IDs.Request)
	}
	if r.IDs.Span != nil {
		b = logText(b, tracing.TraceKey, r.IDs.Span.ID())
		b = logText(b, tracing.SpanKey, r.IDs.Span.SpanID())
	}
	if res.Err != nil {
		b = logText(b, "error", errtext.ClipTo(res.Err.Error(), maxLogError))
	}
	before := len(l.lines)
	l.lines = append(b, "}\n"...)
	if before < flushAt && len(l.lines) >= flushAt {
		select {
		case l.wake <- struct{}{}:
		default:
		}
	}
}

// run flushes periodically until ctx is done, and once more before returning.
func (l *accessLog) run(ctx context.Context) {
	tick := time.NewTicker(flushEvery)
	defer tick.Stop()
	for ctx.Err() == nil {
		select {
		case <-tick.C:
		case <-l.wake:
		case <-ctx.Done():
		}
		l.flush()
	}
}

func (l *accessLog) flush() {
	l.mu.Lock()
	lines := l.lines
	l.lines = l.spare[:0]
	l.spare = nil
	l.mu.Unlock()
	if len(lines) > 0 {
		_, _ = l.w.Write(lines) // there is nowhere to report the error
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.spare = lines[:0]
}

func logNumber(b []byte, key string, v int64) []byte {
	return strconv.AppendInt(append(append(append(b, `,"`...), key...), `":`...), v, 10)
}

func logText(b []byte, key, v string) []byte {
	b = append(append(append(b, `,"`...), key...), `":"`...)
	for i := range len(v) {
		c := v[i]
		needsEscape := c < ' ' || c == '"' || c == '\\'
		if needsEscape || c >= utf8.RuneSelf {
			return append(logRunes(b, v), '"')
		}
	}
	return append(append(b, v...), '"')
}

// logRunes appends v with JSON escaping. It is the slow path of logText.
func logRunes(b []byte, v string) []byte {
	for _, r := range v { // invalid UTF-8 becomes U+FFFD
		switch {
		case r == '"' || r == '\\':
			b = append(b, '\\', byte(r))
		case r < ' ' || r == '\u2028' || r == '\u2029':
			const hex = "0123456789abcdef"
			b = append(b, '\\', 'u', hex[r>>12&15], hex[r>>8&15], hex[r>>4&15], hex[r&15])
		default:
			b = utf8.AppendRune(b, r)
		}
	}
	return b
}
