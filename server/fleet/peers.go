package fleet

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/sleep"
)

// PeerNet is the network between servers. It provides membership, the current leader and authenticated connections.
type PeerNet interface {
	Self() string                 // this server's ID
	Servers() []string            // all server IDs; may include this server
	Leader() (id string, ok bool) // the leader known to this server
	Contact() time.Duration       // time since the last Raft contact with the leader; negative if there was none
	Listener() net.Listener       // accepts connections from peers; Run closes it
	Dial(ctx context.Context, serverID string) (net.Conn, error)
}

const (
	// maxPeerMessage is the size limit for messages between servers. A full report of 100,000 nodes fits easily.
	maxPeerMessage = 16 << 20
	// gatherTime is how long session changes are batched before they are reported.
	gatherTime = 10 * time.Millisecond
	// minSessionAge is the minimum age of a session before the server asks the node to move elsewhere. It applies to
	// rebalancing. It also applies when a server is cut off from the leader but accepted the node as a last resort.
	minSessionAge = 30 * time.Second
	// balanceSlack is the tolerance for rebalancing. A server disconnects nodes only if it exceeds its fair share by
	// more than one eighth of the share plus balanceSlack. For example, with a fair share of 80 it keeps up to 94
	// nodes.
	balanceSlack = 4
	// balanceSteps slows down rebalancing: on each tick, a server disconnects 1/balanceSteps of its excess nodes.
	balanceSteps = 32
)

var (
	errCutOff  = status.Error(codes.Unavailable, "this server is fenced, cut off or far behind: use another one")
	errBalance = status.Error(codes.Unavailable, "this server holds more nodes than others: use another one")
)

// peer is another server that receives this server's session reports.
type peer struct {
	id   string
	kick chan struct{} // capacity 1: there are changes to report
	stop context.CancelFunc

	// Guarded by Server.mu.
	conn  *grpc.ClientConn
	acked time.Time // when the peer last acknowledged a report
}

// servePeers serves the Peers service until ctx is done.
func (s *Server) servePeers(ctx context.Context) error {
	rpc := grpc.NewServer(grpc.MaxRecvMsgSize(maxPeerMessage), grpc.MaxSendMsgSize(maxPeerMessage),
		grpc.WaitForHandlers(true), grpc.UnaryInterceptor(s.GuardCall), grpc.StreamInterceptor(s.GuardStream))
	pb.RegisterPeersServer(rpc, &peerService{server: s})
	defer context.AfterFunc(ctx, rpc.Stop)()
	err := rpc.Serve(s.cfg.Peers.Listener())
	rpc.Stop()
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// syncPeers starts and stops goroutines so that each current peer has one reportLoop.
func (s *Server) syncPeers(ctx context.Context, wg *sync.WaitGroup) {
	if s.cfg.Peers == nil {
		return
	}
	self := s.cfg.Peers.Self()
	ids := s.cfg.Peers.Servers()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, id := range ids {
		if id == self || s.peers[id] != nil {
			continue
		}
		ctx, stop := context.WithCancel(ctx)
		p := &peer{id: id, kick: make(chan struct{}, 1), stop: stop}
		s.peers[id] = p
		wg.Go(func() { s.reportLoop(ctx, p) })
	}
	for id, p := range s.peers {
		if !slices.Contains(ids, id) {
			p.stop()
			delete(s.peers, id)
		}
	}
}

// kickPeers triggers an early report to all peers. The caller must hold mu.
func (s *Server) kickPeers() {
	for _, p := range s.peers {
		select {
		case p.kick <- struct{}{}:
		default:
		}
	}
}

// reportLoop reports to one peer, reconnecting as needed, until ctx is done.
func (s *Server) reportLoop(ctx context.Context, p *peer) {
	var failing time.Time // when the latest outage was logged
	for {
		err := s.report(ctx, p)
		if ctx.Err() != nil {
			return
		}
		s.mu.Lock()
		fresh := failing.IsZero() || p.acked.After(failing)
		s.mu.Unlock()
		if fresh {
			failing = time.Now()
			s.log.Warn("failed to report sessions to peer", "server", p.id, "error", err)
		}
		if !sleep.For(ctx, s.tickInterval()) {
			return
		}
	}
}

// report sends reports over one connection. It returns when the connection fails or the peer has not responded for
// half a TTL.
func (s *Server) report(ctx context.Context, p *peer) error {
	ctx, cancel := context.WithCancelCause(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel(nil)
	conn, err := grpc.NewClient("passthrough:///"+p.id,
		grpc.WithTransportCredentials(insecure.NewCredentials()), // PeerNet has authenticated both ends
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return s.cfg.Peers.Dial(ctx, p.id)
		}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: s.tickInterval(), Multiplier: 1, MaxDelay: s.tickInterval()},
			MinConnectTimeout: s.TTL() / 2,
		}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxPeerMessage), grpc.MaxCallSendMsgSize(maxPeerMessage)),
	)
	if err != nil {
		return err
	}
	s.mu.Lock()
	p.conn = conn
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		p.conn = nil
		s.mu.Unlock()
		conn.Close()
	}()
	limit := s.TTL() / 2
	quiet := time.AfterFunc(limit, func() { cancel(fmt.Errorf("server %s has not responded for %s", p.id, limit)) })
	defer quiet.Stop()
	stream, err := pb.NewPeersClient(conn).Sessions(ctx)
	if err != nil {
		return err
	}
	wg.Go(func() {
		for {
			if _, err := stream.Recv(); err != nil {
				cancel(err)
				return
			}
			quiet.Reset(limit)
			s.mu.Lock()
			p.acked = time.Now()
			s.mu.Unlock()
		}
	})
	sent := map[string]time.Time{}
	measured := s.samples.nextSeq()
	for seq := uint64(1); ; seq++ {
		r := s.sessionsReport(sent, seq == 1)
		r.Seq = seq
		r.Samples, measured = s.samples.since(measured)
		if err := stream.Send(r); err != nil && !errors.Is(err, io.EOF) { // after io.EOF, Recv returns the real error
			return errors.Join(context.Cause(ctx), err)
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(s.tickInterval()):
		case <-p.kick:
			select {
			case <-time.After(gatherTime):
			case <-ctx.Done():
			}
		}
	}
}

