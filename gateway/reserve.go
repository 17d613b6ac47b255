package gateway

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// A tenant is the namespace that serves a call's model or, until the model is known, the caller.
type tenant struct {
	name    string
	limited bool // there may be others, so it gets only a share
}

// shares divides a resource among tenants. A tenant may hold three times what is still free. One alone can thus take
// three quarters. The last sixteenth is only for tenants that hold little, so that a few cannot take everything.
type shares struct {
	limit int64

	mu    sync.Mutex
	total int64
	held  map[string]int64 // by tenant
}

var (
	errOverLimit = errors.New("the limit is reached")
	errOverShare = errors.New("the tenant's share is used up")
)

// take adds n, which may be negative, to what t holds. The calling request holds own already. A tenant's only request
// may exceed its share, so that the largest allowed request can pass.
func (s *shares) take(t tenant, n, own int64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	held := s.held[t.name]
	free := s.limit - s.total - n
	little := held+n <= max(1, s.limit/256)
	exceeds := free < s.limit/16 || (held > own && held+n > 3*free)
	switch {
	case n > 0 && free < 0:
		return errOverLimit
	case n > 0 && t.limited && !little && exceeds:
		return errOverShare
	}

	if s.held == nil {
		s.held = map[string]int64{}
	}
	s.total += n
	s.held[t.name] = held + n
	if held+n == 0 {
		delete(s.held, t.name)
	}
	return nil
}

func (s *shares) give(t tenant, n int64) { _ = s.take(t, -n, 0) }

func (s *shares) used() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.total
}

// capacity holds the gateway's limits on memory and on concurrent requests.
type capacity struct {
	gate    gate
	slots   shares // divides the gate's slots while there are several tenants
	memory  shares // bytes of request and response bodies
	maxBody int64
	timeout time.Duration
}

func newCapacity(cfg Config) *capacity {
	return &capacity{
		gate:  gate{slots: cfg.MaxInFlight, queue: cfg.MaxInFlight},
		slots: shares{limit: int64(cfg.MaxInFlight)}, memory: shares{limit: cfg.MaxBodies},
		maxBody: cfg.MaxBody, timeout: cfg.Timeout,
	}
}

// A reservation is one call's part of the capacity.
type reservation struct {
	capacity *capacity
	tenant   tenant
	bytes    atomic.Int64 // hedged attempts reserve concurrently
	hasSlot  bool
	hasShare bool // of capacity.slots
}

// memoryError is a refusal for lack of the gateway's own memory. Another replica would not help.
type memoryError struct{ error }

func (e memoryError) Unwrap() error { return e.error }

// reserve counts more bytes against the memory limit. A negative amount releases memory.
func (r *reservation) reserve(more int64) error {
	err := r.capacity.takeMemory(r.tenant, more, r.bytes.Load())
	if err == nil {
		r.bytes.Add(more)
	}
	return err
}

func (c *capacity) takeMemory(t tenant, more, own int64) error {
	switch err := c.memory.take(t, more, own); {
	case errors.Is(err, errOverShare):
		return memoryError{oip.Errorf(http.StatusTooManyRequests,
			"this namespace's share of the gateway's %d MiB for requests is in use; retry later", c.memory.limit>>20)}
	case err != nil:
		return memoryError{oip.Errorf(http.StatusTooManyRequests,
			"gateway request memory limit of %d MiB reached: %d bytes in use, %d more needed; retry later",
			c.memory.limit>>20, c.memory.used(), more)}
	}
	return nil
}

// holdMessage accounts for a gRPC message until its model is known.
func (c *capacity) holdMessage(more int64) error { return c.takeMemory(tenant{}, more, 0) }

// reserveForFeatures is like reserve, but leaves half of the gateway's memory to models. A small request for features
// can need much memory, and holds it while the store is slow.
func (r *reservation) reserveForFeatures(more int64) error {
	if limit := r.capacity.memory.limit / 2; more > 0 && r.capacity.memory.used()+more > limit {
		return oip.Errorf(http.StatusTooManyRequests,
			"gateway memory limit of %d MiB for features reached; retry later, or with fewer entities", limit>>20)
	}
	return r.reserve(more)
}

