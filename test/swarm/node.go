package swarm

import (
	"context"
	"crypto/rand"
	"errors"
	"io"
	"iter"
	mathrand "math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/dial"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Timeouts and limits, matching those of real agents.
const (
	helloWait    = 4 * time.Second
	quickHello   = time.Second
	maxHelloWait = 15 * time.Second
	minBackoff   = 100 * time.Millisecond
	maxBackoff   = 5 * time.Second
	steady       = 5 * time.Second
	batchWindow  = 50 * time.Millisecond
	maxBatch     = 256 // allocations in one report
	maxUnacked   = 4   // unacknowledged reports per node

	// muteCheck is how often a silenced node checks whether it is still silenced.
	muteCheck = 50 * time.Millisecond
	// deviceCheck is how often a pending allocation checks whether its devices are free.
	deviceCheck = 50 * time.Millisecond
	// spareJobs is how many unused job versions a node keeps before it prunes them.
	spareJobs = 256
)

// node is one simulated agent.
type node struct {
	swarm  *Swarm
	index  int
	record *cluster.Node
	wake   chan struct{} // capacity 1: there may be something to report

	// n.cursor, n.epoch, n.ttl and n.slow are used only by the goroutine that runs n.connect.
	cursor *dial.Cursor // nil before the first attempt
	epoch  dial.Epoch
	ttl    time.Duration // latest TTL from a server; 0 before the first welcome
	// beat is the time at which the oldest unacknowledged heartbeat was sent, in nanoseconds since the swarm started.
	// It is 0 if all heartbeats are acknowledged.
	beat atomic.Int64
	slow time.Duration // slowest recent heartbeat response

	mu sync.Mutex
	// timeline identifies the history of the cluster state that the node's allocations came from; a restore starts a
	// new timeline. It is empty while the node may have received only some of its allocations.
	timeline string
	revision uint64 // revision of the latest allocation report
	mute     bool
	allocs   map[string]*alloc
	active   map[string]*alloc // allocations with a pending transition or report
	batch    map[jobVersion]bool
	holders  map[string]*alloc // device → the allocation that runs on it
	seq      uint64
	unacked  map[uint64]*sentReport
}

type jobVersion struct {
	cluster.JobKey
	version uint64
}

// alloc is the node's state for one allocation.
type alloc struct {
	*cluster.Allocation // as the servers sent it
	batch               bool
	status              string
	started, ended      time.Time
	due                 time.Time // time of the next status transition; zero if none
	stopping            bool      // a stop was requested
	gone                bool      // no longer known to the servers
	// Each status change increments rev. The other two fields hold the last value of rev that was sent on the current
	// stream, and the last value that was acknowledged.
	rev, sent, acked uint64
}

type sentReport struct {
	at   time.Time
	revs map[string]uint64
}

func newNode(s *Swarm, i int) *node {
	return &node{
		swarm: s, index: i, record: recordOf(&s.cfg, i), revision: s.first, wake: make(chan struct{}, 1),
		allocs: map[string]*alloc{}, active: map[string]*alloc{}, batch: map[jobVersion]bool{},
		holders: map[string]*alloc{}, unacked: map[uint64]*sentReport{},
	}
}

func (n *node) notify() {
	select {
	case n.wake <- struct{}{}:
	default:
	}
}

func (n *node) setMute(mute bool) {
	n.mu.Lock()
	n.mute = mute
	n.mu.Unlock()
	n.notify()
}

func (n *node) muted() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.mute
}

// connect maintains a session with one of the servers until ctx is done, like a real agent.
func (n *node) connect(ctx context.Context) {
	var wait time.Duration
	tries := 0
	for ctx.Err() == nil {
		served, err := n.session(ctx, wait, tries)
		if ctx.Err() != nil {
			return
		}
		if served > 0 {
			n.swarm.reconnected.Add(1)
		}
		if served >= steady {
			tries = 0
			if !errors.Is(err, errMoving) {
				n.cursor.Reset()
			}
		}
		wait = mathrand.N(minBackoff)
		if tries > 0 {
			limit := maxBackoff
			if n.ttl > 0 {
				limit = max(min(limit, n.ttl/2), minBackoff)
			}
			wait = sleep.Pause(minBackoff, limit, tries)
		}
		tries++
		n.swarm.recordError(err)
		n.swarm.cfg.Logger.Debug("no connection to a server", "node", n.record.ID, "error", err, "retry_in", wait)
		for n.muted() && ctx.Err() == nil {
			time.Sleep(muteCheck)
		}
	}
}

