package sim

import (
	"maps"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Timers and limits of node sessions.
const (
	nodeTTL       = 5 * time.Second
	nodeLostAfter = 2 * nodeTTL // short, so that many faults outlast it
	sessionPoll   = 40 * time.Millisecond
	livenessEvery = 500 * time.Millisecond // interval for forwarding node liveness to the leader
	reportAge     = 20 * time.Millisecond  // window for batching node reports into one entry
	serverTries   = 4
)

// stream is an ordered connection between a node and a server. When it breaks, messages in flight are lost, and each
// end notices independently after a delay.
type stream struct {
	n           *node
	s           *server
	incarnation int // the server's incarnation at connect time
	broken      bool
	up, down    int64         // arrival time of the last message in each direction
	busy        bool          // a registration is in flight
	record      *cluster.Node // the next record to register
}

func (st *stream) server(do func()) {
	st.deliver(st.n.addr, st.s.addr, &st.up, st.s.guard(do))
}

func (st *stream) node(do func()) {
	st.deliver(st.s.addr, st.n.addr, &st.down, func() {
		if st.n.agentUp && st.n.stream == st { // ignore messages from old streams
			do()
		}
	})
}

func (st *stream) deliver(from, to address, last *int64, do func()) {
	w := st.n.w
	down := st.broken || !w.net.open(from, to)
	if down || w.chance(1) && !w.quiesced {
		if !st.broken {
			w.coverage.Messages.Streams++
		}
		st.broken = true
		return
	}
	at := max(w.now+int64(w.net.latency()), *last+1)
	*last = at
	w.after(time.Duration(at-w.now), func() {
		if !st.broken {
			do()
		}
	})
}

// reset breaks the stream after a server crash. The node notices shortly afterward.
func (st *stream) reset() {
	st.broken = true
	n := st.n
	n.w.after(n.w.upTo(300*time.Millisecond), func() {
		if n.stream == st {
			n.reconnect("connection reset")
		}
	})
}

// desired is a desired-state update for a node. It is either complete or relative to the previous update on the
// stream.
type desired struct {
	full   bool
	index  uint64
	allocs []*cluster.Allocation
	jobs   []*cluster.Job // parallel to allocs; nil if the job version is missing
	gone   []string
}

// session is a server's side of a stream.
type session struct {
	s        *server
	nodeID   string
	stream   *stream
	over     bool
	revision uint64          // latest node revision registered through this session
	minIndex uint64          // send nothing until this index is applied, to avoid stale updates
	stateID  <-chan struct{} // identifies the state, to detect its replacement
	ws       state.WatchSet  // fires when there may be an update to send
	sent     map[string]uint64
}

// report is a batch of allocation updates from a node.
type report struct {
	sess   *session
	seq    uint64
	allocs []*cluster.Allocation
}

// attached returns the sessions, sorted by node ID.
func (s *server) attached() []*session {
	out := make([]*session, 0, len(s.sessions))
	for _, id := range slices.Sorted(maps.Keys(s.sessions)) {
		out = append(out, s.sessions[id])
	}
	return out
}

// hello registers a node and starts its session.
func (s *server) hello(st *stream, record *cluster.Node) {
	record, err := cluster.DecodeNode(cluster.Marshal(st.n.garbleRecord(record)))
	if err != nil {
		return // the node will time out and reconnect
	}
	s.nodeContact[record.ID] = s.w.now
	self := func() *server { return s }
	s.w.propose(s.addr, &state.RegisterNode{Node: record}, serverTries, self,
		s.unlessCrashed(func(res state.Result, err error) {
			if err != nil || res.Err != nil || st.broken {
				return // the node will time out and reconnect
			}
			if old := s.sessions[record.ID]; old != nil {
				old.over = true
			}
			sess := &session{s: s, nodeID: record.ID, stream: st, revision: record.Revision, minIndex: res.Index}
			s.sessions[record.ID] = sess
			st.node(func() { st.n.welcome(st) })
		}))
}

// register commits an updated node record. Each stream has at most one registration in flight.
func (s *server) register(st *stream, record *cluster.Node) {
	if st.busy {
		st.record = record
		return
	}
	st.busy = true
	st.record = nil
	self := func() *server { return s }
	s.w.propose(s.addr, &state.RegisterNode{Node: record}, serverTries, self,
		s.unlessCrashed(func(res state.Result, err error) {
			st.busy = false
			switch sess := s.sessions[record.ID]; {
			case sess == nil || sess.stream != st:
			case err != nil:
				sess.end()
			default:
				sess.revision = record.Revision
				sess.minIndex = max(sess.minIndex, res.Index)
				if st.record != nil {
					s.register(st, st.record)
				}
			}
		}))
}

// unlessCrashed wraps a callback so that it is dropped if the server has crashed.
func (s *server) unlessCrashed(do func(state.Result, error)) func(state.Result, error) {
	incarnation := s.incarnation
	return func(res state.Result, err error) {
		if s.up && s.incarnation == incarnation {
			do(res, err)
		}
	}
}

// heartbeat acknowledges a node's heartbeat. It closes the session instead if the state does not list the node as
// ready.
func (s *server) heartbeat(st *stream, nodeID string) {
	sess := s.sessions[nodeID]
	if sess == nil || sess.stream != st {
		return
	}
	s.nodeContact[nodeID] = s.w.now
	if s.applied >= sess.minIndex && !sess.registered(s.state.Snapshot(), nil) {
		sess.end()
		return
	}
	st.node(func() { st.n.lastContact = st.n.w.now })
}

// end closes the session, which makes the node register again.
func (sess *session) end() {
	sess.over = true
	if sess.s.sessions[sess.nodeID] == sess {
		delete(sess.s.sessions, sess.nodeID)
	}
	st := sess.stream
	st.node(func() { st.n.reconnect("session closed by the server") })
}

func (sess *session) registered(snap *state.Snapshot, ws state.WatchSet) bool {
	n := snap.Node(ws, sess.nodeID)
	return n != nil && n.Status == cluster.NodeStatusReady && n.Revision >= sess.revision
}

func (s *server) pollSessions() {
	for _, sess := range s.attached() {
		sess.poll()
	}
}

// poll sends the node any changes to its desired state.
func (sess *session) poll() {
	s := sess.s
	if sess.over || s.applied < sess.minIndex || !sess.fired() {
		return
	}
	snap := s.state.Snapshot()
	sess.ws = state.WatchSet{}
	sess.ws.Add(snap.Abandoned())
	if !sess.registered(snap, sess.ws) {
		sess.end()
		return
	}
	d := &desired{full: sess.stateID != snap.Abandoned(), index: s.applied}
	if d.full {
		sess.stateID = snap.Abandoned()
		sess.sent = map[string]uint64{}
	}
	now := map[string]bool{}
	for _, a := range snap.AllocsByNode(sess.ws, sess.nodeID) {
		now[a.ID] = true
		if sess.sent[a.ID] != a.AllocModifyIndex {
			sess.sent[a.ID] = a.AllocModifyIndex
			d.allocs = append(d.allocs, a)
			d.jobs = append(d.jobs, snap.JobOf(a))
		}
	}
	for _, id := range slices.Sorted(maps.Keys(sess.sent)) {
		if !now[id] {
			d.gone = append(d.gone, id)
			delete(sess.sent, id)
		}
	}
	if d.full || len(d.allocs)+len(d.gone) > 0 {
		sess.stream.node(func() { sess.stream.n.reconcile(d) })
	}
}

func (sess *session) fired() bool {
	if sess.ws == nil {
		return true
	}
	for ch := range sess.ws {
		select {
		case <-ch:
			return true
		default:
		}
	}
	return false
}

// report queues a node's allocation updates to be committed with those of other nodes.
func (s *server) report(st *stream, nodeID string, seq uint64, allocs []*cluster.Allocation) {
	sess := s.sessions[nodeID]
	if sess == nil || sess.stream != st {
		return
	}
	s.nodeContact[nodeID] = s.w.now
	snap := s.state.Snapshot()
	r := report{sess: sess, seq: seq}
	for _, a := range allocs {
		decoded := new(cluster.Allocation)
		if snap.NodeOf(a.ID) == "" || cluster.UnmarshalReport(cluster.Marshal(a), decoded) != nil {
			continue
		}
		if update, err := snap.AdmitReport(nodeID, decoded); err == nil {
			r.allocs = append(r.allocs, update)
		}
	}
	if s.reports = append(s.reports, r); !s.reporting {
		s.reporting = true
		s.after(reportAge, s.commitReports)
	}
}

// commitReports commits the queued reports, with at most one entry in flight.
func (s *server) commitReports() {
	reports := s.reports
	s.reports = nil
	s.reporting = false
	cmd := &state.UpdateAllocs{}
	for _, r := range reports {
		cmd.Allocs = append(cmd.Allocs, r.allocs...)
	}
	done := func(_ state.Result, err error) {
		if s.reporting = len(s.reports) > 0; s.reporting {
			s.after(0, s.commitReports)
		}
		for _, r := range reports {
			st := r.sess.stream
			seq := r.seq
			if err != nil {
				r.sess.end()
			} else {
				st.node(func() { st.n.acknowledged(seq) })
			}
		}
	}
	if len(cmd.Allocs) == 0 {
		done(state.Result{}, nil)
		return
	}
	s.reporting = true
	s.w.propose(s.addr, cmd, serverTries, func() *server { return s }, s.unlessCrashed(done))
}

// forwardLiveness sends the leader the time of this server's last contact with each node.
func (s *server) forwardLiveness() {
	if s.role == leader {
		if s.leaderLoop != nil {
			s.leaderLoop.mergeLiveness(maps.Clone(s.nodeContact))
		}
		return
	}
	if s.leader < 0 {
		return
	}
	to := s.w.servers[s.leader]
	heard := maps.Clone(s.nodeContact)
	s.w.net.send(s.addr, to.addr, to.guard(func() {
		if to.leaderLoop != nil {
			to.leaderLoop.mergeLiveness(heard)
		}
	}))
}

// mergeLiveness records the contact times reported by a server.
func (r *leaderLoop) mergeLiveness(heard map[string]int64) {
	for id, at := range heard { // iteration order does not matter
		r.heard[id] = max(r.heard[id], at)
	}
}
