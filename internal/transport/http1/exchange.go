package http1

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// Cancellation causes for the context of an Exchange.
var (
	// ErrClientGone means that the client closed or half-closed its connection.
	ErrClientGone = fmt.Errorf("client disconnected: %w", context.Canceled)
	// ErrRequestTimeout means that the request exceeded [Server.RequestTimeout].
	ErrRequestTimeout = fmt.Errorf("request timed out: %w", context.DeadlineExceeded)
)

var errResponded = errors.New("http1: response already sent")

// maxDrain is how many unread body bytes the server will discard in order to reuse a connection.
const maxDrain = 256 << 10

// Handler serves a request. If it panics or returns without responding, the connection is closed.
type Handler func(*Exchange)

// Exchange is one request and its response. It may be used only by the handler's goroutine, until the handler
// returns. Strings obtained from it remain valid after that.
type Exchange struct {
	conn *conn // nil when served by net/http
	w    http.ResponseWriter
	r    *http.Request

	head      *head
	unread    int64 // remaining body bytes
	fields    []Field
	responded bool
	last      bool      // close the connection after this exchange
	informed  time.Time // when Processing last sent a response
}

// Context returns a context that is canceled when the client disconnects, the request times out or shutdown is forced.
// Use [context.Cause] to tell which. Disconnects and timeouts are detected by polling, so cancellation lags by tens of
// milliseconds, or more for long-running requests. The context belongs to the connection, so it is not canceled when
// the handler returns.
func (x *Exchange) Context() context.Context {
	if x.r != nil {
		return x.r.Context()
	}
	return x.conn.context()
}

// Method returns the request method as sent.
func (x *Exchange) Method() string {
	if x.r != nil {
		return x.r.Method
	}
	return x.head.method
}

// Path returns the decoded path. It may contain dot segments and double slashes.
func (x *Exchange) Path() string {
	if x.r != nil {
		return x.r.URL.Path
	}
	return x.head.path
}

// Query returns the raw query string, without the question mark.
func (x *Exchange) Query() string {
	if x.r != nil {
		return x.r.URL.RawQuery
	}
	return x.head.query
}

// RemoteAddr returns the client's address and port.
func (x *Exchange) RemoteAddr() string {
	if x.r != nil {
		return x.r.RemoteAddr
	}
	return x.conn.remote
}

// TLS returns the TLS state, including client certificates, or nil for an unencrypted connection.
func (x *Exchange) TLS() *tls.ConnectionState {
	if x.r != nil {
		return x.r.TLS
	}
	return x.conn.state
}

// Header returns the first value of the named request header, or "". The name is case-insensitive. For the Host
// header, use [Exchange.Host].
func (x *Exchange) Header(name string) string {
	if x.r != nil {
		return x.r.Header.Get(name)
	}
	return x.head.get(name)
}

// Host returns the requested host, including the port if present.
func (x *Exchange) Host() string {
	if x.r != nil {
		return x.r.Host
	}
	return x.head.host
}

// ContentLength returns the body length in bytes. It returns -1 if the length is unknown, as it is for chunked and
// compressed bodies.
func (x *Exchange) ContentLength() int64 {
	if x.r != nil {
		if !isIdentity(x.r.Header.Get("Content-Encoding")) {
			return -1
		}
		return x.r.ContentLength
	}
	return x.head.length
}

// ReadBody reads the entire body into b[:0], growing the buffer as bytes arrive rather than trusting Content-Length.
// Before growing the buffer, it calls the optional reserve function with the number of additional bytes. If that
// function fails, the read is aborted.
//
// On failure, ReadBody returns the bytes read so far. The error is a [*http.MaxBytesError] if the body exceeds the
// limit, [os.ErrDeadlineExceeded] if it arrives too slowly, and [io.ErrUnexpectedEOF] if it is truncated.
//
// Bodies compressed with gzip or deflate are decompressed. The limit and the reservations then apply to the
// decompressed size. See [ErrUnsupportedEncoding] and [ErrDecompress].
func (x *Exchange) ReadBody(b []byte, limit int64, reserve func(more int64) error) ([]byte, error) {
	if x.r != nil {
		if coding := x.r.Header.Get("Content-Encoding"); !isIdentity(coding) {
			return readCompressed(coding, x.r.Body, b, limit, reserve)
		}
		return readBody(x.r.Body, b, x.r.ContentLength, limit, reserve)
	}
	c := x.conn
	if x.unread > int64(c.w-c.r) {
		c.readWithin(time.Now(), c.server.BodyTimeout)
	}
	b, err := readBody(&c.stream, b, x.unread, limit, reserve)
	x.unread -= int64(len(b))
	return b, err
}

// SetHeader sets a response header, replacing any previous value. Connection, Content-Length, Date and
// Transfer-Encoding are managed by the server and cannot be set.
func (x *Exchange) SetHeader(name, value string) {
	for i := range x.fields {
		if equalFold(x.fields[i].Name, name) {
			x.fields[i].Value = value
			return
		}
	}
	x.fields = append(x.fields, Field{name, value})
}

// Close makes the server send "Connection: close" and close the connection after the response.
func (x *Exchange) Close() { x.last = true }

