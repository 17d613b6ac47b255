package gateway

import (
	"context"
	"io"
	"log/slog"
	"runtime/debug"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/gateway/cache"
	"github.com/rxvision/rxvision/gateway/mirror"
	"github.com/rxvision/rxvision/gateway/record"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/lru"
)

// Gateway serves inference requests. Start it with Run.
type Gateway struct {
	cfg Config
	log *slog.Logger

	stopping atomic.Bool  // set once Run has been told to stop
	relaying atomic.Int64 // relayed calls in progress

	// Admission.
	admitter *admitter
	capacity *capacity
	queries  queryLimiter

	// Forwarding.
	pipeline *pipeline
	router   *routing.Router
	outliers *routing.OutlierDetector
	cache    *cache.Cache
	retrier  *retrier
	held     *holdQueue
	upstream *upstream

	// Observation.
	access        *accessLog
	records       *record.Recorder
	shadows       *shadower
	reporter      *reporter
	unknownModels *counts // requests that name no known model
	totals        []prometheus.Collector
}

// New returns a gateway initialized with the routes saved on disk, if any.
func New(cfg Config) (*Gateway, error) {
	setDefault(&cfg.MaxInFlight, DefaultMaxInFlight)
	setDefault(&cfg.MaxHeld, DefaultMaxHeld)
	setDefault(&cfg.MaxBody, DefaultMaxBody)
	setDefault(&cfg.MaxBodies, bodiesLimit(cfg.MaxBody, debug.SetMemoryLimit(-1)))
	setDefault(&cfg.Hold, DefaultHold)
	setDefault(&cfg.Timeout, DefaultTimeout)
	setDefault(&cfg.StreamDrain, DefaultStreamDrain)
	setDefault(&cfg.ClientBurst, max(1, int(cfg.ClientRate)))
	r, err := routing.NewRouter(cfg.RoutesFile, newCounts)
	if err != nil {
		return nil, err
	}
	if cfg.AccessLog == nil {
		cfg.AccessLog = io.Discard
	}
	g := &Gateway{
		cfg: cfg, log: cfg.Logger, access: newAccessLog(cfg.AccessLog), router: r,
		outliers:      routing.NewOutlierDetector(cfg.Logger),
		unknownModels: newCounts().(*counts),
		capacity:      newCapacity(cfg),
		held:          newHoldQueue(cfg.MaxHeld, cfg.Hold),
		queries:       queryLimiter{all: semaphore.NewWeighted(maxQueries)},
		admitter: &admitter{authorizer: cfg.Authorizer, router: r, tracer: cfg.Tracer, clients: &clientLimiter{
			rate: cfg.ClientRate, burst: cfg.ClientBurst, inFlight: cfg.ClientInFlight, perMinute: cfg.ClientTokens,
			all: lru.New[string, *clientUsage](maxClients),
		}},
	}
	g.records, err = record.New(record.Config{
		To: cfg.RecordTo, Credentials: cfg.RecordCredentials, Share: cfg.RecordShare, Gateway: cfg.Name,
		WatchSkew: cfg.Features != nil, Logger: cfg.Logger,
	})
	if err != nil {
		return nil, err
	}
	if cfg.Cache == nil {
		cfg.Cache = cache.NewMemory(cache.DefaultMemoryBytes)
	}
	g.cache = cache.New(cfg.Cache, cfg.Logger)
	g.upstream = newUpstream(cfg, g.outliers)
	g.retrier = newRetrier(cfg, r, g.upstream, g.held)
	g.shadows = &shadower{
		upstream: g.upstream, projects: cfg.Features, timeout: cfg.Timeout, log: cfg.Logger,
		queue: mirror.NewQueue(), capacity: g.capacity,
	}
	g.pipeline = &pipeline{
		router: r, cache: g.cache, retrier: g.retrier, records: g.records, shadows: g.shadows, features: cfg.Features,
		timeout: cfg.Timeout,
	}
	g.reporter = &reporter{name: cfg.Name, servers: cfg.Servers, router: r, held: g.held, log: cfg.Logger}
	g.describe()
	return g, cfg.Registry.Register(g)
}

// begin starts a call.
func (g *Gateway) begin(ctx context.Context, m route.Match) *call {
	c := &call{ctx: ctx, startedAt: time.Now(), route: m.Route, model: m.Model, ref: m.Version, part: m.Part}
	c.capacity = g.capacity
	return c
}

// free releases the memory of a finished call. It also releases anything else that the call still holds, such as its
// in-flight slot after a panic.
func (g *Gateway) free(c *call) {
	c.watchdog.stop()
	c.releaseReplica()
	c.release()
	g.retrier.release(c)
	g.admitter.clients.leave(c.usage)
	c.usage = nil
	putBuffer(c.in)
	putBuffer(c.out)
	c.in = nil
	c.out = nil
}

// setDefault sets *v to a default if it is zero.
func setDefault[T int | int64 | time.Duration](v *T, fallback T) {
	if *v == 0 {
		*v = fallback
	}
}
