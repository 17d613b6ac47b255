package fleet

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// Status reports from all nodes are written to the log in batches. A batch is committed when it reaches the age or
// size limit.
const (
	batchAge   = 20 * time.Millisecond
	batchSize  = 512       // maximum allocations per batch
	batchBytes = 768 << 10 // maximum bytes per log entry; the log's limit is 1 MiB

	minRetry = 100 * time.Millisecond // backoff while the log is unavailable
	maxRetry = 2 * time.Second
)

type report struct {
	ctx    context.Context // the session's context
	allocs []*cluster.Allocation
	done   func(error)
}

// batcher combines reports from many sessions into a few log entries. The queue is bounded, because each session may
// have only a few unacknowledged reports.
type batcher struct {
	store   Store
	log     *slog.Logger
	batches prometheus.Histogram

	mu     sync.Mutex
	queue  []report
	allocs int           // number of allocations in queue
	wake   chan struct{} // capacity 1: the queue is not empty
	full   chan struct{} // capacity 1: the queue holds a full batch or an urgent report
}

func newBatcher(store Store, log *slog.Logger) *batcher {
	return &batcher{
		store: store, log: log, wake: make(chan struct{}, 1), full: make(chan struct{}, 1),
		batches: metric.FleetStatusBatchAllocations.New(prometheus.ExponentialBuckets(1, 2, 10)),
	}
}

// add queues a report. It never blocks, because the caller must keep reading heartbeats. The batcher later calls
// r.done once with the result.
func (b *batcher) add(r report) {
	b.mu.Lock()
	b.queue = append(b.queue, r)
	b.allocs += len(r.allocs)
	// A replica that became ready is urgent, because requests may be waiting for it.
	full := b.allocs >= batchSize || slices.ContainsFunc(r.allocs, (*cluster.Allocation).ServingReady)
	b.mu.Unlock()
	notify(b.wake)
	if full {
		notify(b.full)
	}
}

func notify(ch chan struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}

// take dequeues about one batch of reports, oldest first.
func (b *batcher) take() []report {
	b.mu.Lock()
	defer b.mu.Unlock()
	n := 0
	allocs := 0
	for n < len(b.queue) && allocs < batchSize {
		allocs += len(b.queue[n].allocs)
		n++
	}
	batch := b.queue[:n:n]
	b.queue = b.queue[n:]
	b.allocs -= allocs
	if len(b.queue) > 0 {
		notify(b.wake)
	} else {
		b.queue = nil
	}
	if b.allocs >= batchSize {
		notify(b.full)
	}
	return batch
}

func (b *batcher) run(ctx context.Context) {
	for {
		select {
		case <-b.wake:
		case <-ctx.Done():
			return
		}
		select {
		case <-b.full:
		case <-time.After(batchAge):
		case <-ctx.Done():
			return
		}
		b.commit(ctx, b.take())
	}
}

// commit stores reports, retrying until the log accepts or permanently rejects them. Sessions stay open meanwhile,
// since closing them would only make all nodes reconnect at the same time.
func (b *batcher) commit(ctx context.Context, reports []report) {
	var err error
	for pauses := sleep.Backoff(minRetry, maxRetry); ; {
		err = b.try(ctx, reports)
		if c := cluster.CodeOf(err); c != cluster.CodeNoLeader && c != cluster.CodeUnavailable {
			break
		}
		pause := pauses.Next()
		b.log.Warn("cannot commit allocation status: log unavailable", "error", err, "retry_in", pause)
		if !sleep.For(ctx, pause) {
			break
		}
	}
	for _, r := range reports {
		r.done(err)
	}
}

// try makes one attempt to store reports, using as many log entries as needed. All reports get the same result, because
// one entry can hold allocations from several reports.
func (b *batcher) try(ctx context.Context, reports []report) (err error) {
	snap := b.store.State().Snapshot()
	cmd := &state.UpdateAllocs{}
	size := 0
	flush := func() {
		if err != nil || len(cmd.Allocs) == 0 {
			return
		}
		if _, err = b.store.Apply(ctx, cmd); err == nil {
			b.batches.Observe(float64(len(cmd.Allocs)))
		}
		cmd = &state.UpdateAllocs{}
		size = 0
	}
	for _, r := range reports {
		if r.ctx.Err() != nil {
			continue // the node sends a fresh report on its next stream
		}
		for _, a := range r.allocs {
			n := snap.EntrySize(a)
			if size+n > batchBytes {
				flush()
			}
			cmd.Allocs = append(cmd.Allocs, a)
			size += n
		}
	}
	flush()
	return err
}
