package egress

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"log"
	"math"
	"net"
	"net/http"
	"net/http/httputil"
	"net/netip"
	"net/url"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// Limits of a Proxy.
const (
	maxProxyConnections = 32
	connectTimeout      = 30 * time.Second
	maxProxyHeader      = 1 << 20 // bytes
)

// ErrTooLarge means that a Proxy has received more than its limit.
var ErrTooLarge = errors.New("the download is too large")

// A Proxy is the HTTP proxy through which one artifact is downloaded. It rejects loopback, link-local and multicast
// addresses outside the allowed networks, and limits the bytes that it receives. It honors the agent's HTTP_PROXY,
// HTTPS_PROXY and NO_PROXY variables.
type Proxy struct {
	rules    Rules
	upstream func(*http.Request) (*url.URL, error)
	left     atomic.Int64
	failure  atomic.Pointer[error]
}

// NewProxy returns a Proxy that receives at most maxBytes.
func NewProxy(r Rules, maxBytes int64) *Proxy {
	p := &Proxy{rules: r, upstream: http.ProxyFromEnvironment}
	p.left.Store(maxBytes)
	return p
}

// NewTransport returns a transport that applies the same rules as a Proxy, but has no limit on bytes.
func NewTransport(r Rules) *http.Transport {
	p := NewProxy(r, math.MaxInt64)
	return &http.Transport{Proxy: p.route, DialContext: p.dial}
}

// Err returns the last error of an outgoing connection, or nil. Clients see only that the proxy failed.
func (p *Proxy) Err() error {
	if p.left.Load() < 0 {
		return ErrTooLarge
	}
	if err := p.failure.Load(); err != nil {
		return *err
	}
	return nil
}

// Serve handles connections until ctx is done. It then closes l and all connections.
func (p *Proxy) Serve(ctx context.Context, l net.Listener) {
	quiet := log.New(io.Discard, "", 0)
	plain := &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) { r.Out.URL.RawQuery = r.In.URL.RawQuery },
		Transport: &http.Transport{
			Proxy: p.route, DialContext: p.dial, DisableKeepAlives: true, DisableCompression: true,
			MaxResponseHeaderBytes: maxProxyHeader,
		},
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) { p.fail(w, err) },
		ErrorLog:     quiet,
	}
	var open atomic.Int32
	server := &http.Server{
		ConnState: func(conn net.Conn, state http.ConnState) {
			if state == http.StateNew && open.Add(1) > maxProxyConnections {
				conn.Close()
			} else if state == http.StateClosed {
				open.Add(-1)
			}
		},
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodConnect {
				if hijacked := p.tunnel(ctx, w, r); hijacked {
					open.Add(-1)
				}
			} else {
				plain.ServeHTTP(w, r)
			}
		}),
		BaseContext: func(net.Listener) context.Context { return ctx }, ReadHeaderTimeout: connectTimeout, ErrorLog: quiet,
	}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	_ = server.Serve(l) // the client reports that it cannot connect
}

func (p *Proxy) fail(w http.ResponseWriter, err error) {
	p.failure.Store(&err)
	w.WriteHeader(http.StatusBadGateway)
}

// route returns the operator's proxy for a request, or nil. Filtering hostnames is up to that proxy.
func (p *Proxy) route(r *http.Request) (*url.URL, error) {
	proxy, err := p.upstream(r)
	if proxy == nil || err != nil {
		return nil, err
	}
	if ip, err := netip.ParseAddr(r.URL.Hostname()); err == nil {
		port, _ := net.LookupPort("tcp", cmp.Or(r.URL.Port(), r.URL.Scheme)) // the proxy rejects an invalid port
		return proxy, p.rules.mayFetchFrom(netip.AddrPortFrom(normalizeAddr(ip), uint16(port)))
	}
	return proxy, nil
}

func (p *Proxy) dial(ctx context.Context, _, address string) (net.Conn, error) {
	conn, err := guardDialer(&net.Dialer{Timeout: connectTimeout}, p.rules.mayFetchFrom).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return &meteredConn{conn, &p.left}, nil
}

