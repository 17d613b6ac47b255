package wire

import "sync"

// Size range of pooled buffers, in bytes.
const (
	minPooled = 16 << 10
	maxPooled = 4 << 20
)

var buffers = sync.Pool{New: func() any {
	b := make([]byte, 0, minPooled)
	return &b
}}

// GetBuffer returns a buffer for a body.
func GetBuffer() *[]byte { return buffers.Get().(*[]byte) }

// PutBuffer makes b, which may be nil, available to GetBuffer. The caller must be its last user.
func PutBuffer(b *[]byte) {
	if b != nil && cap(*b) <= maxPooled {
		buffers.Put(b)
	}
}
