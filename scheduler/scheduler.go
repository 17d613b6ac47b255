// Package scheduler implements the leader's control loop. It turns evaluations into plans, supervises deployments and
// drains, launches periodic jobs and garbage collects finished records.
//
// Package place decides where allocations run, and package cluster decides what is committed. This package handles
// only ordering, retries and timing. See DESIGN.md for the rationale.
package scheduler

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/scheduler/place"
)

// Store is the part of the replicated store that the scheduler uses.
type Store interface {
	// Apply commits a command. It fails if the state machine rejects the command or if the command cannot be committed.
	Apply(ctx context.Context, cmd state.Command) (state.Result, error)
	// State returns this server's current state.
	State() *state.State
	// SnapshotMinIndex returns a snapshot no older than index.
	SnapshotMinIndex(ctx context.Context, index uint64) (*state.Snapshot, error)
	// LeaderCh returns a channel that reports whether this server is the leader: first the current value, then every
	// change. Two consecutive true values mean that leadership was lost in between. The channel is closed when ctx is
	// done or the store shuts down.
	LeaderCh(ctx context.Context) <-chan bool
}

// Config configures a Scheduler. Store and Logger are required.
type Config struct {
	Store      Store
	Logger     *slog.Logger
	Panics     *panics.Guard         // may be nil
	Registerer prometheus.Registerer // nil disables metrics
	Workers    int                   // concurrent planners; default: one per CPU, at most 4
	Metrics    Metrics               // input to autoscaling and canary analysis; may be nil
	Prometheus Prometheus            // evaluates rx_canary_query; may be nil
	Retention  Retention
}

// Scheduler runs on every server but is active only on the leader.
type Scheduler struct {
	store   Store
	log     *slog.Logger
	panics  *panics.Guard
	keep    Retention
	metrics *metrics
	mix     atomic.Pointer[place.Mix]
	queue   atomic.Pointer[queue] // nil unless the scheduler is active

	workers atomic.Int64              // see WorkerCount
	resized chan struct{}             // signaled when workers changes; capacity 1
	running atomic.Pointer[[]*worker] // nil unless the scheduler is active

	scalings   atomic.Pointer[map[string]*cluster.ScalingStatus] // latest status by policy ID; nil on followers
	measured   Metrics
	prometheus Prometheus
}

// New returns a scheduler. Call Run to start it.
func New(cfg Config) (*Scheduler, error) {
	if cfg.Store == nil || cfg.Logger == nil {
		return nil, errors.New("scheduler: Store and Logger must be set")
	}
	s := &Scheduler{
		store: cfg.Store, log: cfg.Logger, panics: cfg.Panics, keep: cfg.Retention, metrics: newMetrics(),
		measured: cfg.Metrics, prometheus: cfg.Prometheus, resized: make(chan struct{}, 1),
	}
	if cfg.Workers <= 0 {
		cfg.Workers = min(runtime.GOMAXPROCS(0), 4)
	}
	s.workers.Store(int64(cfg.Workers))
	s.keep.defaults()
	if err := s.metrics.register(cfg.Registerer); err != nil {
		return nil, fmt.Errorf("scheduler metrics: %w", err)
	}
	return s, nil
}

// Run schedules whenever this server is the leader. When ctx is done or the store shuts down, it waits for its
// goroutines to exit and returns nil.
func (s *Scheduler) Run(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := func() {}
	defer func() { stop() }()
	for leader := range s.store.LeaderCh(ctx) {
		stop()
		stop = func() {}
		if leader {
			stop = s.start(ctx)
		}
	}
	return nil
}

// start begins scheduling in the background. The returned function stops scheduling and waits for it to finish.
func (s *Scheduler) start(ctx context.Context) func() {
	ctx, cancel := context.WithCancel(ctx)
	done := make(chan struct{})
	go func() {
		defer close(done)
		s.lead(ctx)
	}()
	return func() {
		cancel()
		<-done
	}
}

// restartDelay is the pause before scheduling restarts after a failure.
const restartDelay = time.Second

// lead schedules until ctx is done. It derives everything from the replicated state, so scheduling resumes where it
// left off after a leader change or a failure.
func (s *Scheduler) lead(ctx context.Context) {
	s.log.Info("scheduler started", "workers", s.WorkerCount())
	defer s.log.Info("scheduler stopped")
	for {
		err := s.schedule(ctx)
		if ctx.Err() != nil {
			return
		}
		s.log.Error("scheduler failed; restarting", "error", err)
		if !sleep.For(ctx, restartDelay) {
			return
		}
	}
}

