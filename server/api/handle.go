package api

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"reflect"
	"runtime/debug"
	"strconv"
	"strings"
	"time"

	"github.com/gorilla/websocket"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/server/api/internal/access"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/registry"
)

// Request limits.
const (
	// maxNesting and maxObjects limit the memory used to decode a JSON body. Limiting the body's size is not enough,
	// because the two bytes "{}" can decode into a struct of hundreds of bytes.
	maxNesting = 128
	maxObjects = 20_000
	// maxElements limits the elements of all arrays. In an array of structs, even a 0 takes the room of one.
	maxElements = 100_000
	// bodyTimeout is the timeout for reading a JSON body.
	bodyTimeout = 30 * time.Second
	// writeTimeout is the timeout for each write of a response.
	writeTimeout = 30 * time.Second
)

// response is returned by handlers that need to set a status or headers as well as a body.
type response struct {
	status int                  // 0 means 200
	body   any                  // nil means no body
	shared *endpoint.SharedBody // if set, holds the same body and caches its encoding
	index  uint64
	// If the read flag is set, the response includes the X-Nomad-KnownLeader and X-Nomad-LastContact headers.
	read bool
	next string // token of the next page
	err  error  // if set, replaces the body; the headers are still sent
}

// ServeHTTP implements http.Handler.
func (s *Server) ServeHTTP(w http.ResponseWriter, hr *http.Request) { s.handle(w, hr, nil) }

// Forbid responds to a request with status 403 and the given reason. A handler in front of the server calls it instead
// of responding itself, so that the request is logged and audited.
func (s *Server) Forbid(w http.ResponseWriter, hr *http.Request, reason error) {
	s.handle(w, hr, cluster.Errorf(cluster.CodeForbidden, "%v", reason))
}

// handle responds to a request: with the error forbidden if that is not nil, and otherwise through the request's route.
func (s *Server) handle(w http.ResponseWriter, hr *http.Request, forbidden error) {
	route, params, err := s.routes.find(hr.Method, hr.URL.EscapedPath())
	s.handleRoute(w, hr, route, params, err, forbidden)
}

// handleRoute is like handle, but takes the results of router.find.
func (s *Server) handleRoute(
	w http.ResponseWriter, hr *http.Request, route *route, params map[string]string, err, forbidden error,
) {
	start := time.Now()
	s.metrics.open.Inc()
	defer s.metrics.open.Dec()
	// Clear any deadline left by the previous response on this connection.
	_ = http.NewResponseController(w).SetWriteDeadline(time.Time{}) // unsupported by test recorders
	// Use fixed label values to keep metric cardinality low.
	name := "unknown"
	method := "other"
	if route != nil {
		name = route.pattern
		method = cmp.Or(route.method, "any")
	}
	rec := &recorder{ResponseWriter: w}
	if hr.ContentLength != 0 {
		rec.body = &trackedBody{ReadCloser: hr.Body}
		hr.Body = rec.body
	}
	r := &request{Request: hr, route: route, params: params, http: rec, start: start}
	s.assignIDs(r)
	if err = cmp.Or(forbidden, err); err == nil {
		err = s.serve(rec, r, route)
	}
	// A request that failed before its handler has no event yet. Even its error is withheld without one.
	err = cmp.Or(s.auditReceived(r, false), err)
	abort := false
	switch {
	case err == nil:
	case canceled(hr, err):
		// During a shutdown the client is still listening. If we sent nothing, net/http would report success.
		abort = rec.status != 0
		if !abort && r.socket == nil {
			s.writeError(rec, errInterrupted)
		}
		rec.status = statusGone
	case rec.status != 0: // the headers are already sent, so only aborting the connection can signal the error
		abort = true
	case route != nil && route.foreign:
		writeMLflowError(rec, err)
	case forbidden == nil && websocket.IsWebSocketUpgrade(hr) && sameOrigin(hr):
		s.rejectSocket(r, err)
		rec.status = statusOf(err) // for logs and metrics
	default:
		s.writeError(rec, err)
	}
	if r.socket != nil {
		r.socket.conn.Close()
		rec.status = cmp.Or(rec.status, http.StatusSwitchingProtocols)
		rec.streaming = true
	}
	s.auditComplete(r, rec.status, err)
	s.metrics.done(name, method, rec.status, rec.streaming || r.waited, start)
	s.logRequest(r, rec.status, time.Since(start), err)
	if abort {
		panic(http.ErrAbortHandler)
	}
}

