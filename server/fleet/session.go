package fleet

import (
	"cmp"
	"context"
	"errors"
	"io"
	"iter"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/sleep"
)

// session is one node's stream. A single goroutine sends all outgoing messages.
type session struct {
	server *Server
	hello  *pb.Hello     // nil once the initial desired state is computed
	node   *cluster.Node // the latest record; guarded by admitMu
	nodeID string
	// key is the SHA-256 of the public key that the node must be enrolled with. If it is empty, enrollment is not
	// checked.
	key string
	// lastResort is true if the node has already tried every server and accepts even one that cannot reach the leader.
	lastResort bool
	started    time.Time
	admitMu    sync.Mutex      // serializes calls to the admit method
	ctx        context.Context // ends with the session
	cancel     context.CancelCauseFunc
	out        chan *pb.ServerMessage
	// acks queues the acknowledgments of committed reports. Its buffer has room for every report in flight.
	acks       chan ack
	beats      chan struct{}      // capacity 1: a heartbeat needs a response
	activity   chan struct{}      // capacity 1: the node sent a message
	ttlChanged chan struct{}      // capacity 1: the TTL must be sent
	change     chan *cluster.Node // capacity 1: the node's newest record, to be registered
	calls      chan struct{}      // limits concurrent calls to the node
	// callsAllowed is closed once calls may be sent to the node, normally when its first desired state is queued.
	callsAllowed chan struct{}
	revision     atomic.Uint64 // latest node revision registered through this session
	last         atomic.Int64  // time of the last message, in nanoseconds since the server started
	warnOnce     sync.Once     // of reports that are ignored

	mu          sync.Mutex // guards the counts of unacknowledged reports below
	reports     int
	reportBytes int
}

// ack acknowledges a committed report.
type ack struct {
	seq   uint64
	bytes int
}

func newSession(
	ctx context.Context, cancel context.CancelCauseFunc, s *Server, hello *pb.Hello, node *cluster.Node, key string,
) *session {
	c := &session{
		server: s, hello: hello, node: node, nodeID: node.ID, key: key, started: time.Now(),
		lastResort: hello.Any || s.supersedes(hello.Epoch),
		ctx:        ctx, cancel: cancel, out: make(chan *pb.ServerMessage, sendQueue),
		acks: make(chan ack, maxReports), change: make(chan *cluster.Node, 1), beats: make(chan struct{}, 1),
		activity: make(chan struct{}, 1), ttlChanged: make(chan struct{}, 1),
		calls: make(chan struct{}, MaxCalls), callsAllowed: make(chan struct{}),
	}
	c.touch()
	return c
}

func (c *session) touch() {
	c.last.Store(int64(time.Since(c.server.started)))
	notify(c.activity)
}

func (c *session) lastMessage() time.Time { return c.server.started.Add(time.Duration(c.last.Load())) }
func (c *session) announceTTL()           { notify(c.ttlChanged) }

// run serves the stream until it fails or the session is canceled.
func (c *session) run(stream pb.Fleet_AttachServer) error {
	// The sender and receiver can block forever on an unresponsive node, so do not wait for them. They exit when the
	// handler returns and gRPC closes the stream.
	go c.guard(func() error { return c.send(stream) })
	go c.guard(func() error { return c.receive(stream) })
	// Calls to the node normally wait until its first desired state is queued. While there is no leader, no desired
	// state is sent, because this server's copy may be stale. Allow calls after a timeout, so that they work even
	// without a leader.
	early := time.AfterFunc(c.server.cfg.ResponseTimeout/2, func() { c.allowCalls() })
	defer early.Stop()
	var wg sync.WaitGroup
	defer wg.Wait()
	c.guard(func() error {
		if err := c.admit(c.node); err != nil {
			return err
		}
		wg.Go(func() { c.guard(c.register) })
		return c.streamDesired(func() { early.Stop(); c.allowCalls() })
	})
	if err := context.Cause(c.ctx); !errors.Is(err, io.EOF) && !errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}

