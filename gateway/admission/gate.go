package admission

import (
	"context"
	"slices"
	"sync"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// gate limits the number of concurrent requests. When all slots are taken, requests without a priority are rejected.
// The others wait in a bounded queue and are admitted in priority order.
type gate struct {
	slots, queue int

	mu      sync.Mutex
	taken   int
	waiting []*waiter // the last element is admitted first
}

type waiter struct {
	level uint64 // 1 is the highest priority
	enter chan struct{}
}

func (t *gate) inFlight() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.taken
}

// enter acquires a slot. Call t.leave to release it. Level 0 means no priority.
func (t *gate) enter(ctx context.Context, level uint64) error {
	t.mu.Lock()
	if t.taken < t.slots {
		t.taken++
		t.mu.Unlock()
		return nil
	}
	if level == 0 || len(t.waiting) >= t.queue {
		t.mu.Unlock()
		return oip.Errorf(429, "in-flight limit of %d reached (the gateway's --max-in-flight); retry later", t.slots)
	}
	w := &waiter{level, make(chan struct{})}
	i, _ := slices.BinarySearchFunc(t.waiting, level, func(other *waiter, level uint64) int {
		if other.level > level {
			return -1
		}
		return 1 // FIFO within a priority
	})
	t.waiting = slices.Insert(t.waiting, i, w)
	t.mu.Unlock()
	select {
	case <-w.enter:
		return nil
	case <-ctx.Done():
	}
	t.mu.Lock()
	i = slices.Index(t.waiting, w)
	if i >= 0 {
		t.waiting = slices.Delete(t.waiting, i, i+1)
	}
	t.mu.Unlock()
	if i < 0 { // the request got a slot just as it was canceled; return the slot
		t.leave()
	}
	return context.Cause(ctx)
}

func (t *gate) leave() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if n := len(t.waiting); n > 0 {
		close(t.waiting[n-1].enter)
		t.waiting[n-1] = nil
		t.waiting = t.waiting[:n-1]
		return
	}
	t.taken--
}
