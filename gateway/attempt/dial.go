package attempt

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/transport/socket"
)

const (
	// deadPeerCheck is the time between two looks at a connection, and between its keep-alive probes.
	deadPeerCheck = 2 * time.Second
	// maxRetransmits is how often unacknowledged data is sent again. On a local network, that takes six seconds.
	maxRetransmits = 5
)

// dialReplica returns a connection that breaks within ten seconds if the replica's host loses power. Its request is
// retried before it times out. TCP_USER_TIMEOUT would also break the connections to servers that are slow to read.
func dialReplica(ctx context.Context, address string) (net.Conn, error) {
	dialer := net.Dialer{
		KeepAliveConfig: net.KeepAliveConfig{Enable: true, Idle: 2 * deadPeerCheck, Interval: deadPeerCheck, Count: 3},
	}
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err == nil {
		watchRetransmits(conn.(*net.TCPConn))
	}
	return conn, err
}

// watchRetransmits closes conn once its peer stops acknowledging data. Keep-alive probes pause meanwhile.
func watchRetransmits(conn *net.TCPConn) {
	time.AfterFunc(deadPeerCheck, func() {
		raw, err := conn.SyscallConn()
		if err != nil {
			return
		}
		dead := false
		err = raw.Control(func(fd uintptr) {
			info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
			dead = err == nil && info.Retransmits >= maxRetransmits
		})

		if dead {
			conn.Close()
		} else if err == nil { // otherwise it is closed already
			watchRetransmits(conn)
		}
	})
}

// dial connects to the replica with the given key and, with TLS, verifies its identity. Connections are pooled by key.
// The key holds the allocation ID as well as the address, because another allocation may later use the same address.
func (c *Client) dial(ctx context.Context, key string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	alloc, address, _ := strings.Cut(key, " ")
	conn, err := dialReplica(ctx, address)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errUnreachable, err)
	}
	conn = socket.New(conn)
	if c.cfg.WorkerTLS == nil {
		return conn, nil
	}
	secure := tls.Client(conn, c.cfg.WorkerTLS(alloc))
	if err := secure.HandshakeContext(ctx); err != nil {
		_ = conn.Close() // the handshake error is more useful
		return nil, fmt.Errorf("%w: TLS with %s: %w", errUnreachable, address, err)
	}
	return secure, nil
}
