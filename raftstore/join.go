package raftstore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/google/uuid"
	"github.com/hashicorp/raft"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/raftstore/pb"
	"github.com/rxvision/rxvision/raftstore/transport"
)

// Limits and timeouts for discovery.
const (
	maxPeers          = 64 // maximum number of peers to remember and advertise
	meetTimeout       = 2 * time.Second
	minDiscoveryDelay = 50 * time.Millisecond // initial delay between rounds; doubles up to maxDiscoveryDelay
	maxDiscoveryDelay = 2 * time.Second
	joinTimeout       = 5 * time.Second
	logRepeatInterval = 30 * time.Second // minimum interval between identical warnings
)

// peerInfo describes another server.
type peerInfo struct {
	id, addr    string
	intro       *pb.Introduction // latest introduction; nil until the peer responds
	server      *cluster.Server  // decoded from intro
	unreachable bool             // the last attempt to reach addr failed
	discovered  time.Time        // when the peer was discovered
	lastSeen    time.Time        // time of its last request or response
}

// peerTable holds the servers known to this one.
type peerTable struct {
	mu         sync.Mutex
	byID       map[string]*peerInfo
	wake       chan struct{} // triggers the next discovery round
	lastLogged map[string]time.Time
}

func newPeerTable() *peerTable {
	return &peerTable{byID: map[string]*peerInfo{}, wake: make(chan struct{}, 1), lastLogged: map[string]time.Time{}}
}

// update records an introduction, the message in which a server describes itself. It reports whether the server's
// address or bootstrap state has changed.
func (c *peerTable) update(in *pb.Introduction, server *cluster.Server) (changed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	a := c.byID[server.ID]
	if a == nil {
		if len(c.byID) >= maxPeers {
			c.forgetOldest()
		}
		a = &peerInfo{id: server.ID, discovered: now}
		c.byID[server.ID] = a
	}
	newAddr := a.intro == nil || a.addr != server.RaftAddr
	changed = newAddr || !sameBootstrapState(a.intro, in)
	a.addr = server.RaftAddr
	a.intro = in
	a.server = server
	a.lastSeen = now
	a.unreachable = false
	return changed
}

// sameBootstrapState reports whether two introductions agree on the fields that affect bootstrap.
func sameBootstrapState(a, b *pb.Introduction) bool {
	return a.ClusterId == b.ClusterId && a.Promised == b.Promised && a.Expect == b.Expect
}

// forgetOldest evicts the least recently seen peer. The caller must hold mu.
func (c *peerTable) forgetOldest() {
	var oldest *peerInfo
	for _, a := range c.byID {
		if oldest == nil || a.lastSeen.Before(oldest.lastSeen) {
			oldest = a
		}
	}
	delete(c.byID, oldest.id)
}

// all returns the peers sorted by ID.
func (c *peerTable) all() []peerInfo {
	c.mu.Lock()
	defer c.mu.Unlock()
	out := make([]peerInfo, 0, len(c.byID))
	for _, a := range c.byID {
		out = append(out, *a)
	}
	slices.SortFunc(out, func(a, b peerInfo) int { return strings.Compare(a.id, b.id) })
	return out
}

// get returns the peer with the given ID, or the zero value if it is unknown.
func (c *peerTable) get(id string) peerInfo {
	c.mu.Lock()
	defer c.mu.Unlock()
	if a := c.byID[id]; a != nil {
		return *a
	}
	return peerInfo{}
}

// markUnreachable records that addr did not respond, so that the address in the Raft configuration is used instead.
func (c *peerTable) markUnreachable(addr string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, a := range c.byID {
		if a.addr == addr {
			a.unreachable = true
		}
	}
}

// shouldLog rate-limits log messages. It returns true at most once per logRepeatInterval for the same text.
func (c *peerTable) shouldLog(text string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if last, ok := c.lastLogged[text]; ok && now.Sub(last) < logRepeatInterval {
		return false
	}
	if len(c.lastLogged) >= maxPeers {
		clear(c.lastLogged)
	}
	c.lastLogged[text] = now
	return true
}

