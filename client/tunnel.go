package client

import (
	"cmp"
	"context"
	"encoding/json"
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

// A Command is a program to run inside a task.
type Command struct {
	Args []string // the program and its arguments
	// Stdin may be nil. A call of its Read method may still be in progress after the command has ended.
	Stdin io.Reader
	// Stdout and Stderr may be nil. The task controls what they get, so filter that before it reaches a terminal.
	Stdout, Stderr io.Writer
	Terminal       bool                // gives the command a terminal, whose output goes to Stdout
	Resize         <-chan TerminalSize // may be nil
}

// TerminalSize is the size of a terminal in characters.
type TerminalSize struct{ Height, Width uint16 }

// errOutput marks a failure to write a session's output.
var errOutput = errors.New("write the output")

// Exec runs a command in a task, like `nomad alloc exec`, and returns its exit code. The command is killed if ctx is
// done or the connection ends.
func (c *Client) Exec(ctx context.Context, allocID, task string, cmd Command) (int, error) {
	args, _ := json.Marshal(cmd.Args) // strings cannot fail
	query := url.Values{"task": {task}, "command": {string(args)}, "tty": {strconv.FormatBool(cmd.Terminal)}}
	return c.session(ctx, allocID, query, cmd, new(sync.WaitGroup))
}

// Forward connects conn to a TCP port on a task's loopback interface, until the task closes its end or ctx is done. It
// closes conn. The token needs the same rights as for `nomad alloc exec`.
func (c *Client) Forward(ctx context.Context, allocID, task string, port uint16, conn io.ReadWriteCloser) error {
	var senders sync.WaitGroup
	defer senders.Wait()
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	query := url.Values{"task": {task}, "port": {strconv.Itoa(int(port))}}
	_, err := c.session(ctx, allocID, query, Command{Stdin: conn, Stdout: conn}, &senders)
	if ctx.Err() != nil || errors.Is(err, errOutput) { // the local program has hung up
		return nil
	}
	return err
}

// session connects the streams of cmd to an exec session, and returns the exit code. It adds its goroutines to senders.
func (c *Client) session(
	ctx context.Context, allocID string, query url.Values, cmd Command, senders *sync.WaitGroup,
) (int, error) {
	ws, err := c.openSocket(ctx, []string{"client", "allocation", allocID, "exec"}, query)
	if err != nil {
		return 0, cmp.Or(ctx.Err(), err)
	}
	defer ws.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(ctx, func() { ws.Close() })()
	ws.SetReadLimit(maxJSON)

	in := &sessionInput{ws: ws}
	senders.Go(func() { in.sendData(cmp.Or[io.Reader](cmd.Stdin, http.NoBody)) })
	senders.Go(func() { in.sendSizes(ctx, cmd.Resize) })
	for {
		var out nomad.ExecStreamingOutput
		_ = ws.SetReadDeadline(time.Now().Add(tunnelSilence)) // if the socket is closed, the read fails too
		err := ws.ReadJSON(&out)
		closed, isClosed := errors.AsType[*websocket.CloseError](err)
		switch {
		case ctx.Err() != nil:
			return 0, ctx.Err()
		case isClosed && closed.Text != "":
			return 0, errors.New(closed.Text)
		case err != nil:
			return 0, fmt.Errorf("server %s: %w", c.addr, err)
		case out.Exited:
			return cmp.Or(out.Result, new(nomad.ExecStreamingExitResult)).ExitCode, nil
		}
		if err := errors.Join(writeOutput(cmd.Stdout, out.Stdout), writeOutput(cmd.Stderr, out.Stderr)); err != nil {
			return 0, fmt.Errorf("%w: %w", errOutput, err)
		}
	}
}

func writeOutput(w io.Writer, chunk *nomad.ExecStreamingIOOperation) error {
	if w == nil || chunk == nil || len(chunk.Data) == 0 {
		return nil
	}
	_, err := w.Write(chunk.Data)
	return err
}

// sessionInput sends to a session. The session's output reports any failure.
type sessionInput struct {
	mu sync.Mutex
	ws *websocket.Conn
}

func (s *sessionInput) send(in nomad.ExecStreamingInput) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ws.WriteJSON(in) == nil
}

// sendData copies r to the command's input, and then closes that.
func (s *sessionInput) sendData(r io.Reader) {
	buf := make([]byte, tunnelChunk)
	for {
		n, err := r.Read(buf)
		in := nomad.ExecStreamingInput{Stdin: &nomad.ExecStreamingIOOperation{Data: buf[:n], Close: err != nil}}
		if !s.send(in) || err != nil {
			return
		}
	}
}

func (s *sessionInput) sendSizes(ctx context.Context, sizes <-chan TerminalSize) {
	for {
		select {
		case size, ok := <-sizes:
			if !ok {
				return
			}
			s.send(nomad.ExecStreamingInput{TTYSize: &nomad.TerminalSize{Height: int(size.Height), Width: int(size.Width)}})
		case <-ctx.Done():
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
