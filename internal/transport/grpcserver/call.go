package grpcserver

import (
	"context"
	"encoding/binary"
	"fmt"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	prefixSize = 5       // a message starts with a compression flag and its length
	admitSize  = 4 << 10 // bytes of a message that Config.Admit inspects
	// minCost is the least memory that is counted for a header field or a piece of a message, in bytes. It covers
	// grpc-go's bookkeeping.
	minCost = 128
	// freeHeadCost is the cost up to which headers are not counted as memory, in bytes. Config.MaxCalls bounds those.
	freeHeadCost = 4 << 10
	// connMemoryFactor is the limit on the memory of one connection, as a multiple of Config.MaxMessage.
	connMemoryFactor = 4
)

// call tracks the messages and the memory of one gRPC call. The messages themselves are in grpc-go's buffers.
type call struct {
	conn    *conn
	head    head
	method  string
	arrival time.Time // zero for a streaming call
	ctx     context.Context
	reject  context.CancelCauseFunc // cancels ctx; the cause becomes the call's status
	changed chan struct{}           // signaled when there is more for the handler to receive

	response atomic.Pointer[response] // the latest response

	// The message that is arriving. These fields are owned by grpc-go's reader goroutine.
	prefix   []byte
	current  *message // nil until the prefix is complete
	received int      // bytes after the prefix
	start    []byte   // the first bytes, for Config.Admit
	cost     int      // memory reserved so far, in bytes

	// The following fields are guarded by conn.mu.
	inbox          []*message // complete or admitted messages that the handler has not asked for
	requestDone    bool       // the client has ended its side of the stream
	reserved       int        // memory in bytes
	holder         Holder     // from Config.Admit; nil until then
	onRelease      func()     // from OnRelease, or nil
	users          int        // the call is released when its stream, its handler and its response are all done
	receivingSince time.Time  // zero unless a message is due
	sendingSince   time.Time  // zero unless a response is waiting to be sent
}

// message describes a request message.
type message struct {
	size       int
	compressed bool
	admitted   bool // it is in the inbox, or was; owned by the reader goroutine

	complete bool // guarded by conn.mu
	cost     int  // memory reserved for it, in bytes; set before grpc-go sees its last frame
}

// open starts tracking the call whose headers have just been read. The context is that of grpc-go's stream.
func (c *conn) open(ctx context.Context, method string) *call {
	s := c.server
	k := &call{conn: c, head: c.head, method: method, changed: make(chan struct{}, 1), users: 1}
	k.ctx, k.reject = context.WithCancelCause(ctx)
	k.requestDone = k.head.last
	if !s.streaming[method] {
		k.arrival = time.Now()
		k.receivingSince = k.arrival
	}

	c.mu.Lock()
	c.calls[k.head.stream] = k
	crowded := s.calls.Add(1) > int64(s.cfg.MaxCalls) && c.hasOtherCall(k)
	c.mu.Unlock()

	if crowded {
		k.reject(status.Errorf(codes.ResourceExhausted, "the limit of %d concurrent calls is reached; retry later",
			s.cfg.MaxCalls))
	} else if k.head.cost > freeHeadCost {
		if err := k.reserve(k.head.cost); err != nil {
			k.reject(err)
		}
	}

	context.AfterFunc(ctx, func() {
		c.awaitWrite()
		k.leave()
	})
	return k
}

// hasOtherCall reports whether a call other than k is in progress. The caller must hold mu.
func (c *conn) hasOtherCall(k *call) bool {
	for _, other := range c.calls {
		if other != k && (other.ctx.Err() == nil || !other.sendingSince.IsZero()) {
			return true
		}
	}
	return false
}

// enter adds a user of the call. It returns false if the call has been released.
func (c *call) enter() bool {
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	if c.users == 0 {
		return false
	}
	c.users++
	return true
}

// leave removes a user of the call. The last one releases the call and all its memory.
func (c *call) leave() {
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	if c.users--; c.users == 0 {
		c.freeLocked(c.reserved)
		delete(c.conn.calls, c.head.stream)
		c.conn.server.calls.Add(-1)
		if c.onRelease != nil {
			c.onRelease()
		}
	}
}

// OnRelease arranges for f to run once the response of the call in ctx has been sent or discarded. A handler may call
// it once, with its own context. The function must not block.
func OnRelease(ctx context.Context, f func()) {
	c := ctx.Value(callKey{}).(*call)
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	c.onRelease = f
}

// reserve counts n bytes against the memory limits until they are freed or the call is released.
func (c *call) reserve(n int) error {
	cfg := &c.conn.server.cfg
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	if c.users == 0 {
		return context.Canceled
	}

	if total, limit := c.conn.reserved+n, connMemoryFactor*cfg.MaxMessage; total > limit {
		return status.Errorf(codes.ResourceExhausted, "messages on this connection would use %d bytes and the limit "+
			"is %d: wait for responses or open another connection", total, limit)
	}
	if err := c.hold(n); err != nil {
		return err
	}
	c.reserved += n
	c.conn.reserved += n
	return nil
}

