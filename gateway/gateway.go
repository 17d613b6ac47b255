package gateway

import (
	"log/slog"
	"runtime/debug"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/gateway/admission"
	"github.com/rxvision/rxvision/gateway/attempt"
	"github.com/rxvision/rxvision/gateway/cache"
	"github.com/rxvision/rxvision/gateway/mirror"
	"github.com/rxvision/rxvision/gateway/observe"
	"github.com/rxvision/rxvision/gateway/queue"
	"github.com/rxvision/rxvision/gateway/record"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// Gateway serves inference requests. Start it with Run.
type Gateway struct {
	cfg Config
	log *slog.Logger

	stopping atomic.Bool  // set once Run has been told to stop
	streams  atomic.Int64 // calls in progress that have a clientStream

	router   *routing.Router
	outliers *routing.OutlierDetector
	queries  queryLimiter

	// The stages, in the order in which a request passes them.
	admitter *admission.Admitter
	capacity *admission.Capacity
	cache    *cache.Cache
	queue    *queue.Queue
	attempts *attempt.Client
	records  *record.Recorder
	mirror   *mirror.Mirror
	observer *observe.Observer
}

// modelState holds what the stages keep for one model. It is the value of routing.Model.State.
type modelState struct {
	slots   queue.Slots
	retries attempt.Budget
	counts  *observe.Counts
}

func newModelState() any { return &modelState{counts: observe.NewCounts()} }

func stateOf(m *routing.Model) *modelState { return m.State.(*modelState) }

// Counts implements observe.ModelState.
func (s *modelState) Counts() *observe.Counts { return s.counts }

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
	r, err := routing.NewRouter(cfg.RoutesFile, newModelState)
	if err != nil {
		return nil, err
	}

	g := &Gateway{
		cfg: cfg, log: cfg.Logger, router: r,
		outliers: routing.NewOutlierDetector(cfg.Logger),
		queries:  queryLimiter{all: semaphore.NewWeighted(maxQueries)},
		admitter: admission.New(admission.Config{
			Authorizer: cfg.Authorizer, Table: r.Table,
			Rate: cfg.ClientRate, Burst: cfg.ClientBurst, InFlight: cfg.ClientInFlight, TokensPerMinute: cfg.ClientTokens,
		}),
		capacity: admission.NewCapacity(cfg.MaxInFlight, cfg.MaxBodies),
		queue:    queue.New(r.Table, cfg.MaxHeld, cfg.Hold),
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
	g.attempts = attempt.NewClient(attempt.Config{
		WorkerTLS: cfg.WorkerTLS, MaxBody: cfg.MaxBody, MaxHeader: maxHeader, MaxIdle: cfg.MaxInFlight,
		HedgeAfter: cfg.HedgeAfter, Outliers: g.outliers, Logger: cfg.Logger,
	})
	g.mirror = mirror.New(g.replay, cfg.Timeout, cfg.Logger)
	g.observer = observe.New(observe.Config{
		Name: cfg.Name, Servers: cfg.Servers, Table: r.Table, Queue: g.queue, Totals: g.totals(),
		Logger: cfg.Logger, AccessLog: cfg.AccessLog,
	})
	return g, cfg.Registry.Register(g.observer)
}

// setDefault sets *v to a default if it is zero.
func setDefault[T int | int64 | time.Duration](v *T, fallback T) {
	if *v == 0 {
		*v = fallback
	}
}

// totals returns the metrics that cover the whole gateway.
func (g *Gateway) totals() []prometheus.Collector {
	count := func(c metric.Counter, load func() int64, labels ...string) prometheus.Collector {
		return c.Func(func() float64 { return float64(load()) }, labels...)
	}
	all := []prometheus.Collector{
		metric.GatewayInFlight.Func(func() float64 { return float64(g.capacity.InFlight()) }),
		metric.GatewayHeld.Func(func() float64 { return float64(g.queue.Len()) }),
		count(metric.GatewayRetries, g.attempts.Retries.Load),
		count(metric.GatewayHedges, g.attempts.Hedges.Load),
		count(metric.GatewayCacheFailures, g.cache.Failures),
		count(metric.GatewayRecordsLost, g.records.Lost),
		g.records,
	}
	if g.cfg.Features != nil {
		all = append(all, g.cfg.Features)
	}
	for reason := range g.outliers.Ejections() {
		ejections := func() int64 { return g.outliers.Ejections()[reason] }
		all = append(all, count(metric.GatewayEjections, ejections, reason))
	}
	return all
}