// reserveTensors reserves the memory for decoding tensors from JSON, which can be four times the text. The JSON is the
// first jsonBytes of the body, or all of it if that is negative.
func (r *reservation) reserveTensors(body []byte, jsonBytes int) error {
	const elementBytes = 16 // the widest type, in a slice that may have just grown
	if jsonBytes >= 0 {
		body = body[:min(jsonBytes, len(body))]
	}
	return r.reserve(elementBytes * int64(bytes.Count(body, []byte(","))))
}

// chargeTo moves the reserved memory to another tenant. The call must not have a slot.
func (r *reservation) chargeTo(t tenant) error {
	bytes := r.bytes.Swap(0)
	if bytes == 0 {
		r.tenant = t
		return nil
	}
	r.capacity.memory.give(r.tenant, bytes)
	r.tenant = t
	return r.reserve(bytes)
}

// enter takes one of the Config.MaxInFlight slots for concurrent requests. Call c.leave to release the slot.
func (c *call) enter() error {
	limit := c.capacity.gate.slots
	if c.tenant.limited {
		err := c.capacity.slots.take(c.tenant, 1, 0)
		if errors.Is(err, errOverShare) {
			return oip.Errorf(http.StatusTooManyRequests,
				"this namespace's share of the in-flight limit of %d is in use (the gateway's --max-in-flight); retry later", limit)
		}
		c.hasShare = err == nil // at the limit itself, the gate decides by priority
	}

	ctx := c.ctx
	if c.queueTimeout > 0 && c.priority > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, c.queueTimeout, errQueueTimeout)
		defer cancel()
	}
	err := c.capacity.gate.enter(ctx, c.priority)
	if errors.Is(err, errQueueTimeout) {
		err = fmt.Errorf("%w after %s (its \"timeout\" parameter): in-flight limit of %d reached "+
			"(the gateway's --max-in-flight)", err, c.queueTimeout, limit)
	}
	c.hasSlot = err == nil
	return err
}

var errQueueTimeout = oip.Errorf(429, "request timed out in the queue")

// leave releases the in-flight slot, if there is one.
func (r *reservation) leave() {
	if r.hasSlot {
		r.hasSlot = false
		r.capacity.gate.leave()
	}
	if r.hasShare {
		r.hasShare = false
		r.capacity.slots.give(r.tenant, 1)
	}
}

// release returns the slot and the memory.
func (r *reservation) release() {
	r.leave()
	if bytes := r.bytes.Swap(0); bytes != 0 {
		r.capacity.memory.give(r.tenant, bytes)
	}
}

// readBody reads the request body. It runs before the request takes an in-flight slot, so that a slow sender cannot
// block other clients. Memory is reserved as bytes arrive, regardless of Content-Length.
func (c *call) readBody(x *http1.Exchange) ([]byte, error) {
	limit := c.capacity.maxBody
	if x.ContentLength() > limit {
		return nil, oip.TooLarge(x.ContentLength(), limit, bodySetting)
	}
	buffer := new([]byte)
	if !c.relayed() { // a relayed call is long, and should not be charged for a large buffer that it does not need
		buffer = buffers.Get().(*[]byte)
		c.in = buffer
	}
	if err := c.reserve(int64(cap(*buffer))); err != nil {
		return nil, err
	}
	b, err := x.ReadBody(*buffer, limit, c.reserve)
	*buffer = b
	var big *http.MaxBytesError
	switch {
	case err == nil, oip.StatusOf(err) != 0:
		return b, err
	case errors.As(err, &big):
		return nil, oip.TooLarge(x.ContentLength(), big.Limit, bodySetting)
	case errors.Is(err, http1.ErrUnsupportedEncoding):
		return nil, oip.Errorf(415, "%s", err)
	case errors.Is(err, http1.ErrDecompress):
		return nil, oip.Errorf(400, "%s", err)
	case errors.Is(err, os.ErrDeadlineExceeded):
		return nil, oip.Errorf(408, "the body was not received within %s (the gateway's --timeout): got %d bytes",
			c.capacity.timeout, len(b))
	}
	return nil, oip.Errorf(400, "the body ended early, after %d bytes", len(b))
}
