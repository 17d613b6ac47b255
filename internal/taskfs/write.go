//go:build !laptop

package taskfs

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// partialSuffix marks files that are being written. If the writer is killed, the next write removes the leftover
// file.
const partialSuffix = ".partial"

// WriteFile replaces rel with a new file containing data. The file has mode perm, regardless of the umask, and is
// owned by uid and gid. An ID of -1 means the caller's. The parent directory must exist. An existing file or link at
// rel is replaced, never written to.
func (d *Dir) WriteFile(rel string, data []byte, perm fs.FileMode, uid, gid int) error {
	return d.Replace(rel, perm, uid, gid, func(w io.Writer) error {
		_, err := io.Copy(w, bytes.NewReader(data))
		return err
	})
}

// Replace is like WriteFile, but a callback produces the content. If the callback fails, rel is unchanged.
func (d *Dir) Replace(rel string, perm fs.FileMode, uid, gid int, write func(io.Writer) error) (err error) {
	dir, base, err := d.parent("write", rel)
	if err != nil {
		return err
	}
	defer dir.Close()
	partial := base[:min(len(base), unix.NAME_MAX-len(partialSuffix))] + partialSuffix
	if err := dir.unlink(partial, 0); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	f, err := dir.create("write", partial, unix.O_WRONLY|unix.O_CREAT|unix.O_EXCL, 0o600, followNone)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			_ = dir.unlink(partial, 0)
		}
	}()
	err = write(f)
	if err == nil {
		err = setOwnerAndMode(f, perm, uid, gid)
	}
	if err = errors.Join(err, f.Close()); err != nil {
		return err
	}
	err = dir.withFD(func(fd int) error { return unix.Renameat(fd, partial, fd, base) })
	if err != nil {
		return &fs.PathError{Op: "write", Path: rel, Err: err}
	}
	return nil
}

// Append opens a regular file for appending. It creates a missing file with mode perm, regardless of the umask. It
// replaces symlinks and special files with a new file. It also replaces a file with multiple hard links, which could
// belong to another user. It fails if rel is a directory, and with ErrForeign if rel is Foreign.
func (d *Dir) Append(rel string, perm fs.FileMode) (*os.File, error) {
	dir, base, err := d.parent("append", rel)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	for range maxAttempts {
		f, err := dir.create("append", base, unix.O_WRONLY|unix.O_APPEND|unix.O_CREAT|unix.O_EXCL, perm, followNone)
		if err == nil {
			if err := f.Chmod(perm); err != nil {
				return nil, errors.Join(err, f.Close())
			}
			return f, nil
		}
		if !errors.Is(err, fs.ErrExist) {
			return nil, err
		}
		f, err = dir.appendExisting(base)
		if err == nil || !errors.Is(err, ErrNotRegular) && !errors.Is(err, fs.ErrNotExist) {
			return f, err
		}
		if err := dir.unlink(base, 0); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
	}
	return nil, &fs.PathError{Op: "append", Path: rel, Err: errors.New("the file keeps being replaced")}
}

// appendExisting opens a regular file that has exactly one hard link. For any other file it returns ErrNotRegular.
func (d *Dir) appendExisting(name string) (*os.File, error) {
	handle, err := d.openat("append", name, unix.O_PATH|unix.O_NOFOLLOW, unix.RESOLVE_BENEATH)
	if err != nil {
		return nil, err
	}
	defer handle.Close()
	info, err := handle.Stat()
	if err != nil {
		return nil, err
	}
	if d.Foreign(info) {
		return nil, &fs.PathError{Op: "append", Path: name, Err: ErrForeign}
	}
	if !info.Mode().IsRegular() || links(info) > 1 {
		return nil, &fs.PathError{Op: "append", Path: name, Err: ErrNotRegular}
	}
	return reopen(handle, unix.O_WRONLY|unix.O_APPEND)
}

// Mkdir creates a directory and any missing parents. New directories have mode perm, regardless of the umask, and are
// owned by uid and gid. An ID of -1 means the caller's. Existing directories are unchanged. Mkdir fails if a path
// element is a symlink or a file.
func (d *Dir) Mkdir(rel string, perm fs.FileMode, uid, gid int) error {
	clean := filepath.Clean(rel)
	if !filepath.IsLocal(clean) {
		return &fs.PathError{Op: "mkdir", Path: rel, Err: ErrOutside}
	}
	at, err := d.Sub(".")
	if err != nil {
		return err
	}
	for name := range strings.SplitSeq(clean, string(filepath.Separator)) {
		next, err := at.Sub(name)
		if errors.Is(err, fs.ErrNotExist) {
			next, err = at.mkdir(name, perm, uid, gid)
		}
		at.Close()
		if err != nil {
			if inner := (*fs.PathError)(nil); errors.As(err, &inner) { // the inner error has only part of the path
				err = inner.Err
			}
			return &fs.PathError{Op: "mkdir", Path: rel, Err: err}
		}
		at = next
	}
	return at.Close()
}

