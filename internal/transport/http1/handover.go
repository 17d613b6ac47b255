package http1

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
)

// counted is a connection that counts toward Server.MaxConns until it is closed.
type counted struct {
	net.Conn
	open   *atomic.Int64
	closed atomic.Bool
}

func (c *counted) Close() error {
	if !c.closed.Swap(true) {
		c.open.Add(-1)
	}
	return c.Conn.Close()
}

// NetConn returns the underlying connection. Closing it does not update the count.
func (c *counted) NetConn() net.Conn { return c.Conn }

// replay wraps a connection from which some bytes were already read. Read returns those bytes first.
type replay struct {
	net.Conn
	rest []byte
}

func (r *replay) Read(p []byte) (int, error) {
	if len(r.rest) == 0 {
		return r.Conn.Read(p)
	}
	n := copy(p, r.rest)
	if r.rest = r.rest[n:]; len(r.rest) == 0 {
		r.rest = nil
	}
	return n, nil
}

// NetConn returns the underlying connection.
func (r *replay) NetConn() net.Conn { return r.Conn }

// secureReplay is a replay over TLS. Its ConnectionState method exposes the TLS state to net/http.
type secureReplay struct {
	replay
	state tls.ConnectionState
}

func (r *secureReplay) ConnectionState() tls.ConnectionState { return r.state }

// handover is a listener for connections that another listener accepted.
type handover struct {
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func newHandover() *handover {
	return &handover{conns: make(chan net.Conn), closed: make(chan struct{})}
}

// deliver waits until c is accepted. It closes c if the listener is closed first.
func (h *handover) deliver(c net.Conn) {
	select {
	case h.conns <- c:
	case <-h.closed:
		_ = c.Close()
	}
}

func (h *handover) Accept() (net.Conn, error) {
	select {
	case c := <-h.conns:
		return c, nil
	case <-h.closed:
		return nil, net.ErrClosed
	}
}

func (h *handover) Close() error {
	h.once.Do(func() { close(h.closed) })
	return nil
}

// Addr returns a placeholder for log messages.
func (h *handover) Addr() net.Addr { return &net.UnixAddr{Name: "http1", Net: "unix"} }

// extendKey is the context key of the function that implements Exchange.Extend for a request that net/http serves.
type extendKey struct{}

// serveFallback calls s.Fallback with the server's timeouts applied.
func (s *Server) serveFallback(w http.ResponseWriter, r *http.Request) {
	if s.Fallback == nil {
		http.NotFound(w, r)
		return
	}
	if s.RequestTimeout > 0 && (s.Streams == nil || !s.Streams(r.URL.Path)) {
		ctx, cancel := context.WithCancelCause(r.Context())
		defer cancel(nil)
		timeout := time.AfterFunc(s.RequestTimeout, func() { cancel(ErrRequestTimeout) })
		defer timeout.Stop()
		r = r.WithContext(context.WithValue(ctx, extendKey{}, func() {
			timeout.Reset(s.RequestTimeout)
			if limit := s.fallback.WriteTimeout; limit > 0 {
				_ = http.NewResponseController(w).SetWriteDeadline(time.Now().Add(limit)) // if this fails, so does the write
			}
		}))
	}
	if s.BodyTimeout > 0 && r.Body != http.NoBody {
		control := http.NewResponseController(w)
		_ = control.SetReadDeadline(time.Now().Add(s.BodyTimeout))
		r.Body = &timedBody{r.Body, control}
	}
	s.Fallback.ServeHTTP(w, r)
}

// timedBody clears the read deadline at EOF. After the body, net/http keeps reading from the connection to detect a
// disconnect. If the deadline expired during that read, net/http would conclude that the client had gone.
type timedBody struct {
	io.ReadCloser
	control *http.ResponseController
}

func (b *timedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err == io.EOF {
		_ = b.control.SetReadDeadline(time.Time{})
	}
	return n, err
}
