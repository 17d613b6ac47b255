package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/sleep"
)

// holdIdle is how long the idle server's CPU usage is measured.
const holdIdle = 10 * time.Second

// hold fills a single-server region with large batch jobs and measures the cost of holding that state. It reports
// memory, idle CPU usage and registration latency. It also times three operations: saving an archive, restarting the
// server and restoring the archive.
func (c *schedFlags) hold(ctx context.Context, r *bench.Report, dir string) (err error) {
	p, err := c.startControlPlane(ctx, dir, 1)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(context.WithoutCancel(ctx))) }()
	empty, err := p.metrics(ctx, p.servers[0])
	if err != nil {
		return err
	}
	arrived := &arrivals{sent: map[string]time.Time{}}
	_, detach, err := p.attachInProcess(ctx, c.holdNodes, arrived.take)
	if err != nil {
		return err
	}
	detach = sync.OnceValue(detach)
	defer func() { err = errors.Join(err, detach()) }()
	s := &schedRun{
		schedFlags: c, p: p, r: r, arrivals: arrived,
		name: fmt.Sprintf("%d nodes, %d allocations", c.holdNodes, c.holdAllocs),
	}
	if err := s.withCPUCost(ctx, "filling", s.fill); err != nil {
		return err
	}
	if err := s.measureIdle(ctx, empty); err != nil {
		return err
	}
	if err := s.measureRegistrations(ctx); err != nil {
		return err
	}
	saved := filepath.Join(dir, "state.snap")
	started := time.Now()
	if err := p.save(ctx, saved); err != nil {
		return err
	}
	info, err := os.Stat(saved)
	if err != nil {
		return err
	}
	s.figure("archive saved", time.Since(started).Seconds(), "s")
	s.figure("archive", float64(info.Size())/(1<<20), "MiB")
	if err := detach(); err != nil {
		return err
	}
	started = time.Now()
	if err := p.kill(ctx, p.servers[0]); err != nil {
		return err
	}
	if err := p.start(p.servers[0]); err != nil {
		return err
	}
	if _, err := p.leader(ctx); err != nil {
		return err
	}
	s.figure("time from kill -9 until the server leads again", time.Since(started).Seconds(), "s")
	return s.measureRestore(ctx, dir, saved)
}

// measureRestore measures how long a new server takes to restore the archive.
func (s *schedRun) measureRestore(ctx context.Context, dir, saved string) (err error) {
	if err := s.p.stop(ctx); err != nil {
		return err
	}
	q, err := s.startControlPlane(ctx, filepath.Join(dir, "fresh"), 1)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, q.stop(context.WithoutCancel(ctx))) }()
	started := time.Now()
	if err := q.restore(ctx, saved); err != nil {
		return err
	}
	s.figure("archive restored into a fresh server", time.Since(started).Seconds(), "s")
	return nil
}

func (s *schedRun) figure(what string, value float64, unit string) {
	s.r.Add(bench.Figure{Metric: s.name + ": " + what, Value: value, Unit: unit})
}

// fill registers the jobs sequentially and waits until all their allocations are running.
func (s *schedRun) fill(ctx context.Context) error {
	s.reset()
	started := time.Now()
	var ids []string
	for left := s.holdAllocs; left > 0; left -= s.allocs {
		id := fmt.Sprintf("hold-%d", jobSerial.Add(1))
		ids = append(ids, id)
		s.send(id)
		err := s.p.call(ctx, http.MethodPut, s.p.servers[0],
			"/v1/jobs", benchJobOfType(cluster.JobTypeBatch, id, min(left, s.allocs), "dc1"), nil)
		if err != nil {
			return err
		}
	}
	if err := s.wait(ctx, "filling", s.holdAllocs); err != nil {
		return err
	}
	s.figure("placed per second", float64(s.holdAllocs)/s.last.Sub(started).Seconds(), "1/s")
	for running := 0; running < s.holdAllocs; {
		running = 0
		for _, id := range ids {
			var summary struct {
				Summary map[string]struct{ Running int }
			}
			err := s.p.call(ctx, http.MethodGet, s.p.servers[0], "/v1/job/"+id+"/summary?stale", "", &summary)
			if err != nil {
				return err
			}
			running += summary.Summary["g"].Running
		}
		if err := local.Pause(ctx); err != nil {
			return fmt.Errorf("%d of %d allocations are running: %w", running, s.holdAllocs, err)
		}
	}
	s.figure("time until all allocations are running", time.Since(started).Seconds(), "s")
	return nil
}

// measureIdle reports the idle server's CPU and memory usage. The "empty" argument holds the metrics taken before any
// jobs were registered.
func (s *schedRun) measureIdle(ctx context.Context, empty map[string]float64) error {
	before, err := s.p.cpuTimes(ctx)
	if err != nil {
		return err
	}
	started := time.Now()
	if !sleep.For(ctx, holdIdle) {
		return ctx.Err()
	}
	after, err := s.p.cpuTimes(ctx)
	if err != nil {
		return err
	}
	s.figure("idle CPU usage (heartbeats only)",
		100*(after[0]-before[0]).Seconds()/time.Since(started).Seconds(), "% of a core")
	m, err := s.p.metrics(ctx, s.p.servers[0])
	if err != nil {
		return err
	}
	s.figure("live heap per allocation, including nodes and sessions",
		(m["go_gc_heap_live_bytes"]-empty["go_gc_heap_live_bytes"])/float64(s.holdAllocs), "B")
	s.figure("resident memory", m["process_resident_memory_bytes"]/(1<<20), "MiB")
	return nil
}

// measureRegistrations measures latency while one client registers single-allocation jobs in the filled region.
func (s *schedRun) measureRegistrations(ctx context.Context) error {
	s.reset()
	var watch sync.WaitGroup
	jobs := 0
	result, err := closedLoop(ctx, 1, s.Each, func(ctx context.Context, _ int) error {
		jobs++
		return s.register(ctx, jobs, &watch)
	})
	if err == nil {
		err = s.wait(ctx, "additional jobs", jobs)
	}
	watch.Wait()
	if err != nil {
		return err
	}
	s.figure("registration latency, p50", ms(result.p50), "ms")
	s.figure("registration latency, p99", ms(result.p99), "ms")
	s.quantiles("additional jobs", noTarget)
	return nil
}
