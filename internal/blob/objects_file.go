package blob

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// stagingDir holds unfinished writes. It also distinguishes a bucket from an empty mount point.
	stagingDir = ".staging"
	// abandonedAfter is the age at which a staged file is removed. Unlike a lock, an age lets no frozen writer block
	// the others.
	abandonedAfter = 24 * time.Hour
	// publishAttempts limits how often a write recreates directories that concurrent deletions have removed.
	publishAttempts = 100

	objectMode = 0o600
)

// fileBackend keeps objects as files below a directory. A context cannot interrupt a file system that hangs.
type fileBackend struct {
	dir string // absolute
}

func openFileBackend(u *url.URL) (*fileBackend, error) {
	dir, err := filePath(u)
	if err != nil {
		return nil, err
	}
	if err := CheckParameters(u); err != nil {
		return nil, err
	}
	staging := filepath.Join(dir, stagingDir)
	if err := mkdirAllSync(staging); err != nil {
		return nil, err
	}
	entries, err := os.ReadDir(staging)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		if info, err := e.Info(); err == nil && time.Since(info.ModTime()) > abandonedAfter {
			_ = os.Remove(filepath.Join(staging, e.Name())) // a reader may lack the permission
		}
	}
	return &fileBackend{dir: dir}, nil
}

// CheckWritable returns an error if the bucket is a directory that this process cannot write to. It writes nothing.
func (o *Objects) CheckWritable() error {
	f, isDirectory := o.backend.(*fileBackend)
	if !isDirectory {
		return nil
	}
	if err := unix.Access(filepath.Join(f.dir, stagingDir), unix.W_OK); err != nil {
		return fmt.Errorf("cannot write to %s; check its mount and its owner: %w", f.dir, err)
	}
	return nil
}

// inRoot opens the directory and calls op. All steps of op thus see the same directory, even if it is moved or
// unmounted meanwhile.
func (f *fileBackend) inRoot(op func(*os.Root) error) error {
	root, err := os.OpenRoot(f.dir)
	if err != nil {
		return err
	}
	defer root.Close()
	err = op(root)
	if _, statErr := root.Stat(stagingDir); statErr != nil {
		return fmt.Errorf("the directory is no longer a bucket; check that it is mounted: %w", statErr)
	}
	return err
}

// isMissing reports whether err means that a path does not exist.
func isMissing(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR)
}

func (f *fileBackend) Open(_ context.Context, key string) (io.ReadCloser, int64, error) {
	var file *os.File
	var info fs.FileInfo
	err := f.inRoot(func(root *os.Root) (err error) {
		if file, err = root.Open(key); err == nil {
			info, err = file.Stat()
		}
		if isMissing(err) || err == nil && info.IsDir() {
			return ErrNotFound
		}
		return err
	})
	if err != nil {
		_ = file.Close() // accepts nil
		return nil, 0, err
	}
	return file, info.Size(), nil
}

func (f *fileBackend) Put(_ context.Context, key string, data []byte, exclusive bool) error {
	return f.write(key, bytes.NewReader(data), exclusive)
}

func (f *fileBackend) Upload(_ context.Context, key string, r io.Reader) error {
	return f.write(key, r, false)
}

// write stages and syncs a file, gives it its name, and syncs the directories above it. It syncs all of them, because
// a concurrent writer may have created one and not synced it yet.
func (f *fileBackend) write(key string, r io.Reader, exclusive bool) error {
	return f.inRoot(func(root *os.Root) error {
		staged := path.Join(stagingDir, rand.Text())
		file, err := root.OpenFile(staged, os.O_WRONLY|os.O_CREATE|os.O_EXCL, objectMode)
		if err != nil {
			return err
		}
		defer func() { _ = root.Remove(staged) }() // fails harmlessly after a rename
		if _, err = io.Copy(file, r); err == nil {
			err = handOver(root, file)
		}
		if err == nil {
			err = file.Sync()
		}
		if err := errors.Join(err, file.Close()); err != nil {
			return err
		}
		for range publishAttempts {
			if err = publishObject(root, staged, key, exclusive); !errors.Is(err, fs.ErrNotExist) {
				break
			}
		}
		if err != nil {
			return err
		}
		return syncParents(root, key)
	})
}

