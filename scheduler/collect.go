package scheduler

import (
	"context"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/sleep"
)

// pagePause is the minimum pause after each page, or batch of records, that garbage collection processes. If a page
// takes longer than pagePause, the pause lasts as long as the page did. Collection thus uses at most half a core and
// leaves gaps for other writes.
const pagePause = 10 * time.Millisecond

// collect periodically deletes finished records.
func (s *Scheduler) collect(ctx context.Context) error {
	c := newCollector(&s.keep)
	for {
		if !sleep.For(ctx, s.keep.JobGCInterval) {
			return ctx.Err()
		}
		if err := s.walk(ctx, c); err != nil && ctx.Err() == nil {
			s.log.Error("garbage collection failed", "error", err)
			c = newCollector(&s.keep)
		}
	}
}

// ForceGC deletes finished records regardless of their age, like "nomad system gc". It may be called on any server
// and returns when the collection is complete.
func (s *Scheduler) ForceGC(ctx context.Context) error {
	c := newCollector(&s.keep)
	c.forced = true
	return s.walk(ctx, c)
}

// walk runs one pass of the collector over the whole state.
func (s *Scheduler) walk(ctx context.Context, c *collector) error {
	c.panics = s.panics
	for {
		start := time.Now()
		cmds, done := c.page(s.store.State().Snapshot(), now())
		for _, cmd := range cmds {
			_, err := s.apply(ctx, cmd)
			// CodeNotFound means that one of the command's records was already deleted. It is safe to ignore, because
			// the next pass finds the remaining records again.
			if err != nil && cluster.CodeOf(err) != cluster.CodeNotFound {
				return err
			}
			if r, ok := cmd.(*state.Reap); ok && err == nil {
				s.metrics.reaped.Add(float64(len(r.Evals) + len(r.Allocs) + len(r.Deployments) + len(r.Jobs) +
					len(r.Versions) + len(r.Nodes)))
			}
			if !sleep.For(ctx, max(pagePause, time.Since(start))) {
				return ctx.Err()
			}
			start = time.Now()
		}
		if done {
			return nil
		}
		if !sleep.For(ctx, max(pagePause, time.Since(start))) {
			return ctx.Err()
		}
	}
}