// poke triggers a discovery round.
func (s *Store) poke() {
	select {
	case s.peers.wake <- struct{}{}:
	default:
	}
}

// self describes this server, for its peers and for the replicated state.
func (s *Store) self() *cluster.Server {
	return &cluster.Server{
		ID: string(s.id), Name: s.cfg.Name, Region: s.cfg.Region, Datacenter: s.cfg.Datacenter,
		RaftAddr: s.Addr(), RPCAddr: s.cfg.RPCAddr, HTTPAddr: s.cfg.HTTPAddr, Version: s.cfg.Version, Start: s.start,
		Rules: state.CurrentRules, SingleUser: s.cfg.SingleUser,
	}
}

// introduce returns this server's identity and status for its peers.
func (s *Store) introduce() *pb.Introduction {
	index, term := s.lastLog()
	in := &pb.Introduction{
		Server: cluster.Marshal(s.self()), Expect: uint32(s.cfg.BootstrapExpect), ClusterId: s.member.cluster(),
		LastIndex: index, LastTerm: term, LastContact: int64(s.LastContact()), Member: s.hasCluster(),
	}
	if p := s.member.promise(); p != nil {
		in.Promised = p.ClusterID
	}
	in.LeaderId, in.LeaderAddr = s.Leader()
	for _, a := range s.peers.all() {
		if a.addr != "" && !a.unreachable {
			in.Known = append(in.Known, &pb.Acquaintance{Id: a.id, Addr: a.addr})
		}
	}
	return in
}

// hasCluster reports whether this server belongs to a cluster, even if the cluster ID is unknown.
func (s *Store) hasCluster() bool {
	return s.member.cluster() != "" || len(s.configuration().Servers) > 0
}

// recordIntroduction validates and records another server's introduction.
func (s *Store) recordIntroduction(in *pb.Introduction) error {
	var other cluster.Server
	if err := cluster.Unmarshal(in.Server, &other); err != nil {
		return err
	}
	switch {
	case other.ID == string(s.id) && other.Start != s.start:
		return fmt.Errorf("the server at %s has this server's ID %s: a data directory was copied; delete the copy",
			other.RaftAddr, other.ID)
	case other.ID == string(s.id):
		return nil
	case other.ID == "" || other.RaftAddr == "" || len(in.Known) > maxPeers:
		return errors.New("malformed introduction")
	}
	if s.peers.update(in, &other) {
		s.poke()
	}
	return nil
}

// discoveryLoop discovers servers and bootstraps or joins a cluster. From then until the store closes, it monitors the
// peers and updates this server's details in the replicated state.
func (s *Store) discoveryLoop() {
	for pauses := sleep.Backoff(2*minDiscoveryDelay, maxDiscoveryDelay); ; {
		var pause time.Duration
		responded := s.discoveryRound()
		if s.hasCluster() {
			s.maintainMembership()
			pause = sleep.Jitter(s.cfg.MeetInterval)
		} else {
			s.joinOrBootstrap(responded)
			pause = pauses.Next()
		}
		timer := time.NewTimer(pause)
		select {
		case <-timer.C:
		case <-s.peers.wake:
			timer.Stop()
			pauses.Reset()
		case <-s.closing:
			timer.Stop()
			return
		}
	}
}

// discoveryRound contacts all known servers concurrently and returns the addresses that responded.
func (s *Store) discoveryRound() map[string]bool {
	addrs := map[string]bool{}
	if _, leader := s.Leader(); leader == "" || !s.hasCluster() {
		join, _ := s.cfg.joinAddresses()
		for _, a := range join {
			addrs[a] = true
		}
	}
	for _, m := range s.configuration().Servers {
		addrs[s.addrOf(string(m.ID))] = true
	}
	for _, a := range s.peers.all() {
		if a.addr == "" || a.unreachable && s.hasCluster() {
			continue
		}
		addrs[a.addr] = true
		if a.intro == nil || s.hasCluster() {
			continue
		}
		for _, k := range a.intro.Known {
			if len(addrs) < maxPeers {
				addrs[k.Addr] = true
			}
		}
	}
	var mu sync.Mutex
	responded := map[string]bool{}
	var meetings sync.WaitGroup
	for addr := range addrs {
		if addr == "" || addr == s.Addr() {
			continue
		}
		meetings.Go(func() {
			if err := s.meet(addr, ""); err != nil {
				s.peers.markUnreachable(addr)
				return
			}
			mu.Lock()
			responded[addr] = true
			mu.Unlock()
		})
	}
	meetings.Wait()
	return responded
}

