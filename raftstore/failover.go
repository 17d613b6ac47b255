package raftstore

import (
	"context"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/raftstore/pb"
)

// Raft's timeouts are conservative, so that a busy machine does not trigger elections. A follower waits at least a
// second before it campaigns, that is, starts an election.
//
// A killed leader can be detected sooner, because its connections break and its port refuses new ones. A follower that
// notices this asks the other voters, called witnesses, to check too. If a majority finds the leader dead, the voter
// with the longest log campaigns immediately. To campaign, the voter sends itself TimeoutNow, the message that raft
// uses to transfer leadership. If the leader was in fact alive, the only cost is an unnecessary election.
const (
	// witnessTimeout limits the wait for the other voters.
	witnessTimeout = 500 * time.Millisecond
	// successorWait is how long the other voters wait for the best candidate to win.
	successorWait = 150 * time.Millisecond
	// exitWait is the initial wait for a dying process to close its port. The wait doubles on each attempt. The kernel
	// takes many milliseconds to close the files of a large process, and does so in any order. The port can therefore
	// stay open for a while after a connection has broken.
	exitWait = 25 * time.Millisecond
	// failoverTimeout limits the whole failover. After that, raft's own timeouts take over.
	failoverTimeout = 750 * time.Millisecond
)

// lostConnection is called when a raft connection from the given server breaks.
func (s *Store) lostConnection(id string) {
	leader, addr := s.Leader()
	if id != leader || id == string(s.id) {
		return
	}
	end, err := s.startOp()
	if err != nil {
		return
	}
	if !s.failoverMu.TryLock() {
		end()
		return
	}
	s.ops.Go(func() {
		defer end()
		defer s.failoverMu.Unlock()
		s.failOver(leader, addr)
	})
}

// failOver checks whether the leader is dead, and campaigns if this server is the best successor.
func (s *Store) failOver(leader, addr string) {
	ctx, cancel := context.WithTimeout(s.ctx, failoverTimeout)
	defer cancel()
	for tries := 0; ctx.Err() == nil && s.follows(leader); tries++ {
		tenure := s.tenures.get()
		wait := sleep.Doubled(exitWait, failoverTimeout, tries)
		if s.leaderGone(ctx, leader, addr) {
			gone, successor := s.pollWitnesses(ctx, leader, addr)
			if gone {
				wait = successorWait
			}
			if gone && successor {
				s.log.Warn("the leader's process is gone; campaigning", "server", leader, "address", addr)
				s.campaign()
			}
		}
		select {
		case <-time.After(wait):
		case <-tenure.Done():
		case <-ctx.Done():
		}
	}
}

// follows reports whether this server may still be a follower of the given leader. It returns false if a different
// leader is known, or if the argument is this server's own ID.
func (s *Store) follows(leader string) bool {
	now, _ := s.Leader()
	return (now == leader || now == "") && leader != string(s.id)
}

// leaderGone reports whether this server considers the leader dead: no other leader is known and the leader's port is
// closed.
func (s *Store) leaderGone(ctx context.Context, leader, addr string) bool {
	return s.follows(leader) && s.port.Probe(ctx, addr)
}

// pollWitnesses polls the other voters. The first result is true if a majority, including this server, considers the
// leader dead. The second is true if this server is the best successor among those voters. The best successor has the
// longest log; ties go to the lowest ID.
func (s *Store) pollWitnesses(ctx context.Context, leader, addr string) (gone, successor bool) {
	ctx, cancel := context.WithTimeout(ctx, witnessTimeout)
	defer cancel()
	index, term := s.lastLog()
	voters := 0
	agree := 0
	vote := false
	var mu sync.Mutex
	var wg sync.WaitGroup
	successor = true
	for _, m := range s.configuration().Servers {
		if m.Suffrage != raft.Voter {
			continue
		}
		voters++
		if m.ID == s.id {
			vote = true
			mu.Lock()
			agree++
			mu.Unlock()
			continue
		}
		if string(m.ID) == leader {
			continue
		}
		wg.Go(func() {
			client, err := s.clients.Get(s.addrOf(string(m.ID)), string(m.ID))
			if err != nil {
				return
			}
			w, err := client.Witness(ctx, &pb.WitnessRequest{LeaderId: leader, LeaderAddr: addr})
			if err != nil || !w.Gone {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			agree++
			if w.LastTerm != term {
				successor = successor && w.LastTerm < term
			} else if w.LastIndex != index {
				successor = successor && w.LastIndex < index
			} else {
				successor = successor && s.id < m.ID
			}
		})
	}
	wg.Wait()
	return vote && agree > voters/2, successor
}

// campaign starts an election immediately.
func (s *Store) campaign() {
	if s.raft.State() == raft.Leader || !s.disk.State().OK {
		return
	}
	request := raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{
		ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(s.id), Addr: []byte(s.trans.LocalAddr()),
	}}
	err := s.trans.TimeoutNow(s.id, s.trans.LocalAddr(), &request, &raft.TimeoutNowResponse{})
	if err != nil && !s.isClosing() {
		s.log.Warn("cannot start an early election", "error", err)
	}
}

// campaignAlone starts an election if this server is the only voter, since there is no other leader to wait for.
func (s *Store) campaignAlone() {
	end, err := s.startOp()
	if err != nil {
		return
	}
	s.ops.Go(func() {
		defer end()
		sleep.For(s.ctx, retryPause)
		voters := 0
		own := false
		for _, m := range s.configuration().Servers {
			if m.Suffrage == raft.Voter {
				voters++
				own = own || m.ID == s.id
			}
		}
		if own && voters == 1 && s.raft.State() == raft.Follower {
			s.campaign()
		}
	})
}

// stepAside transfers leadership before shutdown if another voter is alive.
func (s *Store) stepAside() {
	if s.Err() != nil || s.raft.State() != raft.Leader {
		return
	}
	for _, m := range s.configuration().Servers {
		if m.Suffrage == raft.Voter && m.ID != s.id && s.status(string(m.ID)) == MemberAlive {
			if err := s.awaitRaft(func() error { return s.raft.LeadershipTransfer().Error() }); err != nil {
				s.log.Warn("could not transfer leadership before shutdown", "error", err)
			}
			return
		}
	}
}
