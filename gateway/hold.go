package gateway

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// holdQueue holds a bounded number of requests while their model has no usable replica.
type holdQueue struct {
	timeout time.Duration
	places  shares
	demand  chan struct{} // signaled when a model gets its first waiting request

	mu      sync.Mutex
	byModel map[string]int
}

// holdTicket is a request's place in a holdQueue. The zero value means that the request is not queued.
type holdTicket struct {
	model  string
	tenant tenant
	since  time.Time
}

func newHoldQueue(capacity int, timeout time.Duration) *holdQueue {
	return &holdQueue{
		timeout: timeout,
		places:  shares{limit: int64(capacity)},
		demand:  make(chan struct{}, 1),
		byModel: map[string]int{},
	}
}

// wait blocks until the routes change or a short interval passes. The caller should then look for a replica again. The
// outlook limits the total wait across calls: ReplicaPossible allows q.timeout, and ReplicaExpected allows waiting
// until the request's deadline. When time runs out, wait returns reason as the error.
func (q *holdQueue) wait(c *call, ticket *holdTicket, t *routing.Table, reason error, outlook routing.Outlook) error {
	if outlook == routing.NoReplicaExpected {
		return reason
	}
	if ticket.since.IsZero() && !q.enter(ticket, c) {
		return oip.Errorf(503, "%s; limit of %d requests waiting for a replica reached "+
			"(the gateway's --max-held)", reason, q.capacity())
	}
	left := q.timeout - time.Since(ticket.since)
	if outlook == routing.ReplicaExpected {
		left = routing.UnreachableEjection
	}
	if c.queueTimeout > 0 {
		left = min(left, c.queueTimeout-time.Since(c.startedAt))
	}
	if left <= 0 {
		return reason
	}
	select {
	case <-t.Changed():
	case <-time.After(min(left, routing.UnreachableEjection/4)): // an ejected replica may be usable again
	case <-c.ctx.Done():
		return fmt.Errorf("%w: %w", reason, context.Cause(c.ctx))
	}
	return nil
}

// enter takes a place in the queue and reports whether one was free.
func (q *holdQueue) enter(ticket *holdTicket, c *call) bool {
	if q.places.take(c.tenant, 1, 0) != nil {
		return false
	}
	model := c.model
	*ticket = holdTicket{model: model, tenant: c.tenant, since: time.Now()}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.byModel[model]++
	if q.byModel[model] == 1 {
		select {
		case q.demand <- struct{}{}:
		default:
		}
	}
	return true
}

// leave removes the ticket from the queue, if necessary. Every caller of q.wait must eventually call q.leave.
func (q *holdQueue) leave(ticket *holdTicket) {
	if ticket.since.IsZero() {
		return
	}
	q.mu.Lock()
	q.byModel[ticket.model]--
	if q.byModel[ticket.model] == 0 {
		delete(q.byModel, ticket.model)
	}
	q.mu.Unlock()
	q.places.give(ticket.tenant, 1)
	*ticket = holdTicket{}
}

// len returns the number of waiting requests.
func (q *holdQueue) len() int { return int(q.places.used()) }

func (q *holdQueue) capacity() int { return int(q.places.limit) }

// counts returns the number of waiting requests by model.
func (q *holdQueue) counts() map[string]int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return maps.Clone(q.byModel)
}
