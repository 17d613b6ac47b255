// Package direct keeps a region's own traffic away from a proxy that is meant for downloads.
package direct

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/http"
	"net/url"
	"sync"
	"syscall"
	"time"
)

const (
	probeTimeout = 2 * time.Second
	// retryAfter is how long an address counts as unreachable.
	retryAfter = time.Minute
)

// A probe is the result of connecting to an address without a proxy.
type probe struct {
	reachable bool
	at        time.Time
}

// probes holds a probe for each HOST:PORT. The addresses come from settings, so there are few.
var probes sync.Map

// Prefer is an http.Transport.Proxy for a region's own services. It returns the environment's proxy only for a server
// that this host cannot reach without it, as from a laptop in another network.
func Prefer(r *http.Request) (*url.URL, error) {
	proxy, err := http.ProxyFromEnvironment(r)
	if proxy == nil || reachable(r.Context(), net.JoinHostPort(r.URL.Hostname(), cmp.Or(r.URL.Port(), r.URL.Scheme))) {
		return nil, err
	}
	return proxy, nil
}

// Transport returns a copy of http.DefaultTransport that uses Prefer.
func Transport() *http.Transport {
	t := http.DefaultTransport.(*http.Transport).Clone()
	t.Proxy = Prefer
	return t
}

func reachable(ctx context.Context, address string) bool {
	if known, ok := probes.Load(address); ok {
		if p := known.(probe); p.reachable || time.Since(p.at) < retryAfter {
			return p.reachable
		}
	}

	conn, err := (&net.Dialer{Timeout: probeTimeout}).DialContext(context.WithoutCancel(ctx), "tcp", address)
	if err == nil {
		conn.Close()
	}
	// The server may only be restarting, and a refusal is quick, so it is not remembered.
	if !errors.Is(err, syscall.ECONNREFUSED) {
		probes.Store(address, probe{err == nil, time.Now()})
	}
	return err == nil
}
