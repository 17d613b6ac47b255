package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/internal/inference/batch"
)

const (
	connectTimeout = 30 * time.Second
	maxAgentAnswer = 4096 // bytes
)

// errForbidden marks the error of a connection that the node's rules do not allow.
var errForbidden = errors.New("the node does not allow the bucket's address")

// An agentSocket is the path at which the node's agent decides on connections; see batch.EgressVariable.
type agentSocket string

// transport returns a transport that asks before each connection, after name resolution. Without an agent, s is "".
func (s agentSocket) transport() *http.Transport {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.MaxIdleConnsPerHost = gpuParallel
	if s == "" {
		return transport
	}

	dialer := &net.Dialer{Timeout: connectTimeout}
	dialer.ControlContext = func(ctx context.Context, _, address string, _ syscall.RawConn) error {
		return s.ask(ctx, address)
	}
	transport.DialContext = dialer.DialContext
	transport.Proxy = s.route
	return transport
}

// route returns the operator's proxy for a request, or nil. Filtering hostnames is up to that proxy.
func (s agentSocket) route(r *http.Request) (*url.URL, error) {
	proxy, err := http.ProxyFromEnvironment(r)
	if proxy == nil || net.ParseIP(r.URL.Hostname()) == nil {
		return proxy, err
	}
	port, _ := net.LookupPort("tcp", cmp.Or(r.URL.Port(), r.URL.Scheme)) // the proxy rejects an invalid port
	return proxy, s.ask(r.Context(), net.JoinHostPort(r.URL.Hostname(), fmt.Sprint(port)))
}

// ask returns nil if the agent allows a connection to an IP address and port.
func (s agentSocket) ask(ctx context.Context, address string) error {
	answer, err := s.exchange(ctx, address)
	switch {
	case err != nil || len(answer) == 0:
		return fmt.Errorf("ask the node's agent: %w", cmp.Or(err, io.EOF))
	case string(answer) != batch.EgressAllowed:
		return fmt.Errorf("%w: %s", errForbidden, answer)
	}
	return nil
}

func (s agentSocket) exchange(ctx context.Context, question string) ([]byte, error) {
	dir, err := os.Open(filepath.Dir(string(s))) // the whole path may be too long for a socket's address
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	short := fmt.Sprintf("/proc/self/fd/%d/%s", dir.Fd(), filepath.Base(string(s)))
	conn, err := new(net.Dialer).DialContext(ctx, "unix", short)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	if _, err := fmt.Fprintln(conn, question); err != nil {
		return nil, err
	}
	return io.ReadAll(io.LimitReader(conn, maxAgentAnswer))
}
