package sim

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Timers of the simulated log.
const (
	heartbeatEvery  = 50 * time.Millisecond
	electionTimeout = 300 * time.Millisecond // randomized up to twice this value
	leaseTimeout    = 400 * time.Millisecond // a leader steps down after this long without a majority
	resendAfter     = 150 * time.Millisecond // for unacknowledged entries
	appendEntries   = 64                     // per message
	applyEntries    = 32                     // per event
	trailingEntries = 40                     // kept in the log after a snapshot
)

// entry is a log entry. An entry without a request either starts a term or restores an archive.
type entry struct {
	index, term uint64
	req         *request
	restore     *image
}

// image represents a snapshot file or an archive.
type image struct {
	index, term uint64
	state       *state.Snapshot    // immutable; encoded as records when loaded
	hash        *[sha256.Size]byte // hash of state, computed lazily
}

type role int

const (
	follower role = iota
	leader
)

// server is a simulated server with a disk, a log and a state machine.
type server struct {
	w           *world
	id          int
	addr        address
	incarnation int // counts starts, so that events from earlier runs are dropped

	// On the disk.
	term   uint64
	log    []*entry // entries not yet compacted
	synced uint64   // last index that survives a crash
	image  *image   // latest snapshot, or nil
	full   bool

	// In memory.
	up, paused  bool
	role        role
	leader      int // -1: unknown
	heard       int64
	state       *state.State
	sums        recordSums // cached by the last call to shortHash
	applied     uint64
	appliedIn   uint64 // term of the last applied entry
	commit      uint64
	applying    bool
	peers       []peer
	waiting     map[uint64]waiter
	flushing    bool
	leaderLoop  *leaderLoop
	sessions    map[string]*session // by node ID
	nodeContact map[string]int64    // last contact with this server, by node ID
	reports     []report
	reporting   bool // a commit of reports is scheduled or in flight

	skew      time.Duration // clock offset
	lag       time.Duration // maximum delay before applying committed entries
	slow      time.Duration // maximum extra disk latency
	sinceSnap int
}

// peer is the leader's replication state for a follower.
type peer struct {
	match, next uint64 // last index known to match; next index to send
	sentAt      int64  // 0 if nothing is in flight
	heard       int64
}

// waiter is a caller waiting for the result of an entry.
type waiter struct {
	term  uint64
	reply func(state.Result, error)
}

func newServer(w *world, id int) *server {
	return &server{w: w, id: id, addr: address(id), leader: -1}
}

func (s *server) String() string { return fmt.Sprintf("s%d", s.id) }

// clock returns the server's local time, including skew.
func (s *server) clock() cluster.Time { return cluster.Time(s.w.now + int64(s.skew)) }

// guard wraps a callback so that it is dropped if the server has crashed, and deferred while the server is paused.
func (s *server) guard(do func()) func() {
	incarnation := s.incarnation
	var run func()
	run = func() {
		switch {
		case !s.up || s.incarnation != incarnation:
		case s.paused:
			s.w.after(heartbeatEvery, run)
		default:
			do()
		}
	}
	return run
}

func (s *server) after(d time.Duration, do func()) { s.w.after(d, s.guard(do)) }

// every runs the callback periodically until the server crashes.
func (s *server) every(d time.Duration, do func()) {
	s.after(d, func() { do(); s.every(d, do) })
}

// boot starts the server from its disk.
func (s *server) boot() {
	s.incarnation++
	s.up = true
	s.paused = false
	s.role = follower
	s.leader = -1
	s.heard = s.w.now
	s.state = state.NewState()
	s.sums = nil
	s.applied = 0
	s.appliedIn = 0
	s.commit = 0
	s.applying = false
	s.flushing = false
	s.waiting = map[uint64]waiter{}
	s.sessions = map[string]*session{}
	s.nodeContact = map[string]int64{}
	s.sinceSnap = 0
	s.peers = make([]peer, len(s.w.servers))
	if s.image != nil {
		s.load(s.image, nil)
		s.w.oracle.loaded(s)
	}
	s.w.note("%s starts: applied index %d, last index %d, term %d", s, s.applied, s.last(), s.term)
	s.every(s.w.between(40*time.Millisecond, 60*time.Millisecond), s.watchLeader)
	s.every(sessionPoll, s.pollSessions)
	s.every(livenessEvery, s.forwardLiveness)
	s.reports = nil
	s.reporting = false
}