// register stores changes to the node's record.
func (c *session) register() error {
	for {
		select {
		case n := <-c.change:
			if err := c.admit(n); err != nil {
				return err
			}
		case <-c.ctx.Done():
			return c.ctx.Err()
		}
	}
}

// admit registers the node as ready with record n, or with its latest record if n is nil.
func (c *session) admit(n *cluster.Node) error {
	c.admitMu.Lock()
	defer c.admitMu.Unlock()
	if n == nil {
		n = c.node
	}
	record := *n // copy, because the state retains the record
	if err := c.server.admit(c.ctx, &record, c.key); err != nil {
		return err
	}
	c.node = n
	c.revision.Store(n.Revision)
	// Check that a concurrent restore has not rolled back the record. streamDesired makes the same check, but may have
	// run before c.revision was updated.
	if known, _ := c.registration(c.server.cfg.Store.State().Snapshot(), nil); !known {
		return errForgotten
	}
	return nil
}

// readmit handles a node that was marked down or disconnected. If the node sends a message within one TTL, the node is
// registered again. The node keeps its session, and no state is resent.
func (c *session) readmit() error {
	select {
	case <-c.activity: // discard activity from before the node's status changed
	default:
	}
	select {
	case <-c.activity:
		c.server.mu.Lock()
		c.server.kickPeers() // notify the leader
		c.server.mu.Unlock()
		return c.admit(nil)
	case <-time.After(c.server.TTL()):
		return errForgotten
	case <-c.ctx.Done():
		return c.ctx.Err()
	}
}

// allowCalls unblocks calls to the node.
func (c *session) allowCalls() {
	c.mu.Lock()
	defer c.mu.Unlock()
	select {
	case <-c.callsAllowed:
	default:
		close(c.callsAllowed)
	}
}

// push queues a message. It returns false if the session has ended.
func (c *session) push(m *pb.ServerMessage) bool {
	select {
	case c.out <- m:
		return true
	case <-c.ctx.Done():
		return false
	}
}

// send writes all outgoing messages, starting with the welcome.
func (c *session) send(stream pb.Fleet_AttachServer) error {
	c.announceTTL()
	var out chan *pb.ServerMessage
	for {
		m := &pb.ServerMessage{}
		select {
		case <-c.ttlChanged:
			m.Message = &pb.ServerMessage_Welcome{Welcome: &pb.Welcome{
				TtlMs: c.server.TTL().Milliseconds(), Server: c.server.cfg.Name, Answers: true, Alone: c.server.isCutOff(),
				Epoch: c.server.epoch(), Mlflow: c.server.mlflow.Load(),
			}}
			out = c.out
		case m = <-out:
		case <-c.beats:
			m.Message = &pb.ServerMessage_Heartbeat{Heartbeat: &pb.Heartbeat{Alone: c.server.isCutOff()}}
		case a := <-c.acks:
			c.mu.Lock()
			c.reports--
			c.reportBytes -= a.bytes
			c.mu.Unlock()
			m.Message = &pb.ServerMessage_Ack{Ack: &pb.Ack{Seq: a.seq}}
		case <-c.ctx.Done():
			return c.ctx.Err()
		}
		if err := stream.Send(m); err != nil {
			return err
		}
	}
}

// errSuperseded ends a session when the node opens a newer one. No other error uses this status code. If an agent's
// current session fails with this code, another agent must be using the same node ID.
var errSuperseded = status.Error(codes.AlreadyExists, "a newer session of this node took over")

// errForgotten ends a session if the node was purged or remains silent after being marked down. It also ends the
// session if a restore removed or rolled back the node's record.
var errForgotten = status.Error(codes.Aborted, "the servers no longer consider this node connected: register again")

// registration reports whether the state contains this session's latest node record, and whether the node is ready.
func (c *session) registration(snap *state.Snapshot, ws state.WatchSet) (known, ready bool) {
	if c.key != "" {
		e := snap.Enrollment(ws, cluster.EnrollmentKey{Role: cluster.RoleNode, Name: c.nodeID})
		if e == nil || e.KeyHash != c.key {
			return false, false
		}
	}
	n := snap.Node(ws, c.nodeID)
	known = n != nil && n.Revision >= c.revision.Load()
	return known, known && n.Status == cluster.NodeStatusReady
}