// sessionsReport returns the sessions that have changed since the last report, or all sessions if full is true. It
// records the reported contact times in the sent map.
func (s *Server) sessionsReport(sent map[string]time.Time, full bool) *pb.SessionsReport {
	r := &pb.SessionsReport{Full: full, Index: s.cfg.Store.State().Snapshot().Index(nil)}
	s.mu.Lock()
	defer s.mu.Unlock()
	r.CutOff = s.cutOff
	now := time.Now()
	entry := func(id string, seen time.Time) *pb.NodeHeard {
		return &pb.NodeHeard{Node: id, AgeMs: uint32(max(now.Sub(seen), 0) / time.Millisecond)}
	}
	for id, sess := range s.sessions {
		seen := s.lastContact(sess, now)
		if !sent[id].Equal(seen) {
			sent[id] = seen
			r.Held = append(r.Held, entry(id, seen))
		}
	}
	for id, seen := range s.gone {
		if _, was := sent[id]; was || full {
			delete(sent, id)
			r.Gone = append(r.Gone, entry(id, seen))
		}
	}
	if full {
		r.Server = s.cfg.Peers.Self()
	}
	return r
}

// checkCutOff disconnects nodes while this server is fenced, has no contact with the leader or lags behind.
func (s *Server) checkCutOff(now time.Time) {
	fenced := s.fenced()
	lagging := s.checkProgress(now)
	cut := fenced || lagging || s.lostLeader(now)
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case cut == s.cutOff:
	case fenced:
		s.log.Error("this server is fenced: nodes and gateways look for a promoted site")
	case lagging:
		s.log.Error("far behind the other servers: redirecting nodes to them; check this server's disk and load",
			"limit", maxStateAge)
	case cut:
		s.log.Error("cut off from the leader: redirecting nodes to other servers")
	default:
		s.log.Warn("in step with the leader again: accepting nodes")
	}
	s.cutOff = cut
	if !cut {
		return
	}
	for _, sess := range s.sessions {
		if !sess.lastResort || now.Sub(sess.started) > minSessionAge {
			sess.cancel(errCutOff)
		}
	}
}

// lostLeader reports whether this server has no contact with the leader. If there is no leader, contact with any peer
// is enough.
//
// The timeout is doubled if the leader still sends Raft messages but does not acknowledge session reports. Such a
// leader is merely slow, and moving nodes between servers would add to its load.
func (s *Server) lostLeader(now time.Time) bool {
	if s.cfg.Peers == nil {
		return false
	}
	isLeader := s.cfg.Store.IsLeader()
	leader, known := s.cfg.Peers.Leader()
	limit := s.TTL() / 2
	if contact := s.cfg.Peers.Contact(); known && contact >= 0 && contact <= limit {
		limit *= 2
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	last := s.runningSince
	for id, p := range s.peers {
		if (!known || id == leader) && p.acked.After(last) {
			last = p.acked
		}
	}
	isLeader = isLeader || leader == s.cfg.Peers.Self()
	return !isLeader && len(s.peers) > 0 && now.Sub(last) > limit
}

// isCutOff reports whether this server is fenced, cut off from the leader or lagging.
func (s *Server) isCutOff() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cutOff
}

// balance disconnects a few nodes if this server has far more than its share. Otherwise a server returning from an
// outage would stay empty while its peers carried all the load. Rebalancing is not urgent, so it is gradual.
func (s *Server) balance(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	servers := 1
	nodes := len(s.sessions)
	for id := range s.peers {
		if v := s.views[id]; v != nil && v.takesNodes(now, s.TTL()) {
			servers++
			nodes += len(v.held)
		}
	}
	share := nodes / servers
	move := len(s.sessions) - share
	if move <= share/8+balanceSlack {
		return
	}
	move = max(1, move/balanceSteps)
	for _, sess := range s.sessions {
		if move == 0 {
			return
		}
		if !sess.lastResort && now.Sub(sess.started) > minSessionAge { // a last-resort node has no other server to go to
			sess.cancel(errBalance)
			move--
		}
	}
}

