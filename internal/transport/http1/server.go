package http1

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/transport/socket"
)

// Server is an HTTP/1.1 server. Handler serves the plain requests (see the package comment) that Match selects, and
// Fallback serves all others through net/http. Fields must not change once serving starts. A zero timeout means no
// limit. Timeouts may fire early by up to an eighth of their duration.
type Server struct {
	Match    func(method, path string) bool // selects plain requests for Handler; path is decoded
	Handler  Handler
	Fallback http.Handler
	// Streams, if not nil, selects the paths for which Fallback sets its own time limits instead of RequestTimeout.
	Streams func(path string) bool

	// TLS, if not nil, is used for every connection. Include "h2" in NextProtos to offer HTTP/2.
	TLS *tls.Config
	// FallbackHTTP2 sends clients that negotiate HTTP/2 through TLS to Fallback, even if HTTP2 was called. The HTTP2
	// listener then receives only clients that start HTTP/2 without negotiating it, as a proxy can.
	FallbackHTTP2 bool

	HeaderTimeout  time.Duration // for reading a head, and for the TLS handshake
	BodyTimeout    time.Duration // for reading a body, measured from the first blocking read
	RequestTimeout time.Duration // until a request's context is canceled; see Exchange.Extend
	WriteTimeout   time.Duration // for writing a response
	IdleTimeout    time.Duration // between requests on a connection
	MaxHeader      int           // maximum head size in bytes; 0 means 64 KiB
	MaxConns       int           // excess connections are closed immediately; 0 means unlimited
	ErrorLog       *slog.Logger  // for panics and accept errors; may be nil

	once       sync.Once
	log        *slog.Logger
	startedAt  time.Time
	cachedDate atomic.Pointer[date]
	open       atomic.Int64 // number of open connections
	refused    atomic.Int64

	mu        sync.Mutex
	listeners map[net.Listener]struct{}
	conns     map[*conn]struct{} // excludes connections that were handed over
	closing   atomic.Bool
	empty     chan struct{} // closed during shutdown once conns is empty
	stopped   chan struct{} // closed at the end of Shutdown
	cause     error         // why shutdown was forced; set before any exchange is canceled
	running   sync.WaitGroup

	fallback      *http.Server
	fallbackConns *handover // listener for the fallback server
	http2         *handover // nil unless HTTP2 was called
	base          context.Context
	cancel        context.CancelCauseFunc
	watchdog      watchdog
}

func (s *Server) init() {
	s.once.Do(func() {
		s.log = s.ErrorLog
		s.startedAt = time.Now().Add(-1) // keeps exchange start times above 0, which is reserved for idle
		if s.log == nil {
			s.log = slog.New(slog.DiscardHandler)
		}
		s.listeners = map[net.Listener]struct{}{}
		s.conns = map[*conn]struct{}{}
		s.empty = make(chan struct{})
		s.stopped = make(chan struct{})
		s.base, s.cancel = context.WithCancelCause(context.Background())
		s.watchdog.wake = make(chan struct{}, 1)
		s.fallbackConns = newHandover()
		s.fallback = &http.Server{
			Handler:           http.HandlerFunc(s.serveFallback),
			ReadHeaderTimeout: s.HeaderTimeout,
			IdleTimeout:       s.IdleTimeout,
			MaxHeaderBytes:    s.MaxHeader,
			ErrorLog:          slog.NewLogLogger(s.log.Handler(), slog.LevelInfo),
			BaseContext:       func(net.Listener) context.Context { return s.base },
		}
		if s.BodyTimeout > 0 && s.RequestTimeout > 0 && s.WriteTimeout > 0 {
			// net/http starts its write timeout as soon as it has read the head, so the timeout must also cover reading
			// the body and running the handler.
			s.fallback.WriteTimeout = s.BodyTimeout + s.RequestTimeout + s.WriteTimeout
		}
		s.running.Go(func() { _ = s.fallback.Serve(s.fallbackConns) }) // returns on Shutdown
		s.running.Go(func() { s.watchdog.run(s) })
	})
}

