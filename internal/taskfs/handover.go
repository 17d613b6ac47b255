//go:build !laptop

package taskfs

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path"
	"strings"

	"golang.org/x/sys/unix"
)

// An OwnerMap returns the new owner of a file, given its current owner. An ID of -1 means no change.
type OwnerMap func(uid, gid int) (newUID, newGID int)

// A visitor receives a file's path and an O_PATH handle to the file. The handle is valid only during the call.
type visitor func(name string, handle *os.File, info fs.FileInfo) error

// walk visits everything below d, parents first. Paths begin with prefix. It does not follow symlinks, and it skips
// mount points.
func (d *Dir) walk(ctx context.Context, prefix string, visit visitor) error {
	if strings.Count(prefix, "/") >= maxDepth {
		return ErrTooDeep
	}
	return d.eachName(ctx, func(name string) error { return d.walkEntry(ctx, path.Join(prefix, name), visit) })
}

// eachName reads the directory once, and calls visit with the name of each entry. It holds few names at a time.
func (d *Dir) eachName(ctx context.Context, visit func(name string) error) error {
	list, err := d.list()
	if err != nil {
		return err
	}
	defer list.Close()
	for ctx.Err() == nil {
		names, err := list.Readdirnames(nameBatch)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		for _, name := range names {
			if err := visit(name); err != nil {
				return err
			}
		}
	}
	return ctx.Err()
}

func (d *Dir) walkEntry(ctx context.Context, name string, visit visitor) error {
	handle, err := d.openat("open", path.Base(name), unix.O_PATH|unix.O_NOFOLLOW, oneMount)
	if errors.Is(err, errMount) {
		return nil
	}
	if err != nil {
		return err
	}
	defer handle.Close()
	info, err := handle.Stat()
	if err != nil {
		return err
	}
	if err := visit(name, handle, info); err != nil || !info.IsDir() {
		return err
	}
	return (&Dir{handle}).walk(ctx, name, visit)
}

// Chown changes the owners of everything below d. taskID is the ID of the dedicated user that wrote the files, or -1 if
// there is none. A file with several hard links could be a host file, so it is changed only if its UID or GID equals
// taskID.
func (d *Dir) Chown(ctx context.Context, taskID int, owners OwnerMap) error {
	return d.walk(ctx, "", func(name string, handle *os.File, info fs.FileInfo) error {
		uid, gid := owner(info)
		foreign := uid != taskID && gid != taskID
		if foreign && !info.IsDir() && links(info) > 1 {
			return nil
		}
		newUID, newGID := owners(uid, gid)
		if newUID == uid && newGID == gid {
			return nil
		}
		err := (&Dir{handle}).withFD(func(fd int) error {
			return unix.Fchownat(fd, "", newUID, newGID, unix.AT_EMPTY_PATH|unix.AT_SYMLINK_NOFOLLOW)
		})
		if err != nil {
			return &fs.PathError{Op: "chown", Path: name, Err: err}
		}
		return nil
	})
}

// MoveInto moves all entries of d to another directory on the same file system. Calling it again completes an
// interrupted move.
func (d *Dir) MoveInto(ctx context.Context, to *Dir) error {
	for ctx.Err() == nil {
		const batch = 1024 // each call reads the directory from its start
		names, err := d.Names(batch)
		if err != nil || len(names) == 0 {
			return err
		}
		for _, name := range names {
			err := d.withFD(func(source int) error {
				return to.withFD(func(target int) error { return unix.Renameat(source, name, target, name) })
			})
			if err != nil {
				return &fs.PathError{Op: "move", Path: name, Err: err}
			}
		}
	}
	return ctx.Err()
}

// SyncAll makes all changes to the directory's file system durable.
func (d *Dir) SyncAll() error { return d.withFD(unix.Syncfs) }
