// Package queue is the gateway's stage that chooses a replica for each attempt. Requests wait in it while their model
// has no usable replica, or no free slot.
package queue

import (
	"cmp"
	"context"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/share"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Policy determines how a request chooses a replica, and how long it waits. With the zero value, it chooses by load and
// leaves queueing to the replica.
type Policy struct {
	Timeout  time.Duration // from arrival until there is a usable replica; 0 means no separate limit
	Sequence string        // ID of the sequence that decides the replica, if any

	NeedsSlot   bool          // the request waits here until a replica has a free slot
	SlotTimeout time.Duration // limits that wait
	Affinity    uint64        // ranks the replicas that have one
}

// Request describes which replicas may serve a request.
type Request struct {
	Policy
	Model, Ref string
	Rollout    *canary.Rollout
	Tenant     share.Tenant
	Arrived    time.Time
	Slots      *Slots // of the model
	Limit      Limit  // nil unless the request has a limit that can be extended
}

// A Limit is the gateway's time limit on a whole request.
type Limit interface {
	// Extend restarts the limit.
	Extend()
}

// A Ticket holds a request's place in the queue, and its replica. It is not safe for concurrent use.
type Ticket struct {
	queue   *Queue
	request Request

	table    *routing.Table   // in which Take has last looked
	heldAt   time.Time        // zero unless the request has a place in the queue
	queuedAt time.Time        // when the request began to wait for a slot
	replica  *routing.Replica // set while the request adds to its load
	takenAt  time.Time        // when the request got its slot

	starting time.Duration // from arrival until the request last waited for a server to start
	crowded  bool          // its model had filled half of the queue when it entered
}

// Ticket returns a ticket for r. The caller must close it.
func (q *Queue) Ticket(r Request) Ticket { return Ticket{queue: q, request: r} }

// Take releases the previous replica, and returns one that is not in skip. The request then adds to its load. If no
// such replica is usable, Take returns nil and no error.
func (t *Ticket) Take(ctx context.Context, skip []*routing.Replica) (*routing.Version, *routing.Replica, error) {
	t.release()
	for {
		t.table = t.queue.table()
		versions, missing := t.candidates()
		if missing != nil {
			return nil, nil, missing
		}
		v, e := t.request.pick(versions, skip)
		if v == nil {
			return nil, nil, nil
		}
		if !t.request.NeedsSlot {
			e.InFlight.Add(1)
			t.replica = e
			return v, e, nil
		}

		e, err := t.awaitSlot(ctx, v, skip)
		if err != nil {
			return nil, nil, err
		}
		if e != nil {
			t.leave() // the queue is for requests that wait, and this one may run for long
			t.replica = e
			t.takenAt = time.Now()
			return v, e, nil
		}
	}
}

func (t *Ticket) candidates() ([]*routing.Version, *oip.Error) {
	return t.table.Candidates(t.request.Model, t.request.Ref, t.request.Rollout)
}

// pick chooses a replica by load, or by hashing if the request belongs to a sequence or a conversation. It returns a
// version without a replica if all of its slots are taken.
func (r *Request) pick(versions []*routing.Version, skip []*routing.Replica) (*routing.Version, *routing.Replica) {
	switch {
	case r.NeedsSlot:
		return routing.PickByPrefix(r.Affinity, versions, skip, time.Now())
	case r.Sequence != "":
		return routing.PickSequence(r.Model+"\x00"+r.Ref+"\x00"+r.Sequence, versions, skip)
	}
	return routing.Pick(versions, skip, time.Now())
}

// Await waits a moment after Take has found no replica. It returns an error if the request may wait no longer.
func (t *Ticket) Await(ctx context.Context) error {
	versions, _ := t.candidates() // Take has found them in the same table
	why, outlook := routing.Unavailable(t.request.Model, t.request.Ref, versions)
	var limit time.Duration
	for _, v := range versions {
		limit = max(limit, v.StartTimeout)
	}
	awaitsServer := limit > 0 && outlook == routing.ReplicaExpected
	if !awaitsServer || !t.enter() || t.crowded {
		return t.Hold(ctx, t.table, why, outlook)
	}

	// A start has its own limit. The others begin afterwards, except for a timeout in the request itself.
	waited := time.Since(t.request.Arrived)
	if waited >= limit {
		return oip.Errorf(503, "%s after %s (its rx_model_start_timeout)", why, limit)
	}
	t.heldAt = time.Now()
	if t.request.NeedsSlot {
		t.starting = waited
	} else if t.request.Limit != nil {
		t.request.Limit.Extend()
	}
	return t.Hold(ctx, t.table, why, outlook)
}

// Answering records how long the request has waited for a slot, once a replica begins to serve it.
func (t *Ticket) Answering(a *wire.Response) {
	if t.request.NeedsSlot {
		waited := strconv.FormatInt(t.takenAt.Sub(t.request.Arrived).Microseconds(), 10)
		a.Replica.QueueTime.Add(cmp.Or(a.Header(oip.HeaderQueueTime), waited))
	}
}

// Answered records that a replica has served the request, and thus has a free slot.
func (t *Ticket) Answered(a *wire.Response) {
	if t.request.NeedsSlot {
		a.Replica.MarkFree()
		t.request.Slots.Answered(time.Since(t.takenAt))
	}
}

// Close releases the replica and the place in the queue.
func (t *Ticket) Close() {
	t.leave()
	t.release()
}

func (t *Ticket) release() {
	if t.replica == nil {
		return
	}
	t.replica.InFlight.Add(-1)
	t.replica = nil
	if t.request.NeedsSlot {
		t.request.Slots.leave(nil)
	}
}
