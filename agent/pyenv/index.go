package pyenv

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/url"
	"time"

	"github.com/rxvision/rxvision/agent/helper"
)

// ParseIndex parses the URL of a package index. It returns nil for "". No error contains the URL's credentials.
func ParseIndex(text string) (*url.URL, error) {
	if text == "" {
		return nil, nil
	}
	u, err := url.Parse(text)
	if err != nil || u.Host == "" || (u.Scheme != "http" && u.Scheme != "https") {
		return nil, errors.New("expected a URL such as https://USER:PASSWORD@HOST/simple, with special characters encoded")
	}
	return u, nil
}

// indexName identifies the index without its credentials.
func (s Sources) indexName() string {
	if s.Index == nil {
		return ""
	}
	return s.Index.Host + s.Index.Path
}

// NeedsProxy reports whether the index has credentials. A tenant's code must not see those. It gets a proxy on its
// loopback interface instead, and a password that is valid only for that proxy.
func (s Sources) NeedsProxy() bool { return s.Index != nil && s.Index.User != nil }

// IndexVariables returns the variables that point pip and uv at the index. If that needs a proxy, they get its address
// and secret.
func (s Sources) IndexVariables(proxy, secret string) map[string]string {
	if s.Index == nil {
		return nil
	}
	u := s.Index
	if s.NeedsProxy() {
		u = &url.URL{
			Scheme: "http", User: url.UserPassword("rxvision", secret), Host: proxy, Path: u.Path, RawPath: u.RawPath,
		}
	}

	vars := map[string]string{"UV_DEFAULT_INDEX": u.String(), "PIP_INDEX_URL": u.String()}
	if s.Index.Scheme == "http" { // pip would ignore it
		vars["PIP_TRUSTED_HOST"] = s.Index.Host
	}
	return vars
}

// A HelperStarter starts a helper that gets its connections from a transport.
type HelperStarter func(*http.Transport) (*helper.Helper, error)

// ServeIndex starts the proxy of the index, which runs until its helper is closed. It closes the listener.
func (s Sources) ServeIndex(
	ctx context.Context, listener net.Listener, secret string, start HelperStarter,
) (*helper.Helper, error) {
	defer listener.Close()
	socket, err := helper.AttachSocket(listener)
	if err != nil {
		return nil, err
	}
	defer socket.Close()

	h, err := start(onlyTo(s.Index))
	if err != nil {
		return nil, err
	}
	index := helper.Index{URL: s.Index.String(), Secret: secret, Attached: socket}
	if _, err := helper.ServeIndex.Call(ctx, h.Conn, index); err != nil {
		h.Close()
		return nil, err
	}
	return h, nil
}

// addIndex adds the variables with which a step uses the index, until stop is called.
func (in *Installer) addIndex(ctx context.Context, vars map[string]string) (stop func(), _ error) {
	if !in.NeedsProxy() {
		maps.Copy(vars, in.IndexVariables("", ""))
		return func() {}, nil
	}
	listener, err := in.Listen("127.0.0.1:0")
	if err != nil {
		return nil, fmt.Errorf("listen for calls to the package index: %w", err)
	}
	secret := rand.Text()
	maps.Copy(vars, in.IndexVariables(listener.Addr().String(), secret))

	proxy, err := in.ServeIndex(ctx, listener, secret, in.StartHelper)
	if err != nil {
		return nil, err
	}
	return proxy.Close, nil
}

// onlyTo returns a transport that connects to an index, or to the agent's proxy for it, whatever address it is given.
func onlyTo(index *url.URL) *http.Transport {
	proxy, err := http.ProxyFromEnvironment(&http.Request{URL: index})
	server := cmp.Or(proxy, index)
	dialer := net.Dialer{Timeout: 30 * time.Second}
	return &http.Transport{
		Proxy: func(*http.Request) (*url.URL, error) { return proxy, err },
		DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return dialer.DialContext(ctx, network, net.JoinHostPort(server.Hostname(), cmp.Or(server.Port(), server.Scheme)))
		},
	}
}
