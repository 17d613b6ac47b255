package disk

import (
	"context"
	"crypto/rand"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/taskfs"
)

const (
	// TrashName is the name of a trash directory. That of a Ledger is next to the allocations' directories.
	TrashName = ".trash"
	// flushTimeout limits Trash.Flush. It is enough for large files, but not for millions of small ones.
	flushTimeout = 2 * time.Second
)

// A Trash deletes the contents of a directory in the background, including what an earlier agent has left there.
type Trash struct {
	dir     string
	flushes chan chan struct{}
	cancel  context.CancelFunc
	running sync.WaitGroup
}

// OpenTrash starts to empty a directory, which need not exist. The caller must close the Trash.
func OpenTrash(dir string, log *slog.Logger) *Trash {
	ctx, cancel := context.WithCancel(context.Background())
	t := &Trash{dir: dir, flushes: make(chan chan struct{}), cancel: cancel}
	t.running.Go(func() { t.run(ctx, log) })
	return t
}

// Close interrupts the deletion.
func (t *Trash) Close() {
	t.cancel()
	t.running.Wait()
}

func (t *Trash) run(ctx context.Context, log *slog.Logger) {
	for reported := false; ; {
		done := make(chan struct{})
		select {
		case done = <-t.flushes:
		case <-time.After(PollInterval):
		case <-ctx.Done():
			return
		}

		var err error
		for name := range entries(ctx, t.dir) {
			err = errors.Join(err, Remove(ctx, filepath.Join(t.dir, name)))
		}
		close(done)

		failed := err != nil && ctx.Err() == nil
		if failed && !reported {
			log.Warn("cannot delete discarded files", "dir", t.dir, "error", err)
		}
		reported = failed
	}
}

// Flush waits briefly for the deletion of what has been discarded so far, and reports whether that has ended.
func (t *Trash) Flush() bool {
	timeout := time.After(flushTimeout)
	done := make(chan struct{})
	select {
	case t.flushes <- done:
	case <-timeout:
		return false
	}

	select {
	case <-done:
		return true
	case <-timeout:
		return false
	}
}

// Put calls Discard with the Trash's directory.
func (t *Trash) Put(path string) error { return Discard(t.dir, path) }

// Discard moves a tree, which need not exist, to the directory of a Trash. Only if that fails, as on another file
// system, does it wait for the deletion.
func Discard(trash, path string) error {
	if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if os.MkdirAll(trash, 0o700) == nil && os.Rename(path, filepath.Join(trash, rand.Text())) == nil {
		return nil
	}
	return Remove(context.Background(), path)
}

// Remove deletes a tree that tasks have filled, which need not exist. No task may be able to write to its parent.
func Remove(ctx context.Context, path string) error {
	parent, err := taskfs.Open(filepath.Dir(path))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer parent.Close()
	return parent.RemoveTree(ctx, filepath.Base(path))
}

// Freeze makes an overlay read-only, even for a process to which the task has passed a descriptor. It fails if nothing
// is mounted, or if a file is still open for writing.
func Freeze(path string) error {
	return unix.Mount("", path, "", unix.MS_REMOUNT|unix.MS_RDONLY|unix.MS_NOSUID|unix.MS_NODEV, "")
}

// Unmount detaches an overlay, if one is mounted. It does not wait until the kernel has dropped the overlay's
// cached files, which takes seconds if there are millions.
func Unmount(path string) {
	last, err := unix.Open(path, unix.O_PATH|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err == nil {
		defer func() { go unix.Close(last) }() // whoever closes the last reference waits
	}
	_ = unix.Unmount(path, unix.MNT_DETACH|unix.UMOUNT_NOFOLLOW)
}
