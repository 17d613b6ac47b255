// Package sshproxy lets OpenSSH reach a task. It is an SSH server on the user's own machine, which ssh starts as its
// ProxyCommand, and which turns each channel into an exec session.
//
// A task therefore never speaks SSH to the user's client. It cannot open a channel to the user's agent, display or
// ports, whatever options ssh was given.
package sshproxy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"sync"

	"golang.org/x/crypto/ssh"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/shell"
)

const (
	maxChannels = 64  // of one connection
	exitBroken  = 255 // ssh's own code for a failed connection
)

// API opens exec sessions; see client.Client.
type API interface {
	Exec(ctx context.Context, allocID, task string, cmd client.Command) (int, error)
	Forward(ctx context.Context, allocID, task string, port uint16, conn io.ReadWriteCloser) error
}

// A Server leads to one task.
type Server struct {
	API           API
	AllocID, Task string
	HostKey       ssh.Signer
	Log           io.Writer // for connections that cannot be forwarded
}

// Serve speaks SSH on two streams, until the client leaves, the task ends or the token loses its rights. It asks for no
// credentials, so only the user's own ssh may have the streams.
func (s *Server) Serve(parent context.Context, in io.Reader, out io.Writer) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, stop := context.WithCancelCause(parent)
	defer stop(nil)

	entered := make(chan struct{})
	wg.Go(func() { stop(s.stay(ctx, sync.OnceFunc(func() { close(entered) }))) })
	select {
	case <-entered:
	case <-ctx.Done():
		return context.Cause(ctx)
	}

	conn := connOf(in, out)
	context.AfterFunc(ctx, func() { conn.Close() })
	config := &ssh.ServerConfig{NoClientAuth: true}
	config.AddHostKey(s.HostKey)
	_, channels, requests, err := ssh.NewServerConn(conn, config)
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	wg.Go(func() { ssh.DiscardRequests(requests) }) // which refuses -R

	slots := make(chan struct{}, maxChannels)
	for c := range channels {
		select {
		case slots <- struct{}{}:
			wg.Go(func() {
				s.serveChannel(ctx, c)
				<-slots
			})
		default:
			_ = c.Reject(ssh.ResourceShortage, fmt.Sprintf("%d channels are open: close some", maxChannels))
		}
	}
	if parent.Err() != nil { // ssh sends SIGHUP when it is done
		return nil
	}
	return context.Cause(ctx)
}

// stay keeps an idle session open, so that even a connection without channels needs the rights and ends with the task.
func (s *Server) stay(ctx context.Context, entered func()) error {
	silence, w := io.Pipe()
	defer w.Close()
	_, err := s.API.Exec(ctx, s.AllocID, s.Task, client.Command{
		Args: []string{"/bin/sh", "-c", "echo; read line"}, Stdin: silence, Stdout: onWrite(entered),
	})
	return cmp.Or(err, errors.New("the task has ended, or has no /bin/sh; if the run has moved, connect again"))
}

type onWrite func()

func (f onWrite) Write(p []byte) (int, error) {
	f()
	return len(p), nil
}

// connOf returns a connection over two streams. Closing it interrupts a read, which closing a standard input does not.
func connOf(in io.Reader, out io.Writer) net.Conn {
	ours, theirs := net.Pipe()
	pass := func(to io.Writer, from io.Reader) {
		_, _ = io.Copy(to, from) // any end is the end of the connection
		theirs.Close()
	}
	go pass(theirs, in)
	go pass(out, theirs)
	return ours
}

func (s *Server) serveChannel(ctx context.Context, c ssh.NewChannel) {
	var tcp struct {
		Host string
		Port uint32
		Rest []byte `ssh:"rest"`
	}
	var unix struct {
		Path string
		Rest []byte `ssh:"rest"`
	}
	switch kind := c.ChannelType(); {
	case kind == "session":
		s.serveSession(ctx, c)
	case kind == "direct-tcpip" && ssh.Unmarshal(c.ExtraData(), &tcp) == nil:
		s.forward(ctx, c, "tcp", net.JoinHostPort(tcp.Host, fmt.Sprint(tcp.Port)))
	case kind == "direct-streamlocal@openssh.com" && ssh.Unmarshal(c.ExtraData(), &unix) == nil:
		s.forward(ctx, c, "unix", unix.Path)
	default:
		_ = c.Reject(ssh.UnknownChannelType, "only sessions, -L and -D are supported")
	}
}

