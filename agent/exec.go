package agent

import (
	"context"
	"io"
	"sync"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/runner"
	"github.com/rxvision/rxvision/agent/uplink"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// exec runs a command in a task and connects its standard streams to the call.
func (h *callHandler) exec(ctx context.Context, alloc *runner.Alloc, q *pb.ExecRequest, out *uplink.Response) error {
	if h.disableExec {
		return cluster.Errorf(cluster.CodeForbidden,
			"remote exec is disabled on this node; restart its agent without --disable-remote-exec")
	}
	if q.Port != 0 {
		return forward(ctx, alloc, q, out)
	}
	ctx, cancel := context.WithCancel(ctx)
	stdin, input := io.Pipe()
	sizes := make(chan driver.TerminalSize, 1)
	var wg sync.WaitGroup
	wg.Go(func() { forwardInput(ctx, out, input, sizes) })
	code, err := alloc.Exec(ctx, q.Task, driver.Command{
		Args: q.Args, Terminal: q.Terminal, Resize: sizes,
		Stdin: stdin, Stdout: execOutput{out: out}, Stderr: execOutput{out: out, stderr: true},
	})
	cancel()
	stdin.Close()
	wg.Wait()
	if err != nil {
		return err
	}
	return out.Send(&pb.AnswerChunk{Exited: true, ExitCode: int32(code)})
}

// forwardInput passes a call's input to a command until ctx is done. It leaves stdin open unless the client closes it,
// so a command cannot mistake an interrupted upload for a complete one.
func forwardInput(ctx context.Context, call *uplink.Response, stdin io.WriteCloser, sizes chan driver.TerminalSize) {
	for {
		in, err := call.Recv(ctx)
		if err != nil {
			return
		}
		if sizes != nil && in.Height > 0 && in.Width > 0 {
			select {
			case <-sizes: // only the latest size matters
			default:
			}
			sizes <- driver.TerminalSize{Height: uint16(in.Height), Width: uint16(in.Width)}
		}
		if len(in.Data) > 0 {
			_, _ = stdin.Write(in.Data) // the command may have exited
		}
		if in.Close {
			stdin.Close()
		}
	}
}

// execOutput sends one of a command's output streams to the server.
type execOutput struct {
	out    *uplink.Response
	stderr bool
}

func (w execOutput) Write(p []byte) (int, error) {
	if err := w.out.Send(&pb.AnswerChunk{Data: p, Stderr: w.stderr}); err != nil {
		return 0, err
	}
	return len(p), nil
}
