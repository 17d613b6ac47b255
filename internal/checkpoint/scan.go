package checkpoint

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"
	"io/fs"
	"path"
	"slices"
	"strings"
	"syscall"
	"time"
	"unicode/utf8"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

const (
	// smallBytes is the most that a log grows in a second, and the size up to which a file is written in an instant.
	smallBytes = 1 << 20
	// binaryLogTime is how long a file that is not text must have grown to count as a log.
	binaryLogTime = 10 * time.Second
	// maxDatabase is the size up to which a file that never stops changing is read between two changes.
	maxDatabase = 64 << 20
	// busyGap is the longest pause in the changes of such a file. It exceeds the time between two looks.
	busyGap = 3 * time.Second
)

// A file is a regular file, a directory or a link, as seen at one time.
type file struct {
	tree.Scanned
	format format

	growing int64 // time of the first of the appends that led to this version, or 0
	busy    int64 // time since which it has changed without a pause of busyGap
	saved   int64 // time of the last change that did not just extend a log
}

// A listing is a checkpoint directory, as seen at one time.
type listing struct {
	files    []*file // parents first
	byPath   map[string]*file
	size     int64    // bytes of data; holes do not count
	saved    int64    // newest file.saved, or change of the top directory
	skipped  []string // files that cannot be stored, each with the reason
	overfull []string // from the filter

	unreadable []string             // paths of the skipped files that the Writer may not read
	formats    map[tree.Stat]format // of the files that were read, so that hard links are read once
}

// A seed holds the files that a directory got from elsewhere, with their versions by path. A directory has the version
// "". States leave these files out for as long as they are unchanged.
type seed map[string]string

// scan reads a directory. The previous listing, which may be nil, shows which files are logs. An error with
// cluster.CodeInvalid means that the directory cannot be stored as it is.
func scan(dir *taskfs.Dir, previous *listing, only filter) (*listing, error) {
	if previous == nil {
		previous = new(listing)
	}
	t := &listing{byPath: map[string]*file{}, formats: map[tree.Stat]format{}, overfull: only.overfull}
	if err := t.addDir(dir, "", previous, only); errors.Is(err, fs.ErrPermission) {
		return nil, cluster.Errorf(cluster.CodeInvalid, "it is not readable: %v", err)
	} else if err != nil {
		return nil, err
	}
	info, err := dir.Lstat(".")
	if err != nil {
		return nil, err
	}
	t.saved = max(t.saved, tree.StatOf(info).Changed)
	return t, nil
}

// AwaitPause waits until nothing but logs has changed for Config.Settle, or until ctx is done. It returns at once if
// the directory cannot be read. It may be called concurrently with the other methods.
func (w *Writer) AwaitPause(ctx context.Context) {
	settle := w.Settle
	only := cmp.Or(w.filter.Load(), &filter{scratch: w.Scratch})
	var last *listing
	for {
		t, err := scan(w.dir, last, *only)
		switch {
		case errors.Is(err, tree.ErrChanged):
		case err != nil, time.Since(time.Unix(0, t.saved)) >= settle+tree.ClockTick:
			return
		default:
			last = t
		}
		if !sleep.For(ctx, settle/10) {
			return
		}
	}
}

func (t *listing) addDir(dir *taskfs.Dir, prefix string, previous *listing, only filter) error {
	infos, err := only.list(dir, prefix)
	if err != nil {
		return err
	}

	for i, info := range infos {
		if len(t.files)+len(t.skipped)+len(infos[i:]) > tree.MaxFiles {
			return errTooManyFiles
		}
		name := path.Join(prefix, info.Name())
		f, err := t.look(dir, name, info, previous.byPath[name])
		if t.skipUnreadable(name, err) {
			continue
		} else if err != nil {
			return err
		}
		if err := f.CheckName(); err != nil {
			t.skipped = append(t.skipped, err.Error())
			continue
		}

		t.files = append(t.files, f)
		t.byPath[name] = f
		t.saved = max(t.saved, f.saved)
		if f.Mode.IsRegular() {
			t.size += min(f.Size, info.Sys().(*syscall.Stat_t).Blocks*512)
		}
		if !info.IsDir() {
			continue
		}
		sub, err := dir.Sub(info.Name())
		if err = tree.ChangedIfGone(name, err); err == nil {
			err = errors.Join(t.addDir(sub, name, previous, only), sub.Close())
		}
		if err != nil && !t.skipUnreadable(name, err) {
			return err
		}
		_, isGiven := only.seed[name]
		optional := isGiven || slices.Contains(only.overfull, name)
		if last := len(t.files) - 1; optional && t.files[last] == f { // it has nothing new
			t.files = t.files[:last]
			delete(t.byPath, name)
		}
	}
	return nil
}