var (
	errSilent = errors.New("server is not responding")
	errMoving = errors.New("server is slow, fenced or cut off, and another one is reachable")
)

// session runs one stream, after a backoff of at most wait. It returns how long the node was attached.
func (n *node) session(ctx context.Context, wait time.Duration, tries int) (served time.Duration, err error) {
	if n.ttl == 0 { // do not hold a place in the queue below during the backoff
		if !sleep.For(ctx, wait) {
			return 0, ctx.Err()
		}
		wait = 0
	}
	opened := func() {}
	timeout := helloWait
	if n.ttl > 0 { // reconnect quickly, before the TTL expires
		timeout = quickHello
	} else {
		select {
		case n.swarm.opening <- struct{}{}:
			opened = sync.OnceFunc(func() { <-n.swarm.opening })
			defer opened()
		case <-ctx.Done():
			return 0, ctx.Err()
		}
	}
	ctx, cancel := context.WithCancelCause(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel(nil)
	if n.cursor == nil {
		pool, err := n.swarm.pool(ctx, n)
		if err != nil {
			return 0, err
		}
		n.cursor = pool.Cursor()
	}
	server, err := n.cursor.Next(ctx, wait)
	if err != nil {
		return 0, err
	}
	move := func() { cancel(errMoving) }
	lookIf := func(alone bool) {
		if alone {
			n.cursor.Look(ctx, 0, move)
		} else {
			n.cursor.Stay()
		}
	}
	n.cursor.Look(ctx, timeout, move)
	defer n.cursor.Stay()
	watch := time.AfterFunc(sleep.Doubled(timeout, maxHelloWait, tries), func() { cancel(errSilent) })
	defer watch.Stop()
	client := pb.NewFleetClient(server.Conn)
	stream, err := client.Attach(ctx)
	if err != nil {
		return 0, err
	}
	hello := &pb.Hello{
		Protocol: 1, Node: cluster.Marshal(n.record), Session: rand.Text(), Any: server.Again, Epoch: n.epoch.Highest(),
	}
	hello.Timeline, hello.Known = n.knownState()
	if err := stream.Send(&pb.NodeMessage{Message: &pb.NodeMessage_Hello{Hello: hello}}); err != nil &&
		!errors.Is(err, io.EOF) {
		return 0, err
	}
	n.newStream()
	var since time.Time
	defer func() {
		n.recordLatency()
		if !since.IsZero() {
			served = time.Since(since)
			n.swarm.attached.Add(-1)
		}
	}()
	var ttl time.Duration
	ttls := make(chan time.Duration, 1)
	for {
		m, err := stream.Recv()
		watch.Stop()
		if err != nil {
			return 0, errors.Join(context.Cause(ctx), err)
		}
		switch m := m.Message.(type) {
		case *pb.ServerMessage_Welcome:
			if m.Welcome.TtlMs <= 0 {
				return 0, errors.New("server sent no TTL")
			}
			if err := n.epoch.Admit(server.Address, m.Welcome.Epoch); err != nil {
				return 0, err
			}
			lookIf(m.Welcome.Alone)
			first := ttl == 0
			ttl = time.Duration(m.Welcome.TtlMs) * time.Millisecond
			n.ttl = ttl
			select {
			case <-ttls:
			default:
			}
			ttls <- ttl
			if first {
				wg.Go(func() { cancel(n.send(ctx, stream, ttls)) })
			}
		case *pb.ServerMessage_Desired:
			if err := n.epoch.Admit(server.Address, m.Desired.Epoch); err != nil {
				return 0, err
			}
			if err := n.applyDesired(m.Desired); err != nil {
				return 0, err
			}
			if since.IsZero() {
				since = time.Now()
				n.swarm.attached.Add(1)
				opened()
			}
		case *pb.ServerMessage_Heartbeat:
			n.recordLatency()
			lookIf(m.Heartbeat.Alone)
		case *pb.ServerMessage_Ack:
			n.ack(m.Ack.Seq)
		case *pb.ServerMessage_Call:
			wg.Go(func() { answerCall(ctx, client, m.Call) })
		}
		if ttl == 0 {
			return 0, errors.New("first message from the server is not a welcome")
		}
		if !n.muted() {
			watch.Reset(min(max(ttl/2, 3*n.slow), ttl))
		}
	}
}

// recordLatency records how long the outstanding heartbeat has waited. It is called when the response arrives or the
// session ends.
func (n *node) recordLatency() {
	if sent := n.beat.Swap(0); sent != 0 {
		n.slow = max(n.slow-n.slow/8, time.Since(n.swarm.started)-time.Duration(sent))
	}
}

// answerCall responds to a call with an error, since there is no real host. It accepts a model, which the servers send
// only with Config.CheckModels.
func answerCall(ctx context.Context, client pb.FleetClient, call *pb.Call) {
	stream, err := client.Answer(ctx)
	if err != nil {
		return
	}
	answer := &pb.AnswerChunk{CallId: call.Id}
	if call.GetCheckModel() != nil {
		answer.Data = cluster.Marshal(&cluster.ModelVersion{Platform: "onnxruntime_onnx"})
	} else {
		answer.Error = &pb.Error{
			Code: string(cluster.CodeUnsupported),
			Text: "this is a simulated node: it has no logs, files, tasks or statistics",
		}
	}
	if stream.Send(answer) != nil || stream.CloseSend() != nil {
		return
	}
	for err == nil {
		_, err = stream.Recv()
	}
}

// send writes all heartbeats and reports to the stream.
func (n *node) send(ctx context.Context, stream grpc.ClientStream, ttls <-chan time.Duration) error {
	var every time.Duration
	var beat time.Time
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case ttl := <-ttls:
			every = ttl / 4
			beat = time.Now().Add(mathrand.N(every))
		case <-timer.C:
		case <-n.wake:
			select { // batch changes that occur close together
			case <-time.After(batchWindow):
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
		now := time.Now()
		u, next := n.step(now)
		if n.muted() {
			timer.Reset(muteCheck)
			continue
		}
		m := &pb.NodeMessage{}
		switch {
		case u != nil:
			m.Message = &pb.NodeMessage_Allocs{Allocs: u}
			n.swarm.reports.Add(1)
			n.notify() // there may be more
		case !now.Before(beat):
			m.Message = &pb.NodeMessage_Heartbeat{Heartbeat: &pb.Heartbeat{}}
			n.beat.CompareAndSwap(0, int64(now.Sub(n.swarm.started)))
			beat = now.Add(every)
		}
		if m.Message != nil {
			if err := stream.SendMsg(m); err != nil {
				if errors.Is(err, io.EOF) { // Recv returns the real error
					<-ctx.Done()
					return context.Cause(ctx)
				}
				return err
			}
		}
		wait := beat.Sub(now)
		if !next.IsZero() {
			wait = min(wait, next.Sub(now))
		}
		timer.Reset(max(wait, 0))
	}
}

// newStream marks all unacknowledged reports for resending.
func (n *node) newStream() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.unacked)
	for _, a := range n.active {
		a.sent = a.acked
	}
	n.notify()
}

