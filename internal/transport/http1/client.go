package http1

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

var (
	// ErrNotSent is wrapped by errors from [Client.Do] when the server cannot have started the request: either dialing
	// failed, or the server had already closed the connection.
	ErrNotSent = errors.New("not sent")
	// ErrUnread is wrapped by errors from [Client.Do] when the server did not read the entire request, so no handler
	// can have received all of it.
	ErrUnread = errors.New("server closed the connection before reading the request")

	// errClosed means that the server closed the connection without reading a small request. A small request is read
	// entirely or not at all, so the server cannot have started it, and it is safe to resend.
	errClosed = fmt.Errorf("%w: %w", ErrNotSent, ErrUnread)
)

// Client sends requests over pooled connections, without per-connection goroutines. Its fields must not change after
// first use.
type Client struct {
	// Dial connects to the server identified by key. It must complete any TLS handshake.
	Dial func(ctx context.Context, key string) (net.Conn, error)

	MaxIdle     int           // idle connections in all, apart from minIdle for each key; 0 disables pooling
	IdleTimeout time.Duration // how long to keep an idle connection; 0 means forever
	MaxHeader   int           // maximum response head size in bytes; 0 means 64 KiB

	mu     sync.Mutex
	idle   map[string][]*clientConn
	pooled int         // connections in idle
	timer  *time.Timer // runs while any idle connection can expire
	closed bool
}

// Call is a request.
type Call struct {
	Key         string // identifies the server for Dial and for pooling
	Host        string
	Method      string
	Path        string // escaped, including the query
	Header      []Field
	Body        [][]byte
	MaxResponse int64  // maximum response body size in bytes
	Buffer      []byte // used for the response body if large enough

	// These functions may be nil.
	Reserve  func(more int64) error // called before Buffer grows; an error ends the call
	Progress func()                 // called for each part of the body, and each of any number of "102 Processing"
}

// Reply is a fully read response.
type Reply struct {
	Status int
	Body   []byte
	head   *head
}

// Header returns the first value of the named header, or "". The name is case-insensitive.
func (r *Reply) Header(name string) string { return r.head.get(name) }

// clientConn is a connection to a server.
type clientConn struct {
	stream
	since time.Time // when it became idle
	last  *head     // previous response head
}

// Do sends a request and returns the response, whatever its status. It retries only if the server closed a pooled
// connection without reading the request. If ctx is done first, the error wraps context.Cause(ctx). A body larger
// than MaxResponse results in a [*http.MaxBytesError].
func (c *Client) Do(ctx context.Context, call *Call) (*Reply, error) {
	if err := call.check(); err != nil {
		return nil, err
	}
	for l := c.takeIdle(call); l != nil; l = c.takeIdle(call) {
		reply, err := c.exchange(ctx, l, call)
		if !errors.Is(err, errClosed) {
			return reply, err
		}
	}
	conn, err := c.Dial(ctx, call.Key)
	if err != nil {
		return nil, fmt.Errorf("%s %s to %s: %w: %w", call.Method, call.Path, call.Key, ErrNotSent, err)
	}
	l := &clientConn{}
	underlying := conn
	if t, ok := conn.(interface{ NetConn() net.Conn }); ok {
		underlying = t.NetConn()
	}
	l.open(conn, underlying)
	return c.exchange(ctx, l, call)
}

func (call *Call) length() (n int) {
	for _, p := range call.Body {
		n += len(p)
	}
	return n
}

// check rejects values that would break the request syntax and allow request smuggling.
func (call *Call) check() error {
	validPath := strings.HasPrefix(call.Path, "/") && !strings.ContainsAny(call.Path, " \t") && isText(call.Path)
	validMethod := call.Method != "" && tokenLen(call.Method) == len(call.Method)
	ok := validMethod && validPath && isHost(call.Host)
	for _, f := range call.Header {
		wellFormed := f.Name != "" && tokenLen(f.Name) == len(f.Name) && isText(f.Value)
		reserved := equalFold(f.Name, "Host") || isManagedHeader(f.Name)
		ok = ok && wellFormed && !reserved
	}
	if !ok {
		return fmt.Errorf("http1: invalid request: method %q, path %q, host %q, header %q",
			call.Method, call.Path, call.Host, call.Header)
	}
	return nil
}

