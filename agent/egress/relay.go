package egress

import (
	"cmp"
	"context"
	"crypto/subtle"
	"encoding/base64"
	"math"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"

	"github.com/rxvision/rxvision/internal/lobby"
)

const (
	relayUser           = "rxvision"
	maxRelayConnections = 64
	maxRelayHeader      = 32 << 10 // bytes
)

// schemes lists the URL schemes that can have a proxy.
var schemes = []string{"http", "https"}

// upstreamFor returns the operator's proxy for hosts that NO_PROXY does not list, or nil.
func upstreamFor(upstream func(*http.Request) (*url.URL, error), scheme string) *url.URL {
	proxy, _ := upstream(&http.Request{URL: &url.URL{Scheme: scheme, Host: "any.invalid"}}) // a download reports it
	return proxy
}

// HasUpstream reports whether the agent's environment names a proxy.
func HasUpstream() bool {
	return upstreamFor(http.ProxyFromEnvironment, "http") != nil || upstreamFor(http.ProxyFromEnvironment, "https") != nil
}

// RelayVariables returns the variables that send a program's downloads to a relay.
func RelayVariables(relay net.Addr, secret string) map[string]string {
	exempt := "localhost,127.0.0.1,::1,.consul," + cmp.Or(os.Getenv("NO_PROXY"), os.Getenv("no_proxy"))
	exempt = strings.TrimSuffix(exempt, ",")
	vars := map[string]string{"no_proxy": exempt, "NO_PROXY": exempt}

	address := url.URL{Scheme: "http", User: url.UserPassword(relayUser, secret), Host: relay.String()}
	for _, scheme := range schemes {
		if upstreamFor(http.ProxyFromEnvironment, scheme) != nil {
			vars[scheme+"_proxy"] = address.String()
			vars[strings.ToUpper(scheme)+"_PROXY"] = address.String()
		}
	}
	return vars
}

// Relay lets a tenant's program use the operator's proxy under the rules, without seeing its password. Other tasks may
// reach l, so each request needs the secret. Relay closes l and all connections when ctx is done.
func (r Rules) Relay(ctx context.Context, l net.Listener, secret string) {
	NewProxy(r, math.MaxInt64).relay(ctx, l, secret)
}

func (p *Proxy) relay(ctx context.Context, l net.Listener, secret string) {
	want := []byte("Basic " + base64.StdEncoding.EncodeToString([]byte(relayUser+":"+secret)))
	plain := p.forwarder()
	handle := func(w http.ResponseWriter, r *http.Request) {
		if subtle.ConstantTimeCompare([]byte(r.Header.Get("Proxy-Authorization")), want) != 1 {
			w.Header().Set("Proxy-Authenticate", `Basic realm="rxvision"`)
			w.WriteHeader(http.StatusProxyAuthRequired)
			return
		}
		lobby.Admit(r)

		switch r.Method {
		case http.MethodConnect:
			p.tunnel(ctx, w, r)
		case http.MethodGet, http.MethodHead, http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete:
			plain.ServeHTTP(w, r)
		default: // a proxy answers TRACE with the request, which has its password
			w.WriteHeader(http.StatusMethodNotAllowed)
		}
	}

	server := &http.Server{
		Handler: http.HandlerFunc(handle), BaseContext: func(net.Listener) context.Context { return ctx },
		ReadHeaderTimeout: connectTimeout, IdleTimeout: connectTimeout, MaxHeaderBytes: maxRelayHeader, ErrorLog: quiet,
	}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	_ = lobby.Serve(server, l, maxRelayConnections) // the client reports that it cannot connect
}
