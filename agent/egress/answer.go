package egress

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Limits of a worker's question.
const (
	maxQuestion     = 128 // bytes
	questionTimeout = 5 * time.Second
)

// Answer replies to a batch worker that asks where it may connect; see batch.EgressVariable. The worker's data
// does not pass through the agent. Answer closes l and returns when ctx is done.
func (r Rules) Answer(ctx context.Context, l net.Listener) {
	defer l.Close()
	defer context.AfterFunc(ctx, func() { l.Close() })()
	for {
		conn, err := l.Accept()
		if err == nil {
			r.answer(ctx, conn)
		} else if errors.Is(err, net.ErrClosed) || !sleep.For(ctx, time.Second) {
			return
		}
	}
}

// answer ignores errors, because the worker does not connect without an answer.
func (r Rules) answer(ctx context.Context, conn net.Conn) {
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	_ = conn.SetDeadline(time.Now().Add(questionTimeout))
	line, err := bufio.NewReader(io.LimitReader(conn, maxQuestion)).ReadString('\n')
	if err != nil {
		return
	}

	to, err := netip.ParseAddrPort(strings.TrimSpace(line))
	if err == nil && to != r.OwnRelay {
		err = r.mayFetchFrom(netip.AddrPortFrom(normalizeAddr(to.Addr()), to.Port()))
	}
	text := batch.EgressAllowed
	if err != nil {
		text = err.Error()
	}
	_, _ = io.WriteString(conn, text)
}
