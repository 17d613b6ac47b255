package admission

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/gateway/share"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Capacity holds the gateway's limits on memory and on concurrent requests.
type Capacity struct {
	gate   gate
	slots  share.Pool // divides the gate's slots while there are several tenants
	memory share.Pool // bytes of request and response bodies
}

// NewCapacity returns room for inFlight requests whose bodies have the given number of bytes in total.
func NewCapacity(inFlight int, memory int64) *Capacity {
	return &Capacity{
		gate:   gate{slots: inFlight, queue: inFlight},
		slots:  share.Pool{Limit: int64(inFlight)},
		memory: share.Pool{Limit: memory},
	}
}

// InFlight returns the number of slots that are taken.
func (c *Capacity) InFlight() int { return c.gate.inFlight() }

// MemoryUsed returns the number of bytes that are reserved.
func (c *Capacity) MemoryUsed() int64 { return c.memory.Used() }

// For returns an empty reservation. The caller must release it.
func (c *Capacity) For(t share.Tenant) Reservation { return Reservation{capacity: c, tenant: t} }

// A Reservation is one call's part of the capacity.
type Reservation struct {
	capacity *Capacity
	tenant   share.Tenant
	bytes    atomic.Int64 // hedged attempts reserve concurrently
	hasSlot  bool
	hasShare bool // of capacity.slots
}

// Bytes returns the memory that is reserved.
func (r *Reservation) Bytes() int64 { return r.bytes.Load() }

// Reserve counts more bytes against the memory limit. A negative amount releases memory.
func (r *Reservation) Reserve(more int64) error {
	err := r.capacity.takeMemory(r.tenant, more, r.bytes.Load())
	if err == nil {
		r.bytes.Add(more)
	}
	return err
}

func (c *Capacity) takeMemory(t share.Tenant, more, own int64) error {
	switch err := c.memory.Take(t, more, own); {
	case errors.Is(err, share.ErrOverShare):
		return wire.MemoryError{Err: oip.Errorf(http.StatusTooManyRequests,
			"this namespace's share of the gateway's %d MiB for requests is in use; retry later", c.memory.Limit>>20)}
	case err != nil:
		return wire.MemoryError{Err: oip.Errorf(http.StatusTooManyRequests,
			"gateway request memory limit of %d MiB reached: %d bytes in use, %d more needed; retry later",
			c.memory.Limit>>20, c.memory.Used(), more)}
	}
	return nil
}

// HoldMessage accounts for a gRPC message until its model is known.
func (c *Capacity) HoldMessage(more int64) error { return c.takeMemory(share.Tenant{}, more, 0) }

// ReserveForFeatures is like Reserve, but leaves half of the gateway's memory to models. A small request for features
// can need much memory, and holds it while the store is slow.
func (r *Reservation) ReserveForFeatures(more int64) error {
	if limit := r.capacity.memory.Limit / 2; more > 0 && r.capacity.memory.Used()+more > limit {
		return oip.Errorf(http.StatusTooManyRequests,
			"gateway memory limit of %d MiB for features reached; retry later, or with fewer entities", limit>>20)
	}
	return r.Reserve(more)
}

// ReserveTensors reserves the memory for decoding tensors from JSON, which can be four times the text. The JSON is the
// first jsonBytes of the body, or all of it if that is negative.
func (r *Reservation) ReserveTensors(body []byte, jsonBytes int) error {
	const elementBytes = 16 // the widest type, in a slice that may have just grown
	if jsonBytes >= 0 {
		body = body[:min(jsonBytes, len(body))]
	}
	return r.Reserve(elementBytes * int64(bytes.Count(body, []byte(","))))
}

// ChargeTo moves the reserved memory to another tenant. The call must not have a slot.
func (r *Reservation) ChargeTo(t share.Tenant) error {
	bytes := r.bytes.Swap(0)
	if bytes == 0 {
		r.tenant = t
		return nil
	}
	r.capacity.memory.Give(r.tenant, bytes)
	r.tenant = t
	return r.Reserve(bytes)
}

// Enter takes an in-flight slot. A request with a priority waits for one, up to the timeout unless that is 0.
func (r *Reservation) Enter(ctx context.Context, priority uint64, timeout time.Duration) error {
	limit := r.capacity.gate.slots
	if r.tenant.Limited {
		err := r.capacity.slots.Take(r.tenant, 1, 0)
		if errors.Is(err, share.ErrOverShare) {
			return oip.Errorf(http.StatusTooManyRequests,
				"this namespace's share of the in-flight limit of %d is in use (the gateway's --max-in-flight); retry later", limit)
		}
		r.hasShare = err == nil // at the limit itself, the gate decides by priority
	}

	if timeout > 0 && priority > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, timeout, errQueueTimeout)
		defer cancel()
	}
	err := r.capacity.gate.enter(ctx, priority)
	if errors.Is(err, errQueueTimeout) {
		err = fmt.Errorf("%w after %s (its \"timeout\" parameter): in-flight limit of %d reached "+
			"(the gateway's --max-in-flight)", err, timeout, limit)
	}
	r.hasSlot = err == nil
	return err
}

var errQueueTimeout = oip.Errorf(429, "request timed out in the queue")

// Leave releases the in-flight slot, and reports whether there was one.
func (r *Reservation) Leave() (hadSlot bool) {
	hadSlot = r.hasSlot
	if r.hasSlot {
		r.hasSlot = false
		r.capacity.gate.leave()
	}
	if r.hasShare {
		r.hasShare = false
		r.capacity.slots.Give(r.tenant, 1)
	}
	return hadSlot
}

// Release returns the slot and the memory.
func (r *Reservation) Release() {
	r.Leave()
	if bytes := r.bytes.Swap(0); bytes != 0 {
		r.capacity.memory.Give(r.tenant, bytes)
	}
}
