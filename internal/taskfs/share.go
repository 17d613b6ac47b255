//go:build !laptop

package taskfs

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// maxSealedLinks is far below the limits of file systems, so that one tree cannot use up the links to a shared file.
const maxSealedLinks = 20_000

// Seal takes over an untrusted tree that nothing is modifying, so that other trees can link its files. The files go to
// the caller, with mode perm and their right to be executed. Directories are open to all. A user who is given such a
// tree can therefore replace its files, but cannot change them. Special files are removed.
func (d *Dir) Seal(ctx context.Context, perm fs.FileMode) error {
	uid, gid := os.Geteuid(), os.Getegid()
	if err := d.Own(0o777, uid, gid); err != nil {
		return err
	}
	return d.walk(ctx, "", func(name string, handle *os.File, info fs.FileInfo) error {
		mode := perm
		isLink := info.Mode().Type() == fs.ModeSymlink
		switch {
		case info.IsDir():
			mode = 0o777
		case links(info) > maxSealedLinks:
			return &fs.PathError{Op: "seal", Path: name, Err: unix.EMLINK}
		case isLink:
			mode = info.Mode()
		case !info.Mode().IsRegular():
			return d.Remove(name)
		case info.Mode()&0o100 != 0:
			mode |= 0o111
		}
		if writer, _ := owner(info); writer == uid && info.Mode()&^fs.ModeDir == mode {
			return nil
		}
		return (&Dir{handle}).withFD(func(fd int) error {
			if err := unix.Fchownat(fd, "", uid, gid, unix.AT_EMPTY_PATH|unix.AT_SYMLINK_NOFOLLOW); err != nil {
				return &fs.PathError{Op: "chown", Path: name, Err: err}
			}
			if isLink {
				return nil
			}
			return os.Chmod(descriptors+strconv.Itoa(fd), mode)
		})
	})
}

// LinkTree adds the files of a sealed tree to another directory, as hard links. They replace files of the same name.
// New directories are open to all. No task may be modifying either tree.
func (d *Dir) LinkTree(ctx context.Context, to *Dir) error {
	return d.eachName(ctx, func(name string) error {
		err := d.linkEntry(to, name)
		if !errors.Is(err, unix.EISDIR) {
			return err
		}

		from, err := d.Sub(name)
		if err != nil {
			return err
		}
		defer from.Close()
		if err := to.Mkdir(name, 0o777, -1, -1); err != nil {
			return err
		}
		sub, err := to.Sub(name)
		if err != nil {
			return err
		}
		defer sub.Close()
		return from.LinkTree(ctx, sub)
	})
}

// linkEntry links a file or a symlink, and replaces an existing one. For a directory, the error wraps EISDIR.
func (d *Dir) linkEntry(to *Dir, name string) error {
	err := d.withFD(func(source int) error {
		return to.withFD(func(target int) error {
			var stat unix.Stat_t
			if err := unix.Fstatat(source, name, &stat, unix.AT_SYMLINK_NOFOLLOW); err != nil {
				return err
			}
			if stat.Mode&unix.S_IFMT == unix.S_IFDIR {
				return unix.EISDIR
			}
			err := unix.Linkat(source, name, target, name, 0)
			if errors.Is(err, unix.EEXIST) && unix.Unlinkat(target, name, 0) == nil {
				err = unix.Linkat(source, name, target, name, 0)
			}
			return err
		})
	})
	if err != nil {
		return &fs.PathError{Op: "link", Path: name, Err: err}
	}
	return nil
}

// ShareEqual replaces each file of a sealed tree by a hard link, if another sealed tree has an equal file at the same
// path. Files whose names end in timed must also have the same modification time.
func (d *Dir) ShareEqual(ctx context.Context, other *Dir, timed string) error {
	var buffers [2][1 << 16]byte
	return d.walk(ctx, "", func(name string, _ *os.File, info fs.FileInfo) error {
		if !info.Mode().IsRegular() {
			return nil
		}
		from, base, err := other.parent("open", name)
		if err != nil {
			return nil // the other tree lacks the folder
		}
		defer from.Close()
		twin, err := from.Lstat(base)
		if err != nil || os.SameFile(info, twin) {
			return nil
		}

		alike := twin.Mode() == info.Mode() && twin.Size() == info.Size()
		otherTime := strings.HasSuffix(name, timed) && !twin.ModTime().Equal(info.ModTime())
		if !alike || otherTime || !equalContents([2]*Dir{d, other}, name, &buffers) {
			return nil
		}
		to, _, err := d.parent("link", name)
		if err != nil {
			return err
		}
		defer to.Close()
		return from.linkEntry(to, base)
	})
}

// equalContents compares a file of the same size in two directories. It returns false if it cannot read them.
func equalContents(dirs [2]*Dir, name string, buffers *[2][1 << 16]byte) bool {
	var files [2]*os.File
	for i, dir := range dirs {
		f, _, err := dir.OpenFile(name)
		if err != nil {
			return false
		}
		defer f.Close()
		files[i] = f
	}
	for {
		n, err := files[0].Read(buffers[0][:])
		if err != nil {
			return errors.Is(err, io.EOF)
		}
		if _, err := io.ReadFull(files[1], buffers[1][:n]); err != nil || !bytes.Equal(buffers[0][:n], buffers[1][:n]) {
			return false
		}
	}
}
