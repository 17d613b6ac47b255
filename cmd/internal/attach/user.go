package attach

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/term"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/shell"
	"github.com/rxvision/rxvision/internal/sleep"
)

// sizePoll is the time between two looks at the terminal's size. Not all systems have a signal for changes.
const sizePoll = 200 * time.Millisecond

// A User holds the streams of a person or script that works inside a task.
type User struct {
	In       io.Reader
	Out, Err io.Writer // for the task's output; each is a Screen if it leads to a terminal
	// WantsTerminal forces a terminal. By default, the command has one only if the input and the output are terminals.
	WantsTerminal bool

	keyboard, display *os.File // nil unless they are terminals
	notices           io.Writer
	raw               atomic.Bool
	input             chan []byte // from In; it outlasts one call of Attach
}

// NewUser returns the user of a command's streams.
func NewUser(in io.Reader, out, errOut io.Writer) *User {
	u := &User{In: in, Out: out, Err: errOut, notices: errOut, display: cli.TerminalFile(out)}
	if f, ok := in.(*os.File); ok && cli.IsTerminal(f) {
		u.keyboard = f
	}
	if u.display != nil {
		u.Out = Screen(u.display)
	}
	if f := cli.TerminalFile(errOut); f != nil {
		u.Err = Screen(f)
	}
	u.WantsTerminal = u.keyboard != nil && u.display != nil
	return u
}

// Terminal describes the terminal that the command should have now.
func (u *User) Terminal() shell.Terminal {
	if !u.WantsTerminal {
		return shell.Terminal{}
	}
	var width, height int
	if f := cmp.Or(u.display, u.keyboard); f != nil {
		width, height, _ = term.GetSize(int(f.Fd())) // the defaults apply
	}
	return shell.Terminal{
		Type: cmp.Or(os.Getenv("TERM"), "xterm"), Height: uint16(cmp.Or(height, 24)), Width: uint16(cmp.Or(width, 80)),
	}
}

// Sizes returns a channel with the terminal's size and its changes, until ctx is done.
func (u *User) Sizes(ctx context.Context) <-chan client.TerminalSize {
	sizes := make(chan client.TerminalSize)
	go func() {
		var last shell.Terminal
		for ok := u.WantsTerminal; ok; ok = sleep.For(ctx, sizePoll) {
			if t := u.Terminal(); t != last {
				last = t
				select {
				case sizes <- client.TerminalSize{Height: t.Height, Width: t.Width}:
				case <-ctx.Done():
				}
			}
		}
	}()
	return sizes
}

// MakeRaw leaves all keys, including Ctrl-C, to the command's terminal, if it has one.
func (u *User) MakeRaw() (restore func(), _ error) {
	if !u.WantsTerminal || u.keyboard == nil {
		return func() {}, nil
	}
	state, err := term.MakeRaw(int(u.keyboard.Fd()))
	if err != nil {
		return nil, err
	}
	u.raw.Store(true)
	return func() { // the terminal may be gone
		if u.display != nil {
			_, _ = u.display.WriteString(resetScreen)
		}
		_ = term.Restore(int(u.keyboard.Fd()), state)
		u.raw.Store(false)
	}, nil
}

// Notices returns a writer for our own lines, which also works while the terminal is raw.
func (u *User) Notices() io.Writer { return noticeWriter{u} }

type noticeWriter struct{ user *User }

func (w noticeWriter) Write(p []byte) (int, error) {
	text := p
	if w.user.raw.Load() {
		text = bytes.ReplaceAll(p, []byte("\n"), []byte("\r\n"))
	}
	_, err := w.user.notices.Write(text)
	return len(p), err
}

// Attach connects the user to a task that waits for one; see shell.VerbRun. It returns the command's exit code, or nil
// if the task was killed. The function exec must act like client.Client.Exec for that task.
func (u *User) Attach(ctx context.Context, exec func(context.Context, client.Command) (int, error)) (*int, error) {
	restore, err := u.MakeRaw()
	if err != nil {
		return nil, err
	}
	defer restore()

	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stdin, toTask := io.Pipe()
	defer stdin.Close()
	fromTask, stdout := io.Pipe()
	defer fromTask.Close()
	task := shell.NewConn(fromTask, toTask)

	wg.Go(func() {
		_, err := exec(ctx, client.Command{Args: shell.Guest(shell.VerbAttach), Stdin: stdin, Stdout: stdout, Stderr: u.Err})
		stdout.CloseWithError(err)
	})
	wg.Go(func() { u.sendInput(ctx, task) })
	for {
		m, err := task.Receive()
		if errors.Is(err, io.EOF) {
			return nil, nil
		}
		if err != nil || m.ExitCode != nil {
			return m.ExitCode, err
		}
		to := u.Out
		if m.Stderr {
			to = u.Err
		}
		if _, err := to.Write(m.Data); err != nil {
			return nil, err
		}
	}
}

// HasAttached reports whether Attach has been used. It must not be called concurrently with Attach.
func (u *User) HasAttached() bool { return u.input != nil }

// sendInput starts the command, and then sends input, sizes and heartbeats until ctx is done.
func (u *User) sendInput(ctx context.Context, task *shell.Conn) {
	if u.input == nil {
		u.input = make(chan []byte)
		go func() { // nothing can interrupt this read
			shell.ReadChunks(u.In, func(data []byte) { u.input <- data })
			close(u.input)
		}()
	}
	input := u.input
	sizes := u.Sizes(ctx)

	next := shell.Message{Terminal: u.Terminal()}
	for task.Send(next) == nil {
		select {
		case data, ok := <-input:
			next = shell.Message{Data: data, EOF: !ok}
			if !ok {
				input = nil
			}
		case <-sizes:
			next = shell.Message{Terminal: u.Terminal()}
		case <-time.After(time.Second):
			next = shell.Message{EOF: input == nil} // a terminal forgets it when the command changes modes
		case <-ctx.Done():
			return
		}
	}
}
