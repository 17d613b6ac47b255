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

// replicaQueue finds a replica for each attempt. Requests wait in it while their model has no usable replica, or no
// free slot.
type replicaQueue struct {
	router *routing.Router
	held   *holdQueue
}

// take returns the replica for the next attempt, and adds the request to its load. The caller must call
// c.releaseReplica.
func (q *replicaQueue) take(c *call, s *retryState) (*routing.Version, *routing.Replica, error) {
	for {
		table := q.router.Table()
		versions, missing := table.Candidates(c.model, c.ref, c.rollout)
		if missing != nil {
			return nil, nil, missing
		}

		v, e := c.pick(versions, s.skip)
		var err error
		switch {
		case v == nil:
			err = q.awaitReplica(c, s, table, versions)
		case c.relayed():
			e, err = q.awaitSlot(c, s, table, v)
		default: // a worker has a queue of its own
			e.InFlight.Add(1)
		}
		if err != nil {
			return nil, nil, err
		}
		if e != nil {
			c.replica = e
			c.replicaSince = time.Now()
			return v, e, nil
		}
	}
}

// pick chooses a replica by load, or by hashing if the request belongs to a sequence or a conversation. It returns a
// version without a replica if all of its slots are taken.
func (c *call) pick(versions []*routing.Version, skip []*routing.Replica) (*routing.Version, *routing.Replica) {
	switch {
	case c.relayed():
		return routing.PickByPrefix(c.affinity, versions, skip, time.Now())
	case c.sequence != "":
		return routing.PickSequence(c.model+"\x00"+c.ref+"\x00"+c.sequence, versions, skip)
	}
	return routing.Pick(versions, skip, time.Now())
}

// awaitReplica waits a moment for a usable replica, unless an earlier attempt's outcome is final without one.
func (q *replicaQueue) awaitReplica(c *call, s *retryState, table *routing.Table, versions []*routing.Version) error {
	switch {
	case s.doubt != nil:
		return errNoSecondOpinion
	case oip.StatusOf(s.lastErr) == http.StatusTooManyRequests:
		return s.lastErr
	case s.unknown != nil:
		return s.unknown
	}
	why, outlook := routing.Unavailable(c.model, c.ref, versions)
	s.skip = nil
	return q.held.wait(c, &s.ticket, table, why, outlook)
}

// awaitSlot waits for a free slot of v. It returns no replica if the choice of v has to be made again.
func (q *replicaQueue) awaitSlot(
	c *call, s *retryState, table *routing.Table, v *routing.Version,
) (e *routing.Replica, err error) {
	slots := &countsOf(c.target).slots
	w := &slotWaiter{arrived: c.startedAt, wake: make(chan struct{}, 1)}
	defer slots.leave(w)
	for usable := true; usable; {
		// One model may fill half of the queue, so that the others can still wait for their replicas.
		position := slots.take(slotLine{v.Number, v.RolloutID()}, w, max(1, q.held.capacity()/2), func() bool {
			var still *routing.Version
			still, e = c.pick([]*routing.Version{v}, s.skip)
			usable = still != nil
			if e != nil {
				e.InFlight.Add(1)
			}
			return e != nil
		})
		if e != nil || !usable {
			return e, nil
		}
		left, err := q.mayWait(c, s, v, position)
		if err != nil {
			return nil, err
		}

		if position == 0 { // nothing announces the slots that other gateways release
			left = min(left, routing.BusyFor/2)
		}
		select {
		case <-w.wake:
		case <-time.After(left):
		case <-table.Changed():
			table = q.router.Table()
			versions, _ := table.Candidates(c.model, c.ref, c.rollout)
			next, _ := c.pick(versions, s.skip)
			usable = next != nil && next.Number == v.Number && next.RolloutID() == v.RolloutID()
			v = next // the request keeps its place unless its version has changed
		case <-c.ctx.Done():
			return nil, fmt.Errorf("%w: %w", oip.Errorf(http.StatusServiceUnavailable,
				"all slots of model %q are taken", c.model), context.Cause(c.ctx))
		}
		s.ticket.since = time.Now() // Config.Hold applies only to the time without any replica
	}
	return nil, nil
}

// mayWait returns how much longer a request may wait at a position in the line for v. It refuses the request as soon as
// its turn seems too far away: its client could go elsewhere, and those behind it would wait in vain too.
func (q *replicaQueue) mayWait(c *call, s *retryState, v *routing.Version, position int) (time.Duration, error) {
	if position < 0 || (s.ticket.since.IsZero() && !q.held.enter(&s.ticket, c)) {
		return 0, oip.Errorf(http.StatusTooManyRequests,
			"all slots of model %q are taken, and the queue is full (the gateway's --max-held); retry later", c.model)
	}
	isNew := s.queuedAt.IsZero()
	if isNew {
		s.queuedAt = time.Now()
	}
	limit := c.limits.wait
	if deadline, ok := c.ctx.Deadline(); ok { // leave time for the work
		limit = min(limit, deadline.Sub(s.queuedAt)/2)
	}

	left := limit - time.Since(s.queuedAt)
	expected := countsOf(c.target).slots.expectedWait(v, position)
	if left <= 0 || (isNew && expected > left) {
		return 0, &retryAfterError{
			oip.Errorf(http.StatusTooManyRequests, "all slots of model %q are taken, and none would be free within %s "+
				"(its rx_model_queue_timeout); retry later", c.model, limit.Round(time.Millisecond)),
			min(max(expected-limit, time.Second), time.Minute),
		}
	}
	return left, nil
}

// releaseReplica undoes replicaQueue.take, if that is still due.
func (c *call) releaseReplica() {
	if c.replica == nil {
		return
	}
	c.replica.InFlight.Add(-1)
	c.replica = nil
	if c.relayed() {
		countsOf(c.target).slots.leave(nil)
	}
}

// slotQueue assigns the free slots of one model's replicas to requests, oldest first.
type slotQueue struct {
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
func (q *slotQueue) take(line slotLine, w *slotWaiter, limit int, pick func() bool) (position int) {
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

// answered records for how long an answer has held its slot.
func (q *slotQueue) answered(took time.Duration) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.average == 0 {
		q.average = took
	}
	q.average += (took - q.average) / 8
}

// expectedWait estimates when the request at a position gets a slot of v. One request for each slot always expects its
// turn soon, so that a few long answers cannot leave slots idle.
func (q *slotQueue) expectedWait(v *routing.Version, position int) time.Duration {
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
