package agent

import (
	"context"
	"io"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/uuid"
	"google.golang.org/grpc"

	"github.com/rxvision/rxvision/agent/uplink"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestHelloListsKnownAllocs checks that a reconnecting agent lists the allocations that it has stored. If the
// servers' history (timeline) has changed, the agent must list none until it has received the full state.
func TestHelloListsKnownAllocs(t *testing.T) {
	s := newFleetServer(t)
	s.timeline = "one"
	startAgent(t, testConfig(t, s))
	hello := func(hellos int) *pb.Hello {
		t.Helper()
		s.wait(t, "a hello", func() bool { return s.hellos == hellos && s.out != nil })
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.hello
	}
	reconnect := func(hellos int) *pb.Hello {
		t.Helper()
		s.change(func() { s.out = nil; s.hangUp() })
		return hello(hellos)
	}
	if h := hello(1); h.Timeline != "" || len(h.Known) != 0 {
		t.Errorf("new agent: got hello %v, want no known allocations", h)
	}
	j, alloc := service(t, onnxTask("m", s.model("a model")))
	alloc.AllocModifyIndex = 7
	s.run(j, alloc)
	s.waitStatus(t, alloc.ID, cluster.AllocClientRunning)
	if h := reconnect(2); h.Timeline != "one" || len(h.Known) != 1 ||
		h.Known[0].Id != alloc.ID || h.Known[0].Index != 7 {
		t.Errorf("got hello %v, want one allocation at index 7", h)
	}
	s.edit(alloc.ID, func(a *cluster.Allocation) {
		a.AllocModifyIndex = 8
		a.DesiredStatus = cluster.AllocDesiredStop
	})
	s.waitStatus(t, alloc.ID, cluster.AllocClientComplete)
	if h := reconnect(3); len(h.Known) != 1 || h.Known[0].Index != 8 {
		t.Errorf("after an update: got hello %v, want one allocation at index 8", h)
	}
	second := *alloc
	second.ID = uuid.NewString()
	second.AllocModifyIndex = 9
	second.DesiredStatus = cluster.AllocDesiredStop
	s.updateDesired(func() {
		s.timeline = "two"
		s.allocs = map[string]*cluster.Allocation{second.ID: &second}
	})
	s.wait(t, "the second allocation's status", func() bool { return s.reported[second.ID] != nil })
	if h := reconnect(4); h.Timeline != "" {
		t.Errorf("after a partial sync with a new timeline: got hello %v, want no timeline", h)
	}
	s.updateDesired(func() { s.allocs = nil }, second.ID) // the fourth session received the full state
	for n := 5; ; n++ {                                   // the stream may close before the update arrives
		if h := reconnect(n); h.Timeline == "two" && len(h.Known) == 0 {
			break
		}
	}
}

// TestFailoverFromSilentServer freezes the agent's server without closing the connection. The agent must switch to
// the other server.
func TestFailoverFromSilentServer(t *testing.T) {
	a := newFleetServer(t)
	b := newFleetServer(t)
	a.replies = true
	b.replies = true
	cfg := testConfig(t, a)
	cfg.Servers = []string{a.address, b.address}
	startAgent(t, cfg)
	attached := func(s *fleetServer) bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.out != nil
	}
	rxtest.Await(t, "the agent to attach", func() bool { return attached(a) || attached(b) })
	if attached(b) {
		a, b = b, a
	}
	a.change(func() { a.silent = true })
	b.wait(t, "the agent to attach to the other server", func() bool { return b.out != nil })
	a.wait(t, "the agent to leave the silent server", func() bool { return a.out == nil })
}

// TestReconnectAfterClosedStream closes a stream so that both the sending and the receiving goroutine notice. Only
// the receiver may call Recv. The error is delivered only once, so a second caller would block forever.
func TestReconnectAfterClosedStream(t *testing.T) {
	s := newFleetServer(t)
	cfg := testConfig(t, s)
	ended := make(chan struct{})
	var streams atomic.Int32
	cfg.DialOptions = append(cfg.DialOptions,
		grpc.WithStreamInterceptor(func(
			ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer,
			opts ...grpc.CallOption,
		) (grpc.ClientStream, error) {
			stream, err := open(ctx, desc, cc, method, opts...)
			if err != nil || streams.Add(1) > 1 {
				return stream, err
			}
			return &closedStream{ClientStream: stream, t: t, ended: ended}, nil
		}))
	startAgent(t, cfg)
	<-ended
	s.change(func() { s.hangUp() })
	s.wait(t, "the agent to reconnect", func() bool { return s.hellos == 2 })
}

