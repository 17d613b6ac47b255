package agent

import (
	"context"
	"io"
	"net"
	"sync"

	"github.com/rxvision/rxvision/agent/runner"
	"github.com/rxvision/rxvision/agent/uplink"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// forward connects the streams of a call to a port of a task, until the task closes the connection or the call ends.
func forward(ctx context.Context, alloc *runner.Alloc, q *pb.ExecRequest, out *uplink.Response) error {
	conn, err := alloc.Dial(ctx, q.Task, uint16(q.Port))
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	context.AfterFunc(ctx, func() { conn.Close() })
	if q.Confirm {
		if err := out.Send(&pb.AnswerChunk{Connected: true}); err != nil {
			cancel()
			return err
		}
	}

	var wg sync.WaitGroup
	wg.Go(func() { forwardInput(ctx, out, halfCloser{conn}, nil) })
	_, _ = io.Copy(execOutput{out: out}, conn) // the client's own protocol detects a truncated stream
	cancel()
	wg.Wait()
	return out.Send(&pb.AnswerChunk{Exited: true})
}

// halfCloser closes only the direction that leads to the task.
type halfCloser struct{ *net.TCPConn }

func (c halfCloser) Close() error { return c.CloseWrite() }
