package fleet

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// Protocol limits and defaults.
const (
	// MaxMessage is the maximum message size in either direction, in bytes.
	MaxMessage = 8 << 20
	// MaxCalls is the maximum number of concurrent calls to one node.
	MaxCalls = 512

	// DefaultTTL is how long a node in a small region may be silent before it is disconnected. With DefaultRate,
	// this TTL applies to regions of up to 1,750 nodes. It is short enough to detect a dead node within 5 s, even if
	// the node's server died at the same time.
	DefaultTTL = 3500 * time.Millisecond
	// DefaultLostAfter is how long a node may be silent before it is marked down and its allocations are lost.
	DefaultLostAfter = 30 * time.Second
	// RestartFactor multiplies that time for an agent that has announced its restart.
	RestartFactor = 4
	// DefaultRate is the number of nodes per second of TTL in a large region. For example, 5,000 nodes get a TTL of 10
	// s.
	DefaultRate = 500
	// DefaultHelloTimeout is how long to wait for the hello on a new stream.
	DefaultHelloTimeout = 10 * time.Second
	// DefaultResponseTimeout is how long a node may take to start responding to a call.
	DefaultResponseTimeout = 10 * time.Second
	// DefaultCheckWait is how long a model check waits for a suitable node.
	DefaultCheckWait = 10 * time.Second
	// DefaultHoldShare is the threshold for a hold, which is a pause in replacing the allocations of silent nodes. A
	// hold starts if more than this percentage of the ready nodes goes silent within one TTL.
	DefaultHoldShare = 30
	// DefaultHoldNodes is the minimum number of silent nodes needed to start a hold.
	DefaultHoldNodes = 3
	// DefaultHoldLimit is the maximum duration of a hold.
	DefaultHoldLimit = 10 * time.Minute

	maxReports        = 16       // unacknowledged status reports per node
	maxReportBytes    = 16 << 20 // total size of those reports
	sendQueue         = 64
	responseQueue     = 16
	statusBatchAllocs = 10_000 // maximum allocations affected by one UpdateNodeStatus entry
	artifactChunk     = 256 << 10
	// desiredPart is the target size of a Desired message in bytes. Larger messages could delay heartbeats on slow
	// links.
	desiredPart    = 256 << 10
	catchUpTimeout = 10 * time.Second
	minLag         = 100 * time.Millisecond // timer lag below this is normal
	admitPause     = 250 * time.Millisecond // delay between registration attempts while there is no leader
)

// Store is the part of the replicated store that this package uses.
type Store interface {
	Apply(ctx context.Context, cmd state.Command) (state.Result, error)
	State() *state.State
	IsLeader() bool
}

// Blobs opens an artifact at an offset and returns its total size.
type Blobs interface {
	Open(ctx context.Context, digest string, offset int64) (io.ReadCloser, int64, error)
}