// crash discards the server's memory and a random part of its unsynced log.
func (s *server) crash() {
	kept := s.synced
	if tail := s.last() - s.synced; tail > 0 {
		kept += uint64(s.w.rnd.Int64N(int64(tail) + 1))
		s.w.coverage.fault("unsynced tail lost")
	}
	s.w.note("%s crashes: applied index %d, log kept up to index %d of %d", s, s.applied, kept, s.last())
	s.up = false
	s.stepDown("crash")
	if s.image != nil && s.image.index > kept {
		// A leader can apply and snapshot entries that only its followers have synced. The snapshot replaces the log.
		s.log = nil
		s.synced = s.image.index
	} else {
		s.log = s.log[:kept-s.base()]
		s.synced = min(s.synced, kept)
	}
	s.state.Abandon()
	for _, sess := range s.attached() {
		sess.stream.reset()
	}
}

// load replaces the state with an image, encoding and decoding the records as if they came from a file. If a live
// state is given, its server membership is kept, because restoring an archive must not change membership.
func (s *server) load(i *image, live *state.Snapshot) {
	r := state.NewRestore()
	var b []byte
	err := i.state.Records(func(t *state.Table, _ string, record any) error {
		b = cluster.AppendStored(b[:0], record)
		if live != nil && state.IsMembershipRecord(t, b) {
			return nil
		}
		return r.Add(t, b)
	})
	if live != nil {
		err = errors.Join(err, live.Membership(r.Add))
	}
	var st *state.State
	if err == nil {
		st, err = r.Done()
	}
	if err != nil {
		s.w.failf("%s failed to restore the state at %d: %w", s, i.index, err)
		return
	}
	s.state.Abandon()
	s.state = st
	s.sums = nil
	s.applied = i.index
	s.appliedIn = i.term
	s.commit = max(s.commit, i.index)
}

// base returns the index just before the first log entry.
func (s *server) base() uint64 {
	if len(s.log) > 0 {
		return s.log[0].index - 1
	}
	if s.image != nil {
		return s.image.index
	}
	return 0
}

func (s *server) last() uint64 { return s.base() + uint64(len(s.log)) }

// at returns the entry at index, or nil if it is not in the log.
func (s *server) at(index uint64) *entry {
	if base := s.base(); index > base && index <= base+uint64(len(s.log)) {
		return s.log[index-base-1]
	}
	return nil
}

// termAt returns the term of the entry at index, if known.
func (s *server) termAt(index uint64) (uint64, bool) {
	switch e := s.at(index); {
	case e != nil:
		return e.term, true
	case index == 0:
		return 0, true
	case s.image != nil && s.image.index == index:
		return s.image.term, true
	}
	return 0, false
}

// write appends entries to the log and runs the callback once they are synced to disk.
func (s *server) write(entries []*entry, done func()) {
	s.log = append(s.log, entries...)
	end := entries[len(entries)-1]
	s.after(20*time.Microsecond+s.w.upTo(s.w.profile.fsync)+s.w.upTo(s.slow), func() {
		if s.at(end.index) == end || end.index <= s.base() { // not truncated in the meantime
			s.synced = max(s.synced, end.index)
			done()
		}
	})
}

// watchLeader runs periodically on every server. A follower starts an election if the leader has timed out. The leader
// sends heartbeats, or steps down if it has lost contact with the majority.
func (s *server) watchLeader() {
	w := s.w
	if s.role == leader {
		heard := 1
		for i := range s.peers {
			if i != s.id && w.now-s.peers[i].heard < int64(leaseTimeout) {
				heard++
			}
		}
		if heard < w.majority() {
			s.stepDown("lost its majority")
			return
		}
		s.flush(true)
		return
	}
	if w.now-s.heard > int64(w.between(electionTimeout, 2*electionTimeout)) {
		s.elect()
	}
}

func (w *world) majority() int { return len(w.servers)/2 + 1 }

// elect runs an election as one atomic event. Each voter persists the new term and then rejects older leaders.
func (s *server) elect() {
	w := s.w
	s.leader = -1
	if s.full {
		return
	}
	term := s.term
	votes := []*server{s}
	for _, p := range w.servers {
		available := p.up && !p.paused && !p.full
		reachable := available && w.net.connected(s.addr, p.addr)
		if p == s || !reachable || w.chance(50) {
			continue
		}
		if p.role == leader || w.now-p.heard < int64(electionTimeout) || p.newer(s) {
			continue // p has a leader or a newer log
		}
		votes = append(votes, p)
		term = max(term, p.term)
	}
	if len(votes) < w.majority() {
		return
	}
	for _, p := range votes {
		p.term = term + 1
		p.heard = w.now
		p.leader = s.id
	}
	s.lead()
}

// newer reports whether this server's log is more up to date than the other's.
func (s *server) newer(than *server) bool {
	a, _ := s.termAt(s.last())
	b, _ := than.termAt(than.last())
	return a > b || a == b && s.last() > than.last()
}

