// Package mirror runs the replays of finished requests in the background. Each tenant has a queue of its own, so that a
// slow canary cannot hold up another tenant's rollout.
package mirror

import (
	"context"
	"sync"
)

// Limits of a Queue.
const (
	MaxRunning = 16       // concurrent replays of one tenant
	MaxWaiting = 256      // further replays of one tenant
	MaxBytes   = 64 << 20 // of all tenants' replays
)

// A Replay sends a copy of a request, and records the outcome. It must return when its context ends.
type Replay func(context.Context)

// Queue holds the replays that run or wait. It is safe for concurrent use.
type Queue struct {
	ctx     context.Context
	cancel  context.CancelFunc
	workers sync.WaitGroup

	mu    sync.Mutex
	bytes int64
	lines map[string]*line // by tenant
}

type line struct {
	waiting []entry
	running int
	bytes   int64
}

type entry struct {
	replay Replay
	bytes  int64
}

// NewQueue returns an empty queue. The caller must close it.
func NewQueue() *Queue {
	ctx, cancel := context.WithCancel(context.Background())
	return &Queue{ctx: ctx, cancel: cancel, lines: map[string]*line{}}
}

// Add queues a replay that holds the given memory, and reports whether there was room. A tenant may hold three times
// the memory that is still free. Add calls prepare only if there is room, so that nothing is copied in vain.
func (q *Queue) Add(tenant string, bytes int64, prepare func() Replay) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	l := q.lines[tenant]
	if l == nil {
		l = &line{}
	}
	exceedsShare := l.bytes+bytes > 3*(MaxBytes-q.bytes-bytes)
	if exceedsShare || len(l.waiting) >= MaxWaiting || q.ctx.Err() != nil {
		return false
	}

	q.lines[tenant] = l
	q.bytes += bytes
	l.bytes += bytes
	e := entry{prepare(), bytes}
	if l.running == MaxRunning {
		l.waiting = append(l.waiting, e)
		return true
	}
	l.running++
	q.workers.Go(func() {
		for more := true; more; e, more = q.next(tenant, e) {
			e.replay(q.ctx)
		}
	})
	return true
}

// next releases a finished entry, and returns the tenant's next one, if any.
func (q *Queue) next(tenant string, finished entry) (entry, bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	l := q.lines[tenant]
	q.bytes -= finished.bytes
	l.bytes -= finished.bytes
	if len(l.waiting) > 0 && q.ctx.Err() == nil {
		e := l.waiting[0]
		l.waiting[0] = entry{}
		l.waiting = l.waiting[1:]
		return e, true
	}

	l.running--
	if l.running == 0 {
		delete(q.lines, tenant)
	}
	return entry{}, false
}

// Close cancels the running replays, waits for them, and drops the others.
func (q *Queue) Close() {
	q.mu.Lock()
	q.cancel()
	q.mu.Unlock()
	q.workers.Wait()
}