// streamDesired watches the node's desired state (the allocations that it should run) and sends the changes as deltas.
// The first delta is relative to the state that the node received in earlier sessions. After queuing that delta,
// streamDesired calls onFirst.
func (c *session) streamDesired(onFirst func()) error {
	var stateID <-chan struct{} // identifies the state; changes on restore
	var known *desired
	var sentPolicy *policyVersion
	for {
		snap := c.server.cfg.Store.State().Snapshot()
		ws := state.WatchSet{}
		ws.Add(snap.Abandoned())
		switch counted, ready := c.registration(snap, ws); {
		case !counted:
			return errForgotten
		case !ready:
			if err := c.readmit(); err != nil {
				return err
			}
			continue
		}
		started := time.Now()
		first, newState := stateID == nil, snap.Abandoned() != stateID
		full := newState // resend everything after a restore
		allocs := snap.AllocsByNode(ws, c.nodeID)
		if newState {
			stateID = snap.Abandoned()
			known = &desired{timeline: snap.Timeline(nil), jobs: map[jobVersion]*jobRef{}}
		}
		if first {
			full = !known.resume(snap, allocs, c.hello)
			c.hello = nil
		}
		d := known.diff(snap, allocs)
		d.Full = full
		if policy := c.server.policy.get(c.server.cfg.Store, snap, allocs); policy != nil {
			ws.Add(policy.replaced)
			if policy != sentPolicy {
				d.NetworkPolicy = policy.encoded
				sentPolicy = policy
			}
		}
		if newState || len(d.Allocs)+len(d.Gone)+len(d.NetworkPolicy) > 0 {
			for _, part := range split(d, desiredPart, known.ids()) {
				part.Epoch = snap.Epoch(nil)
				if !c.push(&pb.ServerMessage{Message: &pb.ServerMessage_Desired{Desired: part}}) {
					return c.ctx.Err()
				}
			}
		}
		if first {
			onFirst()
		}
		took := time.Since(started)
		if err := ws.WatchCtx(c.ctx); err != nil {
			return err
		}
		// Computing a delta is expensive for a node with many allocations, so pause to batch changes.
		if took > fastDiff {
			if !sleep.For(c.ctx, min(diffPauseFactor*took, maxDiffPause)) {
				return c.ctx.Err()
			}
		}
	}
}

// Pauses between desired state computations.
const (
	fastDiff        = 100 * time.Microsecond // faster computations need no pause
	diffPauseFactor = 50                     // pause as a multiple of the computation time
	maxDiffPause    = 100 * time.Millisecond
)

// desired tracks the state that has been sent to a node.
type desired struct {
	timeline string
	allocs   []*cluster.Allocation // sorted by ID
	jobs     map[jobVersion]*jobRef
}

type jobVersion struct {
	cluster.JobKey
	created, version uint64
}

// jobRef counts the node's allocations of one job version and records whether the version was sent.
type jobRef struct {
	allocs int
	sent   bool
	index  uint64 // the ModifyIndex that was sent, or 0 if it is unknown
}

// lacks reports whether the node needs the job version. The limits of a batch job can change within a version.
func (r *jobRef) lacks(job *cluster.Job) bool {
	return !r.sent || (job.Finite() && r.index != job.ModifyIndex)
}

func versionOf(a *cluster.Allocation) jobVersion {
	return jobVersion{a.JobKey(), a.JobCreateIndex, a.JobVersion}
}

