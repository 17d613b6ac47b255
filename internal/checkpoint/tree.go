package checkpoint

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"syscall"
	"time"
	"unicode/utf8"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

const (
	// smallBytes is the most that a log grows in a second, and the size up to which a file is written in an instant.
	smallBytes = 1 << 20
	// binaryLogTime is how long a file that is not text must have grown to count as a log.
	binaryLogTime = 10 * time.Second
	// maxDatabase is the size up to which a file that never stops changing is read between two changes.
	maxDatabase = 64 << 20
	// busyGap is the longest pause in the changes of such a file. It exceeds the time between two looks.
	busyGap   = 3 * time.Second
	tailBytes = 64
)

// errChanged means that a file was changed or deleted while the directory was read.
var errChanged = errors.New("changed while it was read")

// stat is the metadata of a file. Every write changes it.
type stat struct {
	mode              fs.FileMode
	inode             uint64
	size              int64
	modified, changed int64 // Unix nanoseconds
}

func statOf(info fs.FileInfo) stat {
	sys := info.Sys().(*syscall.Stat_t)
	return stat{info.Mode(), sys.Ino, info.Size(), info.ModTime().UnixNano(), changeTime(sys)}
}

// A file is a regular file, a directory or a link, as seen at one time.
type file struct {
	stat
	path   string
	target string // of a link
	format format
	tail   string // the last bytes, which show later whether the file was appended to

	growing int64 // time of the first of the appends that led to this version, or 0
	busy    int64 // time since which it has changed without a pause of busyGap
	log     bool  // it grows slowly, by appends
	saved   int64 // time of the last change that did not just extend a log
}

// A tree is a checkpoint directory, as seen at one time.
type tree struct {
	files   []*file // parents first
	byPath  map[string]*file
	size    int64    // bytes of data; holes do not count
	saved   int64    // newest file.saved, or change of the top directory
	skipped []string // files that cannot be stored, each with the reason
	seeded  int      // number of files that were left out, because they are as their seed has them
}

// A seed holds the files that a directory got from elsewhere, with their versions by path. A directory has the version
// "". States leave these files out for as long as they are unchanged.
type seed map[string]string

// scan reads a directory. The previous tree, which may be nil, shows which files are logs. An error with
// cluster.CodeInvalid means that the directory cannot be stored as it is.
func scan(dir *taskfs.Dir, top string, previous *tree, given seed) (*tree, error) {
	if previous == nil {
		previous = new(tree)
	}
	t := &tree{byPath: map[string]*file{}}
	if err := t.addDir(dir, "", previous, given); errors.Is(err, fs.ErrPermission) {
		return nil, cluster.Errorf(cluster.CodeInvalid, "it is not readable: %v", err)
	} else if err != nil {
		return nil, err
	}
	info, err := os.Lstat(top)
	if err != nil {
		return nil, err
	}
	t.saved = max(t.saved, statOf(info).changed)
	return t, nil
}

// AwaitPause waits until nothing but logs has changed in a directory for the time settle, or until ctx is done. It
// returns at once if the directory cannot be read.
func AwaitPause(ctx context.Context, top string, settle time.Duration) {
	dir, err := taskfs.Open(top)
	if err != nil {
		return
	}
	defer dir.Close()

	var last *tree
	for {
		t, err := scan(dir, top, last, nil)
		switch {
		case errors.Is(err, errChanged):
		case err != nil, time.Since(time.Unix(0, t.saved)) >= settle+clockTick:
			return
		default:
			last = t
		}
		if !sleep.For(ctx, settle/10) {
			return
		}
	}
}

func (t *tree) addDir(dir *taskfs.Dir, prefix string, previous *tree, given seed) error {
	infos, err := dir.ReadDir(maxFiles + 1 - len(t.files) + len(given) - t.seeded)
	if err != nil {
		return err
	}
	slices.SortFunc(infos, func(a, b fs.FileInfo) int { return strings.Compare(a.Name(), b.Name()) })

	for _, info := range infos {
		if len(t.files)+len(t.skipped) >= maxFiles {
			return cluster.Errorf(cluster.CodeInvalid,
				"it has more than %d files: delete old checkpoints, and keep data sets elsewhere", maxFiles)
		}
		name := path.Join(prefix, info.Name())
		if !info.IsDir() && !info.Mode().IsRegular() && info.Mode()&fs.ModeSymlink == 0 {
			continue // sockets, pipes and devices hold no data
		}
		version, isGiven := given[name]
		if isGiven && version == statOf(info).version() {
			t.seeded++
			continue
		}
		f, err := look(dir, name, info, previous.byPath[name])
		if t.skipUnreadable(name, err) {
			continue
		} else if err != nil {
			return err
		}
		if len(name) > maxPathBytes || !utf8.ValidString(name) || !utf8.ValidString(f.target) {
			t.skipped = append(t.skipped, badNameText(name))
			continue
		}

		t.files = append(t.files, f)
		t.byPath[name] = f
		t.saved = max(t.saved, f.saved)
		if f.mode.IsRegular() {
			t.size += min(f.size, info.Sys().(*syscall.Stat_t).Blocks*512)
		}
		if !info.IsDir() {
			continue
		}
		sub, err := dir.Sub(info.Name())
		if err = changedIfGone(name, err); err == nil {
			err = errors.Join(t.addDir(sub, name, previous, given), sub.Close())
		}
		if err != nil && !t.skipUnreadable(name, err) {
			return err
		}
		if last := len(t.files) - 1; isGiven && t.files[last] == f { // it has nothing new
			t.files = t.files[:last]
			delete(t.byPath, name)
			t.seeded++
		}
	}
	return nil
}