// exchange performs one round trip on l, then pools or closes the connection.
func (c *Client) exchange(ctx context.Context, l *clientConn, call *Call) (*Reply, error) {
	stop := func() bool { return true }
	if ctx.Done() != nil {
		stop = context.AfterFunc(ctx, func() { _ = l.conn.SetDeadline(time.Unix(1, 0)) })
	}
	reply, reusable, err := l.exchange(call, c.MaxHeader)
	inTime := stop()
	if err == nil && reusable && inTime {
		c.putIdle(call.Key, l)
		return reply, nil
	}
	if err != nil {
		if ctx.Err() != nil {
			err = context.Cause(ctx)
		} else if l.w == 0 {
			// No response arrived, so the server may be down. Close its other idle connections too, because takeIdle
			// can return a recently used connection without checking that it is still open.
			c.CloseIdle(call.Key)
		}
	}
	l.release()
	_ = l.conn.Close()
	if err != nil {
		return nil, fmt.Errorf("%s %s to %s: %w", call.Method, call.Path, call.Key, err)
	}
	return reply, nil
}

// unread reports whether the server closed the connection without reading the whole request. There are two signs of
// this: a TCP reset, or data that the server has not acknowledged.
//
// Before the server's kernel closes a connection, it acknowledges all data that the server has read, even if the server
// process crashed. Unacknowledged data therefore cannot have been read.
func (l *clientConn) unread() (unread bool) {
	if l.socket == nil {
		return false
	}
	_ = l.socket.Control(func(fd uintptr) { // on error, assume the request was read
		// Linux reads the state before it locks the socket, and Unacked afterward. A reset that arrives in between
		// clears Unacked, and appears only in the state that the next call returns.
		for tries := 0; tries < 2 && !unread; tries++ {
			i, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
			unread = err == nil && (i.State == unix.BPF_TCP_CLOSE || i.Unacked > 0)
		}
	})
	return unread
}

// maxInterim limits the number of 1xx responses before the final one.
const maxInterim = 5

// exchange sends the request and reads the response. It also reports whether the connection can be reused.
func (l *clientConn) exchange(call *Call, maxHeader int) (reply *Reply, reusable bool, err error) {
	l.acquire()
	length := call.length()
	b := append(append(append(l.out[:0], call.Method...), ' '), call.Path...)
	b = append(b, " HTTP/1.1\r\n"...)
	b = appendField(b, "Host", call.Host)
	if length > 0 || call.Method != http.MethodGet && call.Method != http.MethodHead {
		b = append(b, "Content-Length: "...)
		b = append(strconv.AppendInt(b, int64(length), 10), "\r\n"...)
	}
	for _, f := range call.Header {
		b = appendField(b, f.Name, f.Value)
	}
	l.out = append(b, "\r\n"...)
	small := len(l.out)+length <= smallMessage
	// A server may respond and close before reading the whole request, so a send error matters only if there is no
	// response.
	sendErr := l.send(call.Body)

	for interim := 0; interim <= maxInterim; interim++ {
		text, err := l.readHead(l.last, maxHeader, 0)
		if err != nil {
			err = errors.Join(sendErr, unexpectedEOF(err))
			switch {
			case l.w > 0 || !l.unread():
			case small:
				err = fmt.Errorf("%w: %w", errClosed, err)
			default:
				err = fmt.Errorf("%w: %w", ErrUnread, err)
			}
			return nil, false, err
		}
		if l.last == nil || l.last.text != string(text) {
			if l.last = parse(text); l.last == nil || !l.last.parseStatusLine() {
				l.last = nil
				return nil, false, fmt.Errorf("malformed response head: %.200q", text)
			}
		}
		l.r += len(text)
		if h := l.last; h.status >= 200 {
			reply = &Reply{Status: h.status, head: h}
			reply.Body, reusable, err = l.body(call, h)
			if err != nil {
				return nil, false, fmt.Errorf("read response body: %w", unexpectedEOF(err))
			}
			inSync := reusable && sendErr == nil && l.r == l.w
			return reply, inSync && !h.close && !h.http10, nil
		}
		if l.last.status == http.StatusSwitchingProtocols {
			break
		}
		if l.last.status == http.StatusProcessing && call.Progress != nil {
			call.Progress()
			interim--
		}
	}
	return nil, false, errors.New("too many interim responses, or unexpected protocol switch")
}

// unexpectedEOF converts io.EOF to io.ErrUnexpectedEOF.
func unexpectedEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return io.ErrUnexpectedEOF
	}
	return err
}

// progressReader calls a function after each read that returns data.
type progressReader struct {
	io.Reader
	progress func()
}

func (r progressReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if n > 0 {
		r.progress()
	}
	return n, err
}

