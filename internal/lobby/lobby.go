// Package lobby keeps strangers from taking the connections of a relay that every task on a node can reach.
package lobby

import (
	"context"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/netutil"
)

const (
	// MaxStrangers limits the connections that have not presented the secret. Any task on the node may open them.
	MaxStrangers = 128
	// strangerGrace is how long a new connection is safe from being closed in favor of a newer one.
	strangerGrace = 50 * time.Millisecond
)

// Serve runs server, whose connection hooks it sets, until the server is closed. Connections without the secret cannot
// take the maxConns places that are kept for those with it.
func Serve(server *http.Server, l net.Listener, maxConns int) error {
	var waiting lobby
	server.ConnContext = func(ctx context.Context, conn net.Conn) context.Context {
		waiting.enter(conn)
		return context.WithValue(ctx, admitKey{}, func() { waiting.leave(conn) })
	}
	server.ConnState = func(conn net.Conn, state http.ConnState) {
		if state == http.StateClosed {
			waiting.leave(conn)
		}
	}
	return server.Serve(netutil.LimitListener(l, maxConns+MaxStrangers))
}

// admitKey is the context key of the function that admits a request's connection.
type admitKey struct{}

// Admit records that a request's connection has presented the secret.
func Admit(r *http.Request) {
	if admit, ok := r.Context().Value(admitKey{}).(func()); ok {
		admit()
	}
}

// A lobby holds the connections that have not presented the secret, oldest first.
type lobby struct {
	mu        sync.Mutex
	strangers []stranger
}

type stranger struct {
	conn  net.Conn
	since time.Time
}

// enter adds a connection. If the lobby is full, it closes the oldest one, and may first wait for its grace to end.
func (l *lobby) enter(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for len(l.strangers) >= MaxStrangers {
		oldest := l.strangers[0]
		if time.Since(oldest.since) >= strangerGrace {
			oldest.conn.Close()
			l.strangers = slices.Delete(l.strangers, 0, 1)
			break
		}
		l.mu.Unlock()
		time.Sleep(time.Millisecond)
		l.mu.Lock()
	}
	l.strangers = append(l.strangers, stranger{conn, time.Now()})
}

// leave removes a connection, if the lobby has it.
func (l *lobby) leave(conn net.Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.strangers = slices.DeleteFunc(l.strangers, func(s stranger) bool { return s.conn == conn })
}
