package http1

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func newClient(tb testing.TB) (c *Client, dials *atomic.Int64) {
	dials = new(atomic.Int64)
	c = &Client{MaxIdle: 64, IdleTimeout: testTimeout, Dial: func(ctx context.Context, key string) (net.Conn, error) {
		dials.Add(1)
		return (&net.Dialer{}).DialContext(ctx, "tcp", key)
	}}
	tb.Cleanup(c.Close)
	return c, dials
}

func call(address, path string) *Call {
	return &Call{
		Key: address, Host: address, Method: "POST", Path: path, Body: [][]byte{[]byte("ping")}, MaxResponse: 1 << 20,
	}
}

// TestClientAgainstNetHTTP reads every kind of response that net/http produces.
func TestClientAgainstNetHTTP(t *testing.T) {
	long := strings.Repeat("0123456789", 10_000)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		switch r.URL.Path {
		case "/chunked":
			fmt.Fprint(w, string(body))
			w.(http.Flusher).Flush()
			fmt.Fprint(w, long)
		case "/trailer":
			w.Header().Set("Trailer", "X-End")
			fmt.Fprint(w, string(body))
			w.Header().Set("X-End", "1")
		case "/close":
			w.Header().Set("Connection", "close")
			fmt.Fprint(w, string(body))
		case "/interim":
			w.WriteHeader(http.StatusEarlyHints)
			w.WriteHeader(http.StatusProcessing)
			fmt.Fprint(w, string(body))
		case "/empty":
			w.WriteHeader(http.StatusNoContent)
		case "/unmodified":
			w.WriteHeader(http.StatusNotModified)
		default:
			http.Error(w, string(body), http.StatusTeapot)
		}
	}))
	defer server.Close()
	client, dials := newClient(t)
	address := server.Listener.Addr().String()
	for _, c := range []struct {
		path, body string
		status     int
		dials      int64 // total connections dialed so far, including for the follow-up request
	}{
		{"/plain", "ping\n", 418, 1},
		{"/chunked", "ping" + long, 200, 1},
		{"/interim", "ping", 200, 1},
		{"/empty", "", 204, 1},
		{"/unmodified", "", 304, 1},
		{"/trailer", "ping", 200, 2},
		{"/close", "ping", 200, 3},
	} {
		for _, path := range []string{c.path, "/plain"} {
			reply, err := client.Do(t.Context(), call(address, path))
			if err != nil {
				t.Fatalf("%s: %v", path, err)
			}
			if path == c.path && (reply.Status != c.status || string(reply.Body) != c.body) {
				t.Errorf("%s: %d %.50q", path, reply.Status, reply.Body)
			}
		}
		if n := dials.Load(); n != c.dials {
			t.Errorf("%s: got %d connections, want %d", c.path, n, c.dials)
		}
	}
	var large *http.MaxBytesError
	for _, path := range []string{"/plain", "/chunked"} {
		c := call(address, path)
		c.MaxResponse = 3
		if _, err := client.Do(t.Context(), c); !errors.As(err, &large) {
			t.Errorf("%s: oversized body: got %v, want MaxBytesError", path, err)
		}
	}
}

// TestClientRawResponses checks how the client parses handwritten responses.
func TestClientRawResponses(t *testing.T) {
	for _, c := range []struct{ name, raw, want string }{
		{"length", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", "ok"},
		{"no reason", "HTTP/1.1 200\r\nContent-Length: 2\r\n\r\nok", "ok"},
		{"until close", "HTTP/1.1 200 OK\r\n\r\nall of it", "all of it"},
		{"HTTP/1.0", "HTTP/1.0 200 OK\r\n\r\nold", "old"},
		{"100 first", "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", "ok"},
		{"extra response", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nokHTTP/1.1 200 OK\r\n\r\n", "ok"},

		{"nothing", "", ""},
		{"half a head", "HTTP/1.1 200 OK\r\nContent-Le", ""},
		{"half a body", "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok", ""},
		{"half a chunk", "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nok", ""},
		{"length and chunked", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", ""},
		{"two lengths", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nok!", ""},
		{"unknown encoding", "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", ""},
		{"folded", "HTTP/1.1 200 OK\r\nX: a\r\n b\r\n\r\n", ""},
		{"protocol switch", "HTTP/1.1 101 Switching Protocols\r\n\r\n", ""},
		{"only interim", strings.Repeat("HTTP/1.1 102 Processing\r\n\r\n", 100), ""},
		{"other protocol", "SSH-2.0-OpenSSH\r\n\r\n", ""},
		{"endless head", "HTTP/1.1 200 OK\r\nX: " + strings.Repeat("a", 1<<20), ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			l, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			defer l.Close()
			served := make(chan struct{})
			go func() {
				defer close(served)
				conn, err := l.Accept()
				if err != nil {
					return
				}
				defer conn.Close()
				if _, err := http.ReadRequest(bufio.NewReader(conn)); err == nil {
					_, _ = io.WriteString(conn, c.raw)
				}
			}()
			client, _ := newClient(t)
			request := call(l.Addr().String(), "/")
			request.Method = "GET"
			request.Body = nil
			reply, err := client.Do(t.Context(), request)
			<-served
			switch {
			case c.want == "" && (err == nil || errors.Is(err, ErrNotSent)):
				t.Errorf("got %+v, %v", reply, err)
			case c.want != "" && (err != nil || string(reply.Body) != c.want):
				t.Errorf("got %+v, %v", reply, err)
			}
		})
	}
}

// TestClientClosedConnections checks what happens when the server closes pooled connections.
func TestClientClosedConnections(t *testing.T) {
	client, dials := newClient(t)
	server := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/abort" {
			panic(http.ErrAbortHandler)
		}
	}))
	address := server.Listener.Addr().String()
	do := func(path string) error {
		_, err := client.Do(t.Context(), call(address, path))
		return err
	}
	for range 3 {
		if err := do("/"); err != nil {
			t.Fatal(err)
		}
		server.CloseClientConnections()
	}
	if n := dials.Load(); n != 3 {
		t.Errorf("got %d connections, want 3", n)
	}
	if err := do("/"); err != nil {
		t.Fatal(err)
	}
	if err := do("/abort"); err == nil || errors.Is(err, ErrNotSent) {
		t.Errorf("aborted request: got %v, want an error other than ErrNotSent", err)
	}
	if n := dials.Load(); n != 4 { // the request may have started, so it is not retried
		t.Errorf("got %d connections, want 4", n)
	}
	server.Close()
	if err := do("/"); !errors.Is(err, ErrNotSent) {
		t.Errorf("without a server: %v", err)
	}
}