// mkdir creates a single directory. The directory starts out private to the caller. If a task swaps in another
// directory, mkdir detects the different mode or owner and fails without modifying it.
func (d *Dir) mkdir(name string, perm fs.FileMode, uid, gid int) (*Dir, error) {
	err := d.withFD(func(fd int) error { return unix.Mkdirat(fd, name, 0o700) })
	if errors.Is(err, fs.ErrExist) { // created concurrently
		return d.Sub(name)
	}
	if err != nil {
		return nil, &fs.PathError{Op: "mkdir", Path: name, Err: err}
	}
	made, err := d.Sub(name)
	if err != nil {
		return nil, err
	}
	info, err := made.f.Stat()
	if err == nil {
		if by, _ := owner(info); by != os.Geteuid() || info.Mode().Perm() != 0o700 {
			err = &fs.PathError{Op: "mkdir", Path: name, Err: errors.New("the new directory was replaced concurrently")}
		}
	}
	if err == nil {
		err = setOwnerAndMode(made.f, perm, uid, gid)
	}
	if err != nil {
		return nil, errors.Join(err, made.Close())
	}
	return made, nil
}

// setOwnerAndMode sets the owner first, because chown can clear mode bits.
func setOwnerAndMode(f *os.File, perm fs.FileMode, uid, gid int) error {
	if uid >= 0 || gid >= 0 {
		if err := f.Chown(uid, gid); err != nil {
			return err
		}
	}
	return f.Chmod(perm)
}

// Symlink creates rel as a symbolic link to target, owned by uid and gid. An ID of -1 means the caller's. Pass other
// IDs only if no task can modify the directory, because a task could replace the link before its owner is set.
func (d *Dir) Symlink(target, rel string, uid, gid int) error {
	dir, base, err := d.parent("symlink", rel)
	if err != nil {
		return err
	}
	defer dir.Close()
	err = dir.withFD(func(fd int) error { return unix.Symlinkat(target, fd, base) })
	if err == nil && max(uid, gid) >= 0 {
		err = dir.withFD(func(fd int) error { return unix.Fchownat(fd, base, uid, gid, unix.AT_SYMLINK_NOFOLLOW) })
	}
	if err != nil {
		return &fs.PathError{Op: "symlink", Path: rel, Err: err}
	}
	return nil
}

// Remove removes a file, a link or an empty directory.
func (d *Dir) Remove(rel string) error {
	dir, base, err := d.parent("remove", rel)
	if err != nil {
		return err
	}
	defer dir.Close()
	err = dir.unlink(base, 0)
	if errors.Is(err, unix.EISDIR) {
		err = dir.unlink(base, unix.AT_REMOVEDIR)
	}
	return err
}

func (d *Dir) unlink(name string, flags int) error {
	err := d.withFD(func(fd int) error { return unix.Unlinkat(fd, name, flags) })
	if err != nil {
		return &fs.PathError{Op: "remove", Path: name, Err: err}
	}
	return nil
}

// Create creates a file that must not exist yet, and opens it for writing. Its mode and owner are as for WriteFile.
func (d *Dir) Create(rel string, perm fs.FileMode, uid, gid int) (*os.File, error) {
	f, err := d.create("create", rel, unix.O_WRONLY|unix.O_CREAT|unix.O_EXCL, 0o600, followNone)
	if err != nil {
		return nil, err
	}
	if err := setOwnerAndMode(f, perm, uid, gid); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// SetModTime sets the modification and access time of a file of any type. It follows no symlinks.
func (d *Dir) SetModTime(rel string, t time.Time) error {
	dir, base, err := d.parent("chtimes", rel)
	if err != nil {
		return err
	}
	defer dir.Close()
	at := unix.NsecToTimespec(t.UnixNano())
	return dir.withFD(func(fd int) error {
		return unix.UtimesNanoAt(fd, base, []unix.Timespec{at, at}, unix.AT_SYMLINK_NOFOLLOW)
	})
}
