package fleet

import (
	"context"
	"io"
	"net"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// dialTask dials a task, whose node responds with the given chunk.
func (n *node) dialTask(first *pb.AnswerChunk) (conn net.Conn, stream pb.Fleet_AnswerClient, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		ctx, cancel := context.WithCancel(n.stream.Context())
		defer cancel() // the connection must outlive it
		conn, err = n.DialTask(ctx, &cluster.Allocation{ID: "a", NodeID: n.id}, "task", 80)
	}()
	stream = n.open(n.next().GetCall().GetId())
	if err := stream.Send(first); err != nil {
		n.Error(err)
	}
	<-done
	return conn, stream, err
}

func TestDialTask(t *testing.T) {
	n, _ := start(t, Config{}).attach(nodeA)
	if _, _, err := n.dialTask(&pb.AnswerChunk{Error: &pb.Error{Text: "closed"}}); err == nil {
		t.Error("dialing a closed port has succeeded")
	}

	conn, stream, err := n.dialTask(&pb.AnswerChunk{Connected: true})
	ok(t, err)
	defer conn.Close()
	_, err = io.WriteString(conn, "ping")
	ok(t, err)
	input, err := stream.Recv()
	ok(t, err)
	ok(t, stream.Send(&pb.AnswerChunk{Data: input.Data}))
	ok(t, stream.Send(&pb.AnswerChunk{Exited: true}))
	if got, err := io.ReadAll(conn); string(got) != "ping" {
		t.Errorf("got %q, %v; want the echo", got, err)
	}
	if _, err := stream.Recv(); err == nil {
		t.Error("the call has outlived its connection")
	}
}

func TestAttachedNodesLearnOfMLflow(t *testing.T) {
	f := start(t, Config{})
	n, _ := f.attach(nodeA)
	for _, want := range []bool{true, false} {
		f.OfferMLflow(want)
		m, err := n.stream.Recv()
		ok(t, err)
		if w := m.GetWelcome(); w == nil || w.Mlflow != want {
			t.Errorf("got %v, want a welcome with mlflow = %t", m, want)
		}
	}
}