// skipUnreadable reports whether err denies access to the named file, and then lists it as skipped.
func (t *listing) skipUnreadable(name string, err error) bool {
	denied := errors.Is(err, fs.ErrPermission)
	if denied {
		t.unreadable = append(t.unreadable, name)
		t.skipped = append(t.skipped, fmt.Sprintf("%.100q is not readable: change its permissions", name))
	}
	return denied
}

// skippedText says why files were skipped. It names at most three.
func (t *listing) skippedText() string { return strings.Join(t.skipped[:min(len(t.skipped), 3)], "; ") }

// look describes an entry of dir. It reads the file only if it differs from old, which may be nil.
func (t *listing) look(dir *taskfs.Dir, name string, info fs.FileInfo, old *file) (_ *file, err error) {
	f := &file{Scanned: tree.Scanned{Stat: tree.StatOf(info), Path: name}}
	if old != nil && old.Stat == f.Stat {
		return old, nil
	}
	f.saved = f.Changed
	f.busy = f.Changed
	if old != nil && old.Inode == f.Inode && time.Duration(f.Changed-old.Changed) < busyGap {
		f.busy = old.busy
	}
	if f.Mode&fs.ModeSymlink != 0 {
		f.Link, err = dir.Readlink(info.Name())
	}
	if !f.Mode.IsRegular() {
		return f, tree.ChangedIfGone(name, err)
	}

	r, _, err := dir.OpenFile(info.Name())
	if err != nil {
		return nil, tree.ChangedIfGone(name, err)
	}
	defer r.Close()
	f.format = t.formatOf(f, r)
	f.Tail = tree.TailOf(r, f.Size)

	sameFile := old != nil && old.Inode == f.Inode && old.Size > 0
	if !sameFile || f.Size <= old.Size || tree.TailOf(r, old.Size) != old.Tail {
		return f, nil
	}
	f.growing = old.growing
	if f.growing == 0 {
		f.growing = f.Changed
	}
	seconds := max(time.Duration(f.Changed-old.Changed).Seconds(), 1)
	slow := float64(f.Size-old.Size) <= smallBytes*seconds
	lasting := f.format == formatOther && time.Duration(f.Changed-f.growing) >= binaryLogTime
	f.Log = slow && (f.format == formatText || lasting)
	if f.Log {
		f.saved = old.saved
	}
	return f, nil
}

// isText reports whether the start of a file looks like text.
func isText(head []byte) bool {
	return bytes.IndexByte(head, 0) < 0 && len(bytes.ToValidUTF8(head, nil)) > len(head)-utf8.UTFMax
}

// versions holds the digests of a cluster.CheckpointTree.
type versions struct{ All, Saves, Tensors string }

// versions returns the digests of the tree together with an announcement. Tensors covers only the newest file of
// tensors that was written after since, so that deleting an old checkpoint is no save.
func (t *listing) versions(announced Announcement, since int64) (v versions) {
	all, saves := sha256.New(), sha256.New()
	fmt.Fprintln(io.MultiWriter(all, saves), announced.Path, announced.Step)
	for _, name := range t.overfull {
		fmt.Fprintf(io.MultiWriter(all, saves), "without %q\n", name)
	}
	var tensors int64
	for _, f := range t.files {
		if f.Mode.IsDir() {
			fmt.Fprintf(io.MultiWriter(all, saves), "%q\n", f.Path)
			continue
		}
		fmt.Fprintf(all, "%q %v\n", f.Path, f.Stat)
		fmt.Fprintf(saves, "%q %d %d\n", f.Path, f.Inode, f.saved)
		if f.format.holdsTensors() && f.Changed > since {
			tensors = max(tensors, f.Changed)
		}
	}
	short := func(h hash.Hash) string { return fmt.Sprintf("%x", h.Sum(nil)[:8]) }
	v = versions{All: short(all), Saves: short(saves)}
	if tensors > 0 {
		v.Tensors = fmt.Sprint(tensors)
	}
	return v
}

// slowWrite returns a file that changed after a time and may be in the middle of a save, or nil. Logs are not, small
// files are written in an instant, and one that has been changing for busyFor is taken to be a database.
func (t *listing) slowWrite(since time.Time, busyFor time.Duration) *file {
	for _, f := range t.files {
		instant := f.Size <= smallBytes && f.growing == 0
		database := f.Size <= maxDatabase && !f.format.holdsTensors() && time.Duration(f.Changed-f.busy) >= busyFor
		if f.Mode.IsRegular() && f.saved > since.UnixNano() && !f.Log && !instant && !database {
			return f
		}
	}
	return nil
}
