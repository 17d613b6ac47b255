package gateway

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
func (l *accessLog) add(now time.Time, c *call, status int, took time.Duration, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.lines) > maxLogBytes {
		l.lost.Add(1)
		return
	}
	b := now.AppendFormat(append(l.lines, `{"time":"`...), time.RFC3339Nano)
	b = append(append(b, `","level":"`...), c.level(status, err).String()...)
	b = append(b, `","msg":"request"`...)
	b = logText(b, "method", c.method)
	b = logText(b, "path", errtext.Clip(c.path))
	b = logNumber(b, "status", int64(status))
	b = logNumber(b, "took", int64(took))
	b = logText(b, "client", c.client)
	if c.model != "" {
		b = logText(b, "model", errtext.Clip(c.model))
		b = logNumber(b, "version", int64(c.version))
		b = logText(b, "alloc", c.alloc)
		if c.rolloutID != "" {
			b = logText(b, "trial", c.rolloutID)
		}
		b = logNumber(b, "attempts", int64(c.attempts))
	}
	if c.tokens.Prompt+c.tokens.Completion > 0 {
		b = logNumber(b, "prompt_tokens", c.tokens.Prompt)
		b = logNumber(b, "completion_tokens", c.tokens.Completion)
	}
	if c.project != "" {
		b = logText(b, "project", c.project)
	}
	if c.requestID != "" {
		b = logText(b, tracing.RequestKey, c.requestID)
	}
	if c.span != nil {
		b = logText(b, tracing.TraceKey, c.span.ID())
		b = logText(b, tracing.SpanKey, c.span.SpanID())
	}
	if err != nil {
		b = logText(b, "error", errtext.ClipTo(err.Error(), maxLogError))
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