// forward joins a channel to an address, as the task sees it.
func (s *Server) forward(ctx context.Context, c ssh.NewChannel, network, address string) {
	channel, requests, err := c.Accept()
	if err != nil {
		return
	}
	defer channel.Close()
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		ssh.DiscardRequests(requests) // until the channel is closed
		cancel()
	}()

	if port := loopbackPort(address); port != 0 { // which needs no process in the task
		err = s.API.Forward(ctx, s.AllocID, s.Task, port, channel)
	} else {
		_, err = s.API.Exec(ctx, s.AllocID, s.Task, client.Command{
			Args: shell.Guest(shell.VerbConnect, network, address), Stdin: channel, Stdout: channel,
			Stderr: attach.Screen(s.Log),
		})
	}
	if err != nil && !errors.Is(err, context.Canceled) && !errors.Is(err, io.EOF) {
		report(s.Log, err)
	}
}

// loopbackPort returns the port of an address on the task's own host, and otherwise 0.
func loopbackPort(address string) uint16 {
	host, text, _ := net.SplitHostPort(address)
	port, err := strconv.ParseUint(text, 10, 16)
	if err != nil || (host != "localhost" && host != "127.0.0.1") {
		return 0
	}
	return uint16(port)
}

// report prints an error for a terminal that may be in raw mode.
func report(w io.Writer, err error) { fmt.Fprintf(w, "rxvision: %s\r\n", cli.Escape(err.Error())) }

func (s *Server) serveSession(ctx context.Context, c ssh.NewChannel) {
	channel, requests, err := c.Accept()
	if err != nil {
		return
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	state := session{sizes: make(chan client.TerminalSize, 1)}
	for r := range requests {
		args, ok := state.apply(r)
		_ = r.Reply(ok, nil) // a lost client also ends the loop
		if args == nil {
			continue
		}
		cmd := client.Command{Args: args, Stdin: channel, Stdout: channel, Stderr: attach.Screen(channel.Stderr())}
		if state.terminal.Type != "" {
			cmd.Terminal = true
			cmd.Resize = state.sizes
			cmd.Stdout = attach.Screen(channel)
		}
		wg.Go(func() { s.run(ctx, channel, cmd) })
	}
}

// run runs the command of a session, and closes its channel.
func (s *Server) run(ctx context.Context, channel ssh.Channel, cmd client.Command) {
	defer channel.Close()
	code, err := s.API.Exec(ctx, s.AllocID, s.Task, cmd)
	if err != nil {
		code = exitBroken
		report(channel.Stderr(), err)
	}
	// Without the status before the end of the output, scp reports a failure.
	_, _ = channel.SendRequest("exit-status", false, ssh.Marshal(struct{ Code uint32 }{uint32(code)}))
	_ = channel.CloseWrite()
}

// A session holds what the requests on a channel have set; see RFC 4254, section 6.
type session struct {
	terminal shell.Terminal
	sizes    chan client.TerminalSize
	started  bool
}

// apply reports whether a request is granted, and returns the command line if it starts one. Requests for the agent,
// for X11 and for variables are refused.
func (s *session) apply(r *ssh.Request) (args []string, ok bool) {
	var p struct {
		Text string
		Rest []byte `ssh:"rest"`
	}
	hasText := ssh.Unmarshal(r.Payload, &p) == nil

	switch {
	case r.Type == "window-change":
		return nil, s.resize(r.Payload)
	case s.started:
		return nil, false
	case r.Type == "pty-req" && hasText:
		s.terminal.Type = cmp.Or(p.Text, "dumb")
		return nil, s.resize(p.Rest)
	case r.Type == "shell":
		args = shell.Login(s.terminal)
	case r.Type == "exec" && hasText:
		args = shell.Login(s.terminal, "-c", p.Text)
	case r.Type == "subsystem" && p.Text == "sftp":
		args = shell.Guest(shell.VerbSFTP)
	}
	s.started = args != nil
	return args, s.started
}

func (s *session) resize(payload []byte) bool {
	var size struct {
		Width, Height uint32
		Rest          []byte `ssh:"rest"`
	}
	if ssh.Unmarshal(payload, &size) != nil {
		return false
	}
	s.terminal.Height, s.terminal.Width = uint16(size.Height), uint16(size.Width)
	select {
	case <-s.sizes: // only the latest size matters
	default:
	}
	s.sizes <- client.TerminalSize{Height: s.terminal.Height, Width: s.terminal.Width}
	return true
}
