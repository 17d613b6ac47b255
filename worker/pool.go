package worker

import (
	"slices"
	"sync"
	"time"
)

// Limits of a tensorPool.
const (
	maxFreeTensors = 256
	poolIdleTime   = 10 * time.Second // after which an unused pool is emptied, even if other models keep the worker busy
)

// A tensorPool reuses the memory of large tensors. It never holds more than was once in use at the same time. Unlike a
// sync.Pool, it matches sizes, and keeps its buffers through garbage collections. The zero value is ready to use.
type tensorPool struct {
	mu     sync.Mutex
	free   [][]byte // most recently used last
	expiry *time.Timer
}

// get returns n bytes. They may hold another request's data, so the caller must overwrite all that it uses.
func (p *tensorPool) get(n int) []byte {
	if b := p.reuse(n); b != nil {
		return b
	}
	return make([]byte, n)
}

// reuse returns a free buffer that wastes at most half of its memory. If there is none, it makes room for a new buffer
// and returns nil.
func (p *tensorPool) reuse(n int) []byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	for i, b := range slices.Backward(p.free) {
		if n <= cap(b) && cap(b) <= 2*n {
			p.free = slices.Delete(p.free, i, i+1)
			return b[:n]
		}
	}

	for dropped := 0; dropped < n && len(p.free) > 0; {
		dropped += cap(p.free[0])
		p.free = slices.Delete(p.free, 0, 1)
	}
	return nil
}

// put takes back a result of get, and ignores nil. The caller must be its last user.
func (p *tensorPool) put(b []byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if b == nil || len(p.free) == maxFreeTensors {
		return
	}
	p.free = append(p.free, b)
	if p.expiry == nil {
		p.expiry = time.AfterFunc(poolIdleTime, p.empty)
	}
	p.expiry.Reset(poolIdleTime)
}

func (p *tensorPool) empty() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.free = nil
}

// largeBatches holds the joined inputs that are too large for buffers, such as four photos for YOLO.
var largeBatches tensorPool

// joinBuffer returns a buffer of n bytes for one input of a batch.
func joinBuffer(n int) *[]byte {
	if n > maxPooled {
		return new(largeBatches.get(n))
	}
	b := buffers.Get().(*[]byte)
	*b = slices.Grow((*b)[:0], n)[:n]
	return b
}

// releaseJoined takes back the results of joinBuffer.
func releaseJoined(held []*[]byte) {
	for _, b := range held {
		if len(*b) > maxPooled {
			largeBatches.put(*b)
		} else {
			putBuffer(b)
		}
	}
}
