package gateway

import (
	"io"
	"log/slog"
	"runtime/debug"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/gateway/cache"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/lru"
)

// Gateway serves inference requests. Start it with Run.
type Gateway struct {
	cfg Config
	log *slog.Logger

	stopping   atomic.Bool  // set once Run has been told to stop
	generating atomic.Int64 // requests to the OpenAI API in progress

	// Admission.
	clients clientLimiter
	gate    gate
	bodies  atomic.Int64  // bytes reserved for request and response bodies
	queries chan struct{} // limits concurrent metadata requests to replicas

	// Forwarding.
	router   *routing.Router
	outliers *routing.OutlierDetector
	cache    *cache.Cache
	retrier  *retrier
	held     *holdQueue
	upstream *upstream

	// Observation.
	access        *accessLog
	records       *recorder
	shadows       *shadower
	reporter      *reporter
	unknownModels counts // requests that name no known model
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
		outliers: routing.NewOutlierDetector(cfg.Logger),
		gate:     gate{slots: cfg.MaxInFlight, queue: cfg.MaxInFlight},
		held:     newHoldQueue(cfg.MaxHeld, cfg.Hold),
		queries:  make(chan struct{}, maxQueries),
		clients: clientLimiter{
			rate: cfg.ClientRate, burst: cfg.ClientBurst, inFlight: cfg.ClientInFlight, perMinute: cfg.ClientTokens,
			all: lru.New[string, *clientUsage](maxClients),
		},
	}
	if g.records, err = newRecorder(cfg); err != nil {
		return nil, err
	}
	if cfg.Cache == nil {
		cfg.Cache = cache.NewMemory(cache.DefaultMemoryBytes)
	}
	g.cache = cache.New(cfg.Cache, cfg.Logger)
	g.upstream = newUpstream(cfg, g.outliers)
	g.retrier = newRetrier(cfg, r, g.upstream, g.held)
	g.shadows = newShadower(g.upstream, cfg.Timeout, cfg.Logger)
	g.shadows.projects = cfg.Features
	g.reporter = &reporter{name: cfg.Name, servers: cfg.Servers, router: r, held: g.held, log: cfg.Logger}
	g.describe()
	return g, cfg.Registry.Register(g)
}

// setDefault sets *v to a default if it is zero.
func setDefault[T int | int64 | time.Duration](v *T, fallback T) {
	if *v == 0 {
		*v = fallback
	}
}
