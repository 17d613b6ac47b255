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

// Merge moves the untrusted tree below d into another directory, and gives it to uid and gid. An ID of -1 means the
// caller's. Nothing may be modifying d. Existing directories are kept, and existing files and links are replaced.
//
// Merge leaves out special files, and links that could lead out of the tree. It calls omit with the path of each.
func (d *Dir) Merge(ctx context.Context, to *Dir, uid, gid int, omit func(name string)) error {
	m := merge{uid: uid, gid: gid, omit: omit}
	if uid < 0 {
		m.uid = os.Geteuid()
	}
	if gid < 0 {
		m.gid = os.Getegid()
	}
	return m.directory(ctx, d, to, "")
}

// MergeLayer applies the untrusted upper directory of an overlay to its lower one. Every user may change the result,
// whatever modes the writer has set.
func (d *Dir) MergeLayer(ctx context.Context, lower *Dir) error {
	// An overlay records a deletion as a special file. If the removal fails, the old file stays.
	remove := func(name string) { _ = lower.RemoveTree(ctx, name) }
	return merge{uid: os.Geteuid(), gid: os.Getegid(), omit: remove, layer: true}.directory(ctx, d, lower, "")
}

type merge struct {
	layer    bool // see MergeLayer
	uid, gid int
	omit     func(name string)
}

// directory merges all entries of from. The prefix is the path of from within the tree.
func (m merge) directory(ctx context.Context, from, to *Dir, prefix string) error {
	if strings.Count(prefix, "/") >= maxDepth {
		return ErrTooDeep
	}
	for { // a listing may miss entries while others are being moved
		if left, err := from.Names(1); err != nil || len(left) == 0 {
			return err
		}
		err := from.eachName(ctx, func(name string) error { return m.entry(ctx, from, to, path.Join(prefix, name)) })
		if err != nil {
			return err
		}
	}
}

// entry merges one entry and removes it from its directory.
func (m merge) entry(ctx context.Context, from, to *Dir, full string) error {
	name := path.Base(full)
	info, err := from.Lstat(name)
	if err != nil {
		return err
	}
	target := ""
	if info.Mode().Type() == fs.ModeSymlink {
		if target, err = from.Readlink(name); err != nil {
			return err
		}
	}
	perm := info.Mode().Perm()
	if m.layer && info.IsDir() {
		perm = 0o777
	} else if m.layer && info.Mode().IsRegular() {
		if err := from.chmodFile(name, perm|0o666); err != nil {
			return err
		}
	}

	switch {
	case info.IsDir():
		err = m.subdirectory(ctx, from, to, full, perm)
	case info.Mode().IsRegular(), StaysInside(full, target):
		if err = m.move(from, to, name); err == nil {
			return nil
		}
		if errors.Is(err, unix.EXDEV) {
			err = m.copy(from, to, name, target)
		} else {
			err = &fs.PathError{Op: "move", Path: full, Err: err}
		}
	default:
		m.omit(full)
	}
	if err != nil {
		return err
	}
	return from.Remove(name)
}

// chmodFile changes the mode of a regular file. It stays below d, even if a link has just replaced the file.
func (d *Dir) chmodFile(name string, perm fs.FileMode) error {
	f, _, err := d.OpenFile(name)
	if err != nil {
		return err
	}
	defer f.Close()
	return f.Chmod(perm)
}

func (m merge) subdirectory(ctx context.Context, from, to *Dir, full string, perm fs.FileMode) error {
	name := path.Base(full)
	if err := to.Mkdir(name, perm|0o700, m.uid, m.gid); err != nil {
		return err
	}
	source, err := from.Sub(name)
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := to.Sub(name)
	if err != nil {
		return err
	}
	defer target.Close()
	return m.directory(ctx, source, target, full)
}

// move changes the owner of a file or link, which clears its setuid and setgid bits, and then renames it.
func (m merge) move(from, to *Dir, name string) error {
	return from.withFD(func(source int) error {
		if err := unix.Fchownat(source, name, m.uid, m.gid, unix.AT_SYMLINK_NOFOLLOW); err != nil {
			return err
		}
		return to.withFD(func(target int) error { return unix.Renameat(source, name, target, name) })
	})
}

// copy recreates a file, or a link to target, on another file system.
func (m merge) copy(from, to *Dir, name, target string) error {
	if target != "" {
		if err := to.unlink(name, 0); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return to.Symlink(target, name, -1, -1)
	}
	f, info, err := from.OpenFile(name)
	if err != nil {
		return err
	}
	defer f.Close()
	return to.Replace(name, info.Mode().Perm(), m.uid, m.gid, func(w io.Writer) error {
		_, err := io.Copy(w, f)
		return err
	})
}

// Readlink returns the target of a link that is an entry of the directory itself.
func (d *Dir) Readlink(name string) (target string, err error) {
	err = d.withFD(func(fd int) error {
		buf := make([]byte, unix.PathMax)
		n, err := unix.Readlinkat(fd, name, buf)
		target = string(buf[:max(n, 0)])
		return err
	})
	return target, err
}