// schedule runs all the scheduler's loops until ctx is done or one of them fails.
func (s *Scheduler) schedule(ctx context.Context) error {
	q := newQueue()
	s.queue.Store(q)
	defer s.queue.Store(nil)
	defer s.metrics.idle()
	a := newApplier(s)
	g, ctx := errgroup.WithContext(ctx)

	// These loops share the queue, so they start again together after a panic.
	g.Go(func() error { return s.panics.Catch("queue", nil, func() error { return s.follow(ctx, q) }) })
	g.Go(func() error { return s.panics.Catch("plans", nil, func() error { return a.run(ctx) }) })
	g.Go(func() error { return s.runWorkers(ctx, q, a) })

	for name, run := range map[string]func(context.Context) error{
		"workload mix":       s.watchMix,
		"pending":            s.watchPending,
		"census":             s.watchCensus,
		"autoscaling":        s.autoscale,
		"deployments":        s.watchDeployments,
		"canary analyses":    s.watchAnalyses,
		"drains":             s.watchDrains,
		"periodic jobs":      s.watchPeriodic,
		"garbage collection": s.collect,
	} {
		g.Go(func() error { return s.panics.Loop(ctx, name, run) })
	}
	return g.Wait()
}

// watchState calls scan with a fresh snapshot until ctx is done. It repeats the call when the watch set fires, when
// the state is replaced, or at the time that scan returned (0 means never).
//
// A slow scan is followed by a pause of at least minPause, so that scanning uses only a fraction of a core even if the
// state changes constantly.
func (s *Scheduler) watchState(
	ctx context.Context, minPause time.Duration, scan func(*state.Snapshot, state.WatchSet) (next cluster.Time),
) error {
	return s.watchUrgent(ctx, minPause, nil, scan)
}

// watchUrgent is like watchState, but a signal on the urgent channel ends a pause early.
func (s *Scheduler) watchUrgent(
	ctx context.Context, minPause time.Duration, urgent <-chan struct{},
	scan func(*state.Snapshot, state.WatchSet) (next cluster.Time),
) error {
	for {
		snap := s.store.State().Snapshot()
		ws := make(state.WatchSet)
		start := time.Now()
		next := scan(snap, ws)
		took := time.Since(start)
		ws.Add(snap.Abandoned())
		if err := waitChange(ctx, ws, next); err != nil {
			return err
		}
		if took > quickScan {
			select {
			case <-time.After(max(minPause, min(scanPauseFactor*took, maxScanPause))):
			case <-urgent:
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	}
}

// Rate limits for scanning a constantly changing state.
const (
	quickScan       = 50 * time.Microsecond // scans this fast need no pause
	scanPauseFactor = 29                    // the pause as a multiple of the scan's duration
	maxScanPause    = 250 * time.Millisecond
)

// waitChange waits until ws fires or the given time arrives (0 means never). If ctx is done first, it returns the
// context's error.
func waitChange(ctx context.Context, ws state.WatchSet, at cluster.Time) error {
	timed := ctx
	cancel := context.CancelFunc(func() {})
	if at != 0 {
		timed, cancel = context.WithDeadline(ctx, at.Std())
	}
	defer cancel()
	_ = ws.WatchCtx(timed) // a timeout is not an error here
	return ctx.Err()
}

// apply commits a command, retrying while the store is unavailable. It fails if the command is rejected or ctx is
// done.
func (s *Scheduler) apply(ctx context.Context, cmd state.Command) (state.Result, error) {
	for pauses := sleep.Backoff(minBackoff, maxBackoff); ; {
		res, err := s.store.Apply(ctx, cmd)
		committed := err == nil || res.Err != nil
		if committed || ctx.Err() != nil || !temporary(err) {
			return res, err
		}
		delay := pauses.Next()
		s.log.Warn("failed to commit command; retrying", "command", fmt.Sprintf("%T", cmd), "in", delay, "error", err)
		if !sleep.For(ctx, delay) {
			return res, ctx.Err()
		}
	}
}

// Backoff while the store is unavailable, for example because there is no leader or the disk is full.
const (
	minBackoff = 50 * time.Millisecond
	maxBackoff = 5 * time.Second
)

// temporary reports whether a retry might succeed.
func temporary(err error) bool {
	switch cluster.CodeOf(err) {
	case cluster.CodeNoLeader, cluster.CodeUnavailable, cluster.CodeInternal:
		return true
	}
	return false
}

func now() cluster.Time { return cluster.TimeOf(time.Now()) }