// Extend restarts [Server.RequestTimeout], for a request that has made progress.
func (x *Exchange) Extend() {
	if x.r == nil {
		x.conn.extended.Store(int64(time.Since(x.conn.server.startedAt)))
	} else if extend, ok := x.r.Context().Value(extendKey{}).(func()); ok {
		extend()
	}
}

// processingEvery is the shortest time between two interim responses.
const processingEvery = 500 * time.Millisecond

// Processing sends the interim response 102, unless it has sent one in the last half second. Call it only if the client
// has asked for that: some take any response for the final one. If the client is gone, the context reports it.
func (x *Exchange) Processing() {
	now := time.Now()
	if x.responded || now.Sub(x.informed) < processingEvery {
		return
	}
	x.informed = now

	if x.r != nil {
		if x.r.ProtoAtLeast(1, 1) {
			x.w.WriteHeader(http.StatusProcessing)
		}
		return
	}
	c := x.conn
	c.out = append(c.out[:0], "HTTP/1.1 102 Processing\r\n\r\n"...)
	c.writeWithin(now, c.server.WriteTimeout)
	if c.send(nil) != nil {
		c.stop(c.running.Load(), ErrClientGone)
	}
}

// Respond writes a response whose body is the concatenation of parts, in a single system call if possible. It may be
// called only once. The status must be at least 200, and a response with status 204 or 304 must have no body. An error
// means that the client did not receive the full response.
func (x *Exchange) Respond(status int, parts ...[]byte) error {
	if x.responded {
		return errResponded
	}
	length := 0
	for _, p := range parts {
		length += len(p)
	}
	bodiless := status == http.StatusNoContent || status == http.StatusNotModified
	validStatus := status >= 200 && status <= 999
	if !validStatus || bodiless && length > 0 {
		return fmt.Errorf("http1: invalid response: status %d with a body of %d bytes", status, length)
	}
	x.responded = true
	if x.r != nil {
		return x.respondFallback(status, length, bodiless, parts)
	}
	c := x.conn
	cannotDrain := x.unread-int64(c.w-c.r) > maxDrain || c.broken
	stopping := c.server.closing.Load() || c.running.Load() == ended
	if cannotDrain || stopping || x.head.close {
		x.last = true
	}
	now := time.Now()
	b := append(c.out[:0], "HTTP/1.1 "...)
	b = strconv.AppendInt(b, int64(status), 10)
	b = append(append(b, ' '), http.StatusText(status)...)
	b = append(b, c.server.date(now)...)
	if !bodiless {
		b = append(b, "Content-Length: "...)
		b = append(strconv.AppendInt(b, int64(length), 10), "\r\n"...)
	}
	for _, f := range x.fields {
		if tokenLen(f.Name) == len(f.Name) && f.Name != "" && !isManagedHeader(f.Name) {
			b = appendField(b, f.Name, f.Value)
		}
	}
	if x.last {
		b = append(b, "Connection: close\r\n"...)
	}
	c.out = append(b, "\r\n"...)
	c.writeWithin(now, c.server.WriteTimeout)
	err := c.send(parts)
	if err != nil {
		x.last = true
	}
	return err
}

// Stream returns the writer of a request that net/http serves, with the headers that have been set. It replaces
// [Exchange.Respond]. It must not be called for a path that [Server.Match] selects.
func (x *Exchange) Stream() http.ResponseWriter {
	x.responded = true
	for _, f := range x.fields {
		x.w.Header().Set(f.Name, f.Value)
	}
	return x.w
}

// respondFallback implements Respond for requests served by net/http.
func (x *Exchange) respondFallback(status, length int, bodiless bool, parts [][]byte) error {
	h := x.w.Header()
	for _, f := range x.fields {
		if !isManagedHeader(f.Name) {
			h.Set(f.Name, f.Value)
		}
	}
	if !bodiless {
		h.Set("Content-Length", strconv.Itoa(length))
	}
	if x.last {
		h.Set("Connection", "close")
	}
	x.w.WriteHeader(status)
	for _, p := range parts {
		if _, err := x.w.Write(p); err != nil {
			return err
		}
	}
	return nil
}

// isManagedHeader reports whether only this package may set the header.
func isManagedHeader(name string) bool {
	framing := equalFold(name, "Content-Length") || equalFold(name, "Transfer-Encoding")
	return framing || equalFold(name, "Connection") || equalFold(name, "Date")
}

// appendField appends a header line. It replaces control characters with spaces to prevent header injection.
func appendField(b []byte, name, value string) []byte {
	b = append(append(b, name...), ": "...)
	if !isText(value) {
		value = strings.Map(func(r rune) rune {
			if r < ' ' || r == 0x7f {
				return ' '
			}
			return r
		}, value)
	}
	return append(append(b, value...), "\r\n"...)
}

// Adapt converts h to an [http.Handler], typically for [Server.Fallback]. Cancellation causes are as described for
// [Exchange.Context], except that a disconnect results in [context.Canceled].
func Adapt(h Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		x := &Exchange{w: w, r: r}
		h(x)
		if !x.responded {
			panic(http.ErrAbortHandler)
		}
	})
}