// resume initializes k from the allocations listed in the node's hello message, so that k.diff returns only changes.
// It returns false if the node needs the full state instead.
func (k *desired) resume(snap *state.Snapshot, allocs []*cluster.Allocation, hello *pb.Hello) bool {
	if hello.Timeline == "" || hello.Timeline != k.timeline {
		return false
	}
	index := snap.Index(nil, state.TableAllocs)
	known := make(map[string]uint64, len(hello.Known))
	for _, a := range hello.Known {
		// The node has seen a newer index than this server has, so the servers have lost changes.
		if a.Index > index {
			return false
		}
		known[a.Id] = a.Index
	}
	for _, a := range allocs {
		if known[a.ID] == a.AllocModifyIndex {
			k.retainJob(a).sent = true
			k.allocs = append(k.allocs, a)
			delete(known, a.ID)
		}
	}
	// The remaining allocations have changed or no longer exist. Track placeholders for them, so that k.diff reports
	// them.
	for id := range known {
		a := &cluster.Allocation{ID: id}
		k.retainJob(a)
		k.allocs = append(k.allocs, a)
	}
	slices.SortFunc(k.allocs, func(a, b *cluster.Allocation) int { return cmp.Compare(a.ID, b.ID) })
	return true
}

// retainJob increments the reference count of the allocation's job version.
func (k *desired) retainJob(a *cluster.Allocation) *jobRef {
	v := versionOf(a)
	j := k.jobs[v]
	if j == nil {
		j = &jobRef{}
		k.jobs[v] = j
	}
	j.allocs++
	return j
}

// ids returns the IDs of all allocations.
func (k *desired) ids() iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, a := range k.allocs {
			if !yield(a.ID) {
				return
			}
		}
	}
}

// diff replaces the tracked allocations with allocs, which must be sorted by ID, and returns the delta to send.
// Unchanged records cost almost nothing.
func (k *desired) diff(snap *state.Snapshot, allocs []*cluster.Allocation) *pb.Desired {
	d := &pb.Desired{Index: snap.Index(nil, state.TableAllocs), Timeline: k.timeline}
	old := k.allocs
	k.allocs = allocs
	var left []*cluster.Allocation // removed or replaced records
	for _, a := range allocs {
		for len(old) > 0 && old[0].ID < a.ID {
			d.Gone = append(d.Gone, old[0].ID)
			left = append(left, old[0])
			old = old[1:]
		}
		var was *cluster.Allocation
		if len(old) > 0 && old[0].ID == a.ID {
			was = old[0]
			old = old[1:]
		}
		if was == a {
			continue
		}
		j := k.retainJob(a)
		if was != nil {
			left = append(left, was)
			if was.AllocModifyIndex == a.AllocModifyIndex {
				continue
			}
		}
		if job := snap.JobOf(a); job != nil && j.lacks(job) {
			d.Jobs = append(d.Jobs, cluster.Marshal(job))
			j.sent = true
			j.index = job.ModifyIndex
		}
		d.Allocs = append(d.Allocs, cluster.Marshal(forNode(snap, a)))
	}
	for _, a := range old {
		d.Gone = append(d.Gone, a.ID)
		left = append(left, a)
	}
	for _, a := range left {
		v := versionOf(a)
		if j := k.jobs[v]; j.allocs > 1 {
			j.allocs--
		} else {
			delete(k.jobs, v)
		}
	}
	return d
}

// forNode returns the copy of an allocation that its node receives.
func forNode(snap *state.Snapshot, a *cluster.Allocation) *cluster.Allocation {
	sent := a.ForNode()
	if _, gang := a.LookupPort("", cluster.GangPort); gang && !a.ClientTerminal() {
		sent.GangMembers = snap.GangMembers(a)
	}
	if n := snap.Namespace(nil, a.Namespace); n != nil {
		sent.MaxStopTime = n.MaxStopTime()
	}
	if a.ServerTerminal() {
		sent.Purged = snap.Purged(a)
		if n := snap.Node(nil, a.NodeID); n != nil && n.Drain && n.DrainStrategy != nil {
			sent.StopBy = n.DrainStrategy.StopBy()
		}
	}
	return sent
}