// meet exchanges introductions with the server at addr. If target is set, the server must have that ID.
func (s *Store) meet(addr, target string) error {
	return s.callPeer(addr, target, func(ctx context.Context, c pb.PeersClient) error {
		in, err := c.Meet(ctx, s.introduce())
		if err != nil {
			return err
		}
		if err := s.recordIntroduction(in); err != nil {
			if s.peers.shouldLog(err.Error()) {
				s.log.Error("invalid introduction from another server", "address", addr, "error", err)
			}
			return err
		}
		return nil
	})
}

// callPeer makes a call with a short timeout to the server at addr.
func (s *Store) callPeer(addr, target string, call func(context.Context, pb.PeersClient) error) error {
	ctx, cancel := context.WithTimeout(s.ctx, meetTimeout)
	defer cancel()
	client, err := s.clients.Get(addr, target)
	if err != nil {
		return err
	}
	return transport.FromStatus(call(ctx, client))
}

// joinOrBootstrap joins a known cluster or tries to bootstrap a new one.
func (s *Store) joinOrBootstrap(responded map[string]bool) {
	for _, a := range s.peers.all() {
		if a.intro != nil && a.intro.ClusterId != "" && time.Since(a.lastSeen) < maxDiscoveryDelay*2 {
			if p := s.member.promise(); p != nil && p.ClusterID != a.intro.ClusterId {
				continue // the bootstrap reservation must be released first
			}
			s.join(a)
			return
		}
	}
	if p := s.member.promise(); p != nil {
		s.checkPromise(p)
		return
	}
	s.tryBootstrap(responded)
}

// join sends a join request to a member of a cluster.
func (s *Store) join(through peerInfo) {
	id := through.intro.ClusterId
	s.member.join(id)
	ctx, cancel := context.WithTimeout(s.ctx, joinTimeout)
	defer cancel()
	err := s.requestJoin(ctx, through.addr)
	if err == nil {
		s.log.Info("joined a cluster", "cluster", id, "through", through.addr)
		if s.member.activate(id) {
			// Reconnect, so that the handshakes carry the cluster ID. The existing connections were opened without one.
			s.clients.Reset()
		}
		return
	}
	s.member.join("")
	if s.ctx.Err() == nil && s.peers.shouldLog(err.Error()) {
		s.log.Warn("could not join the cluster; trying again", "cluster", id, "through", through.addr, "error", err)
	}
}

func (s *Store) requestJoin(ctx context.Context, addr string) error {
	client, err := s.clients.Get(addr, "")
	if err != nil {
		return err
	}
	_, err = client.Join(ctx, &pb.JoinRequest{Server: cluster.Marshal(s.self())})
	return transport.FromStatus(err)
}

// checkPromise releases this server's reservation if the bootstrap attempt was aborted. It asks the initiator (the
// server that started the attempt), because no other server knows whether the attempt is still in progress. If the
// attempt succeeded, normal discovery finds the cluster.
func (s *Store) checkPromise(p *clusterRecord) {
	if p.Initiator == string(s.id) {
		s.abortFormation(p.ClusterID, "interrupted by a restart")
		return
	}
	a := s.peers.get(p.Initiator)
	switch {
	case time.Since(a.lastSeen) > 2*maxDiscoveryDelay:
		if err := s.meet(p.InitiatorAddr, ""); err != nil && s.peers.shouldLog("promise "+p.ClusterID) {
			s.log.Warn("this server is reserved for a bootstrap whose initiator is unreachable. "+
				"If the initiator never returns, stop this server, delete "+clusterFile+
				" in its data directory and start it again",
				"server", p.Initiator, "address", p.InitiatorAddr, "error", err)
		}
	case a.intro.Promised != p.ClusterID && a.intro.ClusterId != p.ClusterID:
		s.abortFormation(p.ClusterID, "canceled by the initiator")
	}
}