// Refused returns the number of connections closed because MaxConns was reached.
func (s *Server) Refused() int64 { return s.refused.Load() }

// HTTP2 returns a listener of decrypted HTTP/2 connections, for a grpc.Server with insecure credentials. TLS
// connections have a ConnectionState method like that of [tls.Conn]. Call HTTP2 before Serve. If it is never called,
// net/http serves HTTP/2 over TLS and rejects unencrypted HTTP/2.
//
// The listener receives every client that prefers HTTP/2, including browsers and curl. If such clients connect over
// TLS, set FallbackHTTP2 and serve gRPC on a separate address.
//
// Shutdown does not wait for these connections, so stop their server first.
func (s *Server) HTTP2() net.Listener {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.http2 == nil {
		s.http2 = newHandover()
	}
	return s.http2
}

// Serve accepts connections on l. After Shutdown, it waits for the server's goroutines and returns nil. Otherwise it
// returns the listener's error. Serve always closes l.
func (s *Server) Serve(l net.Listener) error {
	s.init()
	defer l.Close()
	s.mu.Lock()
	if !s.closing.Load() {
		s.listeners[l] = struct{}{}
	}
	s.mu.Unlock()
	for pauses := sleep.Backoff(5*time.Millisecond, time.Second); !s.closing.Load(); {
		accepted, err := l.Accept()
		if err == nil {
			pauses.Reset()
			s.accept(accepted)
			continue
		}
		var temporary interface{ Temporary() bool }
		if s.closing.Load() {
			break
		}
		if !errors.As(err, &temporary) || !temporary.Temporary() {
			return err
		}
		wait := pauses.Next() // usually out of file descriptors
		s.log.Warn("failed to accept connection", "error", err, "retry_in", wait)
		select {
		case <-time.After(wait):
		case <-s.stopped:
		}
	}
	<-s.stopped
	s.running.Wait()
	return nil
}

func (s *Server) accept(accepted net.Conn) {
	if n := s.open.Add(1); s.MaxConns > 0 && n > int64(s.MaxConns) {
		s.open.Add(-1)
		s.refused.Add(1)
		_ = accepted.Close()
		return
	}
	c := &conn{server: s, counted: &counted{Conn: socket.New(accepted), open: &s.open}}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing.Load() {
		_ = c.counted.Close()
		return
	}
	s.conns[c] = struct{}{}
	s.running.Go(func() {
		defer s.forget(c)
		c.serve()
	})
}

func (s *Server) forget(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, c)
	if s.closing.Load() && len(s.conns) == 0 {
		close(s.empty)
	}
}

// Shutdown closes the listeners and idle connections, then waits for active requests. Each remaining connection is
// closed after its response. If ctx is done first, Shutdown cancels the requests with context.Cause(ctx) and returns
// that error. Connections still active a few seconds later are closed.
func (s *Server) Shutdown(ctx context.Context) error {
	s.init()
	s.mu.Lock()
	first := !s.closing.Swap(true)
	if first {
		for l := range s.listeners {
			_ = l.Close()
		}
		for c := range s.conns {
			if c.running.CompareAndSwap(idle, ended) {
				c.hangUp()
			}
		}
		if len(s.conns) == 0 {
			close(s.empty)
		}
	}
	s.mu.Unlock()
	if !first {
		select {
		case <-s.stopped:
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	defer close(s.stopped)
	err := s.fallback.Shutdown(ctx)
	if !waitClosed(ctx, s.empty) {
		err = ctx.Err()
	}
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx)
		s.cancelAll(err)
		soon, cancel := context.WithTimeout(context.WithoutCancel(ctx), cancelGrace)
		defer cancel()
		if s.fallback.Shutdown(soon) != nil || !waitClosed(soon, s.empty) {
			s.closeAll()
		}
	}
	s.fallbackConns.Close()
	if s.http2 != nil {
		s.http2.Close()
	}
	return err
}