// takesNodes reports whether the peer is alive and accepts new sessions.
func (v *view) takesNodes(now time.Time, ttl time.Duration) bool {
	return now.Sub(v.reported) <= ttl/2 && !v.cutOff
}

// peerService implements pb.PeersServer.
type peerService struct {
	pb.UnimplementedPeersServer
	server *Server
}

// Sessions implements pb.PeersServer. It receives a peer's session reports.
func (p *peerService) Sessions(stream pb.Peers_SessionsServer) error {
	s := p.server
	var v *view
	for {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if (v == nil) != r.Full || r.Full && r.Server == "" {
			return status.Error(codes.InvalidArgument,
				"the first report must be full and name its server; later reports must not be full")
		}
		now := time.Now()
		s.mu.Lock()
		if r.Full {
			old := s.views[r.Server]
			v = &view{held: map[string]time.Time{}, gone: map[string]time.Time{}}
			// Keep the contact times from earlier reports. If the peer has restarted, its new report omits its former
			// nodes.
			if old != nil {
				v.gone = old.gone
				for id, seen := range old.held {
					v.gone[id] = old.effectiveContact(seen, now, s.TTL())
				}
			}
			s.views[r.Server] = v
		}
		if v.apply(r, now) {
			close(s.attached)
			s.attached = make(chan struct{})
		}
		s.endStale(r, now)
		s.mu.Unlock()
		if err := s.samples.add(r.Samples, "", false, now); err != nil {
			return err
		}
		if err := stream.Send(&pb.SessionsReply{Seq: r.Seq}); err != nil {
			return err
		}
	}
}

// endStale closes a local session if report r shows that the node has moved to the peer. A node counts as moved if the
// peer's last contact is more than half a TTL newer than this server's. The caller must hold mu.
func (s *Server) endStale(r *pb.SessionsReport, now time.Time) {
	for _, n := range r.Held {
		sess := s.sessions[n.Node]
		if sess != nil && now.Sub(sess.lastMessage())-time.Duration(n.AgeMs)*time.Millisecond > s.TTL()/2 {
			sess.cancel(status.Error(codes.Aborted, "this node is connected to another server"))
		}
	}
}

// apply merges r into the view and reports whether r contains a newly connected node.
func (v *view) apply(r *pb.SessionsReport, now time.Time) (fresh bool) {
	v.reported = now
	v.progress.index = r.Index
	v.cutOff = r.CutOff
	at := func(n *pb.NodeHeard) time.Time { return now.Add(-time.Duration(n.AgeMs) * time.Millisecond) }
	for _, n := range r.Held {
		if _, was := v.held[n.Node]; !was {
			fresh = true
			delete(v.gone, n.Node)
		}
		v.held[n.Node] = at(n)
	}
	for _, n := range r.Gone {
		delete(v.held, n.Node)
		v.gone[n.Node] = at(n)
	}
	return fresh
}

// Connected reports whether the node is known to be connected to any server.
func (s *Server) Connected(nodeID string) bool {
	s.mu.Lock()
	here := s.sessions[nodeID] != nil
	s.mu.Unlock()
	return here || len(s.holders(nodeID)) > 0
}

// holders returns the peers that report a session with the node, most recent contact first.
func (s *Server) holders(nodeID string) []string {
	type holder struct {
		id   string
		seen time.Time
	}
	var all []holder
	s.mu.Lock()
	for id, v := range s.views {
		if seen, ok := v.held[nodeID]; ok {
			all = append(all, holder{id, seen})
		}
	}
	s.mu.Unlock()
	slices.SortFunc(all, func(a, b holder) int { return b.seen.Compare(a.seen) })
	ids := make([]string, len(all))
	for i, h := range all {
		ids[i] = h.id
	}
	return ids
}

// client returns a client for a peer.
func (s *Server) client(serverID string) (pb.PeersClient, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.peers[serverID]
	if p == nil || p.conn == nil {
		return nil, cluster.Errorf(cluster.CodeUnavailable, "server %s cannot be reached now", serverID)
	}
	return pb.NewPeersClient(p.conn), nil
}

// peerIDs returns the IDs of all other servers.
func (s *Server) peerIDs() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	ids := make([]string, 0, len(s.peers))
	for id := range s.peers {
		ids = append(ids, id)
	}
	return ids
}

// fromStatus converts a gRPC error from a peer back into a cluster error.
func fromStatus(serverID string, err error) error {
	st := status.Convert(err)
	code := cluster.CodeInternal
	switch st.Code() {
	case codes.InvalidArgument:
		code = cluster.CodeInvalid
	case codes.NotFound:
		code = cluster.CodeNotFound
	case codes.Unavailable:
		return cluster.Errorf(cluster.CodeUnavailable, "server %s: %s", serverID, st.Message())
	case codes.PermissionDenied:
		code = cluster.CodeForbidden
	case codes.Canceled:
		return context.Canceled
	case codes.DeadlineExceeded:
		return context.DeadlineExceeded
	}
	return cluster.Errorf(code, "%s", st.Message())
}