// free returns n reserved bytes.
func (c *call) free(n int) {
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	c.freeLocked(n)
}

func (c *call) freeLocked(n int) {
	n = min(n, c.reserved) // nothing is reserved once the call has been released
	c.reserved -= n
	c.conn.reserved -= n
	_ = c.hold(-n) // releasing cannot fail
}

// hold calls the call's Holder. The caller must hold conn.mu.
func (c *call) hold(n int) error {
	if c.holder != nil {
		return c.holder(int64(n))
	}
	return c.conn.server.cfg.Hold(int64(n))
}

// receive accounts for the data of a frame before grpc-go buffers it, and then wakes the handler. It clears the
// compression flags in data, so that grpc-go does not decompress messages outside the memory limits.
func (c *call) receive(data []byte, padding int, last bool) error {
	if padding > 0 && len(data) > 0 { // grpc-go keeps the padding along with the data
		if err := c.charge(padding); err != nil {
			return err
		}
	}

	// Find the messages that this frame completes, and admit one that it leaves incomplete.
	var ready, complete []*message
	for len(data) > 0 {
		var err error
		if data, err = c.consume(data); err != nil {
			return err
		}
		m := c.current
		if m == nil {
			break
		}

		done := c.received == m.size
		if !m.admitted && (done || c.received >= admitSize) {
			if !done {
				if err := c.admit(m.size, peek(c.start, m.compressed)); err != nil {
					return err
				}
			}
			m.admitted = true
			c.start = nil
			ready = append(ready, m)
		}
		if done {
			m.cost = c.cost
			complete = append(complete, m)
			c.nextMessage()
		}
	}
	if last && len(c.prefix) > 0 {
		return status.Error(codes.Internal, "the call ended in the middle of a message")
	}

	c.publish(ready, complete, last)
	return nil
}

// consume accounts for the part of data that belongs to the current message, and returns the rest.
func (c *call) consume(data []byte) (rest []byte, err error) {
	if c.current == nil {
		n := min(prefixSize-len(c.prefix), len(data))
		c.prefix = append(c.prefix, data[:n]...)
		if len(c.prefix) == n {
			data[0] = 0 // the compression flag
		}
		if data = data[n:]; len(c.prefix) < prefixSize {
			return nil, c.charge(minCost)
		}
		if c.current, err = c.parsePrefix(); err != nil {
			return nil, err
		}
	}

	m := c.current
	n := min(m.size-c.received, len(data))
	if err := c.charge(max(n, minCost)); err != nil {
		return nil, err
	}
	if c.received += n; !m.admitted && c.received < m.size {
		c.start = append(c.start, data[:min(n, admitSize-len(c.start))]...)
	}
	return data[n:], nil
}

func (c *call) parsePrefix() (*message, error) {
	flag := c.prefix[0]
	size := int(binary.BigEndian.Uint32(c.prefix[1:]))
	switch {
	case flag > 1 || flag == 1 && !c.head.compressed:
		return nil, status.Error(codes.Internal, "message is marked as compressed, but the call has no grpc-encoding")
	case size > c.conn.server.cfg.MaxMessage:
		return nil, c.conn.server.tooLong(fmt.Sprintf("a message of %d bytes", size))
	}
	return &message{size: size, compressed: flag == 1 && size > 0}, nil
}

// charge reserves memory for the message that is arriving.
func (c *call) charge(n int) error {
	c.cost += n
	return c.reserve(n)
}

func (c *call) nextMessage() {
	c.prefix = c.prefix[:0]
	c.current = nil
	c.received = 0
	c.cost = 0
}

// admit calls Config.Admit.
func (c *call) admit(size int, start []byte) (err error) {
	defer c.recoverPanic(&err)
	admit := c.conn.server.cfg.Admit
	if admit == nil {
		return nil
	}
	holder, err := admit(c.ctx, c.method, size, start)
	if err != nil || holder == nil {
		return err
	}

	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	if c.holder != nil {
		return nil
	}
	if err := holder(int64(c.reserved)); err != nil {
		return err
	}
	_ = c.hold(-c.reserved) // releasing cannot fail
	c.holder = holder
	return nil
}

// publish passes the handler the messages of a frame that has passed all checks.
func (c *call) publish(ready, complete []*message, last bool) {
	c.conn.mu.Lock()
	defer c.conn.mu.Unlock()
	c.inbox = append(c.inbox, ready...)
	c.requestDone = c.requestDone || last
	for _, m := range complete {
		m.complete = true
		c.receivingSince = time.Time{}
		c.conn.overhead.Store(0)
	}
	if len(c.prefix) > 0 && c.receivingSince.IsZero() {
		c.receivingSince = time.Now()
	}

	if len(ready) > 0 || last {
		select {
		case c.changed <- struct{}{}:
		default:
		}
	}
}
