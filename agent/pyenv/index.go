package pyenv

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/fnv"
	"net"
	"net/http"
	"net/url"
	"strconv"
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

// serveIndex returns the URL under which a step uses an index, until stop is called.
//
// An installation runs code of the tenant's choice, so it must not see the operator's credentials. It gets a proxy on
// its loopback interface instead, and a password that is valid only for that proxy.
func (in *Installer) serveIndex(ctx context.Context) (address string, stop func(), _ error) {
	if in.Index.User == nil {
		return in.Index.String(), func() {}, nil
	}
	listener, err := in.listen()
	if err != nil {
		return "", nil, fmt.Errorf("listen for calls to the package index: %w", err)
	}
	defer listener.Close()
	socket, err := helper.AttachSocket(listener)
	if err != nil {
		return "", nil, err
	}
	defer socket.Close()

	h, err := in.StartHelper(onlyTo(in.Index))
	if err != nil {
		return "", nil, err
	}
	index := helper.Index{URL: in.Index.String(), Secret: rand.Text(), Attached: socket}
	if _, err := helper.ServeIndex.Call(ctx, h.Conn, index); err != nil {
		h.Close()
		return "", nil, err
	}
	local := url.URL{
		Scheme: "http", User: url.UserPassword("rxvision", index.Secret), Host: listener.Addr().String(),
		Path: in.Index.Path, RawPath: in.Index.RawPath,
	}
	return local.String(), h.Close, nil
}

// listen opens the port of the proxy. The cache of uv is by URL, so a tenant keeps its port if that is free.
func (in *Installer) listen() (net.Listener, error) {
	const firstPort, ports = 61000, 4000
	sum := fnv.New32a()
	sum.Write([]byte(in.Tenant))
	if l, err := in.Listen("127.0.0.1:" + strconv.Itoa(firstPort+int(sum.Sum32()%ports))); err == nil {
		return l, nil
	}
	return in.Listen("127.0.0.1:0")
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
