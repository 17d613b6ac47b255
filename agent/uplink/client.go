// Package uplink connects the agent to the servers. Over one outbound stream, it receives desired state and calls,
// and sends status updates and heartbeats. It also fetches artifacts and requests certificates for workers.
package uplink

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/dial"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Protocol limits and timeouts.
const (
	protocolVersion = 1
	maxMessage      = 8 << 20
	batchWindow     = 50 * time.Millisecond // status changes within this window are batched
	helloWait       = 4 * time.Second       // time to wait for a Welcome message at startup
	reconnectWait   = time.Second           // replaces helloWait on reconnect; both double per failure
	maxHelloWait    = 15 * time.Second
	minBackoff      = 100 * time.Millisecond
	maxBackoff      = 5 * time.Second // restarted servers rely on this when waiting for nodes to reconnect
	stableSession   = 5 * time.Second // a session that lasts this long resets the backoff
	maxTTL          = time.Hour
	keepAlive       = 10 * time.Second // detects a frozen server; the minimum that gRPC allows

	sampleInterval = 2 * time.Second        // interval between samples
	signPoll       = 100 * time.Millisecond // poll interval while waiting for a server to sign
	fetchWait      = 5 * time.Second        // how long a download waits for any server to become reachable
)

// Config configures a Client.
type Config struct {
	Servers     func() []string // returns the current host:port of each server
	DialOptions []grpc.DialOption
	Holder      *pki.Holder // the node's certificate; nil without TLS
	Epoch       *dial.Epoch
	Revision    uint64 // starting revision number for status updates
	Connected   prometheus.Gauge
	Log         *slog.Logger
}

// Node provides the node record.
type Node interface {
	Record() *cluster.Node
	Changed() <-chan struct{}
}

// Allocs receives the desired state.
type Allocs interface {
	// Known returns the allocations that the server does not need to send again.
	Known() (timeline string, known []*pb.KnownAlloc)
	// Apply stores and acts on the desired state. An error ends the session.
	Apply(*pb.Desired) error
	// RecordContact records that the node reached the servers at the given time.
	RecordContact(at time.Time, ttl time.Duration)
	// Samples returns measurements for autoscaling and cost reports.
	Samples(now time.Time) []*pb.Sample
}

// Local is the agent's end of the stream.
type Local struct {
	Node   Node
	Allocs Allocs
	Handle Handler
}

// A Client is the agent's connection to the servers. It is safe for concurrent use.
type Client struct {
	cfg        Config
	updates    *updates
	heartbeats heartbeatTracker
	pool       *dial.Pool
	bucket     *bucket
	samples    chan []*pb.Sample // passes measurements to the current session
	leaving    chan struct{}     // closed by AnnounceRestart
	mlflow     atomic.Bool       // see HasMLflow

	mu      sync.Mutex
	client  pb.FleetClient  // the current session's client, or nil
	session context.Context // canceled when that session ends
}

// New returns a client that is not connected yet.
func New(cfg Config) *Client {
	c := &Client{
		cfg: cfg, updates: newUpdates(cfg.Revision), samples: make(chan []*pb.Sample), leaving: make(chan struct{}),
		bucket: &bucket{log: cfg.Log, servers: cfg.Servers, ahead: semaphore.NewWeighted(maxRangesAhead)},
	}
	c.pool = dial.NewPool(cfg.Servers, c.dialOptions)
	return c
}

// Close closes all connections. The client must no longer be in use.
func (c *Client) Close() {
	c.pool.Close()
	c.bucket.close()
}

// Connected reports whether the client is attached to a server.
func (c *Client) Connected() bool { return c.attached() != nil }

// HasMLflow reports whether the last attached server proxies MLflow.
func (c *Client) HasMLflow() bool { return c.mlflow.Load() }

func (c *Client) attached() pb.FleetClient {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.client
}

// Report queues an allocation's status, replacing any older one. The client takes ownership of status.
func (c *Client) Report(status *cluster.Allocation) { c.updates.put(status) }

// Forget drops an allocation's queued status.
func (c *Client) Forget(allocID string) { c.updates.drop(allocID) }

// Pending returns the number of allocations whose status has not been acknowledged.
func (c *Client) Pending() int { return c.updates.waiting() }

// Flush waits up to timeout for an allocation's status to be acknowledged, unless no server is connected.
func (c *Client) Flush(ctx context.Context, allocID string, timeout time.Duration) {
	if c.Connected() {
		c.updates.awaitAck(ctx, allocID, timeout)
	}
}

// AnnounceRestart reports to the servers that the agent exits and leaves its tasks running, so that they wait longer
// for the next one. It waits up to timeout for a server to store that. Call it at most once, before ending Run.
func (c *Client) AnnounceRestart(timeout time.Duration) {
	c.mu.Lock()
	session := c.session
	c.mu.Unlock()
	close(c.leaving)
	if session != nil {
		sleep.For(session, timeout)
	}
}

