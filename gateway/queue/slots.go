package queue

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// awaitSlot waits for a free slot of v. It returns no replica if the choice of v has to be made again.
func (t *Ticket) awaitSlot(
	ctx context.Context, v *routing.Version, skip []*routing.Replica,
) (e *routing.Replica, err error) {
	slots := t.request.Slots
	w := &slotWaiter{arrived: t.request.Arrived, wake: make(chan struct{}, 1)}
	defer slots.leave(w)
	for usable := true; usable; {
		// One model may fill half of the queue, so that the others can still wait for their replicas.
		position := slots.take(slotLine{v.Number, v.RolloutID()}, w, max(1, t.queue.capacity()/2), func() bool {
			var still *routing.Version
			still, e = t.request.pick([]*routing.Version{v}, skip)
			usable = still != nil
			if e != nil {
				e.InFlight.Add(1)
			}
			return e != nil
		})
		if e != nil || !usable {
			return e, nil
		}
		left, err := t.mayWait(ctx, v, position)
		if err != nil {
			return nil, err
		}

		if position == 0 { // nothing announces the slots that other gateways release
			left = min(left, routing.BusyFor/2)
		}
		select {
		case <-w.wake:
		case <-time.After(left):
		case <-t.table.Changed():
			t.table = t.queue.table()
			versions, _ := t.candidates()
			next, _ := t.request.pick(versions, skip)
			usable = next != nil && next.Number == v.Number && next.RolloutID() == v.RolloutID()
			v = next // the request keeps its place unless its version has changed
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: %w", oip.Errorf(http.StatusServiceUnavailable,
				"all slots of model %q are taken", t.request.Model), context.Cause(ctx))
		}
		t.heldAt = time.Now() // the queue's timeout applies only to the time without any replica
	}
	return nil, nil
}

// mayWait returns how much longer a request may wait at a position in the line for v. It refuses the request as soon as
// its turn seems too far away: its client could go elsewhere, and those behind it would wait in vain too.
func (t *Ticket) mayWait(ctx context.Context, v *routing.Version, position int) (time.Duration, error) {
	if position < 0 || !t.enter() {
		return 0, oip.Errorf(http.StatusTooManyRequests,
			"all slots of model %q are taken, and the queue is full (the gateway's --max-held); retry later", t.request.Model)
	}
	isNew := t.queuedAt.IsZero()
	if isNew {
		t.queuedAt = time.Now()
	}
	limit := t.request.SlotTimeout
	if deadline, ok := ctx.Deadline(); ok { // leave time for the work
		limit = min(limit, deadline.Sub(t.queuedAt)/2)
	}

	left := limit - time.Since(t.queuedAt)
	expected := t.request.Slots.expectedWait(v, position)
	if left <= 0 || (isNew && expected > left) {
		return 0, wire.RetryLater(
			oip.Errorf(http.StatusTooManyRequests, "all slots of model %q are taken, and none would be free within %s "+
				"(its rx_model_queue_timeout); retry later", t.request.Model, limit.Round(time.Millisecond)),
			min(max(expected-limit, time.Second), time.Minute))
	}
	return left, nil
}

// Slots assigns the free slots of one model's replicas to requests, oldest first.
type Slots struct {
	mu      sync.Mutex
	lines   map[slotLine][]*slotWaiter // sorted by arrival
	average time.Duration              // for which recent answers have held their slots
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
func (q *Slots) take(line slotLine, w *slotWaiter, limit int, pick func() bool) (position int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	waiting := q.lines[line]
	i, _ := slices.BinarySearchFunc(waiting, w, func(a, b *slotWaiter) int { return a.arrived.Compare(b.arrived) })
	known := slices.Contains(waiting[i:], w)
	if (i == 0 && pick()) || (!known && len(waiting) >= limit) {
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
func (q *Slots) leave(w *slotWaiter) {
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

// Answered records for how long an answer has held its slot.
func (q *Slots) Answered(took time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.average == 0 {
		q.average = took
	}
	q.average += (took - q.average) / 8
}

// expectedWait estimates when the request at a position gets a slot of v. One request for each slot always expects its
// turn soon, so that a few long answers cannot leave slots idle.
func (q *Slots) expectedWait(v *routing.Version, position int) time.Duration {
	var slots int64
	for _, e := range v.Ready {
		slots += e.Slots
	}
	if slots == 0 || int64(position) < slots {
		return 0
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.average * time.Duration(position+1) / time.Duration(slots)
}
