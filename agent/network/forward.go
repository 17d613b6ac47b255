package network

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strconv"
	"sync"
	"time"

	"golang.org/x/net/netutil"
	"golang.org/x/sys/unix"
)

const (
	maxForwarded = 64 // concurrent connections per allocation and port
	acceptRetry  = 100 * time.Millisecond
)

// forward starts to serve the node's resolver and Options.Forwards inside a namespace, as far as they are requested.
func (m *Manager) forward(s *sandbox) error {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	s.stopForwarding = func() {
		cancel()
		wg.Wait()
	}

	if s.Resolver.IsValid() {
		if err := s.forwardDNS(ctx, &wg); err != nil {
			return fmt.Errorf("forward DNS to %s: %w", s.Resolver, err)
		}
	}
	if !s.Forward {
		return nil
	}
	for port, dial := range m.opts.Forwards {
		l, err := ListenIn(s.path(), "127.0.0.1:"+strconv.Itoa(port))
		if err != nil {
			return fmt.Errorf("forward port %d: %w", port, err)
		}
		relayAll(ctx, &wg, l, maxForwarded, dial)
	}
	return nil
}

// relayAll starts to relay a limited number of a listener's connections at a time, until ctx is canceled.
func relayAll(
	ctx context.Context, wg *sync.WaitGroup, l net.Listener, limit int, dial func(context.Context) (net.Conn, error),
) {
	l = netutil.LimitListener(l, limit)
	wg.Go(func() {
		<-ctx.Done()
		l.Close()
	})
	wg.Go(func() {
		for ctx.Err() == nil {
			if conn, err := l.Accept(); err == nil {
				wg.Go(func() { relay(ctx, conn, dial) })
			} else if ctx.Err() == nil {
				time.Sleep(acceptRetry)
			}
		}
	})
}

// relay copies bytes between a client and a new connection until one of them closes or ctx is canceled.
func relay(ctx context.Context, client net.Conn, dial func(context.Context) (net.Conn, error)) {
	defer client.Close()
	server, err := dial(ctx)
	if err != nil {
		return // the client sees a closed connection
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var wg sync.WaitGroup
	for _, ends := range [][2]net.Conn{{client, server}, {server, client}} {
		wg.Go(func() {
			_, _ = io.Copy(ends[0], ends[1])
			cancel()
		})
	}
	<-ctx.Done()
	client.Close()
	server.Close()
	wg.Wait()
}

// ListenIn listens on a TCP address in the network namespace at path, or in the node's if path is "".
func ListenIn(path, address string) (l net.Listener, err error) {
	listen := func() (err error) {
		l, err = net.Listen("tcp4", address)
		return err
	}
	if path == "" {
		err = listen()
	} else {
		err = inside(path, listen)
	}
	return l, err
}

// DialLoopback connects to a TCP port of localhost in the network namespace at a path, or in the node's if the path is
// "". The firewall treats the connection as that of the given user, unless the IDs are -1.
func DialLoopback(ctx context.Context, path string, uid, gid int, port uint16) (*net.TCPConn, error) {
	var conn net.Conn
	dial := func() (err error) {
		if uid >= 0 {
			// These calls change only this thread. A socket belongs to the file system IDs of its creator.
			defer unix.Setfsuid(os.Geteuid()) //nolint:errcheck // it cannot fail
			defer unix.Setfsgid(os.Getegid()) //nolint:errcheck // it cannot fail
			if err := errors.Join(unix.Setfsgid(gid), unix.Setfsuid(uid)); err != nil {
				return err
			}
		}
		for _, ip := range []string{"127.0.0.1", "::1"} {
			if conn, err = new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(ip, fmt.Sprint(port))); err == nil {
				break
			}
		}
		return err
	}

	var err error
	if path == "" {
		err = elsewhere(dial)
	} else {
		err = inside(path, dial)
	}
	if err != nil {
		return nil, err
	}
	return conn.(*net.TCPConn), nil
}
