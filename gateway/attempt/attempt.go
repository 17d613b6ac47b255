// Package attempt is the gateway's stage that sends a request to replicas until one answers. It retries, hedges and
// quarantines requests, and counts each attempt for the health of its replica and for its rollout.
package attempt

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

const (
	// Max limits the attempts per request. An attempt does not count if the replica did no work.
	Max = 4

	dialTimeout = 2 * time.Second
	workerIdle  = 90 * time.Second // how long an idle connection stays open
)

// Policy determines how long attempts may take, whether there may be several, and how the answer is delivered.
type Policy struct {
	// Timeout is the gateway's limit on the whole request, or 0. The caller's context enforces it.
	Timeout time.Duration
	// Silence limits the time until an attempt's first progress, and between any two signs of it. 0 means no limit.
	Silence        time.Duration
	SilenceSetting string // where Silence comes from, for error messages

	Repeatable bool // a replica that has begun the request may be followed by another
	Hedge      bool // two replicas may work on the request at once
	InSequence bool // only one replica holds the request's state
	Generates  bool // the time for a whole answer depends on its length

	Events *Events // nil if the answer arrives whole
}

// Events describes the delivery of an answer that the replica sends as server-sent events, or in parts.
type Events struct {
	Request *openai.Request           // nil for a plain HTTP service, whose parts pass unchanged
	Begin   func(*wire.Response)      // called before the first of those parts
	Write   func(events []byte) error // sends events to the client; its errors wrap wire.ErrClientGone
}

// Replicas chooses the replicas for one request.
type Replicas interface {
	// Take returns a usable replica that is not in skip, or nil if there is none.
	Take(ctx context.Context, skip []*routing.Replica) (*routing.Version, *routing.Replica, error)
	// Await waits a moment for a usable replica. It returns an error if the request may wait no longer.
	Await(ctx context.Context) error
}

// Memory accounts for the bytes of responses. It must be safe for concurrent use.
type Memory interface {
	// Reserve returns a wire.MemoryError if there is no room. A negative amount releases memory.
	Reserve(more int64) error
}

// Request is the input of Client.Do.
type Request struct {
	Policy
	Model      string
	Arrived    time.Time
	IDs        tracing.IDs
	Replicas   Replicas
	Memory     Memory
	Budget     *Budget // of the model
	KeepEvents bool    // the response's body is to hold the first events that the client got
}

// A Composer returns the message for an attempt on a replica.
type Composer func(*routing.Version, *routing.Replica) (wire.Request, error)

// Result describes the attempts of a request, even if it has failed.
type Result struct {
	Response *wire.Response // nil if no answer has begun; the caller owns its buffer
	Sent     wire.Request   // what Response answers
	Reply    *openai.Reply  // set if the answer came as events

	// Version and Replica are those of the response, or else of the last attempt, if any.
	Version  *routing.Version
	Replica  *routing.Replica
	Attempts int
	Final    bool // the client should not repeat the request
}

// Config configures a Client.
type Config struct {
	WorkerTLS  func(allocID string) *tls.Config // nil for plain text
	MaxBody    int64
	MaxHeader  int
	MaxIdle    int           // connections to all replicas
	HedgeAfter time.Duration // 0 disables hedging
	Outliers   *routing.OutlierDetector
	Logger     *slog.Logger
}

// Client holds the connections to replicas. It is safe for concurrent use.
type Client struct {
	Retries, Hedges atomic.Int64 // totals, for metrics

	cfg      Config
	whole    *http1.Client
	streams  *http.Transport // for events
	suspects suspects
}

// NewClient returns a Client. The caller must close it.
func NewClient(cfg Config) *Client {
	c := &Client{cfg: cfg, suspects: newSuspects()}
	c.whole = &http1.Client{Dial: c.dial, MaxIdle: cfg.MaxIdle, IdleTimeout: workerIdle, MaxHeader: cfg.MaxHeader}
	c.streams = c.newStreamTransport()
	return c
}

// Close closes the idle connections.
func (c *Client) Close() {
	c.streams.CloseIdleConnections()
	c.whole.Close()
}

// Do tries replicas until one responds or the request may no longer be retried. If the status is 200, Do calls
// answering, and then delivers the events, if any.
func (c *Client) Do(ctx context.Context, r Request, compose Composer, answering func(*wire.Response)) (Result, error) {
	s := series{client: c, Request: r}
	defer s.close()
	at, o := s.run(ctx, compose)

	if a := o.response; a != nil {
		s.result.Response = a
		s.result.Sent = at.message
		s.result.Version = a.Version
		s.result.Replica = a.Replica
		if a.Status == http.StatusOK {
			answering(a)
		}
	}
	if o.events != nil {
		s.result.Reply = o.events.reply
		o.response.Body, o.err = o.events.deliver(r.KeepEvents)
	}
	if errors.Is(o.err, errSilent) {
		s.result.Final = true // a repeated request would be as slow
		o.err = s.watchdog.explain(r.Model, r.Policy)
	}
	return s.result, o.err
}

// Once sends a copy of an inference to one replica, without retries. It does not count for a rollout.
func (c *Client) Once(
	ctx context.Context, v *routing.Version, e *routing.Replica, message wire.Request, memory Memory,
) (*wire.Response, error) {
	e.InFlight.Add(1)
	defer e.InFlight.Add(-1)
	o := c.send(ctx, attempt{
		model: v.Metadata.Name, version: v, replica: e, message: message.Addressed(v, e), memory: memory, repeatable: true,
	})
	return o.response, o.err
}

// Get fetches up to limit bytes from a replica. The result does not count for the replica's health.
func (c *Client) Get(ctx context.Context, e *routing.Replica, path string, limit int64) (*http1.Reply, error) {
	return c.whole.Do(ctx, &http1.Call{
		Key: e.Key, Host: e.Address, Method: http.MethodGet, Path: path, MaxResponse: limit,
	})
}
