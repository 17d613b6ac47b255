package raftstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/google/uuid"
	"github.com/hashicorp/raft"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/raftstore/transport"
)

// Server is one member of the region's Raft configuration.
type Server struct {
	ID, Name, Address string
	Leader, Voter     bool
}

// leadership tracks whether this server is the leader and notifies waiters and subscribers.
type leadership struct {
	mu      sync.Mutex
	leader  bool
	changed chan struct{} // closed at the next change
	subs    map[chan bool]struct{}
	closed  bool
}

func (l *leadership) init() {
	l.changed = make(chan struct{})
	l.subs = map[chan bool]struct{}{}
}

func (l *leadership) set(leader bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed || leader == l.leader {
		return
	}
	l.leader = leader
	close(l.changed)
	l.changed = make(chan struct{})
	for ch := range l.subs {
		select {
		case <-ch: // drop an unread value
		default:
		}
		ch <- leader
	}
}

func (l *leadership) get() (leader bool, changed <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.leader, l.changed
}

func (l *leadership) subscribe() (ch chan bool, cancel func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	ch = make(chan bool, 1)
	if l.closed {
		close(ch)
		return ch, func() {}
	}
	ch <- l.leader
	l.subs[ch] = struct{}{}
	return ch, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if _, ok := l.subs[ch]; ok {
			delete(l.subs, ch)
			close(ch)
		}
	}
}

// close ends all subscriptions.
func (l *leadership) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.closed = true
	l.leader = false
	for ch := range l.subs {
		close(ch)
	}
	clear(l.subs)
}

// watchLeadership processes raft's leadership notifications. This server counts as the leader only once it has
// applied all entries from earlier terms.
func (s *Store) watchLeadership(notify <-chan bool) {
	for {
		select {
		case leader := <-notify:
			if leader {
				leader = s.catchUp()
			}
			s.leading.set(leader)
			s.log.Debug("leadership changed", "leader", leader)
			if leader {
				s.ops.Go(s.ensureClusterID)
			} else {
				s.campaignAlone()
			}
		case <-s.closing:
			s.leading.set(false)
			return
		}
	}
}

// catchUp waits until all current entries are applied. It returns false if leadership is lost first.
func (s *Store) catchUp() bool {
	for {
		err := s.barrier()
		if err == nil {
			break
		}
		if !errors.Is(err, raft.ErrEnqueueTimeout) || s.raft.State() != raft.Leader || s.isClosing() {
			return false
		}
	}
	s.updateOwnAddress()
	return true
}

// awaitRaft runs a callback that waits for a raft future, the pending result of a request to raft. All waits on raft
// must use awaitRaft, because a disk failure terminates raft's goroutines, and their futures then never complete.
//
// After such a failure, awaitRaft returns the error and leaves the callback running. Any data that the callback uses
// must therefore remain valid after awaitRaft returns. The leaked goroutine is acceptable because the process is about
// to exit.
func (s *Store) awaitRaft(call func() error) error {
	result := make(chan error, 1)
	go func() { result <- call() }()
	select {
	case err := <-result:
		if err != nil {
			err = cmp.Or(s.Err(), err)
		}
		return err
	case <-s.abandoned:
		return cmp.Or[error](s.Err(), transport.ErrClosing)
	}
}

// abandonRaft signals that raft may no longer complete its futures.
func (s *Store) abandonRaft() { s.abandonOnce.Do(func() { close(s.abandoned) }) }

// updateOwnAddress updates this leader's address in the Raft configuration. Followers update theirs by rejoining.
func (s *Store) updateOwnAddress() {
	here := s.trans.LocalAddr()
	for _, m := range s.configuration().Servers {
		if m.ID != s.id || m.Address == here {
			continue
		}
		if err := s.awaitRaft(func() error { return s.raft.AddVoter(s.id, here, 0, enqueueTimeout).Error() }); err != nil {
			s.log.Warn("could not record this server's new address", "address", here, "error", err)
		}
	}
}

// ensureClusterID stores the cluster ID in the state if it is missing. It uses the ID agreed at bootstrap, or generates
// one.
func (s *Store) ensureClusterID() {
	if s.State().Snapshot().ClusterMeta(nil) != nil {
		return
	}
	id := s.member.cluster()
	setDefault(&id, uuid.NewString())
	ctx, cancel := context.WithTimeout(s.ctx, s.cfg.LeaderWait)
	defer cancel()
	err := s.applyInternal(ctx, &state.SetClusterMeta{ClusterID: id, FairShare: true})
	if err != nil && s.ctx.Err() == nil {
		s.log.Warn("could not store the cluster ID; the next leader will retry", "error", err)
	}
	s.poke()
}

func (s *Store) isClosing() bool {
	select {
	case <-s.closing:
		return true
	default:
		return false
	}
}