// statusGone is recorded in logs and metrics for canceled requests.
const statusGone = 499

// logRequest logs server-side failures as warnings. All other requests, including client errors, are logged at debug
// level. The text of a client error is not logged, because it may quote the request, and any token with agent:read can
// read the log.
func (s *Server) logRequest(r *request, status int, took time.Duration, err error) {
	level := slog.LevelDebug
	// The audit log reports its failure once. While MLflow is down, every task that logs asks again each second.
	if err != nil && !errors.Is(err, errAudit) && (r.route == nil || !r.route.foreign) {
		switch cluster.CodeOf(err) {
		case cluster.CodeInternal, cluster.CodeNoLeader, cluster.CodeUnavailable:
			if statusOf(err) >= http.StatusInternalServerError && status != statusGone {
				level = slog.LevelWarn
			}
		}
	}
	if !s.log.Enabled(r.Context(), level) {
		return
	}
	attrs := []slog.Attr{
		slog.String("method", safeMethod(r.Method)), slog.String("path", s.safePath(r)), slog.Int("status", status),
		slog.Duration("took", took), slog.String("remote", r.RemoteAddr),
	}
	if err != nil {
		text := string(cluster.CodeOf(err))
		if level == slog.LevelWarn {
			text = s.scrub(r, err.Error())
		}
		attrs = append(attrs, slog.String("error", text))
	}
	s.logger(r).LogAttrs(r.Context(), level, "request", attrs...)
}

// serve runs one handler and writes what it returns.
func (s *Server) serve(w *recorder, r *request, route *route) (err error) {
	defer func() {
		if p := recover(); p != nil {
			s.logger(r).Error("handler panicked",
				"path", s.safePath(r), "panic", fmt.Sprint(p), "stack", string(debug.Stack()))
			err = errors.New("internal error: see the server's log")
		}
	}()
	if err := r.parse(s.cfg.Region); err != nil {
		return err
	}
	if route.socket && websocket.IsWebSocketUpgrade(r.Request) {
		if err := s.admitSocket(r); err != nil {
			return err
		}
	}
	r.access = route.access
	if err := s.authorize(r); err != nil {
		return err
	}
	if err := s.auditReceived(r, true); err != nil {
		return err
	}
	defer func() {
		for _, cleanup := range r.cleanups {
			cleanup()
		}
	}()
	if err := r.checkNamespace(); err != nil {
		return err
	}
	r.Request = r.WithContext(registry.WithSubmitter(r.Context(), r.caller.Name))
	stopWatching := s.watchAccess(r, s.authorize)
	defer func() {
		if refusal := stopWatching(); err != nil {
			err = cmp.Or(refusal, err)
		}
	}()

	out, err := route.handle(s, r)
	if err != nil || route.socket {
		return err
	}
	if route.access.Scope == access.Body && !r.bodyChecked {
		return fmt.Errorf("route %s %s responded without an access decision", route.method, route.pattern)
	}
	if err := r.checkFiltered(); err != nil {
		return err
	}
	if r.waited { // the token may have expired or been deleted during the wait
		if err := s.authorize(r); err != nil {
			return err
		}
	}
	switch out := out.(type) {
	case endpoint.Stream:
		w.streaming = true
		defer w.extendDeadline() // net/http still has to write the end of the stream
		return out(w)
	case *response:
		h := w.Header()
		if out.read && out.index == 0 {
			out.index = s.emptyIndex(r, route)
		}
		h.Set("X-Nomad-Index", strconv.FormatUint(out.index, 10))
		if out.read {
			s.readHeaders(h, r.opts.Stale)
		}
		if out.next != "" {
			h.Set("X-Nomad-NextToken", out.next)
		}
		if out.err != nil {
			return out.err
		}
		if out.shared != nil {
			return writeBody(w, r, out.status, out.shared)
		}
		return writeBody(w, r, out.status, out.body)
	case statusBody:
		return writeBody(w, r, out.status, out.body)
	default:
		return writeBody(w, r, http.StatusOK, out)
	}
}