// body reads the response body and reports whether the connection can be reused. A body delimited by EOF rules out
// reuse.
func (l *clientConn) body(call *Call, h *head) (b []byte, reusable bool, err error) {
	var in io.Reader = &l.stream
	if call.Progress != nil {
		in = progressReader{in, call.Progress}
	}
	switch {
	case call.Method == http.MethodHead || h.status == http.StatusNoContent || h.status == http.StatusNotModified:
		return call.Buffer[:0], true, nil
	case h.encoding == "" && h.length >= 0:
		b, err = readBody(in, call.Buffer, h.length, call.MaxResponse, call.Reserve)
		return b, true, err
	case h.encoding == "":
		b, err = readBody(in, call.Buffer, -1, call.MaxResponse, call.Reserve)
		return b, false, err
	case !strings.EqualFold(h.encoding, "chunked") || h.length >= 0 || h.http10:
		return nil, false, fmt.Errorf("ambiguous length: Transfer-Encoding %q, Content-Length %d, %.8s",
			h.encoding, h.length, h.line)
	}
	r := bufio.NewReader(in)
	if b, err = readBody(httputil.NewChunkedReader(r), call.Buffer, -1, call.MaxResponse, call.Reserve); err != nil {
		return b, false, err
	}
	// An empty line follows the last chunk. If there are trailers, drop the connection rather than parse them.
	end, err := r.Peek(2)
	return b, err == nil && string(end) == "\r\n" && r.Buffered() == 2, nil
}

// assumeOpenFor is how long an idle connection may be reused without a system call to check that it is still open. Only
// small requests skip the check, because they are safe to resend if the connection was closed; see errClosed.
const assumeOpenFor = 10 * time.Millisecond

const typicalHeadSize = 512 // most request heads fit in this many bytes

// takeIdle returns a pooled connection that the server has not closed, or nil.
func (c *Client) takeIdle(call *Call) *clientConn {
	key, small := call.Key, call.length() <= smallMessage-typicalHeadSize
	for {
		c.mu.Lock()
		idleConns := c.idle[key]
		if len(idleConns) == 0 {
			c.mu.Unlock()
			return nil
		}
		l := idleConns[len(idleConns)-1]
		idleConns[len(idleConns)-1] = nil
		c.idle[key] = idleConns[:len(idleConns)-1]
		c.pooled--
		c.mu.Unlock()
		events := int16(unix.POLLIN) // an idle connection must not receive data
		if l.secure {
			events = 0 // except for TLS control messages
		}
		if small && time.Since(l.since) < assumeOpenFor || !pollNow(l.socket, events) {
			return l
		}
		_ = l.conn.Close()
	}
}

// minIdle is the number of idle connections that a key may keep even if other keys have filled the pool.
const minIdle = 32

// putIdle returns a connection to the pool.
func (c *Client) putIdle(key string, l *clientConn) {
	l.release()
	l.since = time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	isFull := c.pooled >= c.MaxIdle && len(c.idle[key]) >= min(minIdle, c.MaxIdle)
	if c.closed || isFull {
		_ = l.conn.Close()
		return
	}
	if c.idle == nil {
		c.idle = map[string][]*clientConn{}
	}
	c.idle[key] = append(c.idle[key], l)
	c.pooled++
	if c.timer == nil && c.IdleTimeout > 0 {
		c.timer = time.AfterFunc(c.IdleTimeout, c.expire)
	}
}

// expire closes connections that have been idle too long, and reschedules itself if any remain.
func (c *Client) expire() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.timer = nil
	now := time.Now()
	next := c.IdleTimeout
	for key, idleConns := range c.idle {
		old := 0 // the oldest come first
		for ; old < len(idleConns) && now.Sub(idleConns[old].since) >= c.IdleTimeout; old++ {
			_ = idleConns[old].conn.Close()
		}
		c.pooled -= old
		if idleConns = append([]*clientConn(nil), idleConns[old:]...); len(idleConns) == 0 {
			delete(c.idle, key)
			continue
		}
		c.idle[key] = idleConns
		next = min(next, c.IdleTimeout-now.Sub(idleConns[0].since))
	}
	if len(c.idle) > 0 && !c.closed {
		c.timer = time.AfterFunc(next, c.expire)
	}
}

// CloseIdle closes the idle connections for a key.
func (c *Client) CloseIdle(key string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, l := range c.idle[key] {
		_ = l.conn.Close()
	}
	c.pooled -= len(c.idle[key])
	delete(c.idle, key)
}

// Close closes all idle connections and disables pooling.
func (c *Client) Close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	for key, idleConns := range c.idle {
		for _, l := range idleConns {
			_ = l.conn.Close()
		}
		delete(c.idle, key)
	}
	if c.timer != nil {
		c.timer.Stop()
	}
}
