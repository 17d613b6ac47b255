package driver

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/moby/moby/api/pkg/stdcopy"
	"github.com/moby/moby/client"

	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// detachKeys is the key sequence that detaches from a command. The engines cannot turn this feature off, and their
// default sequence (Ctrl-P Ctrl-Q) would keep Ctrl-P from reaching the command. We therefore choose a sequence that is
// unlikely to be typed.
const detachKeys = "ctrl-^,ctrl-_,ctrl-],ctrl-@,ctrl-_,ctrl-],ctrl-_,ctrl-@"

// Exec implements Handle. A read from cmd.Stdin may still be in progress when Exec returns.
func (h *containerHandle) Exec(ctx context.Context, cmd Command) (int, error) {
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(h.attached, cancel)()
	exec, err := h.x.engine.ExecCreate(ctx, h.state.Container.ID, client.ExecCreateOptions{
		Cmd: cmd.Args, TTY: cmd.Terminal, DetachKeys: detachKeys,
		AttachStdin: cmd.Stdin != nil, AttachStdout: true, AttachStderr: true,
	})
	if err != nil {
		return 0, h.explain(ctx, err)
	}
	conn, err := h.x.engine.ExecAttach(ctx, exec.ID, client.ExecAttachOptions{TTY: cmd.Terminal})
	if err != nil {
		return 0, h.explain(ctx, err)
	}
	// Close the connection only after the command has exited or been killed. A running command would see a normal EOF
	// and could mistake its truncated input for the complete input.
	defer conn.Close()
	context.AfterFunc(ctx, func() { _ = conn.Conn.SetReadDeadline(time.Now()) })
	if cmd.Terminal {
		wg.Go(func() { h.resize(ctx, exec.ID, cmd.Resize) })
	}
	if cmd.Stdin != nil {
		go sendInput(&conn.HijackedResponse, cmd)
	}
	stdout := cmp.Or(cmd.Stdout, io.Discard)
	if cmd.Terminal {
		_, err = io.Copy(stdout, conn.Reader)
	} else {
		_, err = stdcopy.StdCopy(stdout, cmp.Or(cmd.Stderr, io.Discard), conn.Reader)
	}
	var result client.ExecInspectResult
	if err == nil || errors.Is(err, syscall.ECONNRESET) { // a reset means that the command left input unread
		result, err = h.pollExec(ctx, exec.ID, func(r client.ExecInspectResult) bool { return !r.Running })
	}
	if err != nil {
		h.killExec(exec.ID)
		return 0, cmp.Or(ctx.Err(), h.explain(ctx, err))
	}
	return result.ExitCode, nil
}

// sendInput copies the command's input and then signals its end. It ignores errors, since the command may have exited.
func sendInput(conn *client.HijackedResponse, cmd Command) {
	_, _ = io.Copy(conn.Conn, cmd.Stdin)
	// On a terminal, send Ctrl-D instead of closing the input, because closing it would also end the output.
	if cmd.Terminal {
		_, _ = io.WriteString(conn.Conn, "\x04") // Ctrl-D
		return
	}
	_ = conn.CloseWrite()
}

// resize passes terminal sizes to the engine until ctx is canceled.
func (h *containerHandle) resize(ctx context.Context, id string, sizes <-chan TerminalSize) {
	if _, err := h.pollExec(ctx, id, func(r client.ExecInspectResult) bool { return r.PID != 0 }); err != nil {
		return
	}
	for {
		select {
		case size, ok := <-sizes:
			if !ok {
				return
			}
			options := client.ExecResizeOptions{Height: uint(size.Height), Width: uint(size.Width)}
			_, _ = h.x.engine.ExecResize(ctx, id, options) // the command may have exited
		case <-ctx.Done():
			return
		}
	}
}

// pollExec inspects a command repeatedly until the want callback returns true.
func (h *containerHandle) pollExec(
	ctx context.Context, id string, want func(client.ExecInspectResult) bool,
) (client.ExecInspectResult, error) {
	for pauses := sleep.Backoff(minPoll, maxPoll); ; {
		result, err := h.x.engine.ExecStatus(ctx, id)
		if err != nil {
			return result, fmt.Errorf("inspect command: %w", err)
		}
		if want(result) {
			return result, nil
		}
		sleep.For(ctx, pauses.Next())
	}
}

// killExec kills a command directly, because the Engine API has no request for that.
func (h *containerHandle) killExec(id string) {
	ctx, cancel := context.WithTimeout(context.Background(), findTimeout)
	defer cancel()
	result, err := h.pollExec(ctx, id, func(r client.ExecInspectResult) bool { return r.PID != 0 || r.ExitCode != 0 })
	if err != nil || !result.Running {
		return
	}
	command, err := proc.FindContained(h.state.Container.ID, result.PID)
	if err == nil {
		err = command.Kill()
	}
	if err != nil && !errors.Is(err, os.ErrProcessDone) {
		h.log.Warn("cannot kill a command in a container", "error", err)
	}
}
