package photo

import (
	"os"

	"golang.org/x/sys/unix"
)

// Sizes of the two parts of a sharedMemory, in bytes. Only the pages in use take memory. A compromised decoder could
// use all of them, and the kernel does not free them by killing it, so they are few.
const (
	sharedFileBytes  = 4 << 20
	sharedPixelBytes = 8 << 20
	sharedBytes      = sharedFileBytes + sharedPixelBytes
)

// sharedMemory carries a file to one decoder process, and its pixels back. Whatever does not fit goes through the
// pipes, and so does everything if the memory is nil.
//
// The decoder can change it at any time. The worker therefore reads only pixels from it, for which any value is valid.
type sharedMemory []byte

// mapShared maps the result of newSharedFile, which may be closed afterward.
func mapShared(f *os.File) (sharedMemory, error) {
	return unix.Mmap(int(f.Fd()), 0, sharedBytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
}

// file returns the place for a file of n bytes, or nil if there is none.
func (m sharedMemory) file(n int) []byte {
	if m == nil || n > sharedFileBytes {
		return nil
	}
	return m[:n:n]
}

// pixels returns the place for n bytes of pixels, or nil if there is none.
func (m sharedMemory) pixels(n int) []byte {
	if m == nil || n > sharedPixelBytes {
		return nil
	}
	return m[sharedFileBytes:][:n:n]
}

func (m *sharedMemory) unmap() {
	_ = unix.Munmap(*m) // it fails only for nil
	*m = nil
}

// A buffer is memory that one image leaves to the next.
type buffer []byte

// take returns n bytes, which may still hold an earlier image.
func (b *buffer) take(n int) []byte {
	if n > len(*b) {
		*b = make([]byte, n)
	}
	return (*b)[:n:n]
}

// A workspace holds the memory for decoding one image at a time. The zero value is ready to use.
type workspace struct {
	shared                                   sharedMemory
	file, strip, rgb, ring, unturned, result buffer
}

// pixels returns the memory for the resulting image. The caller must overwrite all of it.
func (w *workspace) pixels(n int) []byte {
	if pixels := w.shared.pixels(n); pixels != nil {
		return pixels
	}
	return w.result.take(n)
}

// size returns the number of bytes in the buffers.
func (w *workspace) size() int {
	return len(w.file) + len(w.strip) + len(w.rgb) + len(w.ring) + len(w.unturned) + len(w.result)
}
