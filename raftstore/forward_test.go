package raftstore

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/raftstore/pb"
	"github.com/rxvision/rxvision/raftstore/transport"
)

// fakeLeader blocks calls until they are released.
type fakeLeader struct {
	pb.PeersClient
	calls   chan []string // receives the entries of each call
	release chan struct{}
}

func (f *fakeLeader) Apply(ctx context.Context, in *pb.Entries, _ ...grpc.CallOption) (*pb.Applied, error) {
	var entries []string
	reply := &pb.Applied{}
	for i, e := range in.Entries {
		entries = append(entries, string(e))
		out := outcome{Result: state.Result{Index: uint64(len(e)), EvalID: string(e)}}
		if i == 1 {
			out = outcome{err: cluster.Errorf(cluster.CodeUnsupported, "not this one")}
		}
		reply.Outcomes = append(reply.Outcomes, encodeOutcome(out))
	}
	f.calls <- entries
	select {
	case <-f.release:
		return reply, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// TestForwarderBatches checks that entries are forwarded in batches and that each gets its own outcome.
func TestForwarderBatches(t *testing.T) {
	var running sync.WaitGroup
	f := &forwarder{spawn: running.Go}
	leader := &fakeLeader{calls: make(chan []string, 10), release: make(chan struct{})}
	type answer struct {
		state.Result
		err error
	}
	answers := map[string]chan answer{}
	forward := func(ctx context.Context, entry string) {
		own := make(chan answer, 1)
		answers[entry] = own
		running.Go(func() {
			res, err := f.forward(ctx, "leader", leader, []byte(entry))
			own <- answer{res, err}
		})
	}
	waiting := func(n int) {
		rxtest.Await(t, fmt.Sprintf("%d entries wait", n), func() bool {
			f.mu.Lock()
			defer f.mu.Unlock()
			return len(f.waiting) == n
		})
	}
	for i := range maxForwardCalls {
		forward(t.Context(), fmt.Sprintf("first-%d", i))
		if got := <-leader.calls; len(got) != 1 {
			t.Fatalf("got batch %q, want one entry", got)
		}
	}
	gone, cancel := context.WithCancel(t.Context())
	forward(gone, "given-up")
	waiting(1)
	cancel()
	if a := <-answers["given-up"]; !transport.IsUnreachable(a.err) {
		t.Fatalf("canceled entry: %+v", a)
	}
	for i, entry := range []string{"a", "b", "c"} {
		forward(t.Context(), entry)
		waiting(i + 2)
	}
	leader.release <- struct{}{}
	if got := <-leader.calls; !slices.Equal(got, []string{"a", "b", "c"}) {
		t.Fatalf("got batch %q, want a, b, c", got)
	}
	for range maxForwardCalls {
		leader.release <- struct{}{}
	}
	for entry, want := range map[string]string{"first-0": "", "a": "", "b": "not this one", "c": ""} {
		a := <-answers[entry]
		switch {
		case want == "" && (a.err != nil || a.EvalID != entry):
			t.Errorf("%s: %+v", entry, a)
		case want != "" && (cluster.CodeOf(a.err) != cluster.CodeUnsupported || a.err.Error() != want):
			t.Errorf("%s: %v", entry, a.err)
		}
	}
	// A call is canceled once all its callers have given up.
	gone, cancel = context.WithCancel(t.Context())
	forward(gone, "alone")
	<-leader.calls
	cancel()
	<-answers["alone"]
	running.Wait()
	if f.calls != 0 {
		t.Errorf("got %d calls in flight, want 0", f.calls)
	}
}

// Requests at a follower do not wait for raft's CommitTimeout.
func TestFollowerLearnsCommitImmediately(t *testing.T) {
	t.Parallel()
	g := newGroup(t)
	g.grow(3)

	// Raft retries a failed send only with the next entry or after CommitTimeout. Stop all servers before starting any,
	// so that none keeps a dead connection to another.
	for _, s := range g.all {
		mustClose(t, s)
	}
	for _, s := range slices.Clone(g.all) {
		g.restart(s, func(c *Config) { c.commit = 10 * time.Minute })
	}
	leader := g.leader()
	var followers []*Store
	for _, s := range g.all {
		if s != leader {
			followers = append(followers, s)
		}
	}

	index := mustApply(t, leader, register("first")).Index
	for _, s := range followers {
		rxtest.Await(t, "the follower has caught up, so raft uses a pipeline", func() bool {
			mustApply(t, leader, register("retry")) // the follower may have started after the leader's last send
			return s.raft.LastIndex() >= index
		})
	}

	mustApply(t, followers[0], register("heard"))
	if !hasJob(followers[0], "heard") {
		t.Error("a follower does not see its own write")
	}
	if err := followers[1].ReadIndex(t.Context(), false); err != nil || !hasJob(followers[1], "heard") {
		t.Errorf("a follower does not see a write made through another server: %v", err)
	}
}

// TestManyWriters writes through all servers concurrently. Each server must see its own writes.
func TestManyWriters(t *testing.T) {
	t.Parallel()
	g := newGroup(t)
	g.grow(3)
	const writers, each = 30, 10
	var group sync.WaitGroup
	for w := range writers {
		s := g.all[w%len(g.all)]
		group.Go(func() {
			for i := range each {
				id := fmt.Sprintf("job-%d-%d", w, i)
				res, err := s.Apply(t.Context(), register(id))
				if err != nil {
					t.Errorf("%s: %v", id, err)
					return
				}
				j := s.State().Snapshot().Job(nil, cluster.JobKey{Namespace: cluster.DefaultNamespace, ID: id})
				if j == nil || j.CreateIndex != res.Index {
					t.Errorf("%s: written at %d, seen as %+v", id, res.Index, j)
				}
			}
		})
	}
	group.Wait()
	g.waitConverged()
	if n := len(g.all[0].State().Snapshot().Jobs(nil, "*", "")); n != writers*each {
		t.Errorf("got %d jobs, want %d", n, writers*each)
	}
}