// set changes an allocation's status. The caller must hold mu.
func (n *node) set(a *alloc, status string, now time.Time) {
	count := func(status string, by int64) {
		switch status {
		case cluster.AllocClientPending:
			n.swarm.pending.Add(by)
		case cluster.AllocClientRunning:
			n.swarm.running.Add(by)
		}
	}
	count(a.status, -1)
	count(status, 1)
	a.status = status
	a.due = time.Time{}
	switch status {
	case cluster.AllocClientPending:
		n.swarm.taken.Add(1)
		if n.swarm.cfg.Taken != nil {
			n.swarm.cfg.Taken(a.Allocation)
		}
		a.due = now.Add(jitter(n.swarm.cfg.Start))
	case cluster.AllocClientRunning:
		a.started = now
		if a.batch {
			a.due = now.Add(jitter(n.swarm.cfg.Work))
		}
	case cluster.AllocClientComplete:
		a.ended = now
		n.swarm.completed.Add(1)
		for id := range a.devices() {
			if n.holders[id] == a {
				delete(n.holders, id)
			}
		}
	}
	n.markChanged(a)
}

// finished reports whether the allocation is complete.
func (a *alloc) finished() bool { return a.status == cluster.AllocClientComplete }

// devices returns the IDs of the devices assigned exclusively to the allocation.
func (a *alloc) devices() iter.Seq[string] {
	return func(yield func(string) bool) {
		if a.AllocatedResources == nil {
			return
		}
		for _, t := range a.AllocatedResources.Tasks {
			for _, d := range t.Devices {
				if d.Shared() {
					continue // other allocations may use it too
				}
				for _, id := range d.DeviceIDs {
					if !yield(id) {
						return
					}
				}
			}
		}
	}
}

