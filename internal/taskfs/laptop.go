//go:build laptop

package taskfs

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"syscall"
	"time"
)

// Dir has the methods that uploads and downloads need on a laptop, where no task can modify the directory. They work as
// those for Linux do, but ignore owners, and follow the links that stay inside.
type Dir struct{ root *os.Root }

// Open opens a directory.
func Open(path string) (*Dir, error) { return newDir(os.OpenRoot(path)) }

func newDir(root *os.Root, err error) (*Dir, error) {
	if err != nil {
		return nil, err
	}
	return &Dir{root}, nil
}

// Close releases the handle.
func (d *Dir) Close() error { return d.root.Close() }

// Sub opens a subdirectory.
func (d *Dir) Sub(rel string) (*Dir, error) { return newDir(d.root.OpenRoot(rel)) }

// Lstat describes a file of any type.
func (d *Dir) Lstat(rel string) (fs.FileInfo, error) { return d.root.Lstat(rel) }

// Readlink returns the target of a link.
func (d *Dir) Readlink(rel string) (string, error) { return d.root.Readlink(rel) }

// OpenFile opens a regular file for reading.
func (d *Dir) OpenFile(rel string) (*os.File, fs.FileInfo, error) {
	f, err := d.root.OpenFile(rel, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, nil, err
	}
	info, err := f.Stat()
	if err == nil && !info.Mode().IsRegular() {
		err = &fs.PathError{Op: "open", Path: rel, Err: ErrNotRegular}
	}
	if err != nil {
		return nil, nil, errors.Join(err, f.Close())
	}
	return f, info, nil
}

// ReadFile returns the contents of a regular file, or ErrTooLarge if it has more than limit bytes.
func (d *Dir) ReadFile(rel string, limit int64) ([]byte, error) {
	if info, err := d.root.Stat(rel); err == nil && info.Size() > limit {
		return nil, fmt.Errorf("%s %w", rel, ErrTooLarge)
	}
	return d.root.ReadFile(rel)
}

// Names returns at most limit names of the directory's entries.
func (d *Dir) Names(limit int) (names []string, _ error) {
	infos, err := d.ReadDir(limit)
	for _, info := range infos {
		names = append(names, info.Name())
	}
	return names, err
}

// ReadDir describes at most limit entries of the directory.
func (d *Dir) ReadDir(limit int) ([]fs.FileInfo, error) {
	f, err := d.root.Open(".")
	if err != nil {
		return nil, err
	}
	defer f.Close()
	infos, err := f.Readdir(limit)
	if errors.Is(err, io.EOF) {
		return nil, nil
	}
	return infos, err
}

// Mkdir creates a directory and any missing parents.
func (d *Dir) Mkdir(rel string, perm fs.FileMode, _, _ int) error { return d.root.MkdirAll(rel, perm) }

// Create creates a file that must not exist yet. On a file system that ignores case, two paths can be the same file.
func (d *Dir) Create(rel string, perm fs.FileMode, _, _ int) (*os.File, error) {
	return d.root.OpenFile(rel, os.O_WRONLY|os.O_CREATE|os.O_EXCL, perm)
}

// Symlink creates rel as a link to target.
func (d *Dir) Symlink(target, rel string, _, _ int) error { return d.root.Symlink(target, rel) }

// SetModTime sets the times of a file or a directory. It leaves a link as it is.
func (d *Dir) SetModTime(rel string, t time.Time) error {
	if info, err := d.root.Lstat(rel); err != nil || info.Mode().Type() == fs.ModeSymlink {
		return err
	}
	return d.root.Chtimes(rel, t, t)
}

// RemoveAll removes rel and everything below it.
func (d *Dir) RemoveAll(rel string) error { return d.root.RemoveAll(rel) }
