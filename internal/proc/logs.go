package proc

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/taskfs"
)

// maxSkipped limits the names that one rotation skips because a command has taken them.
const maxSkipped = 100_000

// logReserve is the disk space that a log holds beyond its end, in bytes. It is renewed when half of it is used.
const logReserve = 256 << 10

// rotator writes a LogFiles series. It writes only to regular files and never follows links, because an earlier command
// may have planted links or special files in the directory. It ignores other users' files, and skips their names.
//
// Logging must never stop a task, so Write never fails and blocks only on file I/O. If the disk is full, Write uses up
// the reserve, and then drops the output. It logs the number of dropped bytes once writing succeeds again.
type rotator struct {
	LogFiles
	dir      *taskfs.Dir
	file     *os.File
	index    int
	size     int64
	reserved int64 // offset up to which the file's space is allocated
	dropped  int64
	cause    error
}

func openRotator(l LogFiles) (*rotator, error) {
	if l.MaxFiles == 0 {
		l.MaxFiles = DefaultLogFiles
	}
	if l.MaxBytes == 0 {
		l.MaxBytes = DefaultLogBytes
	}
	dir, err := taskfs.Open(l.Dir)
	if err != nil {
		return nil, fmt.Errorf("log: %w", err)
	}
	r := &rotator{LogFiles: l, dir: dir}
	for _, i := range r.indices() {
		r.index = max(r.index, i)
	}
	if err := r.open(); err != nil {
		return nil, errors.Join(err, dir.Close())
	}
	return r, nil
}

func (r *rotator) name(i int) string { return r.Name + "." + strconv.Itoa(i) }

// indices returns the indices of the existing log files, oldest first.
func (r *rotator) indices() []int {
	parts, _ := r.dir.Series(r.Name) // if listing fails, opening the log will fail too and report the error
	var out []int
	for _, part := range parts {
		out = append(out, part.Index)
	}
	return out
}

// open opens the current file for appending and removes old files beyond MaxFiles.
func (r *rotator) open() error {
	f, err := r.dir.Append(r.name(r.index), 0o644)
	for last := r.index + maxSkipped; errors.Is(err, taskfs.ErrForeign) && r.index < last; {
		r.index++
		f, err = r.dir.Append(r.name(r.index), 0o644)
	}
	if err != nil {
		return fmt.Errorf("log: %w", err)
	}
	fi, err := f.Stat()
	if err != nil {
		f.Close()
		return fmt.Errorf("log: %w", err)
	}
	if r.file != nil {
		_ = r.closeFile() // its output has been written or counted as dropped
	}
	r.file = f
	r.size = fi.Size()
	older := slices.DeleteFunc(r.indices(), func(i int) bool { return i >= r.index })
	for _, i := range older[:max(0, len(older)+1-r.MaxFiles)] {
		_ = r.dir.Remove(r.name(i)) // retried at the next rotation
	}
	return nil
}

func (r *rotator) next() error {
	r.index++
	if err := r.open(); err != nil {
		r.index--
		return err
	}
	return nil
}

// Write appends p, rotating when the current file is full. It avoids splitting lines that fit in a single file.
func (r *rotator) Write(p []byte) (int, error) {
	all := len(p)
	for len(p) > 0 {
		n := int(min(r.MaxBytes-r.size, int64(len(p))))
		if n < len(p) && n > 0 {
			if nl := bytes.LastIndexByte(p[:n], '\n'); nl >= 0 {
				n = nl + 1
			} else if r.size > 0 {
				n = 0 // the line starts in the next file
			}
		}
		if n <= 0 {
			if err := r.next(); err != nil {
				r.drop(len(p), err)
				return all, nil
			}
			continue
		}
		r.reserve()
		r.append(p[:n])
		p = p[n:]
	}
	return all, nil
}

func (r *rotator) append(p []byte) {
	if r.dropped > 0 {
		note := fmt.Sprintf("[rxvision: %d bytes of this log were lost: %v]\n", r.dropped, r.cause)
		if n, err := r.file.WriteString(note); err != nil {
			r.size += int64(n)
			r.drop(len(p), err)
			return
		}
		r.size += int64(len(note))
		r.dropped = 0
		r.cause = nil
	}
	n, err := r.file.Write(p)
	r.size += int64(n)
	if err != nil {
		r.drop(len(p)-n, err)
	}
}

func (r *rotator) drop(n int, err error) {
	r.dropped += int64(n)
	r.cause = err
}

// reserve allocates space for the next output, so that a task's last words survive a disk that fills up meanwhile.
func (r *rotator) reserve() {
	if r.reserved-r.size >= logReserve/2 {
		return
	}
	err := withFD(r.file, func(fd int) error { return unix.Fallocate(fd, unix.FALLOC_FL_KEEP_SIZE, r.size, logReserve) })
	if !errors.Is(err, unix.ENOSPC) { // after any other error, trying again with each write would not help
		r.reserved = r.size + logReserve
	}
}

// closeFile frees the unused reserve, and closes the current file.
func (r *rotator) closeFile() error {
	if info, err := r.file.Stat(); err == nil && r.reserved > 0 {
		_ = r.file.Truncate(info.Size()) // a failure only wastes space
	}
	r.reserved = 0
	return r.file.Close()
}

func (r *rotator) Close() error { return errors.Join(r.closeFile(), r.dir.Close()) }