// split divides d into messages of roughly the given size in bytes. Only the last message sets the Full and Gone
// fields. If a full update has several parts, the last part also lists the allocation IDs of all parts in the All
// field.
func split(d *pb.Desired, limit int, all iter.Seq[string]) []*pb.Desired {
	var parts []*pb.Desired
	size := len(d.NetworkPolicy)
	p := &pb.Desired{Index: d.Index, Timeline: d.Timeline, NetworkPolicy: d.NetworkPolicy}
	next := func(b []byte) {
		if size += len(b); size > limit && size > len(b) {
			parts = append(parts, p)
			size = len(b)
			p = &pb.Desired{Index: d.Index, Timeline: d.Timeline}
		}
	}
	for _, j := range d.Jobs {
		next(j)
		p.Jobs = append(p.Jobs, j)
	}
	for _, a := range d.Allocs {
		next(a)
		p.Allocs = append(p.Allocs, a)
	}
	p.Full = d.Full
	p.Gone = d.Gone
	if p.Full && parts != nil {
		p.All = slices.Sorted(all)
	}
	return append(parts, p)
}

// receive handles messages from the node. It never waits for a status report to be committed, because that would
// delay heartbeats.
func (c *session) receive(stream pb.Fleet_AttachServer) error {
	var latest *cluster.Node
	for {
		msg, err := stream.Recv()
		if errors.Is(err, io.EOF) && latest != nil { // an agent that exits waits until its last record is stored
			return cmp.Or(c.admit(latest), err)
		}
		if err != nil {
			return err
		}
		c.touch()
		switch m := msg.Message.(type) {
		case *pb.NodeMessage_Heartbeat:
			notify(c.beats)
		case *pb.NodeMessage_Allocs:
			if err := c.report(m.Allocs); err != nil {
				return err
			}
		case *pb.NodeMessage_Node:
			n, err := decodeNode(m.Node.Node)
			if err != nil {
				return err
			}
			if n.ID != c.nodeID {
				return status.Errorf(codes.PermissionDenied, "a session of node %s may not act on behalf of node %s",
					c.nodeID, n.ID)
			}
			select { // discard an older record that is still queued
			case <-c.change:
			default:
			}
			c.change <- n
			latest = n
		case *pb.NodeMessage_Samples:
			snap := c.server.cfg.Store.State().Snapshot()
			node := snap.Node(nil, c.nodeID)
			own := slices.DeleteFunc(m.Samples.Samples, func(x *pb.Sample) bool {
				if x.Metric == cluster.MetricDeviceUtilization {
					return node == nil || node.Device(x.Of) == nil
				}
				a := snap.Alloc(nil, x.Of)
				return a == nil || a.NodeID != c.nodeID
			})
			if err := c.server.samples.add(own, c.nodeID, true, time.Now()); err != nil {
				return err
			}
		default:
			return status.Error(codes.InvalidArgument, "unknown message from the node")
		}
	}
}

// report queues a status report, which is acknowledged once it is committed. It drops the allocations that the
// state does not admit, because the node would resend them forever, and hold up its other reports.
func (c *session) report(u *pb.AllocUpdates) error {
	snap := c.server.cfg.Store.State().Snapshot()
	var own []*cluster.Allocation
	bytes := 0
	for _, b := range u.Allocs {
		a := new(cluster.Allocation)
		if err := cluster.UnmarshalReport(b, a); err != nil {
			return status.Errorf(codes.InvalidArgument, "allocation record: %v", err)
		}
		update, err := snap.AdmitReport(c.nodeID, a)
		if err != nil {
			c.warnOnce.Do(func() {
				c.server.log.Warn("ignoring a node's report", "node", c.nodeID, "alloc", errtext.Clip(a.ID), "error", err)
			})
			continue
		}
		own = append(own, update)
		bytes += len(b)
	}
	c.mu.Lock()
	c.reports++
	c.reportBytes += bytes
	over := c.reports > maxReports || c.reports > 1 && c.reportBytes > maxReportBytes
	c.mu.Unlock()
	if over {
		return status.Errorf(codes.ResourceExhausted,
			"too many unacknowledged reports: the limit is %d reports or %d bytes", maxReports, maxReportBytes)
	}
	done := func(err error) {
		if err != nil {
			c.cancel(toStatus(err)) // the node resends the report on its next stream
			return
		}
		c.acks <- ack{u.Seq, bytes} // must not block, or it would stall every node
	}
	if len(own) == 0 {
		done(nil)
		return nil
	}
	c.server.updates.add(report{ctx: c.ctx, allocs: own, done: done})
	return nil
}
