package main

import (
	"crypto/tls"
	"io"
	"net"
)

// upstream is the HTTP API of a server that requires TLS.
type upstream struct {
	addr string
	tls  *tls.Config
}

// forward accepts connections until the listener is closed.
func (u *upstream) forward(l net.Listener) {
	for {
		conn, err := l.Accept()
		if err != nil {
			return
		}
		go u.serve(conn)
	}
}

func (u *upstream) serve(client net.Conn) {
	defer client.Close()
	server, err := tls.Dial("tcp", u.addr, u.tls)
	if err != nil {
		return
	}
	defer server.Close()
	go func() {
		_, _ = io.Copy(server, client)
		_ = server.CloseWrite()
	}()
	_, _ = io.Copy(client, server)
}
