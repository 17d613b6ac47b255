//go:build !laptop

package taskfs

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"
)

// Errors from lookups that must not follow symlinks or cross mount points.
var (
	errLink  = errors.New("is a symbolic link or has one in its path")
	errMount = errors.New("is a mount point")
)

const (
	followInside = unix.RESOLVE_BENEATH | unix.RESOLVE_NO_MAGICLINKS
	followNone   = unix.RESOLVE_BENEATH | unix.RESOLVE_NO_SYMLINKS // implies no magic links
	oneMount     = followNone | unix.RESOLVE_NO_XDEV
)

// maxAttempts limits how often a lookup is retried. A concurrent rename anywhere on the machine can force a retry.
const maxAttempts = 100

// Dir is a handle to a directory. It keeps referring to that directory even after a rename. It is safe for concurrent
// use.
type Dir struct{ f *os.File }

// Open opens a directory. It fails if the last element of path is a symlink. Tasks must not be able to modify the
// other elements.
func Open(path string) (*Dir, error) {
	f, err := os.OpenFile(path, unix.O_DIRECTORY|unix.O_NOFOLLOW, 0)
	if err != nil {
		return nil, err
	}
	return &Dir{f}, nil
}

// OpenBelow opens the base directory or one of its descendants. It follows no symlinks inside the base directory.
// Tasks must not be able to replace the base directory itself.
func OpenBelow(base, path string) (*Dir, error) {
	rel, err := filepath.Rel(base, path)
	if err != nil {
		return nil, err
	}
	d, err := Open(base)
	if err != nil {
		return nil, err
	}
	defer d.Close()
	return d.Sub(rel)
}

// Own sets the mode and owner of the directory itself. A uid or gid of -1 leaves that value unchanged.
func (d *Dir) Own(perm fs.FileMode, uid, gid int) error { return setOwnerAndMode(d.f, perm, uid, gid) }

// Close releases the handle.
func (d *Dir) Close() error { return d.f.Close() }

// Sub opens a subdirectory of d without following symlinks.
func (d *Dir) Sub(rel string) (*Dir, error) {
	f, err := d.openat("open", rel, unix.O_DIRECTORY, followNone)
	if err != nil {
		return nil, err
	}
	return &Dir{f}, nil
}

// OpenFile opens a regular file for reading. It never blocks.
func (d *Dir) OpenFile(rel string) (*os.File, fs.FileInfo, error) {
	return d.open(rel, fs.FileMode.IsRegular, ErrNotRegular)
}

// OpenAny opens a regular file or a directory for reading. It never blocks.
func (d *Dir) OpenAny(rel string) (*os.File, fs.FileInfo, error) {
	return d.open(rel, func(m fs.FileMode) bool { return m.IsRegular() || m.IsDir() }, ErrNotRegular)
}

// Handle returns an O_PATH handle for a file of any type. The handle identifies the file but cannot read it.
func (d *Dir) Handle(rel string) (*os.File, error) {
	return d.openat("open", rel, unix.O_PATH, followInside)
}

func (d *Dir) open(rel string, wanted func(fs.FileMode) bool, unwanted error) (*os.File, fs.FileInfo, error) {
	handle, err := d.Handle(rel)
	if err != nil {
		return nil, nil, err
	}
	defer handle.Close()
	info, err := handle.Stat()
	if err != nil {
		return nil, nil, err
	}
	if !wanted(info.Mode()) {
		return nil, nil, &fs.PathError{Op: "open", Path: rel, Err: unwanted}
	}
	f, err := reopen(handle, unix.O_RDONLY)
	return f, info, err
}

// ReadFile returns the contents of a regular file. It returns ErrTooLarge if the file has more than limit bytes.
func (d *Dir) ReadFile(rel string, limit int64) ([]byte, error) {
	f, _, err := d.OpenFile(rel)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, limit+1))
	if err == nil && int64(len(b)) > limit {
		return nil, &fs.PathError{Op: "read", Path: rel, Err: fmt.Errorf("%w: over %d bytes", ErrTooLarge, limit)}
	}
	return b, err
}

// Lstat returns information about a file of any type. For a symlink, it describes the link itself.
func (d *Dir) Lstat(rel string) (fs.FileInfo, error) {
	f, err := d.openat("stat", rel, unix.O_PATH|unix.O_NOFOLLOW, followInside)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return f.Stat()
}

// Owner returns the user and group that own the directory.
func (d *Dir) Owner() (uid, gid int, err error) {
	info, err := d.f.Stat()
	if err != nil {
		return -1, -1, err
	}
	uid, gid = owner(info)
	return uid, gid, nil
}

// Names returns the names of the directory's entries, unsorted. It stops at the given limit.
func (d *Dir) Names(limit int) ([]string, error) {
	f, err := d.list()
	if err != nil {
		return nil, err
	}
	defer f.Close()
	names, err := f.Readdirnames(limit)
	if err == io.EOF { //nolint:errorlint // io.EOF is returned unwrapped
		err = nil
	}
	return names, err
}