func (s *Store) abortFormation(formation, why string) {
	if err := s.member.release(formation); err != nil {
		s.log.Error("cannot release the bootstrap reservation", "error", err)
		return
	}
	s.log.Info("cluster bootstrap aborted", "formation", formation, "why", why)
}

// tryBootstrap starts a cluster once BootstrapExpect servers without data have discovered each other. Only the server
// with the lowest ID does so. Each server must first record a reservation on disk, so that it cannot take part in two
// bootstrap attempts.
func (s *Store) tryBootstrap(responded map[string]bool) {
	expect := s.cfg.BootstrapExpect
	if expect == 0 {
		return
	}
	self := pb.Acquaintance{Id: string(s.id), Addr: s.Addr()}
	voters := []*pb.Acquaintance{&self}
	for _, a := range s.peers.all() {
		alive := a.intro != nil && !a.unreachable && time.Since(a.lastSeen) <= 2*maxDiscoveryDelay
		if !alive || a.intro.Expect == 0 || a.intro.Member {
			continue
		}
		if int(a.intro.Expect) != expect {
			if s.peers.shouldLog("expect " + a.id) {
				s.log.Error("servers disagree about the initial cluster size; set the same bootstrap_expect on all of them",
					"here", expect, "there", a.intro.Expect, "address", a.addr)
			}
			return
		}
		voters = append(voters, &pb.Acquaintance{Id: a.id, Addr: a.addr})
	}
	if expect == 1 {
		voters = voters[:1]
		join, complete := s.cfg.joinAddresses()
		if !complete {
			return // a cluster may already exist
		}
		for _, addr := range join {
			if !responded[addr] && addr != s.Addr() {
				return // that server may already belong to a cluster
			}
		}
	}
	slices.SortFunc(voters, func(a, b *pb.Acquaintance) int { return strings.Compare(a.Id, b.Id) })
	if len(voters) < expect || voters[0].Id != self.Id {
		return
	}
	f := &pb.Formation{
		Id: uuid.NewString(), Initiator: self.Id, Addr: self.Addr, Expect: uint32(expect), Voters: voters[:expect],
	}
	if err := s.member.bind(f); err != nil {
		s.log.Error("cannot record the cluster bootstrap", "error", err)
		return
	}
	if err := s.collectPromises(f); err != nil {
		s.abortFormation(f.Id, err.Error())
		for _, v := range f.Voters[1:] {
			_ = s.callPeer(v.Addr, v.Id, func(ctx context.Context, c pb.PeersClient) error {
				_, err := c.Release(ctx, f)
				return err
			})
		}
		return
	}
	s.bootstrapCluster(f)
}

// collectPromises reserves all the other voters for bootstrap attempt f.
func (s *Store) collectPromises(f *pb.Formation) error {
	errs := make([]error, len(f.Voters))
	var wg sync.WaitGroup
	for i, v := range f.Voters[1:] {
		wg.Go(func() {
			errs[i] = s.callPeer(v.Addr, v.Id, func(ctx context.Context, c pb.PeersClient) error {
				_, err := c.Promise(ctx, f)
				return err
			})
		})
	}
	wg.Wait()
	return errors.Join(errs...)
}

