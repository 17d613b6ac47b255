package agent

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// testTimeout limits every wait in these tests. It is not a performance requirement.
const testTimeout = 60 * time.Second

// fleetServer is a fake server on a real socket. It sends desired state, records status updates and makes calls.
type fleetServer struct {
	pb.UnimplementedFleetServer
	address string
	grpc    *grpc.Server

	mu        sync.Mutex
	changed   chan struct{} // closed and replaced at each change
	node      *cluster.Node
	hellos    int
	jobs      map[string]*cluster.Job
	allocs    map[string]*cluster.Allocation // desired state of the allocations
	reported  map[string]*cluster.Allocation
	batches   int
	beats     int
	mute      bool // drop status updates without acknowledging them
	replies   bool // advertise heartbeat responses in the Welcome
	silent    bool // ignore heartbeats even if responses were advertised
	reject    int  // number of hellos to reject
	any       bool // the Any field of the latest hello
	out       chan *pb.ServerMessage
	hangUp    context.CancelFunc
	epoch     uint64
	alone     bool      // claim to be fenced
	timeline  string    // timeline of the desired state
	hello     *pb.Hello // the latest hello
	responses map[string]chan *pb.AnswerChunk
	blobs     map[string][]byte
	disks     []diskAttempt
	signer    *testSigner // nil: no workload identities
}

func newFleetServer(t *testing.T) *fleetServer {
	t.Helper()
	s := &fleetServer{
		changed: make(chan struct{}), jobs: map[string]*cluster.Job{}, allocs: map[string]*cluster.Allocation{},
		reported: map[string]*cluster.Allocation{}, responses: map[string]chan *pb.AnswerChunk{},
		blobs: map[string][]byte{},
	}
	s.listen(t, rxtest.FreeAddr(t))
	t.Cleanup(func() { s.grpc.Stop() })
	return s
}

func (s *fleetServer) listen(t *testing.T, address string) {
	t.Helper()
	l, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	s.address = l.Addr().String()
	s.grpc = grpc.NewServer(grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
		MinTime: time.Second, PermitWithoutStream: true,
	}))
	pb.RegisterFleetServer(s.grpc, s)
	server := s.grpc
	go func() { _ = server.Serve(l) }()
}

// stop stops the server and closes its streams. Call listen to restart it.
func (s *fleetServer) stop() { s.grpc.Stop() }

// change runs f under the lock and wakes all waiters.
func (s *fleetServer) change(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	defer func() {
		close(s.changed)
		s.changed = make(chan struct{})
	}()
	f()
}