// closedStream lets the Hello message through. Each later send waits for a receive to start and then returns io.EOF.
type closedStream struct {
	grpc.ClientStream
	t         *testing.T
	ended     chan struct{}
	sent      int
	receivers atomic.Int32
}

func (s *closedStream) SendMsg(m any) error {
	if s.sent++; s.sent == 1 {
		return s.ClientStream.SendMsg(m)
	}
	rxtest.Await(s.t, "a receiver", func() bool { return s.receivers.Load() > 0 })
	if s.sent == 2 {
		close(s.ended)
	}
	return io.EOF
}

func (s *closedStream) RecvMsg(m any) error {
	if s.receivers.Add(1) > 1 {
		s.t.Error("concurrent receives on one stream")
	}
	defer s.receivers.Add(-1)
	return s.ClientStream.RecvMsg(m)
}

// TestRejectedAgentAcceptsAnyServer checks that an agent sets Hello.Any after every server has rejected it.
func TestRejectedAgentAcceptsAnyServer(t *testing.T) {
	s := newFleetServer(t)
	s.reject = 2
	startAgent(t, testConfig(t, s))
	s.wait(t, "the agent", func() bool { return s.out != nil })
	if !s.any {
		t.Error("Hello.Any = false after two rejections by the only server, want true")
	}
}

// lockedAllocs stands for allocations that stay locked, as they do while a busy disk holds up their state.
type lockedAllocs struct {
	uplink.Allocs
	sampling func()
	unlocked <-chan struct{}
}

func (a lockedAllocs) Samples(time.Time) []*pb.Sample {
	a.sampling()
	<-a.unlocked
	return nil
}

func TestHeartbeatsDoNotWaitForAllocations(t *testing.T) {
	s := newFleetServer(t)
	a, err := New(t.Context(), testConfig(t, s))
	if err != nil {
		t.Fatal(err)
	}
	defer a.close()
	ctx, cancel := context.WithCancel(t.Context())
	stuck := make(chan struct{})
	allocs := lockedAllocs{a.allocs, sync.OnceFunc(func() { close(stuck) }), ctx.Done()}
	var wg sync.WaitGroup
	wg.Go(func() { a.uplink.Run(ctx, uplink.Local{Node: a.node, Allocs: allocs}) })
	defer wg.Wait()
	defer cancel()
	<-stuck
	s.change(func() { s.beats = 0 })
	s.wait(t, "two heartbeats", func() bool { return s.beats >= 2 })
}

// Servers with another history may have lost an allocation, so its files outlast it.
func TestFilesOutlastLostState(t *testing.T) {
	s := newFleetServer(t)
	s.timeline = "one"
	a := startAgent(t, testConfig(t, s))
	j, alloc := service(t, shell("t", "echo result >$NOMAD_ALLOC_DIR/out"))
	j.Type = cluster.JobTypeBatch
	s.run(j, alloc)
	s.waitStatus(t, alloc.ID, cluster.AllocClientComplete)

	s.change(func() {
		s.timeline = "two"
		s.allocs = nil
		s.out = nil
		s.hangUp()
	})
	rxtest.Await(t, "the agent to forget the allocation", func() bool { return a.allocs.Get(alloc.ID) == nil })
	want := func(count int) {
		t.Helper()
		found, err := filepath.Glob(filepath.Join(a.allocRoot, "unclaimed", alloc.ID+".*", "alloc", "out"))
		if len(found) != count || err != nil {
			t.Errorf("found the files %q (error %v), want %d", found, err, count)
		}
	}
	a.allocs.CollectGarbage(time.Now())
	want(1)
	a.allocs.CollectUnclaimed(time.Now())
	want(0)
}