// cancelGrace is how long Shutdown waits for handlers to respond after canceling their requests.
const cancelGrace = 5 * time.Second

// waitClosed waits until the channel is closed. It returns false if ctx is canceled first.
func waitClosed(ctx context.Context, done <-chan struct{}) bool {
	select {
	case <-done:
		return true
	case <-ctx.Done():
		return false
	}
}

// cancelAll cancels all requests.
func (s *Server) cancelAll(cause error) {
	s.cancel(cause)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cause = cause
	for c := range s.conns {
		c.stop(c.running.Load(), cause)
	}
}

// closeAll closes the remaining connections.
func (s *Server) closeAll() {
	_ = s.fallback.Close()
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.conns {
		_ = c.counted.Close()
	}
}

// date caches the Date header line for one second. The line includes the preceding CRLF.
type date struct {
	second int64
	line   string
}

func (s *Server) date(now time.Time) string {
	d := s.cachedDate.Load()
	if second := now.Unix(); d == nil || d.second != second {
		d = &date{second, "\r\nDate: " + now.UTC().Format(http.TimeFormat) + "\r\n"}
		s.cachedDate.Store(d)
	}
	return d.line
}

// Special values of conn.running. During an exchange, the field instead holds the start time, in nanoseconds since
// the server started.
const (
	idle  = 0
	ended = -1 // the connection must be closed
)

// conn is a server connection on the fast path.
type conn struct {
	stream
	server  *Server
	counted *counted
	remote  string
	state   *tls.ConnectionState
	last    *head
	x       Exchange

	running  atomic.Int64
	extended atomic.Int64 // when Exchange.Extend was last called, in the unit of running
	watched  atomic.Bool
	ctx      atomic.Pointer[cancelCtx]
	seen     int64 // when an exchange was last seen running; owned by the watchdog
	polled   int64 // when the socket was last polled; owned by the watchdog
}

// cancelCtx is a context and its cancel function.
type cancelCtx struct {
	context.Context
	cancel context.CancelCauseFunc
}

func (c *conn) serve() {
	defer func() {
		if e := c.ctx.Load(); e != nil {
			e.cancel(ErrClientGone)
		}
	}()
	c.remote = c.counted.RemoteAddr().String()
	c.stream.open(c.counted.Conn, c.counted.Conn)
	if c.server.TLS != nil && !c.handshake() {
		return
	}
	if !c.serveRequests() {
		if c.secure {
			_ = c.conn.Close() // sends close_notify
		}
		_ = c.counted.Close()
	}
	c.release()
}

// handshake performs the TLS handshake. It returns false if that failed or the connection was handed over.
func (c *conn) handshake() bool {
	t := tls.Server(c.counted, c.server.TLS)
	c.conn = t
	c.secure = true
	c.readWithin(time.Now(), c.server.HeaderTimeout)
	c.writeWithin(time.Now(), c.server.HeaderTimeout)
	if err := t.Handshake(); err != nil {
		_ = c.counted.Close()
		return false
	}
	state := t.ConnectionState()
	c.state = &state
	if state.NegotiatedProtocol != "h2" {
		return true
	}
	_ = t.SetDeadline(time.Time{})
	if c.server.http2 != nil && !c.server.FallbackHTTP2 {
		c.server.http2.deliver(t)
	} else {
		c.server.fallbackConns.deliver(t)
	}
	return false
}

// preface starts every HTTP/2 connection (RFC 9113, 3.4).
const preface = "PRI * HTTP/2.0\r\n\r\n"

