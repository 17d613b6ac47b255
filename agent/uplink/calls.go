package uplink

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// A Handler handles a server's call. A returned error is sent to the server.
type Handler func(ctx context.Context, call *pb.Call, out *Response) error

// Response is the stream that carries the response to one call.
type Response struct {
	mu     sync.Mutex // serializes sends
	stream pb.Fleet_AnswerClient
	input  chan *pb.AnswerInput
}

// Send sends one chunk. It blocks while the caller is not reading, and may be called concurrently.
func (a *Response) Send(chunk *pb.AnswerChunk) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.stream.Send(chunk)
}

// Recv waits for the next input message and acknowledges it.
func (a *Response) Recv(ctx context.Context) (*pb.AnswerInput, error) {
	select {
	case in := <-a.input:
		return in, a.Send(&pb.AnswerChunk{InputAck: true})
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// queueInput queues input for Recv until the server stops listening or sends more than pb.InputWindow unacknowledged
// messages.
func (a *Response) queueInput() {
	for {
		in, err := a.stream.Recv()
		if err != nil || len(a.input) == cap(a.input) {
			return
		}
		a.input <- in
	}
}

// Write sends p as one chunk.
func (a *Response) Write(p []byte) (int, error) {
	if err := a.Send(&pb.AnswerChunk{Data: p}); err != nil {
		return 0, err
	}
	return len(p), nil
}

// SendJSON sends v as a single chunk.
func (a *Response) SendJSON(v any) error {
	b, err := json.Marshal(v)
	if err != nil {
		return err
	}
	if len(b) > maxMessage/2 {
		return cluster.Errorf(cluster.CodeTooLarge, "response exceeds %d bytes", maxMessage/2)
	}
	return a.Send(&pb.AnswerChunk{Data: b})
}

// maxCalls limits the concurrent calls from the servers.
const maxCalls = 512

// calls handles the calls that arrive during one session.
type calls struct {
	handle Handler
	log    *slog.Logger
	client pb.FleetClient
	wg     sync.WaitGroup

	running, rejecting atomic.Int32 // calls in progress; only start increments them
}

// start handles a call in the background and responds on a separate stream. Calls beyond maxCalls get an error.
func (c *calls) start(ctx context.Context, call *pb.Call) {
	handle := c.handle
	count := &c.running
	if count.Load() >= maxCalls {
		handle = rejectCall
		count = &c.rejecting
	}
	if count.Load() >= maxCalls {
		// Even the rejections are piling up, so the server is not reading responses. Drop the call, and let the server
		// report a timeout to its caller.
		c.log.Warn("call dropped: too many in progress", "call", call.Id, "limit", maxCalls)
		return
	}
	count.Add(1)
	c.log.Debug("call received", "call", call.Id, "type", fmt.Sprintf("%T", call.Request)) // requests may hold secrets
	c.wg.Go(func() {
		defer count.Add(-1)
		if err := c.respond(ctx, call, handle); err != nil {
			c.log.Debug("cannot respond to call", "call", call.Id, "error", err)
		}
	})
}

func rejectCall(context.Context, *pb.Call, *Response) error {
	return cluster.Errorf(cluster.CodeUnavailable, "the node already has %d calls in progress; retry later", maxCalls)
}

func (c *calls) respond(ctx context.Context, call *pb.Call, handle Handler) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := c.client.Answer(ctx)
	if err != nil {
		return err
	}
	// Acknowledge the call immediately.
	if err := stream.Send(&pb.AnswerChunk{CallId: call.Id}); err != nil {
		return err
	}
	closed := make(chan struct{})
	out := &Response{stream: stream, input: make(chan *pb.AnswerInput, pb.InputWindow)}
	go func() {
		defer close(closed)
		defer cancel()
		out.queueInput()
	}()
	// Wait for the server to close the stream. Canceling it would discard the chunks that a slow caller has not read.
	defer func() { <-closed }()
	err = handle(ctx, call, out)
	if ctx.Err() != nil {
		return ctx.Err() // the server must see an interruption, which it may retry
	}
	if err != nil {
		e := &pb.Error{Code: string(cluster.CodeOf(err)), Text: strings.ToValidUTF8(err.Error(), "?")}
		if err := stream.Send(&pb.AnswerChunk{Error: e}); err != nil {
			return err
		}
	}
	return stream.CloseSend()
}