// Config configures a Server. Zero numbers and durations select the defaults.
type Config struct {
	Name  string
	Store Store
	Peers PeerNet // the other servers; nil for a single server
	// ReadIndex blocks until the Store's State includes everything that the leader had committed at the time of the
	// call. If verify is set, the leader first confirms its leadership with a quorum. ReadIndex is nil for a single
	// server, whose state is always current.
	ReadIndex  func(ctx context.Context, verify bool) error
	Blobs      Blobs
	Links      *blob.Links // nil if nodes cannot read artifacts directly
	Logger     *slog.Logger
	Panics     *panics.Guard // may be nil
	Registerer prometheus.Registerer

	// Fenced reports whether the server must not act, because another site may have been promoted. It must not block,
	// and may be nil.
	Fenced func() bool

	// Checkpoints answers a request about the checkpoints of an allocation, once the caller is known to be its node.
	Checkpoints func(ctx context.Context, a *cluster.Allocation, req *pb.CheckpointRequest) ([]byte, *blob.Link, error)

	// Diagnose answers a peer's DiagnoseServer request. It may be nil.
	Diagnose func(ctx context.Context, request []byte, response io.Writer) error

	// RequireIdentity authenticates callers by certificate and lets them act only on their own behalf. Without TLS,
	// RequireIdentity is false, and all callers are trusted.
	RequireIdentity bool
	Issuer          Issuer // signs node, gateway and worker certificates; nil disables signing
	Signer          Signer // signs workload identities; nil disables them
	ACLDisabled     bool   // the region has no access control, so anyone may read all metrics of its agents

	TTL             time.Duration // minimum TTL; the actual TTL grows with the region
	LostAfter       time.Duration // silence before a node is marked down; the TTL applies if it is longer
	Rate            int           // scales the TTL with the number of nodes; see DefaultRate
	HelloTimeout    time.Duration
	ResponseTimeout time.Duration
	CheckWait       time.Duration
	HoldShare       int           // percentage of silent nodes above which a hold starts; 100 disables holds
	HoldNodes       int           // minimum number of silent nodes for a hold
	HoldLimit       time.Duration // maximum duration of a hold
}

func (c *Config) defaults() {
	c.TTL = cmp.Or(c.TTL, DefaultTTL)
	c.LostAfter = cmp.Or(c.LostAfter, DefaultLostAfter)
	c.Rate = cmp.Or(c.Rate, DefaultRate)
	c.HelloTimeout = cmp.Or(c.HelloTimeout, DefaultHelloTimeout)
	c.ResponseTimeout = cmp.Or(c.ResponseTimeout, DefaultResponseTimeout)
	c.CheckWait = cmp.Or(c.CheckWait, DefaultCheckWait)
	c.HoldShare = cmp.Or(c.HoldShare, DefaultHoldShare)
	c.HoldNodes = cmp.Or(c.HoldNodes, DefaultHoldNodes)
	c.HoldLimit = cmp.Or(c.HoldLimit, DefaultHoldLimit)
}

// Server implements the Fleet service. Register it with a gRPC server and call Run. Run also handles connections from
// the other servers.
type Server struct {
	pb.UnimplementedFleetServer
	cfg       Config
	log       *slog.Logger
	started   time.Time // monotonic base for contact times
	updates   *batcher
	routes    *routeTable
	policy    policyCache
	catchUp   *barrier
	ttl       atomic.Int64 // TTL announced to nodes, in nanoseconds
	lag       atomic.Int64 // recent timer lag, in nanoseconds
	monitor   monitor      // owned by Run's goroutine
	metrics   *metrics
	enrolling chan struct{} // semaphore for concurrent enrollments
	tunnels   *tunnelListener
	signing   signLimiter
	scrapes   sync.Map    // of *scrapeStream, by the name of the gateway
	mlflow    atomic.Bool // see OfferMLflow

	mu       sync.Mutex
	sessions map[string]*session  // by node ID
	gone     map[string]time.Time // last contact with nodes whose session has ended
	// runningSince is when this server started or last resumed after a stall. A node's silence before that time is
	// ignored, because the server was not listening.
	runningSince time.Time
	cutOff       bool             // no contact with the leader, lagging or fenced
	views        map[string]*view // sessions reported by peers, by server ID
	peers        map[string]*peer // by server ID
	pendingCalls map[string]*call // by call ID
	gateways     int
	attached     chan struct{} // closed and replaced when a node attaches to any server

	samples *window
}

type metrics struct {
	silenced    *prometheus.CounterVec
	refused     prometheus.Counter
	enrollments *prometheus.CounterVec
}