func (s *Server) readHeaders(h http.Header, stale bool) {
	leader, _ := s.cfg.Store.Leader()
	h.Set("X-Nomad-KnownLeader", strconv.FormatBool(leader != ""))
	var contact time.Duration // only set for stale reads; other reads have just contacted the leader
	if stale {
		contact = max(0, s.cfg.Store.LastContact())
	}
	h.Set("X-Nomad-LastContact", strconv.FormatInt(contact.Milliseconds(), 10))
}

// writeError writes an error as plain text, as Nomad does.
func (s *Server) writeError(w *recorder, err error) {
	h := w.Header()
	h.Set("Content-Type", "text/plain; charset=utf-8")
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set(apitype.CodeHeader, string(cluster.CodeOf(err)))
	w.WriteHeader(statusOf(err))
	_, _ = io.WriteString(w, err.Error()) // the client may be gone
}

func writeBody(w *recorder, r *request, status int, body any) error {
	if status == 0 {
		status = http.StatusOK
	}
	shared, ok := body.(*endpoint.SharedBody)
	if !ok {
		shared = &endpoint.SharedBody{Value: body}
	}
	out, compressed, err := shared.Encode(r.Request, r.query.Has("pretty"))
	if errors.Is(err, endpoint.ErrLongList) {
		return shared.Stream(w, r.Request, status, r.query.Has("pretty"))
	}
	if err != nil {
		return fmt.Errorf("encode response: %w", err)
	}
	if len(out) > 0 {
		w.Header().Set("Content-Type", "application/json")
	}
	w.Header().Set("Vary", "Accept-Encoding")
	if compressed {
		w.Header().Set("Content-Encoding", "gzip")
	}
	if status != http.StatusNoContent {
		w.Header().Set("Content-Length", strconv.Itoa(len(out)))
	}
	w.WriteHeader(status)
	if len(out) == 0 {
		return nil
	}
	_, err = w.Write(out)
	return err
}

// recorder records the response status and sets a deadline for each write.
type recorder struct {
	http.ResponseWriter
	status    int
	streaming bool // streams are excluded from latency metrics
	body      *trackedBody
}

// trackedBody wraps a request body and records whether it was read to EOF.
type trackedBody struct {
	io.ReadCloser
	eof bool
}

func (b *trackedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	b.eof = b.eof || errors.Is(err, io.EOF)
	return n, err
}

func (w *recorder) WriteHeader(status int) {
	if w.status == 0 {
		w.status = status
		if w.body != nil && !w.body.eof {
			// The request body has not been fully read, so close the connection after responding. Otherwise net/http
			// would read the rest of the body first, and a slow client could delay the response.
			w.Header().Set("Connection", "close")
			closeGently(w.ResponseWriter)
		}
	}
	w.ResponseWriter.WriteHeader(status)
}

// closeGently makes net/http wait briefly before it closes the connection. Closing with unread data sends a reset,
// which can make a client or a proxy drop the response. An exceeded MaxBytesReader is the only way to ask for the wait.
func closeGently(w http.ResponseWriter) {
	_, _ = io.Copy(io.Discard, http.MaxBytesReader(w, io.NopCloser(strings.NewReader("x")), 0)) // always fails
}

func (w *recorder) Write(p []byte) (int, error) {
	if w.status == 0 {
		w.WriteHeader(http.StatusOK)
	}
	w.extendDeadline()
	return w.ResponseWriter.Write(p)
}