// lead makes s the leader. Its first entry commits the entries of earlier terms.
func (s *server) lead() {
	w := s.w
	w.note("%s becomes leader: term %d, last index %d, commit index %d", s, s.term, s.last(), s.commit)
	w.coverage.Elections++
	s.role = leader
	s.leader = s.id
	for i := range s.peers {
		s.peers[i] = peer{heard: w.now, next: s.last() + 1}
	}
	s.append(&entry{})
}

// stepDown resigns leadership. Waiting callers get errLeadershipLost and do not learn whether their entries commit.
func (s *server) stepDown(why string) {
	if s.leaderLoop != nil {
		s.leaderLoop.end()
		s.leaderLoop = nil
	}
	if s.role != leader {
		return
	}
	s.w.note("%s steps down: %s", s, why)
	s.role = follower
	s.leader = -1
	s.heard = s.w.now
	indexes := make([]uint64, 0, len(s.waiting))
	for i := range s.waiting {
		indexes = append(indexes, i)
	}
	slices.Sort(indexes)
	for _, i := range indexes {
		reply := s.waiting[i].reply
		delete(s.waiting, i)
		reply(state.Result{}, errLeadershipLost)
	}
}

// append adds an entry to the leader's log and schedules its replication.
func (s *server) append(e *entry) {
	e.index = s.last() + 1
	e.term = s.term
	s.write([]*entry{e}, func() {
		if s.role == leader {
			s.advance()
		}
	})
	if !s.flushing {
		s.flushing = true
		s.after(s.w.upTo(time.Millisecond), func() {
			s.flushing = false
			if s.role == leader {
				s.flush(false)
			}
		})
	}
}

// flush sends missing entries to followers. If beat is set, up-to-date followers get a heartbeat.
func (s *server) flush(beat bool) {
	w := s.w
	for i, p := range w.servers {
		if p == s {
			continue
		}
		to := &s.peers[i]
		if to.sentAt != 0 && w.now-to.sentAt > int64(resendAfter) {
			to.sentAt = 0
		}
		if !beat && (to.sentAt != 0 || to.next > s.last()) {
			continue
		}
		s.sendEntries(p, to)
	}
}

func (s *server) sendEntries(p *server, to *peer) {
	w := s.w
	term := s.term
	commit := s.commit
	prev := to.next - 1
	prevTerm, known := s.termAt(prev)
	if !known || prev < s.base() {
		img := s.image // not nil, because the log was compacted
		to.sentAt = w.now
		w.net.send(s.addr, p.addr, p.guard(func() { p.install(s, term, img) }))
		return
	}
	var entries []*entry
	if to.sentAt == 0 {
		from := prev - s.base()
		entries = slices.Clone(s.log[from:min(from+appendEntries, uint64(len(s.log)))])
	}
	if len(entries) > 0 {
		to.sentAt = w.now
	}
	w.net.send(s.addr, p.addr, p.guard(func() { p.receiveEntries(s, term, prev, prevTerm, entries, commit) }))
}

// acceptLeader handles the term in a leader's message and reports whether to process the message.
func (s *server) acceptLeader(from *server, term uint64) bool {
	if term < s.term {
		current := s.term
		s.w.net.send(s.addr, from.addr, from.guard(func() { from.observeTerm(current) }))
		return false
	}
	if term > s.term && s.full {
		return false // cannot persist the new term
	}
	if s.role == leader && from != s {
		if term == s.term {
			s.w.failf("%s and %s both lead term %d", s, from, term)
			return false
		}
		s.stepDown("a newer leader")
	}
	s.term = term
	s.leader = from.id
	s.heard = s.w.now
	return true
}

func (s *server) observeTerm(term uint64) {
	if term > s.term && !s.full {
		s.term = term
		s.stepDown("a newer term")
	}
}

// receiveEntries is the follower's side of sendEntries.
func (s *server) receiveEntries(from *server, term, prev, prevTerm uint64, entries []*entry, commit uint64) {
	if !s.acceptLeader(from, term) {
		return
	}
	respond := func(ok bool, match uint64) {
		s.w.net.send(s.addr, from.addr, from.guard(func() { from.handleResponse(s, term, ok, match) }))
	}
	if have, known := s.termAt(prev); !known || have != prevTerm {
		respond(false, s.commit) // committed entries always match
		return
	}
	for len(entries) > 0 {
		e := entries[0]
		have, known := s.termAt(e.index)
		if e.index > s.base() && (!known || have != e.term) {
			break
		}
		entries = entries[1:]
		prev = e.index
	}
	matched := func(to uint64) {
		if to = min(to, s.synced); min(commit, to) > s.commit {
			s.commit = min(commit, to)
			s.apply()
		}
		respond(true, to)
	}
	switch {
	case len(entries) == 0, s.full:
		matched(prev)
	default:
		if first := entries[0].index; first <= s.last() {
			s.truncate(first)
		}
		end := entries[len(entries)-1].index
		s.write(entries, func() { matched(end) })
	}
}