// ReadDir returns the Lstat results of the directory's entries, unsorted. It stops at the given limit.
func (d *Dir) ReadDir(limit int) ([]fs.FileInfo, error) {
	f, err := d.list()
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return ReadDir(f, limit)
}

// list reopens the directory to get an independent read offset.
func (d *Dir) list() (*os.File, error) { return d.openat("open", ".", unix.O_DIRECTORY, followNone) }

// ReadDir is like [Dir.ReadDir] for a directory opened with OpenAny.
func ReadDir(dir *os.File, limit int) ([]fs.FileInfo, error) {
	names, err := dir.Readdirnames(limit)
	if err != nil && err != io.EOF {
		return nil, err
	}
	d := Dir{dir}
	infos := make([]fs.FileInfo, 0, len(names))
	for _, name := range names {
		info, err := d.Lstat(name)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return nil, err
		}
		infos = append(infos, info)
	}
	return infos, nil
}

// Rel returns the path of an open file relative to d, with symlinks resolved. It fails if the file was moved out of
// d.
func (d *Dir) Rel(f *os.File) (string, error) {
	base, err1 := handlePath(d.f)
	at, err2 := handlePath(f)
	if err := errors.Join(err1, err2); err != nil {
		return "", err
	}
	rel, err := filepath.Rel(base, at)
	if err != nil || !filepath.IsLocal(rel) {
		return "", &fs.PathError{Op: "open", Path: f.Name(), Err: ErrOutside}
	}
	return rel, nil
}

// openat opens rel relative to d. The returned file's Name is rel.
func (d *Dir) openat(op, rel string, flags int, resolve uint64) (*os.File, error) {
	return d.create(op, rel, flags, 0, resolve)
}

func (d *Dir) create(op, rel string, flags int, perm fs.FileMode, resolve uint64) (f *os.File, err error) {
	how := unix.OpenHow{Flags: uint64(flags | unix.O_CLOEXEC), Mode: uint64(perm.Perm()), Resolve: resolve}
	err = d.withFD(func(dir int) error {
		fd, err := unix.Openat2(dir, rel, &how)
		if err == nil {
			f = os.NewFile(uintptr(fd), rel)
		}
		return err
	})
	switch {
	case err == nil:
		return f, nil
	case errors.Is(err, unix.ELOOP) && resolve&unix.RESOLVE_NO_SYMLINKS != 0:
		err = errLink
	case errors.Is(err, unix.EXDEV) && resolve&unix.RESOLVE_NO_XDEV != 0:
		err = errMount
	case errors.Is(err, unix.EXDEV):
		err = ErrOutside
	case errors.Is(err, unix.ENOSYS):
		err = errors.New("this kernel lacks openat2: Linux 5.6 or newer is needed")
	}
	return nil, &fs.PathError{Op: op, Path: rel, Err: err}
}

// withFD passes the directory's descriptor to the callback, retrying on EINTR and EAGAIN.
func (d *Dir) withFD(do func(dir int) error) error {
	conn, err := d.f.SyscallConn()
	if err != nil {
		return err
	}
	var doErr error
	err = conn.Control(func(fd uintptr) {
		for range maxAttempts {
			doErr = do(int(fd))
			if !errors.Is(doErr, unix.EAGAIN) && !errors.Is(doErr, unix.EINTR) {
				return
			}
		}
	})
	if err != nil {
		return err
	}
	return doErr
}

// parent opens rel's parent directory and also returns rel's last element.
func (d *Dir) parent(op, rel string) (*Dir, string, error) {
	clean := filepath.Clean(rel)
	if !filepath.IsLocal(clean) {
		return nil, "", &fs.PathError{Op: op, Path: rel, Err: ErrOutside}
	}
	if clean == "." {
		return nil, "", &fs.PathError{Op: op, Path: rel, Err: errors.New("refers to the directory itself")}
	}
	dir, err := d.Sub(filepath.Dir(clean))
	return dir, filepath.Base(clean), err
}

// reopen opens the file behind an O_PATH handle without resolving its name again. O_NONBLOCK prevents a task from
// blocking the caller with a file lease.
func reopen(handle *os.File, flags int) (*os.File, error) {
	d := Dir{handle}
	var f *os.File
	err := d.withFD(func(fd int) error {
		again, err := unix.Open(descriptors+strconv.Itoa(fd), flags|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
		if err == nil {
			f = os.NewFile(uintptr(again), handle.Name())
		}
		return err
	})
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: handle.Name(), Err: err}
	}
	return f, nil
}

// handlePath returns the current path of an open file.
func handlePath(f *os.File) (path string, err error) {
	d := Dir{f}
	err = d.withFD(func(fd int) (err error) {
		path, err = os.Readlink(descriptors + strconv.Itoa(fd))
		return err
	})
	return strings.TrimSuffix(path, " (deleted)"), err
}