// serveRequests serves requests in a loop and reports whether it handed the connection over.
func (c *conn) serveRequests() (handed bool) {
	s := c.server
	wait := c.server.HeaderTimeout
	for first := true; ; first = false {
		if c.r == c.w {
			if c.last != nil && len(c.last.text) > smallMessage {
				c.last = nil // keep idle connections small
			}
			c.readWithin(time.Now(), wait)
			if c.await() != nil {
				if c.running.Load() == ended {
					// Close the socket without sending the TLS close_notify alert. If the client is just sending a
					// request, it could take the alert as a sign that the server has read that request.
					_ = c.counted.Close()
				}
				return false
			}
		}
		wait = s.IdleTimeout
		text, err := c.readHead(c.last, s.MaxHeader, s.HeaderTimeout)
		if err != nil && !errors.Is(err, errSyntax) && !errors.Is(err, errTooLong) {
			return false
		}
		if first && s.http2 != nil && string(text) == preface {
			return c.handOver(s.http2)
		}
		if err != nil {
			return c.handOver(s.fallbackConns)
		}
		if c.last == nil || string(text) != c.last.text {
			if c.last = parse(text); c.last == nil || !c.last.parseRequestLine() {
				return c.handOver(s.fallbackConns)
			}
		}
		if s.Match == nil || !s.Match(c.last.method, c.last.path) {
			return c.handOver(s.fallbackConns)
		}
		c.r += len(text)
		if !c.exchange() {
			return false
		}
	}
}

// handOver passes the connection and its buffered bytes to another server. It returns false if Shutdown closed the
// connection first.
func (c *conn) handOver(to *handover) bool {
	if !c.running.CompareAndSwap(idle, 1) { // from now on, Shutdown leaves the connection to the other server
		c.reset()
		return false
	}
	defer c.running.Store(ended)
	_ = c.conn.SetDeadline(time.Time{})
	r := replay{Conn: c.conn, rest: append([]byte(nil), c.in[c.r:c.w]...)}
	if c.state != nil {
		to.deliver(&secureReplay{replay: r, state: *c.state})
		return true
	}
	r.Conn = c.counted
	to.deliver(&r)
	return true
}

// exchange serves one request and reports whether the connection can be reused.
func (c *conn) exchange() bool {
	startedAt := int64(time.Since(c.server.startedAt))
	if !c.running.CompareAndSwap(idle, startedAt) { // lost the race with Shutdown
		c.reset()
		return false
	}
	x := &c.x
	clear(x.fields)
	*x = Exchange{conn: c, head: c.last, unread: c.last.length, fields: x.fields[:0]}
	if !c.handle(x) || !x.responded {
		c.running.Store(ended)
		return false
	}
	buffered := min(x.unread, int64(c.w-c.r))
	c.r += int(buffered)
	x.unread -= buffered
	if x.last {
		if x.unread > 0 || c.r < c.w {
			c.linger()
		}
		c.running.Store(ended)
		return false
	}
	if x.unread > 0 {
		c.readWithin(time.Now(), c.server.BodyTimeout)
		if _, err := io.CopyN(io.Discard, c.conn, x.unread); err != nil {
			c.running.Store(ended)
			return false
		}
	}
	return c.running.CompareAndSwap(startedAt, idle) && !c.server.closing.Load()
}

func (c *conn) handle(x *Exchange) (ok bool) {
	defer func() {
		if ok {
			return
		}
		if p := recover(); p != nil && p != http.ErrAbortHandler { //nolint:errorlint // same comparison as in net/http
			c.server.log.Error("a handler panicked",
				"path", c.last.path, "client", c.remote, "error", p, "stack", string(debug.Stack()))
		}
	}()
	c.server.Handler(x)
	return true
}

// hangUp interrupts an idle connection. Its goroutine reads EOF and closes it.
func (c *conn) hangUp() {
	if half, ok := c.counted.Conn.(interface{ CloseRead() error }); !ok || half.CloseRead() != nil {
		_ = c.counted.Close()
	}
}

// reset aborts the connection with a TCP reset. This lets the client distinguish an unserved request from a server
// crash.
func (c *conn) reset() {
	if tcp, ok := c.counted.Conn.(interface{ SetLinger(sec int) error }); ok {
		_ = tcp.SetLinger(0)
	}
	_ = c.counted.Close()
}

