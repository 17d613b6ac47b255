package queue

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/share"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Queue holds a bounded number of requests while their model has no usable replica.
type Queue struct {
	table   func() *routing.Table
	timeout time.Duration
	places  share.Pool
	demand  chan struct{} // signaled when a model gets its first waiting request

	mu      sync.Mutex
	byModel map[string]int
}

// New returns a queue with the given number of places. See Ticket.Hold for the timeout.
func New(table func() *routing.Table, capacity int, timeout time.Duration) *Queue {
	return &Queue{
		table:   table,
		timeout: timeout,
		places:  share.Pool{Limit: int64(capacity)},
		demand:  make(chan struct{}, 1),
		byModel: map[string]int{},
	}
}

// Hold blocks until the routes change or a short interval passes. The caller should then look for a replica again. The
// outlook limits the total wait across calls: ReplicaPossible allows the queue's timeout, and ReplicaExpected allows
// waiting until the request's deadline. When time runs out, Hold returns reason as the error.
func (t *Ticket) Hold(ctx context.Context, table *routing.Table, reason error, outlook routing.Outlook) error {
	if outlook == routing.NoReplicaExpected {
		return reason
	}
	if !t.enter() {
		return oip.Errorf(503, "%s; limit of %d requests waiting for a replica reached "+
			"(the gateway's --max-held)", reason, t.queue.capacity())
	}
	left := t.queue.timeout - time.Since(t.heldAt)
	if outlook == routing.ReplicaExpected {
		left = routing.UnreachableEjection
	}
	if t.request.Timeout > 0 {
		left = min(left, t.starting+t.request.Timeout-time.Since(t.request.Arrived))
	}
	if left <= 0 {
		return reason
	}
	select {
	case <-table.Changed():
	case <-time.After(min(left, routing.UnreachableEjection/4)): // an ejected replica may be usable again
	case <-ctx.Done():
		return fmt.Errorf("%w: %w", reason, context.Cause(ctx))
	}
	return nil
}

// enter takes a place in the queue, unless the ticket has one. It returns false if none is free.
func (t *Ticket) enter() bool {
	if !t.heldAt.IsZero() {
		return true
	}
	q := t.queue
	if q.places.Take(t.request.Tenant, 1, 0) != nil {
		return false
	}
	t.heldAt = time.Now()

	model := t.request.Model
	q.mu.Lock()
	defer q.mu.Unlock()
	q.byModel[model]++
	t.crowded = q.byModel[model] > max(1, q.capacity()/2)
	if q.byModel[model] == 1 {
		select {
		case q.demand <- struct{}{}:
		default:
		}
	}
	return true
}

// leave removes the ticket from the queue, if necessary.
func (t *Ticket) leave() {
	if t.heldAt.IsZero() {
		return
	}
	q := t.queue
	q.mu.Lock()
	q.byModel[t.request.Model]--
	if q.byModel[t.request.Model] == 0 {
		delete(q.byModel, t.request.Model)
	}
	q.mu.Unlock()
	q.places.Give(t.request.Tenant, 1)
	t.heldAt = time.Time{}
}

// Len returns the number of waiting requests.
func (q *Queue) Len() int { return int(q.places.Used()) }

func (q *Queue) capacity() int { return int(q.places.Limit) }

// Counts returns the number of waiting requests by model.
func (q *Queue) Counts() map[string]int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return maps.Clone(q.byModel)
}

// Demand returns a channel that is signaled when a model gets its first waiting request.
func (q *Queue) Demand() <-chan struct{} { return q.demand }
