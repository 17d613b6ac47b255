package hub

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"
)

// writeFile creates or replaces a file in the cache. The file appears only if write succeeds, so concurrent downloads
// do not disturb each other. It is not synced, because it is verified before each use.
func writeFile(file string, write func(io.Writer) error) error {
	var f *os.File
	err := os.MkdirAll(filepath.Dir(file), 0o700)
	if err == nil {
		f, err = os.CreateTemp(filepath.Dir(file), ".partial-")
	}
	if err != nil {
		return fmt.Errorf("%w: set XDG_CACHE_HOME to a writable directory", err)
	}
	defer os.Remove(f.Name())

	if err := errors.Join(write(f), f.Close()); err != nil {
		return err
	}
	return os.Rename(f.Name(), file)
}

func writeText(file, text string) error {
	return writeFile(file, func(w io.Writer) error {
		_, err := io.WriteString(w, text)
		return err
	})
}

// Keep marks a directory at the top of the cache as just used, and removes others if the cache is over its limit.
func (c *Client) Keep(dir string) error {
	if err := os.Chtimes(dir, time.Now(), time.Now()); err != nil {
		return err
	}
	return c.trim(dir)
}

// trim removes the least recently used commits until the cache fits its limit. It keeps the directory in use.
func (c *Client) trim(inUse string) error {
	entries, err := os.ReadDir(c.Cache)
	if err != nil {
		return err
	}
	var others []fs.FileInfo
	for _, e := range entries {
		if info, err := e.Info(); err == nil && e.Name() != filepath.Base(inUse) {
			others = append(others, info)
		}
	}
	slices.SortFunc(others, func(a, b fs.FileInfo) int { return b.ModTime().Compare(a.ModTime()) })

	total := sizeOf(inUse)
	for _, info := range others {
		dir := filepath.Join(c.Cache, info.Name())
		if total += sizeOf(dir); total > c.CacheBytes {
			err = errors.Join(err, os.RemoveAll(dir))
		}
	}
	return err
}

// sizeOf returns the size of the files below dir, in bytes. It skips files that another process removes meanwhile.
func sizeOf(dir string) (size int64) {
	_ = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error { // the callback never fails
		if err == nil && !info.IsDir() {
			size += info.Size()
		}
		return nil
	})
	return size
}
