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
	"net/url"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/idna"
	netproxy "golang.org/x/net/proxy"
)

// Limits of a Proxy.
const (
	maxProxyConnections = 32
	connectTimeout      = 30 * time.Second
	maxProxyHeader      = 1 << 20 // bytes
	// proxiedLookupTimeout is short, because a network with a proxy may not answer for outside names.
	proxiedLookupTimeout = 2 * time.Second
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

// Err returns the last error of an outgoing connection, or nil. Most clients report only that the proxy failed.
func (p *Proxy) Err() error {
	if p.left.Load() < 0 {
		return ErrTooLarge
	}
	if err := p.failure.Load(); err != nil {
		return *err
	}
	return nil
}

var quiet = log.New(io.Discard, "", 0)

// forwarder returns the handler for requests without TLS.
func (p *Proxy) forwarder() http.Handler {
	return &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) { r.Out.URL.RawQuery = r.In.URL.RawQuery },
		Transport: &http.Transport{
			Proxy: p.route, DialContext: p.dial, DisableKeepAlives: true, DisableCompression: true,
			MaxResponseHeaderBytes: maxProxyHeader,
		},
		ModifyResponse: hideProxyError,
		ErrorHandler:   func(w http.ResponseWriter, _ *http.Request, err error) { p.fail(w, err) },
		ErrorLog:       quiet,
	}
}

// hideProxyError rejects the error pages of the operator's proxy, which may quote the request with its password.
func hideProxyError(r *http.Response) error {
	if r.StatusCode == http.StatusProxyAuthRequired || r.Header.Get("X-Squid-Error") != "" {
		return fmt.Errorf("the agent's HTTP_PROXY: status %d", r.StatusCode)
	}
	return nil
}

// Serve handles connections until ctx is done. It then closes l and all connections.
func (p *Proxy) Serve(ctx context.Context, l net.Listener) {
	plain := p.forwarder()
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
	http.Error(w, err.Error(), http.StatusBadGateway)
}

// route returns the operator's proxy for a request, or nil. That proxy resolves the host's name, so the rules apply to
// the addresses that the name has here, if any.
func (p *Proxy) route(r *http.Request) (*url.URL, error) {
	target := hostPort(r.URL)
	if p.isUpstream(target) {
		return nil, fmt.Errorf("downloads may not come from the agent's proxy %s itself", target)
	}
	proxy, err := p.upstream(r)
	if proxy == nil || err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(r.Context(), proxiedLookupTimeout)
	defer cancel()
	addresses, err := ResolveRegistry(ctx, target)
	if err != nil {
		return nil, err
	}
	return proxy, p.rules.MayFetch(addresses)
}

// hostPort returns the address that net/http dials for a URL.
func hostPort(u *url.URL) string {
	host := u.Hostname()
	if ascii, err := idna.Lookup.ToASCII(host); err == nil {
		host = ascii
	}
	ports := map[string]string{"http": "80", "https": "443", "socks5": "1080", "socks5h": "1080"}
	return net.JoinHostPort(host, cmp.Or(u.Port(), ports[u.Scheme]))
}

// isUpstream reports whether the operator's proxy has this address.
func (p *Proxy) isUpstream(address string) bool {
	for _, scheme := range schemes {
		if proxy := upstreamFor(p.upstream, scheme); proxy != nil && strings.EqualFold(hostPort(proxy), address) {
			return true
		}
	}
	return false
}

func (p *Proxy) dial(ctx context.Context, _, address string) (net.Conn, error) {
	dialer := &net.Dialer{Timeout: connectTimeout}
	if !p.isUpstream(address) { // the operator's proxy may be on loopback, and route refuses it as a target
		dialer = guardDialer(dialer, p.rules.mayFetchFrom)
	}
	conn, err := dialer.DialContext(ctx, "tcp", address)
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
	proxy, err := p.route((&http.Request{URL: &url.URL{Scheme: "https", Host: address}}).WithContext(ctx))
	if err != nil {
		return nil, err
	}
	if proxy == nil {
		return p.dial(ctx, "tcp", address)
	}
	conn, err := p.dial(ctx, "tcp", hostPort(proxy))
	if err != nil {
		return nil, err
	}
	if conn, err = through(ctx, conn, proxy, address); err != nil {
		return nil, fmt.Errorf("the agent's HTTPS_PROXY: %w", err)
	}
	return conn, nil
}

// through turns a connection to a proxy into one to address. It closes conn if it fails.
func through(ctx context.Context, conn net.Conn, proxy *url.URL, address string) (_ net.Conn, err error) {
	if proxy.Scheme == "https" {
		conn = tls.Client(conn, &tls.Config{ServerName: proxy.Hostname(), MinVersion: tls.VersionTLS12})
	}
	ctx, cancel := context.WithTimeout(ctx, 2*connectTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	if socks, notSOCKS := netproxy.FromURL(proxy, dialed{conn}); notSOCKS == nil {
		_, err = socks.Dial("tcp", address)
	} else {
		err = Connect(conn, address, proxy.User)
	}
	if err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}

// dialed is a dialer whose connection is open already.
type dialed struct{ conn net.Conn }

func (d dialed) Dial(_, _ string) (net.Conn, error) { return d.conn, nil }

// Probe asks a proxy for a tunnel to the target, as a download would.
func Probe(ctx context.Context, proxy, target *url.URL) error {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", hostPort(proxy))
	if err != nil {
		return err
	}
	defer conn.Close()
	_, err = through(ctx, conn, proxy, hostPort(target))
	return err
}

// Connect asks the HTTP proxy at the other end of conn for a tunnel to address. user may be nil.
func Connect(conn net.Conn, address string, user *url.Userinfo) error {
	req := &http.Request{Method: http.MethodConnect, URL: &url.URL{Opaque: address}, Host: address, Header: http.Header{}}
	if user != nil {
		password, _ := user.Password()
		pair := base64.StdEncoding.EncodeToString([]byte(user.Username() + ":" + password))
		req.Header.Set("Proxy-Authorization", "Basic "+pair)
	}
	if err := conn.SetDeadline(time.Now().Add(2 * connectTimeout)); err != nil {
		return err
	}
	if err := req.Write(conn); err != nil {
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
