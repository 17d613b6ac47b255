// Package bufpool reuses the buffers in which servers and agents move the packs of checkpoints. Without it, a transfer
// would leave as much garbage as it moves data.
package bufpool

import "sync"

// Size is the capacity of a buffer, in bytes: a pack, and room for a reader to find its end.
const Size = 4<<20 + 4<<10

var pool = sync.Pool{New: func() any { return new([Size]byte) }}

// Get returns an empty buffer.
func Get() []byte { return pool.Get().(*[Size]byte)[:0] }

// Put makes a buffer available to Get, so the caller must be its last user. It ignores slices of another capacity.
func Put(b []byte) {
	if cap(b) == Size {
		pool.Put((*[Size]byte)(b[:Size]))
	}
}
