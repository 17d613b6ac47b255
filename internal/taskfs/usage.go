//go:build !laptop

package taskfs

import (
	"context"
	"errors"
	"io/fs"

	"golang.org/x/sys/unix"
)

const (
	// InodeBytes is the least that a file, link or directory counts, so that a limit on bytes also limits inodes.
	InodeBytes = 4096
	// maxLinkedFiles limits how many files with several hard links a measurement remembers at a time.
	maxLinkedFiles = 1 << 15
)

// A Size is the disk usage of a tree.
type Size struct {
	Bytes int64 // of the files that only this tree has, each counted once
	// Shared is the tree's part of the files that are also linked elsewhere, in bytes. A file is divided among its
	// hard links, so it counts once in a sum over all trees.
	Shared  int64
	Entries int64 // files, links and directories
}

// Usage returns the sum of Size.Bytes and Size.Shared; see Measure.
func (d *Dir) Usage(ctx context.Context) (int64, error) {
	size, err := d.Measure(ctx)
	return size.Bytes + size.Shared, err
}

// Measure returns the size of the tree. It does not follow symlinks or cross mount points. It needs a few MiB for any
// tree, but its running time grows with the number of files. After an error, it returns what it has counted so far.
func (d *Dir) Measure(ctx context.Context) (Size, error) {
	f, err := d.list()
	if err != nil {
		return Size{}, err
	}

	m := measurement{linked: map[uint64]linkedFile{}}
	err = m.addDir(ctx, &Dir{f}, 0)
	for _, file := range m.linked {
		m.Shared += file.bytes
	}
	return m.Size, err
}

// FileBytes returns what a file counts, given its blocks. Those have 512 bytes on every file system.
func FileBytes(blocks int64) int64 { return max(blocks*512, InodeBytes) }

type measurement struct {
	Size
	linked map[uint64]linkedFile // by inode, until all links have been found
}

// A linkedFile holds the number of links that have been found, and their part of the file.
type linkedFile struct{ links, bytes int64 }

// addDir measures dir and closes it.
func (m *measurement) addDir(ctx context.Context, dir *Dir, depth int) error {
	defer dir.Close()
	var stat unix.Stat_t
	if err := dir.withFD(func(fd int) error { return unix.Fstat(fd, &stat) }); err != nil {
		return err
	}
	m.Entries++
	m.Bytes += FileBytes(stat.Blocks)

	err := dir.eachName(ctx, func(name string) error { return m.addEntry(ctx, dir, name, depth) })
	if errors.Is(err, fs.ErrNotExist) { // it was removed concurrently
		return nil
	}
	return err
}

func (m *measurement) addEntry(ctx context.Context, dir *Dir, name string, depth int) error {
	var stat unix.Stat_t
	err := dir.withFD(func(fd int) error { return unix.Fstatat(fd, name, &stat, unix.AT_SYMLINK_NOFOLLOW) })
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return &fs.PathError{Op: "measure", Path: name, Err: err}
	}
	if stat.Mode&unix.S_IFMT != unix.S_IFDIR {
		m.addFile(&stat)
		return nil
	}
	if depth == maxDepth {
		return ErrTooDeep
	}

	sub, err := dir.openat("measure", name, unix.O_DIRECTORY, oneMount)
	switch {
	case err == nil:
		return m.addDir(ctx, &Dir{sub}, depth+1)
	case errors.Is(err, errMount):
		return nil
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, unix.ENOTDIR), errors.Is(err, errLink): // replaced concurrently
		return nil
	}
	return err
}

func (m *measurement) addFile(stat *unix.Stat_t) {
	m.Entries++
	all := max(int64(stat.Nlink), 1)
	file, known := m.linked[stat.Ino]
	file.links++
	file.bytes += (FileBytes(stat.Blocks) + all - 1) / all

	remember := known || len(m.linked) < maxLinkedFiles
	if file.links < all && remember {
		m.linked[stat.Ino] = file
		return
	}
	delete(m.linked, stat.Ino)
	m.Bytes += file.bytes
}
