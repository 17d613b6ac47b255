//go:build !laptop

package taskfs

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	maxDepth  = 256 // maximum depth of a walk, which keeps its directories open
	nameBatch = 64  // number of names that a walk holds for each open directory
)

// ErrTooDeep means that directories are nested too deeply to be measured.
var ErrTooDeep = fmt.Errorf("directories are nested more than %d deep", maxDepth)

// RemoveAll removes rel and everything below it. It does not follow symlinks. It fails at a mount point, which could
// contain host files. All writers must have stopped before the call. A missing rel is not an error.
func (d *Dir) RemoveAll(rel string) error { return d.RemoveTree(context.Background(), rel) }

// RemoveTree is like RemoveAll, but stops when ctx is canceled.
func (d *Dir) RemoveTree(ctx context.Context, rel string) error {
	dir, base, err := d.parent("remove", rel)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer dir.Close()
	return (&remover{}).remove(ctx, dir, base, 0)
}

// remover removes a tree of any depth with a limited number of open directories. It moves subtrees deeper than
// maxDepth into the top directory and removes them from there.
type remover struct{ top *Dir }

func (r *remover) remove(ctx context.Context, dir *Dir, name string, depth int) error {
	err := dir.unlink(name, 0)
	if err == nil || errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if !errors.Is(err, unix.EISDIR) {
		return err
	}
	if os.Geteuid() != 0 { // the task has then run as this user, and may have made the directory read-only
		_ = dir.withFD(func(fd int) error { return unix.Fchmodat(fd, name, 0o700, 0) })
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
		if err := sub.eachName(ctx, func(child string) error { return r.remove(ctx, sub, child, depth+1) }); err != nil {
			return err
		}
		// Retry on ENOTEMPTY: a subtree was moved here, or the listing missed entries.
		if err := dir.unlink(name, unix.AT_REMOVEDIR); !errors.Is(err, unix.ENOTEMPTY) {
			return err
		}
	}
}

func links(info fs.FileInfo) uint64 { return uint64(info.Sys().(*syscall.Stat_t).Nlink) }

func owner(info fs.FileInfo) (uid, gid int) {
	stat := info.Sys().(*syscall.Stat_t)
	return int(stat.Uid), int(stat.Gid)
}
