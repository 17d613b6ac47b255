//go:build !laptop

package taskfs

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	maxDepth  = 256  // maximum number of directories that a walk keeps open
	nameBatch = 1024 // number of names that a walk reads from a directory at a time
)

// ErrTooDeep means that directories are nested too deeply to be measured.
var ErrTooDeep = fmt.Errorf("directories are nested more than %d deep", maxDepth)

// RemoveAll removes rel and everything below it. It does not follow symlinks. It fails at a mount point, which could
// contain host files. All writers must have stopped before the call. A missing rel is not an error.
func (d *Dir) RemoveAll(rel string) error {
	dir, base, err := d.parent("remove", rel)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer dir.Close()
	return (&remover{}).remove(dir, base, 0)
}

// remover removes a tree of any depth with a limited number of open directories. It moves subtrees deeper than
// maxDepth into the top directory and removes them from there.
type remover struct{ top *Dir }

func (r *remover) remove(dir *Dir, name string, depth int) error {
	err := dir.unlink(name, 0)
	if err == nil || errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if !errors.Is(err, unix.EISDIR) {
		return err
	}
	if depth == maxDepth {
		to := ".removed-" + rand.Text()
		return dir.withFD(func(from int) error {
			return r.top.withFD(func(top int) error { return unix.Renameat(from, name, top, to) })
		})
	}
	f, err := dir.openat("remove", name, unix.O_DIRECTORY, oneMount)
	if err != nil {
		return err
	}
	defer f.Close()
	sub := &Dir{f}
	if depth == 0 {
		r.top = sub
	}
	for {
		names, err := f.Readdirnames(nameBatch)
		if len(names) == 0 {
			if err != io.EOF { //nolint:errorlint // io.EOF is returned unwrapped
				return err
			}
			err = dir.unlink(name, unix.AT_REMOVEDIR)
			if !errors.Is(err, unix.ENOTEMPTY) { // retry on ENOTEMPTY: a subtree was moved here or the listing missed entries
				return err
			}
		}
		for _, child := range names {
			if err := r.remove(sub, child, depth+1); err != nil {
				return err
			}
		}
		if _, err := f.Seek(0, io.SeekStart); err != nil { // removing entries invalidates the offset
			return err
		}
	}
}

// Usage returns the disk usage of the directory tree in bytes. It does not follow symlinks or cross mount points. A
// file's size is divided among its hard links, so a file that is also linked elsewhere counts only in part. The
// running time grows with the number of files; cancel ctx to stop early.
func (d *Dir) Usage(ctx context.Context) (int64, error) {
	f, err := d.list()
	if err != nil {
		return 0, err
	}
	return usage(ctx, &Dir{f}, 0)
}

// usage measures dir and closes it.
func usage(ctx context.Context, dir *Dir, depth int) (total int64, err error) {
	defer dir.Close()
	info, err := dir.f.Stat()
	if err != nil {
		return 0, err
	}
	total = allocated(info.Sys().(*syscall.Stat_t).Blocks, 1)
	for {
		names, err := dir.f.Readdirnames(nameBatch)
		if len(names) == 0 {
			if err == io.EOF || errors.Is(err, fs.ErrNotExist) { // the directory may have been removed concurrently
				err = nil
			}
			return total, err
		}
		for _, name := range names {
			if err := ctx.Err(); err != nil {
				return total, err
			}
			n, err := dir.usageOf(ctx, name, depth)
			total += n
			if err != nil {
				return total, err
			}
		}
	}
}

func (d *Dir) usageOf(ctx context.Context, name string, depth int) (int64, error) {
	var stat unix.Stat_t
	err := d.withFD(func(fd int) error { return unix.Fstatat(fd, name, &stat, unix.AT_SYMLINK_NOFOLLOW) })
	if errors.Is(err, fs.ErrNotExist) {
		return 0, nil
	}
	if err != nil {
		return 0, &fs.PathError{Op: "measure", Path: name, Err: err}
	}
	if stat.Mode&unix.S_IFMT != unix.S_IFDIR {
		return allocated(stat.Blocks, uint64(stat.Nlink)), nil
	}
	if depth == maxDepth {
		return 0, ErrTooDeep
	}
	sub, err := d.openat("measure", name, unix.O_DIRECTORY, oneMount)
	switch {
	case err == nil:
		return usage(ctx, &Dir{sub}, depth+1)
	case errors.Is(err, errMount):
		return 0, nil
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, unix.ENOTDIR), errors.Is(err, errLink): // replaced concurrently
		return 0, nil
	}
	return 0, err
}

// allocated returns a file's disk usage per hard link. The kernel reports 512-byte blocks on every file system.
func allocated(blocks int64, names uint64) int64 { return blocks * 512 / int64(max(names, 1)) }

func links(info fs.FileInfo) uint64 { return uint64(info.Sys().(*syscall.Stat_t).Nlink) }

func owner(info fs.FileInfo) (uid, gid int) {
	stat := info.Sys().(*syscall.Stat_t)
	return int(stat.Uid), int(stat.Gid)
}