// truncate removes entries that conflict with the leader's log.
func (s *server) truncate(from uint64) {
	if from <= s.commit {
		s.w.failf("%s must truncate at %d, but %d is committed", s, from, s.commit)
		return
	}
	s.w.note("%s truncates its log at %d", s, from)
	s.w.coverage.fault("uncommitted entries cut off")
	s.log = s.log[:from-s.base()-1]
	s.synced = min(s.synced, from-1)
}

// handleResponse processes a follower's response on the leader.
func (s *server) handleResponse(p *server, term uint64, ok bool, match uint64) {
	to := &s.peers[p.id]
	if s.role != leader || term != s.term {
		return
	}
	to.heard = s.w.now
	to.sentAt = 0
	before := *to
	if ok {
		to.match = max(to.match, match)
		s.advance()
	}
	to.next = max(match, to.match) + 1
	progressed := to.match > before.match || !ok && to.next != before.next
	if progressed && to.next <= s.last() {
		s.sendEntries(p, to) // otherwise, wait for the next heartbeat
	}
}

// advance commits the entries that a majority has synced.
func (s *server) advance() {
	synced := make([]uint64, 0, len(s.peers))
	for i := range s.peers {
		if i == s.id {
			synced = append(synced, s.synced)
		} else {
			synced = append(synced, min(s.peers[i].match, s.last()))
		}
	}
	slices.Sort(synced)
	index := synced[len(synced)-s.w.majority()]
	if t, _ := s.termAt(index); index > s.commit && t == s.term {
		s.commit = index
		s.apply()
	}
}

// apply applies committed entries in small batches.
func (s *server) apply() {
	if s.applying || s.applied >= s.commit {
		return
	}
	s.applying = true
	s.after(s.w.upTo(s.lag), func() {
		s.applying = false
		for n := 0; n < applyEntries && s.applied < s.commit && s.w.cause == nil; n++ {
			e := s.at(s.applied + 1)
			if e == nil {
				s.w.failf("%s has committed %d but its log ends at %d", s, s.commit, s.last())
				return
			}
			s.applyEntry(e)
		}
		s.apply()
	})
}

func (s *server) applyEntry(e *entry) {
	var res state.Result
	switch {
	case e.req != nil:
		var err error
		before := s.state.Snapshot()
		if res, err = s.state.Apply(e.index, e.req.entry); err != nil {
			s.w.failf("%s applies %d (%s): %w", s, e.index, kindName(e.req.cmd), err)
			return
		}
		if err := checkQuota(e.req.cmd, before, s.state.Snapshot()); err != nil {
			s.w.failf("%s applies %d: %w", s, e.index, err)
			return
		}
		s.w.applied++
	case e.restore != nil:
		s.load(e.restore, s.state.Snapshot())
	}
	s.applied = e.index
	s.appliedIn = e.term
	s.w.oracle.appliedEntry(s, e, res)
	if s.role == leader && s.leaderLoop == nil && e.term == s.term {
		s.leaderLoop = newLeaderLoop(s) // an entry from its own term means that it has caught up
	}
	if wait, ok := s.waiting[e.index]; ok {
		delete(s.waiting, e.index)
		if wait.term == e.term {
			wait.reply(res, nil)
		} else {
			wait.reply(res, errLeadershipLost)
		}
	}
	if s.sinceSnap++; (s.sinceSnap >= s.w.profile.snapshotEvery || e.restore != nil) && !s.full {
		s.snapshot()
	}
}

// snapshot saves the state and compacts the log, keeping trailingEntries entries.
func (s *server) snapshot() {
	s.sinceSnap = 0
	s.image = &image{index: s.applied, term: s.appliedIn, state: s.state.Snapshot()}
	s.w.coverage.Snapshots++
	if keep := s.applied - min(s.applied, trailingEntries); keep > s.base() {
		s.log = slices.Clone(s.log[keep-s.base():])
	}
}

// install replaces the log and state with the leader's snapshot.
func (s *server) install(from *server, term uint64, i *image) {
	if !s.acceptLeader(from, term) || s.full {
		return
	}
	if i.index > s.commit {
		s.w.note("%s installs %s's snapshot at %d", s, from, i.index)
		s.w.coverage.fault("snapshot installed")
		s.log = nil
		s.synced = i.index
		s.image = i
		s.sinceSnap = 0
		s.load(i, nil)
		s.w.oracle.loaded(s)
	}
	match := max(i.index, s.commit)
	s.w.net.send(s.addr, from.addr, from.guard(func() { from.handleResponse(s, term, true, match) }))
}