// linger waits for the client to read the response. Closing a socket with unread input would reset the connection
// and discard the response.
func (c *conn) linger() {
	const (
		limit   = 64 << 20
		timeout = time.Second
	)
	if half, ok := c.counted.Conn.(interface{ CloseWrite() error }); ok {
		if t, ok := c.conn.(*tls.Conn); ok {
			_ = t.CloseWrite()
		}
		_ = half.CloseWrite()
		c.readWithin(time.Now(), timeout)
		_, _ = io.CopyN(io.Discard, c.conn, limit)
	}
}

// context returns the context shared by the connection's exchanges, and registers c with the watchdog.
func (c *conn) context() context.Context {
	e := c.ctx.Load()
	if e == nil {
		ctx, end := context.WithCancelCause(context.Background())
		e = &cancelCtx{ctx, end}
		c.ctx.Store(e)
		if c.running.Load() == ended { // a forced shutdown ran before the context existed
			c.server.mu.Lock()
			end(c.server.cause)
			c.server.mu.Unlock()
		}
	}
	if !c.watched.Load() {
		c.server.watchdog.add(c)
	}
	return e
}

// stop cancels the exchange with the given start time, unless it has already finished.
func (c *conn) stop(startedAt int64, cause error) {
	if c.running.CompareAndSwap(startedAt, ended) {
		if e := c.ctx.Load(); e != nil {
			e.cancel(cause)
		}
	}
}

// watchdog polls exchanges for disconnects and timeouts, so that they need no goroutine or timer of their own.
type watchdog struct {
	mu    sync.Mutex
	conns []*conn
	wake  chan struct{}
}

const (
	watchEvery = 10 * time.Millisecond
	watchIdle  = time.Second // stop watching a connection after it has been idle this long
)

func (w *watchdog) add(c *conn) {
	if !c.watched.CompareAndSwap(false, true) {
		return
	}
	w.mu.Lock()
	c.seen = c.running.Load()
	w.conns = append(w.conns, c)
	w.mu.Unlock()
	select {
	case w.wake <- struct{}{}:
	default:
	}
}

func (w *watchdog) run(s *Server) {
	tick := time.NewTicker(watchEvery)
	defer tick.Stop()
	for {
		w.mu.Lock()
		conns := w.conns
		w.mu.Unlock()
		if len(conns) == 0 {
			tick.Stop()
			select {
			case <-w.wake:
				tick.Reset(watchEvery)
			case <-s.stopped:
				return
			}
		}
		select {
		case <-tick.C:
			w.check(s)
		case <-s.stopped:
			return
		}
	}
}

// check inspects every watched connection once.
func (w *watchdog) check(s *Server) {
	w.mu.Lock()
	defer w.mu.Unlock()
	now := int64(time.Since(s.startedAt))
	kept := w.conns[:0]
	for _, c := range w.conns {
		if c.check(now) {
			kept = append(kept, c)
			continue
		}
		c.watched.Store(false)
		// A new exchange may have skipped registration because c.watched was still true.
		if c.running.Load() > 0 && c.watched.CompareAndSwap(false, true) {
			kept = append(kept, c)
		}
	}
	clear(w.conns[len(kept):])
	w.conns = kept
}

// check cancels the exchange after a timeout or disconnect, and reports whether to keep watching. Polling the socket
// costs a system call, so older exchanges are polled less often. The interval between polls grows to at most 250 ms.
func (c *conn) check(now int64) bool {
	startedAt := c.running.Load()
	switch {
	case startedAt == ended:
		return false
	case startedAt == idle:
		return now-c.seen < int64(watchIdle)
	}
	c.seen = now
	age := now - startedAt
	if limit := int64(c.server.RequestTimeout); limit > 0 && min(age, now-c.extended.Load()) > limit {
		c.stop(startedAt, ErrRequestTimeout)
		return false
	}
	if age >= int64(watchEvery) && now-max(c.polled, startedAt) >= min(age/3, int64(time.Second/4)) {
		if pollNow(c.socket, 0) {
			c.stop(startedAt, ErrClientGone)
			return false
		}
		c.polled = now
	}
	return true
}
