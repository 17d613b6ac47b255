package scheduler

import (
	"context"
	"time"

	"github.com/google/uuid"
	"golang.org/x/sync/errgroup"
)

// WorkerCount returns the number of workers that this server runs while it is the leader.
func (s *Scheduler) WorkerCount() int { return int(s.workers.Load()) }

// SetWorkerCount changes the number of workers. Work in progress is finished first. With no workers, evaluations stay
// pending.
func (s *Scheduler) SetWorkerCount(n int) {
	if s.workers.Swap(int64(n)) == int64(n) {
		return
	}
	if n == 0 {
		s.log.Warn("scheduler workers are disabled; no job is scheduled while this server is the leader")
	} else {
		s.log.Info("number of scheduler workers changed", "workers", n)
	}
	select {
	case s.resized <- struct{}{}:
	default:
	}
}

// EachWorker calls fn for each worker that is running. A busy worker is planning or committing a plan.
func (s *Scheduler) EachWorker(fn func(id string, started time.Time, busy bool)) {
	if running := s.running.Load(); running != nil {
		for _, w := range *running {
			fn(w.id, w.started, w.busy.Load())
		}
	}
}

// runWorkers runs the configured number of workers until ctx is done. It replaces all of them when the number changes.
func (s *Scheduler) runWorkers(ctx context.Context, q *queue, a *applier) error {
	defer s.running.Store(nil)
	for ctx.Err() == nil {
		g, ctx := errgroup.WithContext(ctx)
		taking, retire := context.WithCancel(ctx)
		var workers []*worker
		for range s.WorkerCount() {
			w := &worker{Scheduler: s, queue: q, applier: a, id: uuid.NewString(), started: time.Now()}
			workers = append(workers, w)
			g.Go(func() error { return s.panics.Catch("plans", nil, func() error { return w.run(ctx, taking) }) })
		}
		s.running.Store(&workers)
		select {
		case <-s.resized:
		case <-ctx.Done():
		}
		retire()
		if err := g.Wait(); err != nil {
			return err
		}
	}
	return ctx.Err()
}
