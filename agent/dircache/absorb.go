package dircache

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// absorbTimeout limits how long Absorb holds an entry's lock.
const absorbTimeout = time.Minute

// openToAll is a default POSIX ACL that lets every user read and write new files, whatever the creator's umask. It has
// a version, and then a tag, permissions and an ID for the owner, the group and others; see linux/posix_acl_xattr.h.
const openToAll = "\x02\x00\x00\x00" + "\x01\x00\x07\x00\xff\xff\xff\xff" + "\x04\x00\x07\x00\xff\xff\xff\xff" +
	"\x20\x00\x07\x00\xff\xff\xff\xff"

// OpenToAll lets every user change the files that are created below a directory. Each allocation has another user.
func OpenToAll(dir string) error {
	if err := unix.Setxattr(dir, "system.posix_acl_default", []byte(openToAll), 0); err != nil {
		return fmt.Errorf("set a default ACL: %w", err)
	}
	return nil
}

// Absorb takes the upper directory of an unmounted overlay of the entry, and applies its changes in the background. If
// they do not fit, they replace the entry's files, or are dropped while a task uses those. Absorb ends the caller's
// use of the entry, like Release.
func (e *Entry) Absorb(upper string) error {
	if os.Remove(upper) == nil { // it was empty
		e.Release()
		return nil
	}
	c := e.cache
	changes := c.Use(e.tenant, "changes-"+rand.Text())
	err := os.MkdirAll(changes.path(), 0o700)
	if err == nil {
		err = os.Rename(upper, changes.Dir())
	}
	if err != nil {
		changes.Release()
		e.Release()
		return err
	}

	queued := make(chan struct{})
	c.background.Go(func() {
		defer e.Release()
		defer changes.Release()
		if err := e.absorb(changes.Dir(), sync.OnceFunc(func() { close(queued) })); err != nil {
			c.log.Info("a task's downloads are not cached", "tenant", e.tenant, "reason", err)
		}
	})
	<-queued // the next task finds the files
	return nil
}

// absorb calls queued once it has the entry's lock, or waits for it.
func (e *Entry) absorb(upper string, queued func()) error {
	c := e.cache
	ctx, cancel := context.WithTimeout(c.ctx, absorbTimeout)
	defer cancel()
	unlock, err := e.Lock(ctx, queued)
	if err != nil {
		return err
	}
	defer unlock()
	queued()

	size, err := disk.Measure(ctx, upper)
	if err != nil {
		return err
	}
	if err := e.makeRoom(size.Bytes); err != nil {
		return err
	}

	// A crash of the host must not leave files that look complete, but have not reached the disk.
	c.mu.Lock()
	e.resets++
	e.Boot = c.boot
	err = e.save()
	c.mu.Unlock()
	if err != nil {
		return err
	}
	err = applyChanges(ctx, upper, e.Dir())
	return errors.Join(err, e.Measure(ctx), e.Commit()) // what was moved before an error stays
}

// makeRoom grows the entry. If it has to, and nothing else uses the entry, it evicts the entry's own files.
func (e *Entry) makeRoom(bytes int64) error {
	e.cache.mu.Lock()
	present := e.Bytes
	unused := e.users == 1
	e.cache.mu.Unlock()

	err := e.resize(present+bytes, 0, false)
	if !errors.Is(err, ErrFull) || !unused {
		return err
	}
	if err := e.resize(bytes, 0, false); err != nil {
		return err
	}
	if err := e.Reset(0o777); err != nil {
		return err
	}
	return e.resize(bytes, 0, false)
}

func applyChanges(ctx context.Context, upper, lower string) error {
	if err := OpenToAll(lower); err != nil {
		return err
	}
	from, err := taskfs.Open(upper)
	if err != nil {
		return err
	}
	defer from.Close()
	to, err := taskfs.Open(lower)
	if err != nil {
		return err
	}
	defer to.Close()

	return from.MergeLayer(ctx, to)
}