// meteredConn subtracts the bytes that it receives from a shared budget.
type meteredConn struct {
	net.Conn
	left *atomic.Int64
}

func (c *meteredConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if c.left.Add(-int64(n)) < 0 {
		return 0, ErrTooLarge
	}
	return n, err
}

// File returns a copy of the socket, whose bytes are not counted.
func (c *meteredConn) File() (*os.File, error) { return c.Conn.(*net.TCPConn).File() }

func (c *meteredConn) CloseWrite() error { return c.Conn.(*net.TCPConn).CloseWrite() }

// tunnel serves a CONNECT request.
func (p *Proxy) tunnel(ctx context.Context, w http.ResponseWriter, r *http.Request) (hijacked bool) {
	remote, err := p.connect(ctx, r.Host)
	if err != nil {
		p.fail(w, err)
		return false
	}
	defer remote.Close()
	client, _, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return false
	}
	defer context.AfterFunc(ctx, func() {
		client.Close()
		remote.Close()
	})()
	_, _ = io.WriteString(client, "HTTP/1.1 200 OK\r\n\r\n") // if this fails, so does Join
	Join(client, remote)
	return true
}

// connect opens a connection to address, directly or through the operator's proxy.
func (p *Proxy) connect(ctx context.Context, address string) (net.Conn, error) {
	proxy, err := p.route(&http.Request{URL: &url.URL{Scheme: "https", Host: address}})
	if err != nil {
		return nil, err
	}
	if proxy == nil {
		return p.dial(ctx, "tcp", address)
	}
	port := proxy.Port()
	if port == "" {
		port = proxy.Scheme
	}
	conn, err := p.dial(ctx, "tcp", net.JoinHostPort(proxy.Hostname(), port))
	if err != nil {
		return nil, err
	}
	if proxy.Scheme == "https" {
		conn = tls.Client(conn, &tls.Config{ServerName: proxy.Hostname(), MinVersion: tls.VersionTLS12})
	}
	if err := Connect(conn, address, proxy.User); err != nil {
		conn.Close()
		return nil, fmt.Errorf("the agent's HTTPS_PROXY: %w", err)
	}
	return conn, nil
}

// Connect asks the HTTP proxy at the other end of conn for a tunnel to address. user may be nil.
func Connect(conn net.Conn, address string, user *url.Userinfo) error {
	req := &http.Request{Method: http.MethodConnect, URL: &url.URL{Opaque: address}, Host: address, Header: http.Header{}}
	if user != nil {
		password, _ := user.Password()
		pair := base64.StdEncoding.EncodeToString([]byte(user.Username() + ":" + password))
		req.Header.Set("Proxy-Authorization", "Basic "+pair)
	}
	if err := errors.Join(conn.SetDeadline(time.Now().Add(2*connectTimeout)), req.Write(conn)); err != nil {
		return err
	}
	// An SSH server speaks first, so nothing beyond the response may be buffered.
	//nolint:bodyclose // the body is the tunnel
	resp, err := http.ReadResponse(bufio.NewReader(byteReader{io.LimitReader(conn, maxProxyHeader)}), req)
	if err != nil {
		return err
	}
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("connect to %s: status %d", address, resp.StatusCode)
	}
	return conn.SetDeadline(time.Time{})
}

// byteReader reads one byte at a time.
type byteReader struct{ r io.Reader }

func (r byteReader) Read(b []byte) (int, error) { return r.r.Read(b[:min(len(b), 1)]) }

// Join copies data in both directions until both have ended or one fails, and then closes the connections.
func Join(a, b net.Conn) {
	closeBoth := func() {
		a.Close()
		b.Close()
	}
	defer closeBoth()
	var copies sync.WaitGroup
	for _, pair := range [][2]net.Conn{{a, b}, {b, a}} {
		copies.Go(func() {
			_, err := io.Copy(pair[0], pair[1])
			if half, ok := pair[0].(interface{ CloseWrite() error }); err != nil || !ok || half.CloseWrite() != nil {
				closeBoth() // the peers detect a truncated stream
			}
		})
	}
	copies.Wait()
}