// TestClientRacesWithClose sends back-to-back requests to a server that silently closes the connection after each
// response. Every request must be served exactly once.
func TestClientRacesWithClose(t *testing.T) {
	client, dials := newClient(t)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	var served atomic.Int64
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			if _, err := http.ReadRequest(bufio.NewReader(conn)); err == nil {
				served.Add(1)
				_, _ = io.WriteString(conn, "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
			}
			_ = conn.Close()
		}
	}()
	const n = 300
	for range n {
		if _, err := client.Do(t.Context(), call(l.Addr().String(), "/")); err != nil {
			t.Fatal(err)
		}
	}
	if served.Load() != n || dials.Load() != n {
		t.Errorf("served %d requests over %d connections, want %d", served.Load(), dials.Load(), n)
	}
}

// TestClientGetsEarlyResponse sends a huge body that the server rejects without reading.
func TestClientGetsEarlyResponse(t *testing.T) {
	client, _ := newClient(t)
	reject := func(x *Exchange) { _ = x.Respond(413, []byte("too much")) }
	behind := httptest.NewServer(Adapt(reject))
	defer behind.Close()
	for _, address := range []string{start(t, &Server{Handler: reject}), behind.Listener.Addr().String()} {
		c := call(address, "/fast")
		c.Body = slices.Repeat([][]byte{make([]byte, 1<<20)}, 200)
		reply, err := client.Do(t.Context(), c)
		if err != nil || reply.Status != 413 || string(reply.Body) != "too much" {
			t.Errorf("got %+v, %v", reply, err)
		}
	}
}

func TestClientCancel(t *testing.T) {
	started := make(chan struct{})
	address := start(t, &Server{Handler: func(x *Exchange) {
		started <- struct{}{}
		<-x.Context().Done()
	}})
	client, _ := newClient(t)
	why := errors.New("no longer wanted")
	ctx, cancel := context.WithCancelCause(t.Context())
	go func() {
		<-started
		cancel(why)
	}()
	if _, err := client.Do(ctx, call(address, "/fast")); !errors.Is(err, why) {
		t.Errorf("got %v, want the cancellation cause", err)
	}
}

func TestClientIdleTimeout(t *testing.T) {
	address := start(t, &Server{})
	closed := make(chan struct{})
	client := &Client{MaxIdle: 1, IdleTimeout: time.Millisecond, Dial: func(context.Context, string) (net.Conn, error) {
		c, err := net.Dial("tcp", address)
		return &notifyConn{c, closed}, err
	}}
	defer client.Close()
	if _, err := client.Do(t.Context(), call(address, "/fast")); err != nil {
		t.Fatal(err)
	}
	<-closed
}

// notifyConn closes a channel when the connection is closed.
type notifyConn struct {
	net.Conn
	closed chan struct{}
}

func (n *notifyConn) Close() error {
	close(n.closed)
	return n.Conn.Close()
}

func TestClientRefusesToSmuggle(t *testing.T) {
	client, dials := newClient(t)
	for name, spoil := range map[string]func(*Call){
		"path":   func(c *Call) { c.Path = "/a HTTP/1.1\r\nX: y" },
		"space":  func(c *Call) { c.Path = "/a b" },
		"method": func(c *Call) { c.Method = "GET /" },
		"host":   func(c *Call) { c.Host = "a\r\nX: y" },
		"value":  func(c *Call) { c.Header = []Field{{"X", "a\r\nY: b"}} },
		"name":   func(c *Call) { c.Header = []Field{{"X: a\r\nY", "b"}} },
		"length": func(c *Call) { c.Header = []Field{{"content-length", "0"}} },
	} {
		c := call("127.0.0.1:1", "/")
		spoil(c)
		if _, err := client.Do(t.Context(), c); err == nil || dials.Load() != 0 {
			t.Errorf("%s: got %v after %d dials, want an error before dialing", name, err, dials.Load())
		}
	}
}

func TestIdleConnectionsAreLimitedAcrossKeys(t *testing.T) {
	c := &Client{MaxIdle: 100}
	defer c.Close()
	burst := func(key string) (kept int) {
		for range 2 * c.MaxIdle {
			var l clientConn
			l.conn, _ = net.Pipe()
			c.putIdle(key, &l)
		}
		return len(c.idle[key])
	}

	if got := burst("first"); got != c.MaxIdle {
		t.Errorf("the first server has %d idle connections, want %d", got, c.MaxIdle)
	}
	if got := burst("second"); got != minIdle {
		t.Errorf("the second server has %d idle connections, want %d", got, minIdle)
	}
	c.CloseIdle("first")
	if got := burst("second"); got != c.MaxIdle {
		t.Errorf("the second server, alone, has %d idle connections, want %d", got, c.MaxIdle)
	}
}
