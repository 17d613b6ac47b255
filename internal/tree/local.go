package tree

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"syscall"
	"time"
	"unicode/utf8"
)

// ClockTick exceeds the resolution of file times. A write after that much quiet changes a file's time.
const ClockTick = 25 * time.Millisecond

// ErrChanged means that a file was changed or deleted while its directory was read.
var ErrChanged = errors.New("changed while it was read")

// ChangedIfGone turns the error for a missing file into ErrChanged.
func ChangedIfGone(name string, err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%.100q %w", name, ErrChanged)
	}
	return err
}

// Stat is the metadata of a file. Every write changes it.
type Stat struct {
	Mode              fs.FileMode
	Inode             uint64
	Size              int64 // bytes, including holes
	Modified, Changed int64 // Unix nanoseconds
}

// StatOf returns the metadata of a local file.
func StatOf(info fs.FileInfo) Stat {
	sys := info.Sys().(*syscall.Stat_t)
	return Stat{info.Mode(), sys.Ino, info.Size(), info.ModTime().UnixNano(), changeTime(sys)}
}

// String returns a text for digests. Those are stored, so it must not change.
func (s Stat) String() string {
	return fmt.Sprintf("{%d %d %d %d %d}", s.Mode, s.Inode, s.Size, s.Modified, s.Changed)
}

// Version returns the File.Version of a file.
func (s Stat) Version() string { return fmt.Sprintf("%x.%x.%x", s.Inode, s.Changed, s.Size) }

// fresh reports whether another write could leave the file with the same times.
func (s Stat) fresh() bool { return time.Since(time.Unix(0, s.Changed)) < ClockTick }

// Scanned describes a local file, directory or link, as seen at one time.
type Scanned struct {
	Stat
	Path string // relative to the top of the tree
	Link string // target
	Log  bool   // it grows by appends, which do not disturb an upload
	Tail string // see TailOf; it shows later whether the file was appended to
}

// CheckName returns an error if a manifest cannot hold the file's path or target.
func (f *Scanned) CheckName() error {
	if len(f.Path) > maxPathBytes || !utf8.ValidString(f.Path) || !utf8.ValidString(f.Link) {
		return fmt.Errorf("%.100q has a name or target that is not UTF-8 or exceeds %d bytes: rename it",
			f.Path, maxPathBytes)
	}
	return nil
}

// Entry returns the entry of a file in a manifest, without its chunks.
func (f *Scanned) Entry() File {
	entry := File{Path: f.Path, Dir: f.Mode.IsDir(), Link: f.Link, ModTime: f.Modified}
	if f.Mode.IsRegular() {
		entry.Executable = f.Mode&0o100 != 0
		entry.Version = f.Version()
	}
	return entry
}

// TailOf returns the last few bytes before an offset, or as many of them as can be read.
func TailOf(r io.ReaderAt, end int64) string {
	const tailBytes = 64
	tail := make([]byte, min(end, tailBytes))
	n, _ := r.ReadAt(tail, end-int64(len(tail))) // a short result compares as different
	return string(tail[:n])
}

// intact reports whether an open file still has the contents that f describes. It may have been renamed or deleted,
// and a log may have grown.
func (f *Scanned) intact(r *os.File) bool {
	info, err := r.Stat()
	if err != nil {
		return false
	}
	now := StatOf(info)
	if now.Inode != f.Inode {
		return false
	}
	if f.Log && now.Size > f.Size {
		return TailOf(r, f.Size) == f.Tail
	}
	return now.Size == f.Size && now.Modified == f.Modified
}

// A Listing holds the files of one part, before its upload.
type Listing struct {
	Files []*Scanned // parents first
	Bytes int64      // of data
}