// wait blocks until ok() returns true. The lock is held during each call.
func (s *fleetServer) wait(t *testing.T, what string, ok func() bool) {
	t.Helper()
	limit := time.After(testTimeout)
	for {
		held, changed := s.check(ok)
		if held {
			return
		}
		select {
		case <-changed:
		case <-limit:
			s.mu.Lock()
			defer s.mu.Unlock()
			for id, a := range s.reported {
				t.Logf("%s: %s (%s) %+v", id, a.ClientStatus, a.ClientDescription, a.Serving)
				for name, ts := range a.TaskStates {
					for _, e := range ts.Events {
						t.Logf("  %s %s: %s", name, e.Type, e.DisplayMessage)
					}
				}
			}
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

// check calls ok() with the lock held, and releases the lock even after a panic.
func (s *fleetServer) check(ok func() bool) (bool, <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return ok(), s.changed
}

func (s *fleetServer) Attach(stream pb.Fleet_AttachServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	n := new(cluster.Node)
	if h := first.GetHello(); h == nil || h.Protocol != 1 || cluster.Unmarshal(h.Node, n) != nil {
		return status.Error(codes.InvalidArgument, "bad hello")
	}
	refused := false
	s.change(func() {
		s.any, s.hello = first.GetHello().Any, first.GetHello()
		if refused = s.reject > 0; refused {
			s.reject--
		}
	})
	if refused {
		return status.Error(codes.Unavailable, "not now")
	}
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	out := make(chan *pb.ServerMessage, 1000)
	s.change(func() {
		out <- &pb.ServerMessage{Message: &pb.ServerMessage_Welcome{Welcome: &pb.Welcome{
			TtlMs: 3000, Server: "fake", Answers: s.replies, Alone: s.alone, Epoch: s.epoch,
		}}}
		s.node = n
		s.out = out
		s.hangUp = cancel
		s.hellos++
		out <- s.desired(true)
	})
	defer s.change(func() {
		if s.out == out {
			s.out = nil
		}
	})
	received := make(chan error, 1)
	go func() { received <- s.receive(stream, out) }()
	for {
		select {
		case m := <-out:
			if err := stream.Send(m); err != nil {
				return err
			}
		case err := <-received:
			return err
		case <-ctx.Done():
			return status.Error(codes.Unavailable, "the server hung up")
		}
	}
}

func (s *fleetServer) receive(stream pb.Fleet_AttachServer, out chan *pb.ServerMessage) error {
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		switch m := m.Message.(type) {
		case *pb.NodeMessage_Heartbeat:
			s.change(func() {
				s.beats++
				if s.replies && !s.silent {
					out <- &pb.ServerMessage{Message: &pb.ServerMessage_Heartbeat{Heartbeat: &pb.Heartbeat{}}}
				}
			})
		case *pb.NodeMessage_Node:
			n := new(cluster.Node)
			if err := cluster.Unmarshal(m.Node.Node, n); err != nil {
				return err
			}
			s.change(func() { s.node = n })
		case *pb.NodeMessage_Allocs:
			var bad error
			s.change(func() {
				s.batches++
				for _, b := range m.Allocs.Allocs {
					a := new(cluster.Allocation)
					if bad = cluster.Unmarshal(b, a); bad != nil {
						return
					}
					if !s.mute {
						s.reported[a.ID] = a
					}
				}
				if !s.mute {
					out <- &pb.ServerMessage{Message: &pb.ServerMessage_Ack{Ack: &pb.Ack{Seq: m.Allocs.Seq}}}
				}
			})
			if bad != nil {
				return bad
			}
		}
	}
}

// desired returns a message with all jobs and allocations. The caller must hold mu.
func (s *fleetServer) desired(full bool, gone ...string) *pb.ServerMessage {
	d := &pb.Desired{Full: full, Gone: gone, Timeline: s.timeline, Epoch: s.epoch}
	for _, j := range s.jobs {
		d.Jobs = append(d.Jobs, cluster.Marshal(j))
	}
	for _, a := range s.allocs {
		d.Allocs = append(d.Allocs, cluster.Marshal(a))
	}
	return &pb.ServerMessage{Message: &pb.ServerMessage_Desired{Desired: d}}
}

// updateDesired changes the desired state and sends it if a node is attached.
func (s *fleetServer) updateDesired(f func(), gone ...string) {
	s.change(func() {
		f()
		if s.out != nil {
			s.out <- s.desired(false, gone...)
		}
	})
}

// run adds a job and an allocation to the desired state.
func (s *fleetServer) run(j *cluster.Job, a *cluster.Allocation) {
	s.updateDesired(func() {
		s.jobs[j.ID] = j
		s.allocs[a.ID] = a
	})
}

// edit changes an allocation's desired state.
func (s *fleetServer) edit(id string, f func(a *cluster.Allocation)) {
	s.updateDesired(func() {
		a := cluster.Clone(s.allocs[id])
		f(a)
		s.allocs[id] = a
	})
}

func (s *fleetServer) stopAlloc(id string) {
	s.edit(id, func(a *cluster.Allocation) { a.DesiredStatus = cluster.AllocDesiredStop })
}

// alloc returns the last reported status of an allocation, or nil.
func (s *fleetServer) alloc(id string) *cluster.Allocation {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.reported[id]
}

func (s *fleetServer) waitStatus(t *testing.T, id, want string) *cluster.Allocation {
	t.Helper()
	var got *cluster.Allocation
	s.wait(t, fmt.Sprintf("allocation %s to be %s", id, want), func() bool {
		got = s.reported[id]
		return got != nil && got.ClientStatus == want
	})
	return got
}

// waitEvent waits for a task event whose message contains text.
func (s *fleetServer) waitEvent(t *testing.T, id, task, kind, text string) *cluster.Allocation {
	t.Helper()
	var got *cluster.Allocation
	s.wait(t, fmt.Sprintf("event %s %q of task %s", kind, text, task), func() bool {
		got = s.reported[id]
		return hasEvent(got, task, kind, text)
	})
	return got
}

func (s *fleetServer) Answer(stream pb.Fleet_AnswerServer) error {
	c, err := stream.Recv()
	if err != nil {
		return err
	}
	s.mu.Lock()
	ch := s.responses[c.CallId]
	s.mu.Unlock()
	if ch == nil {
		return status.Error(codes.NotFound, "no such call")
	}
	for ; err == nil; c, err = stream.Recv() {
		select {
		case ch <- c:
		case <-stream.Context().Done():
			return stream.Context().Err()
		}
	}
	close(ch)
	return nil
}

// call sends a call to the node. The returned channel is closed when the response is complete.
func (s *fleetServer) call(t *testing.T, c *pb.Call) <-chan *pb.AnswerChunk {
	t.Helper()
	ch := make(chan *pb.AnswerChunk, 1000)
	s.wait(t, "an agent to connect", func() bool { return s.out != nil })
	s.change(func() {
		c.Id = fmt.Sprint("call-", len(s.responses))
		s.responses[c.Id] = ch
		s.out <- &pb.ServerMessage{Message: &pb.ServerMessage_Call{Call: c}}
	})
	return ch
}

// request sends a call and collects the complete response.
func (s *fleetServer) request(t *testing.T, c *pb.Call) (data []byte, chunks []*pb.AnswerChunk, err error) {
	t.Helper()
	limit := time.After(testTimeout)
	ch := s.call(t, c)
	for {
		select {
		case c, ok := <-ch:
			if !ok {
				return data, chunks, nil
			}
			if c.Error != nil {
				return data, chunks, &cluster.Error{Code: cluster.Code(c.Error.Code), Text: c.Error.Text}
			}
			if len(c.Data) > 0 || c.FileEvent != "" {
				data = append(data, c.Data...)
				chunks = append(chunks, c)
			}
		case <-limit:
			t.Fatal("timed out waiting for a response")
		}
	}
}

func (s *fleetServer) Artifact(q *pb.ArtifactRequest, stream pb.Fleet_ArtifactServer) error {
	s.mu.Lock()
	b, ok := s.blobs[q.Digest]
	s.mu.Unlock()
	if !ok {
		return status.Error(codes.NotFound, "no such artifact")
	}
	return stream.Send(&pb.ArtifactChunk{Data: b[q.Offset:], Size: int64(len(b))})
}

// model stores a model artifact and returns a reference to it.
func (s *fleetServer) model(content string) *cluster.ModelRef {
	d := blob.Sum([]byte(content)).String()
	s.change(func() { s.blobs[d] = []byte(content) })
	return &cluster.ModelRef{Reference: "m", Name: "m", Version: 3, Digest: d, Size: int64(len(content))}
}