// NewServer returns a new Server. It does no background work until Run is called.
func NewServer(cfg Config) *Server {
	cfg.defaults()
	now := time.Now()
	s := &Server{
		cfg: cfg, log: cfg.Logger, started: now, runningSince: now,
		sessions: map[string]*session{}, gone: map[string]time.Time{}, pendingCalls: map[string]*call{},
		views: map[string]*view{}, peers: map[string]*peer{},
		attached: make(chan struct{}), samples: newWindow(), enrolling: make(chan struct{}, maxEnrolling),
		tunnels: &tunnelListener{conns: make(chan net.Conn), closed: make(chan struct{})},
	}
	s.ttl.Store(int64(cfg.TTL))
	s.monitor = monitor{
		server: s, ttl: cfg.TTL, absent: map[string]time.Time{}, recentlyMarked: map[string]time.Time{},
		overdue: map[string]time.Duration{},
	}
	s.updates = newBatcher(cfg.Store, s.log)
	s.routes = &routeTable{store: cfg.Store, panics: cfg.Panics}
	s.catchUp = newBarrier(func(ctx context.Context) error {
		if cfg.ReadIndex == nil {
			return nil
		}
		ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
		defer cancel()
		err := cfg.ReadIndex(ctx, false)
		if ctx.Err() != nil && err != nil {
			return cluster.Errorf(cluster.CodeUnavailable, "this server could not catch up with the leader within %s",
				catchUpTimeout)
		}
		return err
	})
	s.metrics = &metrics{
		silenced:    metric.FleetNodesSilent.Vec(),
		refused:     metric.FleetSessionsRefused.New(),
		enrollments: metric.FleetEnrollments.Vec(),
	}
	locked := func(value func() int) func() float64 {
		return func() float64 {
			s.mu.Lock()
			defer s.mu.Unlock()
			return float64(value())
		}
	}
	cfg.Registerer.MustRegister(
		metric.FleetNodesConnected.Func(locked(func() int { return len(s.sessions) })),
		metric.FleetGatewaysConnected.Func(locked(func() int { return s.gateways })),
		metric.FleetTTLSeconds.Func(func() float64 { return s.TTL().Seconds() }),
		metric.FleetHold.Func(func() float64 { return metric.Flag(cfg.Store.State().Snapshot().FleetHold(nil) != nil) }),
		s.metrics.silenced, s.metrics.refused, s.metrics.enrollments, s.updates.batches,
	)
	return s
}

// TTL returns how long a node may currently be silent before it is disconnected.
func (s *Server) TTL() time.Duration { return time.Duration(s.ttl.Load()) }

// OfferMLflow announces to the nodes whether this server proxies MLflow for their tasks.
func (s *Server) OfferMLflow(offered bool) {
	if s.mlflow.Swap(offered) == offered {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, sess := range s.sessions {
		sess.announceTTL() // the same message carries both
	}
}

// fenced reports whether another site may have been promoted.
func (s *Server) fenced() bool { return s.cfg.Fenced != nil && s.cfg.Fenced() }

// acting reports whether this server is the leader and may act as one.
func (s *Server) acting() bool { return s.cfg.Store.IsLeader() && !s.fenced() }

// tickInterval returns the interval between liveness checks and between session reports.
func (s *Server) tickInterval() time.Duration {
	return min(max(s.TTL()/10, 20*time.Millisecond), time.Second)
}

// Run monitors node liveness, commits status reports and serves peers until ctx is done.
func (s *Server) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer s.catchUp.close()
	defer cancel(nil)
	wg.Go(func() { s.updates.run(ctx) })
	wg.Go(func() { s.policy.run(ctx, s.cfg.Store, s.cfg.Panics) })
	wg.Go(func() { s.attachVolumes(ctx) })
	if s.cfg.Peers != nil {
		wg.Go(func() {
			if err := s.servePeers(ctx); err != nil {
				cancel(fmt.Errorf("serve the other servers: %w", err))
			}
		})
	}
	var last time.Time
	for {
		now := time.Now()
		if !last.IsZero() && now.Sub(last) > s.TTL()/2 {
			s.log.Warn("server was stalled: restarting the TTL of all nodes", "for", now.Sub(last))
			s.mu.Lock()
			s.runningSince = now
			s.mu.Unlock()
		}
		last = now
		s.cfg.Panics.Do("liveness", nil, func() { s.monitor.check(ctx, now) })
		s.syncPeers(ctx, &wg)
		s.checkCutOff(now)
		s.balance(now)
		due := time.Now().Add(s.tickInterval())
		if !sleep.For(ctx, s.tickInterval()) {
			if err := context.Cause(ctx); !errors.Is(err, context.Canceled) {
				return err
			}
			return nil
		}
		s.recordLag(time.Since(due))
	}
}

