package gateway

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// slotQueue assigns the free slots of one model's replicas to requests, oldest first.
type slotQueue struct {
	mu    sync.Mutex
	lines map[slotLine][]*slotWaiter // sorted by arrival
}

// slotLine identifies the requests that compete for the same replicas.
type slotLine struct {
	version uint64
	rollout string
}

type slotWaiter struct {
	arrived time.Time
	wake    chan struct{} // capacity 1
}

// take calls pick if no older request is waiting in the line. Unless that takes a slot, w joins the line, which holds
// up to limit requests. It returns w's position from 0, or -1 if w is not in the line.
func (q *slotQueue) take(line slotLine, w *slotWaiter, limit int, pick func() bool) (position int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	waiting := q.lines[line]
	i, _ := slices.BinarySearchFunc(waiting, w, func(a, b *slotWaiter) int { return a.arrived.Compare(b.arrived) })
	known := slices.Contains(waiting[i:], w)
	if i == 0 && pick() || !known && len(waiting) >= limit {
		return -1
	}
	if !known {
		if q.lines == nil {
			q.lines = map[slotLine][]*slotWaiter{}
		}
		q.lines[line] = slices.Insert(waiting, i, w)
	}
	return i
}

// leave removes w, which may be nil, and lets the first request of each line look for a slot.
func (q *slotQueue) leave(w *slotWaiter) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for line, waiting := range q.lines {
		waiting = slices.DeleteFunc(waiting, func(other *slotWaiter) bool { return other == w })
		if q.lines[line] = waiting; len(waiting) == 0 {
			delete(q.lines, line)
			continue
		}
		select {
		case waiting[0].wake <- struct{}{}:
		default:
		}
	}
}

// takeSlot waits until a replica has a free slot for c, and adds the request to the replica's load. The caller must
// call releaseSlot. If s.skip leaves no replica and mayWait is false, takeSlot returns none.
func (g *Gateway) takeSlot(c *call, s *retryState, prefix uint64, mayWait bool) (at attempt, err error) {
	q := &countsOf(c.route).slots
	w := &slotWaiter{arrived: c.startedAt, wake: make(chan struct{}, 1)}
	defer q.leave(w)
	var joined slotLine
	for {
		table := g.router.Table()
		versions, missing := table.Candidates(c.model, c.ref, c.rollout)
		if missing != nil {
			return at, missing
		}
		if at.version, _ = routing.PickByPrefix(prefix, versions, s.skip, time.Now()); at.version == nil {
			if !mayWait {
				return at, nil
			}
			q.leave(w)
			why, outlook := routing.Unavailable(c.model, versions)
			if err := g.held.wait(c, &s.ticket, table, why, outlook); err != nil {
				return at, err
			}
			s.skip = nil
			continue
		}

		if line := (slotLine{at.version.Number, at.version.RolloutID()}); line != joined {
			q.leave(w)
			joined = line
		}
		// One model may fill half of the queue, so that the others can still wait for their replicas.
		position := q.take(joined, w, max(1, g.cfg.MaxHeld/2), func() bool {
			_, at.replica = routing.PickByPrefix(prefix, []*routing.Version{at.version}, s.skip, time.Now())
			if at.replica != nil {
				at.replica.InFlight.Add(1)
			}
			return at.replica != nil
		})
		if at.replica != nil {
			return at, nil
		}
		if position < 0 || s.ticket.since.IsZero() && !g.held.enter(&s.ticket, c.model) {
			return at, oip.Errorf(http.StatusTooManyRequests,
				"all slots of model %q are taken, and the queue is full (the gateway's --max-held); retry later", c.model)
		}

		var again <-chan time.Time
		if position == 0 {
			again = time.After(routing.BusyFor / 2)
		}
		select {
		case <-w.wake:
		case <-again:
		case <-table.Changed():
		case <-c.ctx.Done():
			return at, fmt.Errorf("%w: %w", oip.Errorf(http.StatusServiceUnavailable,
				"all slots of model %q are taken", c.model), context.Cause(c.ctx))
		}
		s.ticket.since = time.Now() // Config.Hold applies only to the time without any replica
	}
}

// releaseSlot undoes takeSlot.
func releaseSlot(c *call, e *routing.Replica) {
	e.InFlight.Add(-1)
	countsOf(c.route).slots.leave(nil)
}