// NoLeader explains why there is no leader. It returns a disk-full error if that is the cause, and otherwise an error
// with CodeNoLeader.
func (s *Store) NoLeader() error {
	if s.disk.IsFull() {
		return s.disk.FullError()
	}
	if s.cfg.NoCluster != "" && !s.hasCluster() {
		return cluster.Errorf(cluster.CodeNoLeader, "%v: %s", cluster.ErrNoLeader, s.cfg.NoCluster)
	}
	return cluster.ErrNoLeader
}

// tenures provides one context per tenure, the period during which the cluster's leader stays the same.
type tenures struct {
	mu      sync.Mutex
	current context.Context // canceled when the leader changes
	end     context.CancelFunc
}

func (r *tenures) init() { r.current, r.end = context.WithCancel(context.Background()) }

// next cancels the current context and creates a new one.
func (r *tenures) next() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.end()
	r.current, r.end = context.WithCancel(context.Background())
}

func (r *tenures) get() context.Context {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.current
}

// watchTenures starts a goroutine that observes leader changes.
func (s *Store) watchTenures() {
	events := make(chan raft.Observation, 16)
	observer := raft.NewObserver(events, false, func(o *raft.Observation) bool {
		_, ok := o.Data.(raft.LeaderObservation)
		return ok
	})
	s.raft.RegisterObserver(observer)
	s.ops.Go(func() {
		defer s.tenures.end()
		defer s.raft.DeregisterObserver(observer)
		for {
			select {
			case <-events:
				s.tenures.next()
				s.poke()
			case <-s.closing:
				return
			}
		}
	})
}

// waitLeader waits for a leader and returns its ID and a context that is canceled when the leader changes. This server
// counts as the leader only once it has applied all entries from earlier terms. If ctx is done first, waitLeader
// returns the error from NoLeader.
func (s *Store) waitLeader(ctx context.Context) (id string, tenure context.Context, err error) {
	for {
		if err := s.Err(); err != nil {
			return "", nil, err
		}
		if ctx.Err() != nil {
			return "", nil, s.NoLeader()
		}
		tenure := s.tenures.get()
		leader, changed := s.leading.get()
		if leader {
			return string(s.id), tenure, nil
		}
		if id, _ := s.Leader(); id != "" && id != string(s.id) {
			return id, tenure, nil
		}
		select {
		case <-changed:
		case <-tenure.Done():
		case <-s.failed:
		case <-ctx.Done():
		case <-s.closing:
			return "", nil, transport.ErrClosing
		}
	}
}

// IsLeader reports whether this server is the leader and has applied all earlier entries.
func (s *Store) IsLeader() bool {
	leader, _ := s.leading.get()
	return leader
}

// LeaderCh returns a channel that receives whether this server is the leader, first immediately and then on each
// change. A slow receiver sees only the latest value, so two true values in a row mean that leadership was lost and
// regained. The channel is closed when ctx is done or the store is closed.
func (s *Store) LeaderCh(ctx context.Context) <-chan bool {
	ch, cancel := s.leading.subscribe()
	context.AfterFunc(ctx, cancel)
	return ch
}

// Leader returns the leader's ID and Raft address. Both are empty if there is no leader.
func (s *Store) Leader() (id, address string) {
	addr, sid := s.raft.LeaderWithID()
	return string(sid), string(addr)
}

// ID returns this server's ID, which is stored in its data directory.
func (s *Store) ID() string { return string(s.id) }

// Addr returns this server's advertised Raft address.
func (s *Store) Addr() string { return string(s.trans.LocalAddr()) }

// LastContact returns the time since the last contact with the leader. It is 0 on the leader and negative if there
// has been no contact.
func (s *Store) LastContact() time.Duration {
	if s.raft.State() == raft.Leader {
		return 0
	}
	last := s.raft.LastContact()
	if last.IsZero() {
		return -1
	}
	return time.Since(last)
}

// Stats returns raft's statistics under the names that `nomad agent-info` shows:
// applied_index, commit_index, fsm_pending, last_contact, last_log_index,
// last_log_term, last_snapshot_index, last_snapshot_term, num_peers, state, term…
func (s *Store) Stats() map[string]string {
	stats := s.raft.Stats()
	stats["latest_configuration_index"] = strconv.FormatUint(s.fsm.membersIndex(), 10) // raft always reports 0
	return stats
}

// Servers lists the members of the newest Raft configuration and the log index that set it.
func (s *Store) Servers() ([]Server, uint64, error) {
	future := s.raft.GetConfiguration()
	if err := future.Error(); err != nil {
		return nil, 0, fmt.Errorf("read raft configuration: %w", err)
	}
	leader, _ := s.Leader()
	var out []Server
	for _, m := range future.Configuration().Servers {
		server := Server{
			ID: string(m.ID), Address: string(m.Address), Leader: string(m.ID) == leader, Voter: m.Suffrage == raft.Voter,
		}
		if m.ID == s.id {
			server.Name = s.cfg.Name
		} else if known := s.record(server.ID); known != nil {
			server.Name = known.Name
		}
		out = append(out, server)
	}
	return out, s.fsm.membersIndex(), nil
}
