package fleet

import (
	"context"
	"fmt"
	"net"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// DialTask connects to a port on a task's loopback interface, through its node's session. The context limits only the
// dialing. The connection counts as one of the node's MaxCalls until it is closed.
func (s *Server) DialTask(ctx context.Context, alloc *cluster.Allocation, task string, port uint16) (net.Conn, error) {
	open, hangUp := context.WithCancel(context.WithoutCancel(ctx))
	dialing, cancel := context.WithTimeout(ctx, 3*s.cfg.ResponseTimeout)
	defer cancel()
	defer context.AfterFunc(dialing, hangUp)()

	request := &pb.ExecRequest{AllocId: alloc.ID, Task: task, Port: uint32(port), Confirm: true}
	call, err := s.Call(open, alloc.NodeID, &pb.Call{Request: &pb.Call_Exec{Exec: request}})
	if err != nil {
		hangUp()
		return nil, err
	}
	context.AfterFunc(open, call.Close)
	if _, err := call.Recv(); err != nil {
		hangUp()
		return nil, fmt.Errorf("the node did not confirm the connection: %w", err)
	}

	ours, theirs := net.Pipe()
	go func() {
		defer hangUp()
		pb.Relay(ours, forwarded{call})
	}()
	return theirs, nil
}

// forwarded presents a call that forwards a port as a pb.TunnelStream.
type forwarded struct{ call *Response }

func (f forwarded) Send(m *pb.TunnelData) error { return f.call.Send(&pb.AnswerInput{Data: m.Data}) }

func (f forwarded) Recv() (*pb.TunnelData, error) {
	chunk, err := f.call.Recv()
	if chunk.GetExited() {
		return nil, net.ErrClosed
	}
	return &pb.TunnelData{Data: chunk.GetData()}, err
}
