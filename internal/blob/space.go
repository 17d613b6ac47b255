package blob

import (
	"fmt"
	"io"
	"os"

	"golang.org/x/sys/unix"
)

// Large blobs leave a part of the disk free, because Raft's log or an agent's state may share it.
const (
	maxSpare   = 1 << 30 // bytes
	spareShare = 20      // a small disk keeps one part in this many

	spaceCheckBytes = 1 << 20 // written between two checks
)

// diskSpace returns the free bytes on dir's disk, and how many should stay free. If that is unknown, ok is false.
func diskSpace(dir string) (free, spare int64, ok bool) {
	var s unix.Statfs_t
	if unix.Statfs(dir, &s) != nil || s.Blocks == 0 {
		return 0, 0, false
	}
	return int64(s.Bavail) * s.Bsize, min(maxSpare, int64(s.Blocks)*s.Bsize/spareShare), true
}

// Fits returns ErrNoSpace if the disk that receives uploads has no room for a blob of size bytes.
func (s *Store) Fits(size int64) error {
	dir := os.TempDir()
	if s.files != nil {
		dir = s.files.staging()
	}
	return fits(dir, size)
}

// Fits returns ErrNoSpace if the objects are in a directory whose disk has no room for size more bytes.
func (o *Objects) Fits(size int64) error {
	if f, ok := o.backend.(*fileBackend); ok {
		return fits(f.dir, size)
	}
	return nil
}

func fits(dir string, size int64) error {
	if free, spare, ok := diskSpace(dir); ok && size > free-spare {
		return fmt.Errorf("%w of %s: %d bytes are free, and %d must stay free", ErrNoSpace, dir, free, spare)
	}
	return nil
}

// spaceWriter fails with ErrNoSpace before an upload fills the store's disk.
type spaceWriter struct {
	io.Writer
	store   *Store
	checked int // bytes that may be written before the next check
}

func (w *spaceWriter) Write(p []byte) (int, error) {
	if len(p) > w.checked {
		if err := w.store.Fits(int64(len(p))); err != nil {
			return 0, err
		}
		w.checked = spaceCheckBytes
	}
	w.checked -= len(p)
	return w.Writer.Write(p)
}

// makeRoom evicts files until the disk can take the rest of a download. The limit of a cache may exceed the space
// that other users of the disk have left.
func (c *Cache) makeRoom(d Digest, size int64) error {
	need := size - c.Present(d)
	free, spare, ok := diskSpace(c.dir)
	if !ok || need <= free-spare {
		return nil
	}
	freed, err := c.Shrink(need + spare - free)
	if err == nil && need > free+freed {
		return fmt.Errorf("%w: need %d bytes, but %d are free", ErrNoSpace, need, free+freed)
	}
	return err
}
