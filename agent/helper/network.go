package helper

import (
	"context"
	"errors"
	"net"
	"net/http"
	"net/url"
	"os"
	"sync"
	"time"
)

// A helper cannot open connections. The agent checks each address, connects, and hands the socket over.
const (
	route Method[string, string]   = "route" // the URL of the proxy for an origin, or ""
	dial  Method[string, Attached] = "dial"  // a socket that is connected to HOST:PORT
)

func offerNetwork(c *Conn, network *http.Transport) {
	route.Handle(c, func(_ context.Context, origin string) (string, error) {
		u, err := url.Parse(origin)
		if err != nil || network.Proxy == nil {
			return "", err
		}
		proxy, err := network.Proxy(&http.Request{URL: u})
		if err != nil || proxy == nil {
			return "", err
		}
		return proxy.String(), nil
	})
	dial.Handle(c, func(ctx context.Context, address string) (Attached, error) {
		conn, err := network.DialContext(ctx, "tcp", address)
		if err != nil {
			return Attached{}, err
		}
		defer conn.Close()
		return AttachSocket(conn)
	})
}

// AttachSocket returns a copy of a connection or a listener, as the attachment of a call. The caller must close both.
func AttachSocket(socket any) (Attached, error) {
	s, ok := socket.(interface{ File() (*os.File, error) })
	if !ok {
		return Attached{}, errors.New("the connection has no socket")
	}
	f, err := s.File()
	if err != nil {
		return Attached{}, err
	}
	return Attached{Files: []*os.File{f}}, nil
}

// Transport returns the transport with which a helper uses Options.Network.
func (c *Conn) Transport() *http.Transport {
	var routes sync.Map
	proxy := func(r *http.Request) (*url.URL, error) {
		origin := r.URL.Scheme + "://" + r.URL.Host
		address, known := routes.Load(origin)
		if !known {
			var err error
			if address, err = route.Call(r.Context(), c, origin); err != nil {
				return nil, err
			}
			routes.Store(origin, address)
		}
		if address == "" {
			return nil, nil
		}
		return url.Parse(address.(string))
	}

	connect := func(ctx context.Context, _, address string) (net.Conn, error) {
		socket, err := dial.Call(ctx, c, address)
		if err != nil {
			return nil, err
		}
		defer socket.Close()
		return net.FileConn(socket.Files[0])
	}
	return &http.Transport{
		Proxy: proxy, DialContext: connect, MaxIdleConnsPerHost: 64, MaxResponseHeaderBytes: 1 << 20,
		TLSHandshakeTimeout: 30 * time.Second,
	}
}