// recordLag records how late a timer fired. The lag is an estimate of how long heartbeats wait before this server reads
// them. The estimate decays with every tick.
func (s *Server) recordLag(late time.Duration) {
	lag := time.Duration(s.lag.Load())
	lag -= lag / 16
	if late > minLag {
		lag = max(lag, late)
	}
	if lag < minLag {
		lag = 0
	}
	s.lag.Store(int64(lag))
}

// lastContact returns when the session's node was last seen. The time is moved forward to allow for this server's own
// lag and stalls, so that they do not count as silence from the node. The caller must hold mu.
func (s *Server) lastContact(sess *session, now time.Time) time.Time {
	at := sess.lastMessage().Add(time.Duration(s.lag.Load()))
	if at.After(now) {
		at = now
	}
	if at.Before(s.runningSince) {
		at = s.runningSince
	}
	return at
}

// adopt makes sess the node's session and cancels the previous one.
func (s *Server) adopt(sess *session) {
	s.mu.Lock()
	old := s.sessions[sess.nodeID]
	s.sessions[sess.nodeID] = sess
	delete(s.gone, sess.nodeID)
	s.notifyAttached()
	s.mu.Unlock()
	if old != nil {
		old.cancel(errSuperseded)
	}
}

// notifyAttached wakes goroutines waiting for a node and triggers a report to peers. The caller must hold mu.
func (s *Server) notifyAttached() {
	close(s.attached)
	s.attached = make(chan struct{})
	s.kickPeers()
}

func (s *Server) drop(sess *session) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.sessions[sess.nodeID] == sess {
		delete(s.sessions, sess.nodeID)
		s.gone[sess.nodeID] = sess.lastMessage()
		s.kickPeers()
	}
}

// Attach implements pb.FleetServer. It serves one node session.
func (s *Server) Attach(stream pb.Fleet_AttachServer) error {
	client, err := s.identify(stream.Context(), "Attach")
	if err != nil {
		return err
	}
	hello, node, err := s.hello(stream)
	if err != nil {
		return err
	}
	if err := client.authorizeNode(node.ID); err != nil {
		return err
	}
	if s.turnsAway(hello.Any, hello.Epoch) {
		s.metrics.refused.Inc()
		return errCutOff
	}
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	sess := newSession(ctx, cancel, s, hello, node, client.key)
	s.adopt(sess)
	defer s.drop(sess)
	s.log.Debug("node attached", "node", node.ID, "name", node.Name)
	err = sess.run(stream)
	s.log.Debug("node detached", "node", node.ID, "reason", err)
	return err
}

// hello waits up to HelloTimeout for the first message, which must identify the node.
func (s *Server) hello(stream pb.Fleet_AttachServer) (*pb.Hello, *cluster.Node, error) {
	type first struct {
		msg *pb.NodeMessage
		err error
	}
	ch := make(chan first, 1)
	go func() { // this goroutine exits when a message arrives or the stream closes
		msg, err := stream.Recv()
		ch <- first{msg, err}
	}()
	var f first
	select {
	case f = <-ch:
	case <-time.After(s.cfg.HelloTimeout):
		return nil, nil, status.Errorf(codes.DeadlineExceeded, "no hello within %s", s.cfg.HelloTimeout)
	}
	if f.err != nil {
		return nil, nil, f.err
	}
	h := f.msg.GetHello()
	if h == nil {
		return nil, nil, status.Error(codes.InvalidArgument, "the first message must be hello")
	}
	if h.Protocol != 1 {
		return nil, nil, status.Errorf(codes.FailedPrecondition,
			"unsupported protocol version %d; this server supports version 1", h.Protocol)
	}
	n, err := decodeNode(h.Node)
	switch {
	case err != nil:
		return nil, nil, err
	case n.ID == "":
		return nil, nil, status.Error(codes.InvalidArgument, "the node record has no ID")
	case !n.Supports(cluster.MinFeatureLevel): // it would silently ignore parts of its jobs
		return nil, nil, status.Error(codes.FailedPrecondition,
			"the agent is older than release 0.2.0: upgrade it to 0.2.0 first")
	}
	return h, n, nil
}