// start runs an allocation. If another allocation still holds one of the devices, start normally records a conflict.
// The exception is a holder that the servers have removed or marked lost. The new allocation then waits for the device,
// as it would on a real agent. The caller must hold mu.
func (n *node) start(a *alloc, now time.Time) {
	for id := range a.devices() {
		if h := n.holders[id]; h != nil && (h.gone || h.ClientTerminal()) {
			a.due = now.Add(deviceCheck)
			return
		}
	}
	for id := range a.devices() {
		if h := n.holders[id]; h != nil {
			n.swarm.conflict(Conflict{At: now, Node: n.record.ID, Device: id, Holder: h.ID, Alloc: a.ID})
		}
		n.holders[id] = a
	}
	n.set(a, cluster.AllocClientRunning, now)
}

// stop stops an allocation, immediately or after Config.Stop. The caller must hold mu.
func (n *node) stop(a *alloc, now time.Time) {
	switch {
	case a.finished() || a.stopping:
	case a.status == cluster.AllocClientPending || n.swarm.cfg.Stop == 0:
		n.set(a, cluster.AllocClientComplete, now)
	default:
		a.stopping = true
		a.due = now.Add(jitter(n.swarm.cfg.Stop))
		n.active[a.ID] = a
		n.notify()
	}
}

// markChanged schedules a report for the allocation. The caller must hold mu.
func (n *node) markChanged(a *alloc) {
	a.rev++
	n.active[a.ID] = a
	n.notify()
}

// step applies the status transitions that are due. It returns the next report and the time of the next transition.
// The report is nil if nothing has changed or too many reports are unacknowledged.
func (n *node) step(now time.Time) (u *pb.AllocUpdates, next time.Time) {
	n.mu.Lock()
	defer n.mu.Unlock()
	canSend := len(n.unacked) < maxUnacked && !n.mute
	for id, a := range n.active {
		if !a.due.IsZero() && !now.Before(a.due) {
			if a.status == cluster.AllocClientPending {
				n.start(a, now)
			} else {
				n.set(a, cluster.AllocClientComplete, now)
			}
		}
		if a.gone && a.finished() { // the servers expect no report
			delete(n.allocs, id)
			delete(n.active, id)
			continue
		}
		if !a.due.IsZero() && (next.IsZero() || a.due.Before(next)) {
			next = a.due
		}
		if a.due.IsZero() && a.rev == a.acked {
			delete(n.active, id)
		}
		batchFull := u != nil && len(u.Allocs) >= maxBatch
		if canSend && a.sent < a.rev && !batchFull {
			if u == nil {
				n.seq++
				u = &pb.AllocUpdates{Seq: n.seq}
				n.unacked[n.seq] = &sentReport{at: now, revs: map[string]uint64{}}
			}
			a.sent = a.rev
			n.unacked[n.seq].revs[id] = a.rev
			u.Allocs = append(u.Allocs, cluster.Marshal(n.report(a)))
		}
	}
	return u, next
}

// ack records that the servers have stored a report.
func (n *node) ack(seq uint64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	r := n.unacked[seq]
	if r == nil {
		return
	}
	delete(n.unacked, seq)
	n.swarm.acked.Add(1)
	n.swarm.latency.Add(time.Since(r.at))
	for id, rev := range r.revs {
		if a := n.allocs[id]; a != nil {
			a.acked = max(a.acked, rev)
		}
	}
	n.notify()
}