// Run keeps a stream to a random server until ctx is canceled. When a healthy session breaks, it tries another server
// almost immediately. Failed attempts back off exponentially, but a server that becomes reachable is tried at once.
func (c *Client) Run(ctx context.Context, local Local) {
	var sampler sync.WaitGroup
	defer sampler.Wait()
	sampler.Go(func() { c.sample(ctx, local.Allocs) })
	at := attempt{cursor: c.pool.Cursor()}
	defer at.cursor.Stay()
	var wait time.Duration
	for {
		server, err := c.choose(ctx, at.cursor, wait)
		address := ""
		var served time.Duration
		if err == nil {
			address = server.Address
			served, err = c.runSession(ctx, local, server, &at)
		}
		select {
		case <-c.leaving:
			return
		default:
		}
		if ctx.Err() != nil {
			return
		}
		if served >= stableSession {
			at.tries = 0
			if !errors.Is(err, errMoving) {
				at.cursor.Reset()
			}
		}
		if c.cfg.Holder != nil && status.Code(err) == codes.PermissionDenied {
			c.cfg.Holder.Rejected(ctx, err)
		}
		if errors.Is(err, pki.ErrUnreachable) {
			at.tries = 0
		}
		wait = at.backoff()
		at.tries++
		c.cfg.Log.Warn("no connection to a server; tasks keep running", "server", address, "error", err, "retry_in", wait)
	}
}

// sample measures the allocations and GPUs periodically, until ctx is done. It runs apart from the sessions, because
// measuring can block on a busy disk or a hanging GPU driver. That must delay neither heartbeats nor a new session.
func (c *Client) sample(ctx context.Context, allocs Allocs) {
	ticker := time.NewTicker(sampleInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
		samples := allocs.Samples(time.Now())
		if len(samples) == 0 {
			continue
		}
		select {
		case c.samples <- samples:
		case <-time.After(sampleInterval): // there is no session, and old samples are useless
		case <-ctx.Done():
		}
	}
}

// choose returns the next server to try. It first obtains a certificate if the node has none.
func (c *Client) choose(ctx context.Context, cursor *dial.Cursor, wait time.Duration) (dial.Choice, error) {
	if c.cfg.Holder == nil || c.cfg.Holder.Valid() {
		return cursor.Next(ctx, wait)
	}
	if !sleep.For(ctx, wait) {
		return dial.Choice{}, ctx.Err()
	}
	if err := c.cfg.Holder.Ensure(ctx); err != nil {
		return dial.Choice{}, err
	}
	return cursor.Next(ctx, 0)
}

// attempt holds the state that determines the timing of the next connection attempt.
type attempt struct {
	cursor *dial.Cursor
	tries  int           // number of failed attempts so far
	ttl    time.Duration // latest heartbeat TTL received from a server, or 0
}

// backoff returns the delay before the next attempt. It is short enough for the node to reconnect before its TTL
// expires.
func (t attempt) backoff() time.Duration {
	if t.tries == 0 {
		return rand.N(minBackoff)
	}
	limit := maxBackoff
	if t.ttl > 0 {
		limit = max(min(limit, t.ttl/2), minBackoff)
	}
	return sleep.Pause(minBackoff, limit, t.tries)
}

// promptWelcome returns how long to wait for a server's Welcome if another server has not been tried yet.
func (t attempt) promptWelcome() time.Duration {
	if t.ttl > 0 {
		return reconnectWait
	}
	return helloWait
}

// welcomeTimeout returns how long to wait for a server's Welcome at most.
func (t attempt) welcomeTimeout() time.Duration {
	return sleep.Doubled(t.promptWelcome(), maxHelloWait, t.tries)
}

// dialOptions returns the options for the connection to a server. All of the agent's streams share the connection.
func (c *Client) dialOptions() ([]grpc.DialOption, error) {
	creds := insecure.NewCredentials()
	if c.cfg.Holder != nil {
		if !c.cfg.Holder.Valid() { // a connection opened without a certificate would stay anonymous
			return nil, errors.New("this node has no valid certificate")
		}
		creds = credentials.NewTLS(c.cfg.Holder.Material().Client(pki.Only(pki.RoleServer)))
	}
	return append([]grpc.DialOption{
		grpc.WithTransportCredentials(creds),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: keepAlive, Timeout: keepAlive / 2, PermitWithoutStream: true,
		}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessage), grpc.MaxCallSendMsgSize(maxMessage)),
	}, c.cfg.DialOptions...), nil
}

// setAttached records the client of the current session, or nil.
func (c *Client) setAttached(session context.Context, client pb.FleetClient) {
	c.mu.Lock()
	c.session = session
	c.client = client
	c.mu.Unlock()
	v := 0.0
	if client != nil {
		v = 1
	}
	c.cfg.Connected.Set(v)
}