// publishObject moves or links a staged file to its key. Unlike a rename, a link fails if the name exists.
func publishObject(root *os.Root, staged, key string, exclusive bool) error {
	// MkdirAll can report that a directory exists if it is deleted at the same time. The next step finds out.
	if err := root.MkdirAll(path.Dir(key), dirMode); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	if !exclusive {
		return root.Rename(staged, key)
	}
	err := root.Link(staged, key)
	if errors.Is(err, fs.ErrExist) {
		return ErrExists
	}
	return err
}

// handOver sets the owner of a file to that of the bucket if this process runs as root. Otherwise servers could not
// read what an operator has written.
func handOver(root *os.Root, file *os.File) error {
	if os.Geteuid() != 0 {
		return nil
	}
	info, err := root.Stat(".")
	if err != nil {
		return err
	}
	if owner, ok := info.Sys().(*syscall.Stat_t); ok && owner.Uid != 0 {
		return file.Chown(int(owner.Uid), int(owner.Gid))
	}
	return nil
}

// syncParents hands over and syncs those directories above key that exist.
func syncParents(root *os.Root, key string) error {
	for key != "." {
		key = path.Dir(key)
		dir, err := root.OpenFile(key, os.O_RDONLY|syscall.O_DIRECTORY, 0)
		if err == nil {
			err = errors.Join(handOver(root, dir), dir.Sync(), dir.Close())
		}
		if err != nil && !isMissing(err) {
			return err
		}
	}
	return nil
}

func (f *fileBackend) Remove(_ context.Context, key string) error {
	return f.inRoot(func(root *os.Root) error {
		err := unlink(root, key, 0)
		if isMissing(err) || errors.Is(err, syscall.EISDIR) {
			return nil
		}
		if err != nil {
			return err
		}
		for dir := path.Dir(key); dir != "."; dir = path.Dir(dir) {
			if unlink(root, dir, unix.AT_REMOVEDIR) != nil {
				break // not empty
			}
		}
		return syncParents(root, key)
	})
}

// unlink removes only a file or, with AT_REMOVEDIR, only an empty directory.
func unlink(root *os.Root, name string, flags int) error {
	parent, err := root.Open(path.Dir(name))
	if err != nil {
		return err
	}
	defer parent.Close()
	return unix.Unlinkat(int(parent.Fd()), path.Base(name), flags)
}

func (f *fileBackend) List(_ context.Context, dir string) (objects []Object, err error) {
	err = f.inRoot(func(root *os.Root) error {
		objects, err = readObjects(root, path.Clean(dir), false)
		return err
	})
	return objects, err
}

// readObjects returns the files in dir and the subdirectories that contain a file. If firstOnly is set, it stops after
// one result.
func readObjects(root *os.Root, dir string, firstOnly bool) ([]Object, error) {
	file, err := root.Open(dir)
	if isMissing(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer file.Close()
	var objects []Object
	for !firstOnly || len(objects) == 0 {
		infos, err := file.Readdir(1)
		if errors.Is(err, io.EOF) || isMissing(err) {
			break
		}
		if err != nil {
			return nil, err
		}
		if len(infos) == 0 {
			continue // the file was deleted meanwhile; despite its documentation, Readdir then returns no error
		}
		switch info := infos[0]; {
		case info.Mode().IsRegular():
			objects = append(objects, Object{Name: info.Name(), Size: info.Size(), ModTime: info.ModTime()})
		case info.IsDir() && info.Name() != stagingDir:
			children, err := readObjects(root, path.Join(dir, info.Name()), true)
			if err != nil {
				return nil, err
			}
			if len(children) > 0 {
				objects = append(objects, Object{Name: info.Name(), Dir: true})
			}
		}
	}
	return objects, nil
}

func (f *fileBackend) Close() error { return nil }