// skipUnreadable reports whether err denies access to the named file, and then lists it as skipped. That happens only
// to an agent without root.
func (t *tree) skipUnreadable(name string, err error) bool {
	denied := errors.Is(err, fs.ErrPermission)
	if denied {
		t.skipped = append(t.skipped, fmt.Sprintf("%.100q is not readable: change its permissions", name))
	}
	return denied
}

// skippedText says why files were skipped. It names at most three.
func (t *tree) skippedText() string { return strings.Join(t.skipped[:min(len(t.skipped), 3)], "; ") }

func badNameText(name string) string {
	return fmt.Sprintf("%.100q has a name or target that is not UTF-8 or exceeds %d bytes: rename it", name, maxPathBytes)
}

func changedIfGone(name string, err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%.100q %w", name, errChanged)
	}
	return err
}

// look describes an entry of dir. It reads the file only if it differs from old, which may be nil.
func look(dir *taskfs.Dir, name string, info fs.FileInfo, old *file) (_ *file, err error) {
	f := &file{stat: statOf(info), path: name}
	if old != nil && old.stat == f.stat {
		return old, nil
	}
	f.saved = f.changed
	f.busy = f.changed
	if old != nil && old.inode == f.inode && time.Duration(f.changed-old.changed) < busyGap {
		f.busy = old.busy
	}
	if f.mode&fs.ModeSymlink != 0 {
		f.target, err = dir.Readlink(info.Name())
	}
	if !f.mode.IsRegular() {
		return f, changedIfGone(name, err)
	}

	r, _, err := dir.OpenFile(info.Name())
	if err != nil {
		return nil, changedIfGone(name, err)
	}
	defer r.Close()
	f.format = detect(name, r, f.size)
	f.tail = tailOf(r, f.size)

	sameFile := old != nil && old.inode == f.inode && old.size > 0
	if !sameFile || f.size <= old.size || tailOf(r, old.size) != old.tail {
		return f, nil
	}
	f.growing = old.growing
	if f.growing == 0 {
		f.growing = f.changed
	}
	seconds := max(time.Duration(f.changed-old.changed).Seconds(), 1)
	slow := float64(f.size-old.size) <= smallBytes*seconds
	lasting := f.format == formatOther && time.Duration(f.changed-f.growing) >= binaryLogTime
	f.log = slow && (f.format == formatText || lasting)
	if f.log {
		f.saved = old.saved
	}
	return f, nil
}

// tailOf returns the bytes before an offset, or as many of them as can be read.
func tailOf(r io.ReaderAt, end int64) string {
	tail := make([]byte, min(end, tailBytes))
	n, _ := r.ReadAt(tail, end-int64(len(tail))) // a short result compares as different
	return string(tail[:n])
}

// isText reports whether the start of a file looks like text.
func isText(head []byte) bool {
	return bytes.IndexByte(head, 0) < 0 && len(bytes.ToValidUTF8(head, nil)) > len(head)-utf8.UTFMax
}

// intact reports whether an open file still has the contents that f describes. It may have been renamed or deleted,
// and a log may have grown.
func (f *file) intact(r *os.File) bool {
	info, err := r.Stat()
	if err != nil {
		return false
	}
	now := statOf(info)
	if now.inode != f.inode {
		return false
	}
	if f.log && now.size > f.size {
		return tailOf(r, f.size) == f.tail
	}
	return now.size == f.size && now.modified == f.modified
}

// versions holds the digests of a cluster.CheckpointTree.
type versions struct{ All, Saves, Tensors string }

// versions returns the digests of the tree together with an announcement. Tensors covers only the newest file of
// tensors that was written after since, so that deleting an old checkpoint is no save.
func (t *tree) versions(announced Announcement, since int64) (v versions) {
	all, saves := sha256.New(), sha256.New()
	fmt.Fprintln(io.MultiWriter(all, saves), announced.Path, announced.Step)
	var tensors int64
	for _, f := range t.files {
		if f.mode.IsDir() {
			fmt.Fprintf(io.MultiWriter(all, saves), "%q\n", f.path)
			continue
		}
		fmt.Fprintf(all, "%q %v\n", f.path, f.stat)
		fmt.Fprintf(saves, "%q %d %d\n", f.path, f.inode, f.saved)
		if f.format.holdsTensors() && f.changed > since {
			tensors = max(tensors, f.changed)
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
func (t *tree) slowWrite(since time.Time, busyFor time.Duration) *file {
	for _, f := range t.files {
		instant := f.size <= smallBytes && f.growing == 0
		database := f.size <= maxDatabase && !f.format.holdsTensors() && time.Duration(f.changed-f.busy) >= busyFor
		if f.mode.IsRegular() && f.saved > since.UnixNano() && !f.log && !instant && !database {
			return f
		}
	}
	return nil
}