// bootstrapCluster creates a cluster whose voters are the servers in f.
func (s *Store) bootstrapCluster(f *pb.Formation) {
	var conf raft.Configuration
	for _, v := range f.Voters {
		conf.Servers = append(conf.Servers, raft.Server{
			Suffrage: raft.Voter, ID: raft.ServerID(v.Id), Address: raft.ServerAddress(v.Addr),
		})
	}
	if err := s.awaitRaft(func() error { return s.raft.BootstrapCluster(conf).Error() }); err != nil {
		s.log.Error("cannot bootstrap the cluster", "error", err)
		return
	}
	if err := s.member.persist(f.Id); err != nil {
		s.fail(err)
		return
	}
	s.log.Info("bootstrapped a new cluster", "cluster", f.Id, "servers", len(f.Voters))
	s.clients.Reset()
	s.campaign()
}

// promise handles a request to reserve this server for a bootstrap attempt.
func (s *Store) promise(f *pb.Formation) error {
	if int(f.Expect) != s.cfg.BootstrapExpect || len(f.Voters) != s.cfg.BootstrapExpect {
		return fmt.Errorf("this server expects %d servers to bootstrap a cluster, not %d", s.cfg.BootstrapExpect, f.Expect)
	}
	if s.hasCluster() {
		return errors.New("this server already belongs to a cluster")
	}
	for _, v := range f.Voters {
		if a := s.peers.get(v.Id); v.Id != string(s.id) && (a.addr != v.Addr || a.intro.GetMember()) {
			return fmt.Errorf("this server does not know server %s at %s yet", v.Id, v.Addr)
		}
	}
	return s.member.bind(f)
}

// maintainMembership persists the cluster ID. It also rejoins the cluster if this server was dropped or its recorded
// address is out of date.
func (s *Store) maintainMembership() {
	id := s.member.cluster()
	if meta := s.State().Snapshot().ClusterMeta(nil); meta != nil {
		id = meta.ClusterID
	}
	conf := s.configuration()
	if id != "" && len(conf.Servers) > 0 {
		if err := s.member.persist(id); err != nil {
			s.fail(err)
			return
		}
	}
	at := slices.IndexFunc(conf.Servers, func(m raft.Server) bool { return m.ID == s.id })
	_, leaderAddr := s.Leader()
	if at >= 0 && string(conf.Servers[at].Address) == s.Addr() && leaderAddr != "" {
		s.refreshRecord()
		return
	}
	if s.IsLeader() {
		s.updateOwnAddress()
		return
	}
	for _, a := range s.peers.all() {
		sameCluster := a.intro != nil && a.intro.ClusterId != "" && a.intro.ClusterId == id
		if !sameCluster || a.intro.LeaderId == "" || time.Since(a.lastSeen) > 2*maxDiscoveryDelay {
			continue
		}
		if at >= 0 && string(conf.Servers[at].Address) == s.Addr() && !s.leaderSilent() {
			return // contact with the leader was lost only briefly
		}
		ctx, cancel := context.WithTimeout(s.ctx, joinTimeout)
		err := s.requestJoin(ctx, a.addr)
		cancel()
		if err != nil && s.ctx.Err() == nil && s.peers.shouldLog(err.Error()) {
			s.log.Warn("cannot rejoin the cluster", "through", a.addr, "error", err)
		}
		return
	}
}

// leaderSilent reports whether this server has had no recent contact with a leader.
func (s *Store) leaderSilent() bool {
	last := s.LastContact()
	return last < 0 || last > 3*s.cfg.Heartbeat
}

// refreshRecord updates this server's record in the state if it has changed.
func (s *Store) refreshRecord() {
	self := s.self()
	old := s.State().Snapshot().Server(nil, string(s.id))
	self.Start = "" // stored only for servers that have left
	if old != nil && old.Left {
		return // the leader updates the record when this server rejoins
	}
	if old != nil {
		self.CreateIndex = old.CreateIndex
		self.ModifyIndex = old.ModifyIndex
		if *self == *old {
			return
		}
	}
	ctx, cancel := context.WithTimeout(s.ctx, s.cfg.LeaderWait)
	defer cancel()
	if err := s.applyInternal(ctx, &state.RegisterServer{Server: self}); err != nil && s.ctx.Err() == nil {
		s.log.Debug("could not register this server; trying again", "error", err)
	}
}