func (w *recorder) extendDeadline() {
	// Ignore the error: test recorders do not support deadlines.
	_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now().Add(writeTimeout))
}

// Flush implements http.Flusher. It clears the deadline afterward, because a stream may be idle for a long time.
func (w *recorder) Flush() {
	control := http.NewResponseController(w.ResponseWriter)
	if control.Flush() == nil { // not every writer can flush
		_ = control.SetWriteDeadline(time.Time{})
	}
}

// Hijack implements http.Hijacker.
func (w *recorder) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	return http.NewResponseController(w.ResponseWriter).Hijack()
}

// Unwrap is for http.ResponseController.
func (w *recorder) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// decode reads a JSON body of at most MaxBody bytes.
func (r *request) decode(v any) error {
	b, err := r.readAll()
	if err != nil {
		return err
	}
	if b = bytes.TrimSpace(b); len(b) == 0 || string(b) == "null" {
		return errEmpty
	}
	if err := checkComplexity(b); err != nil {
		return err
	}
	if err := unmarshal(b, v); err != nil {
		var typed *json.UnmarshalTypeError
		if errors.As(err, &typed) {
			return badRequest("invalid request body: %s is a JSON %s; expected %s",
				cmp.Or(typed.Field, "the body"), typed.Value, jsonKind(typed.Type))
		}
		return badRequest("invalid JSON in request body: %v", err)
	}
	return nil
}

// unmarshal is like json.Unmarshal, but recovers from panics. Some third-party types have decoders that panic on
// unexpected values.
func unmarshal(b []byte, v any) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = errors.New("unexpected value, such as null instead of an object")
		}
	}()
	return json.Unmarshal(b, v)
}

// jsonKind describes the JSON value that a Go type expects.
func jsonKind(t reflect.Type) string {
	switch t.Kind() {
	case reflect.Pointer:
		return jsonKind(t.Elem())
	case reflect.String:
		return "a string"
	case reflect.Bool:
		return "true or false"
	case reflect.Slice, reflect.Array:
		return "an array"
	case reflect.Int, reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64:
		return "a whole number"
	case reflect.Uint, reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64:
		return "a whole number of 0 or more"
	case reflect.Float32, reflect.Float64:
		return "a number"
	}
	return "an object"
}

func (r *request) readAll() ([]byte, error) {
	control := http.NewResponseController(r.http)
	_ = control.SetReadDeadline(time.Now().Add(bodyTimeout)) // unsupported by test recorders
	defer func() { _ = control.SetReadDeadline(time.Time{}) }()
	b, err := io.ReadAll(http.MaxBytesReader(r.http, r.Body, apitype.MaxBody))
	var tooLarge *http.MaxBytesError
	switch {
	case errors.As(err, &tooLarge):
		return nil, cluster.Errorf(cluster.CodeTooLarge, "the request body is over the limit of %d bytes", tooLarge.Limit)
	case err != nil:
		return nil, badRequest("read request body: %v", err)
	}
	return b, nil
}

// checkComplexity rejects JSON that would decode into far more memory than its size suggests.
func checkComplexity(b []byte) error {
	var open []byte // the brackets that are not closed yet
	objects := 0
	elements := 0
	inString := false
	for i := 0; i < len(b); i++ {
		switch c := b[i]; {
		case inString && c == '\\':
			i++
		case c == '"':
			inString = !inString
		case inString:
		case c == '{' || c == '[':
			open = append(open, c)
			if c == '{' {
				objects++
			}
			if len(open) > maxNesting {
				return badRequest("the request body is nested more than %d deep", maxNesting)
			}
			if objects > maxObjects {
				return badRequest("the request body has more than %d objects", maxObjects)
			}
		case c == '}' || c == ']':
			open = open[:max(len(open)-1, 0)]
		case c == ',' && bytes.HasSuffix(open, []byte("[")):
			elements++
			if elements >= maxElements {
				return badRequest("the arrays in the request body have more than %d elements", maxElements)
			}
		}
	}
	return nil
}