// report returns the status that a real agent would report for the allocation. The caller must hold mu.
func (n *node) report(a *alloc) *cluster.Allocation {
	n.revision++
	out := &cluster.Allocation{
		Revision: n.revision,
		ID:       a.ID, Namespace: a.Namespace, JobID: a.JobID, NodeID: n.record.ID, Epoch: a.Epoch,
		ClientStatus: a.status, TaskStates: map[string]*cluster.TaskState{},
	}
	if a.DeploymentID != "" && a.status == cluster.AllocClientRunning {
		healthy := true
		out.DeploymentStatus = &cluster.AllocDeploymentStatus{Healthy: &healthy, Timestamp: cluster.TimeOf(a.started)}
	}
	if a.AllocatedResources == nil {
		return out
	}
	created := time.Unix(0, a.CreateTime)
	for name := range a.AllocatedResources.Tasks {
		t := &cluster.TaskState{
			State: cluster.TaskStatePending, StartedAt: cluster.TimeOf(a.started), FinishedAt: cluster.TimeOf(a.ended),
		}
		event := func(at time.Time, kind, text string) {
			t.Events = append(t.Events, &cluster.TaskEvent{
				Type: kind, Time: at.UnixNano(), DisplayMessage: text, Details: map[string]string{},
			})
		}
		event(created, "Received", "Task received by client")
		event(created, "Task Setup", "Building Task Directory")
		if !a.started.IsZero() {
			t.State = cluster.TaskStateRunning
			event(a.started, "Started", "Task started by client")
		}
		if !a.ended.IsZero() {
			t.State = cluster.TaskStateDead
			event(a.ended, "Terminated", "Exit Code: 0")
		}
		out.TaskStates[name] = t
	}
	return out
}

// knownState returns the timeline and allocations to list in the first message of a session, so that the server does
// not resend them.
func (n *node) knownState() (timeline string, known []*pb.KnownAlloc) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.timeline == "" {
		return "", nil
	}
	for id, a := range n.allocs {
		if !a.gone {
			known = append(known, &pb.KnownAlloc{Id: id, Index: a.AllocModifyIndex})
		}
	}
	return n.timeline, known
}

// applyDesired applies a desired state update from the server.
func (n *node) applyDesired(d *pb.Desired) error {
	now := time.Now()
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, b := range d.Jobs {
		j := new(cluster.Job)
		if err := cluster.Unmarshal(b, j); err != nil {
			return err
		}
		n.batch[jobVersion{j.Key(), j.Version}] = j.Finite()
	}
	named := map[string]bool{}
	for _, id := range d.All {
		named[id] = true
	}
	for _, b := range d.Allocs {
		update := new(cluster.Allocation)
		if err := cluster.Unmarshal(b, update); err != nil {
			return err
		}
		named[update.ID] = true
		n.applyAlloc(update, now)
	}
	for _, id := range d.Gone {
		n.forget(id, now)
	}
	if d.Full {
		for id := range n.allocs {
			if !named[id] {
				n.forget(id, now)
			}
		}
		n.timeline = d.Timeline
	} else if d.Timeline != n.timeline { // an early part of a full update
		n.timeline = ""
	}
	// Prune jobs only after the last part of an update. Until then, a job may look unused because its allocations have
	// not arrived yet.
	if (d.Full || d.Gone != nil) && len(n.batch) > 2*len(n.allocs)+spareJobs {
		n.dropJobs()
	}
	return nil
}

// dropJobs deletes job versions that no allocation uses. The caller must hold mu.
func (n *node) dropJobs() {
	used := map[jobVersion]bool{}
	for _, a := range n.allocs {
		v := jobVersion{a.JobKey(), a.JobVersion}
		used[v] = n.batch[v]
	}
	n.batch = used
}

// applyAlloc applies the desired state of one allocation. The caller must hold mu.
func (n *node) applyAlloc(update *cluster.Allocation, now time.Time) {
	a := n.allocs[update.ID]
	switch {
	case a == nil && update.ClientTerminal():
		return // already finished
	case a == nil:
		a = &alloc{Allocation: update, batch: n.batch[jobVersion{update.JobKey(), update.JobVersion}]}
		n.allocs[update.ID] = a
		n.set(a, cluster.AllocClientPending, now)
	case update.Epoch < a.Epoch:
		return
	default:
		if a.Allocation = update; update.ClientStatus != a.status {
			n.markChanged(a) // the servers have a stale status or marked the allocation lost
		}
	}
	if a.gone = false; update.Terminal() {
		n.stop(a, now)
	}
}

// forget stops an allocation that the servers have removed. The caller must hold mu.
func (n *node) forget(id string, now time.Time) {
	a := n.allocs[id]
	if a == nil {
		return
	}
	a.gone = true
	n.stop(a, now)
	n.active[id] = a
}
