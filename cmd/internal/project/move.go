package project

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/rxvision/rxvision/cmd/internal/private"
)

// FolderWith returns a temporary folder that holds only a file, or a copy of it. The caller must call remove, even
// after an error.
func FolderWith(file string) (dir string, remove func(), err error) {
	temp, err := os.MkdirTemp("", "rxvision-table-")
	if err != nil {
		return "", func() {}, err
	}
	remove = func() { _ = os.RemoveAll(temp) } // it holds only a link or a copy
	dir = filepath.Join(temp, "table")
	return dir, remove, LinkOrCopy(file, filepath.Join(dir, filepath.Base(file)))
}

// LinkOrCopy makes a file's content appear at a new path, as a hard link if possible. It creates the path's folder.
func LinkOrCopy(file, to string) (err error) {
	if err := private.Check(file); err != nil {
		return err
	}
	if file, err = filepath.EvalSymlinks(file); err == nil {
		err = os.MkdirAll(filepath.Dir(to), 0o700)
	}
	if err != nil || os.Link(file, to) == nil {
		return err
	}

	original, err := os.Open(file)
	if err != nil {
		return err
	}
	defer original.Close()
	duplicate, err := os.Create(to)
	if err != nil {
		return err
	}
	_, err = io.Copy(duplicate, original)
	return errors.Join(err, duplicate.Close())
}

// MoveFiles moves the regular files below a folder to the same places below another, in the order of their names. It
// leaves hidden ones, and does nothing if the first folder is missing.
func MoveFiles(from, to string) error {
	if info, err := os.Lstat(from); err != nil || !info.IsDir() {
		return nil //nolint:nilerr // there is nothing to move
	}
	return fs.WalkDir(os.DirFS(from), ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() || strings.Contains("/"+name, "/.") {
			return err
		}
		target := filepath.Join(to, name)
		if err := os.MkdirAll(filepath.Dir(target), 0o777); err != nil {
			return err
		}
		return os.Rename(filepath.Join(from, name), target)
	})
}