func decodeNode(b []byte) (*cluster.Node, error) {
	n, err := cluster.DecodeNode(b)
	if err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "node record: %v", err)
	}
	return n, nil
}

// admit registers the node as ready. Afterward, this server's state is at least as new as any state previously sent
// to the node. If there is no leader, admit waits, so that elections do not disconnect nodes. An unchanged record
// causes no log entry. If a key is given, the node must be enrolled with that key.
func (s *Server) admit(ctx context.Context, n *cluster.Node, key string) error {
	n.Status = cluster.NodeStatusReady
	cmd := &state.RegisterNode{Node: n, KeyHash: key} // reused across attempts so that retries are deduplicated
	for registered := false; ; {
		err := s.catchUp.wait(ctx)
		// Check the enrollment before proposing the command. Otherwise each retry by a purged node would add a log
		// entry.
		if err == nil && key != "" {
			if refused := s.cfg.Store.State().Snapshot().EnrolledAs(n, key); refused != nil {
				return toStatus(refused)
			}
		}
		if err == nil && (registered || s.registered(n)) {
			return nil
		}
		if err == nil {
			_, err = s.cfg.Store.Apply(ctx, cmd)
			registered = err == nil
		}
		switch cluster.CodeOf(err) {
		case "":
			continue
		case cluster.CodeNoLeader, cluster.CodeUnavailable:
		default:
			return toStatus(err)
		}
		if !sleep.For(ctx, admitPause) {
			return ctx.Err()
		}
	}
}

// registered reports whether the node is already stored with this record and has the ready status.
func (s *Server) registered(n *cluster.Node) bool {
	old := s.cfg.Store.State().Snapshot().Node(nil, n.ID)
	if old == nil || old.Status != cluster.NodeStatusReady {
		return false
	}
	stored := *old
	reported := *n
	for _, r := range []*cluster.Node{&stored, &reported} { // ignore server-owned fields
		r.StatusDescription = ""
		r.StatusUpdatedAt = 0
		r.SchedulingEligibility = ""
		r.Drain = false
		r.DrainStrategy = nil
		r.LastDrain = nil
		r.Events = nil
		r.CreateIndex = 0
		r.ModifyIndex = 0
		if r.ReservedResources == nil {
			r.ReservedResources = &cluster.NodeReservedResources{}
		}
	}
	return bytes.Equal(cluster.Marshal(&stored), cluster.Marshal(&reported))
}

// toStatus converts a cluster.Error to a gRPC error with the same text and the closest code.
func toStatus(err error) error {
	code := codes.Internal
	switch cluster.CodeOf(err) {
	case cluster.CodeInvalid, cluster.CodeUnknownModel, cluster.CodeTooLarge:
		code = codes.InvalidArgument
	case cluster.CodeNotFound:
		code = codes.NotFound
	case cluster.CodeNoLeader, cluster.CodeUnavailable:
		code = codes.Unavailable
	case cluster.CodeForbidden:
		code = codes.PermissionDenied
	}
	if errors.Is(err, context.Canceled) {
		code = codes.Canceled
	}
	return status.Error(code, err.Error())
}
