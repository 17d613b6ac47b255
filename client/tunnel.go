package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/gorilla/websocket"
	nomad "github.com/hashicorp/nomad/api"
)

const (
	tunnelChunk = 32 << 10 // bytes
	// tunnelSilence is how long a tunnel may lack the server's heartbeats, which come every second.
	tunnelSilence = time.Minute
)

// Forward connects conn to a TCP port on a task's loopback interface, until the task closes its end or ctx is done. It
// closes conn. The token needs the same rights as for `nomad alloc exec`.
func (c *Client) Forward(ctx context.Context, allocID, task string, port uint16, conn io.ReadWriteCloser) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	defer conn.Close()
	query := url.Values{"task": {task}, "port": {strconv.Itoa(int(port))}}
	ws, err := c.openSocket(ctx, []string{"client", "allocation", allocID, "exec"}, query)
	if err != nil {
		return err
	}
	defer ws.Close()
	defer context.AfterFunc(ctx, func() { ws.Close(); conn.Close() })()
	ws.SetReadLimit(maxJSON)

	wg.Go(func() { sendInput(ws, conn) })
	for {
		var out nomad.ExecStreamingOutput
		err := errors.Join(ws.SetReadDeadline(time.Now().Add(tunnelSilence)), ws.ReadJSON(&out))
		closed, isClosed := errors.AsType[*websocket.CloseError](err)
		switch {
		case ctx.Err() != nil, err == nil && out.Exited:
			return nil
		case isClosed && closed.Text != "":
			return errors.New(closed.Text)
		case err != nil:
			return fmt.Errorf("server %s: %w", c.addr, err)
		}
		if out.Stdout != nil && len(out.Stdout.Data) > 0 {
			if _, err := conn.Write(out.Stdout.Data); err != nil {
				return nil // the local program has hung up
			}
		}
	}
}

// sendInput copies r to a session's input, and then closes that. The session's output reports any failure.
func sendInput(ws *websocket.Conn, r io.Reader) {
	buf := make([]byte, tunnelChunk)
	for {
		n, err := r.Read(buf)
		in := nomad.ExecStreamingInput{Stdin: &nomad.ExecStreamingIOOperation{Data: buf[:n], Close: err != nil}}
		if ws.WriteJSON(in) != nil || err != nil {
			return
		}
	}
}

func (c *Client) openSocket(ctx context.Context, path []string, query url.Values) (*websocket.Conn, error) {
	dialer := *websocket.DefaultDialer
	if t, ok := c.http.Transport.(*http.Transport); ok {
		dialer.Proxy = t.Proxy
		dialer.NetDialContext = t.DialContext
		if dialer.TLSClientConfig = t.TLSClientConfig.Clone(); dialer.TLSClientConfig != nil {
			isHTTP2 := func(protocol string) bool { return protocol == "h2" } // a WebSocket needs HTTP/1.1
			dialer.TLSClientConfig.NextProtos = slices.DeleteFunc(slices.Clone(dialer.TLSClientConfig.NextProtos), isHTTP2)
		}
	}
	header := http.Header{}
	if c.token != "" {
		header.Set("X-Nomad-Token", c.token)
	}
	ws, res, err := dialer.DialContext(ctx, "ws"+strings.TrimPrefix(c.url(path, query), "http"), header)
	switch {
	case errors.Is(err, websocket.ErrBadHandshake):
		return nil, c.errorOf(res)
	case err != nil:
		return nil, fmt.Errorf("server %s: %w", c.addr, simplifyError(err))
	}
	return ws, res.Body.Close()
}
