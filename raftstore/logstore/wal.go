package logstore

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"

	"github.com/rxvision/rxvision/raftstore/datadir"
)

const (
	// Dir is the directory of the segments within the data directory.
	Dir = "log"
	// DefaultSegmentSize is the size in bytes of a segment, one of the preallocated files that make up the log. The
	// size suits small disks, yet is large enough that new segments are rarely needed.
	DefaultSegmentSize = 16 << 20
)

// walLog stores the log in raft-wal segments. The segment list lives in the checksummed stable file instead of
// raft-wal's own bbolt file.
type walLog struct {
	dir     string
	stable  *stable
	segment int // bytes
	log     hclog.Logger
	files   *walFiles

	mu  sync.RWMutex // held for writing while wal is replaced
	wal *wal.WAL

	writing sync.Mutex
	// failed is set after a failed or interrupted write. The next write must first repair the last segment and reopen
	// raft-wal.
	failed bool
}

func openWAL(dir string, st *stable, segment int, l hclog.Logger, readOnly bool) (*walLog, error) {
	w := &walLog{dir: filepath.Join(dir, Dir), stable: st, segment: segment, log: l, files: &walFiles{readOnly: readOnly}}
	if !readOnly {
		if err := os.MkdirAll(w.dir, 0o700); err != nil {
			return nil, err
		}
		if err := datadir.Sync(dir); err != nil {
			return nil, err
		}
	}
	tail, err := w.tail()
	if err != nil {
		return nil, err
	}
	if err := w.open(); err != nil {
		return nil, err
	}
	if tail != nil {
		err = w.checkTail(*tail)
	}
	if err != nil {
		return nil, errors.Join(err, w.Close())
	}
	return w, nil
}

// tail returns the active segment, or nil if the log is new.
func (w *walLog) tail() (*types.SegmentInfo, error) {
	state, err := (&walMeta{stable: w.stable}).Load("")
	if err != nil || len(state.Segments) == 0 {
		return nil, err
	}
	return &state.Segments[len(state.Segments)-1], nil
}

// checkTail distinguishes corruption from a torn write, which is a write that only partly reached the disk. Raft-wal
// treats both alike and ends the log at the last readable batch. Only the final batch can be torn, because each batch
// is synced before the next is written. If an intact batch follows an unreadable one, the unreadable batch must
// therefore be corrupt.
func (w *walLog) checkTail(tail types.SegmentInfo) error {
	path := filepath.Join(w.dir, segment.FileName(tail))
	b, err := os.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil // raft-wal creates it
	} else if err != nil {
		return err
	}
	last, err := w.LastIndex()
	if err != nil {
		return err
	}
	end := 0 // end of the log according to raft-wal
	for at, next := walFileHead, tail.BaseIndex; next <= last; {
		kind, size := walFrame(b, at)
		if kind == 0 {
			break
		}
		if at += size; kind == walEntry {
			next++
		}
		end = at
	}
	for at := max(end, walFileHead); at < len(b); at += walFrameHead {
		if kind, _ := walFrame(b, at); kind != walEntry {
			continue
		}
		if walBatch(b, at) {
			return &datadir.CorruptError{
				File: path, What: fmt.Sprintf("the log after entry %d", last),
				Cause: fmt.Errorf("intact entries at byte %d follow unreadable ones starting at byte %d", at, end),
			}
		}
	}
	valid, _, index := walValidEnd(b)
	if fullyWritten(b, valid) {
		cause := errors.New("its last write completed but does not match its checksum")
		return &datadir.CorruptError{File: path, What: fmt.Sprintf("the log after entry %d", last), Cause: cause}
	}
	w.failed = index > 0 || valid < len(bytes.TrimRight(b, "\x00"))
	return nil
}

// open opens raft-wal, replacing any previous instance.
func (w *walLog) open() error {
	var opened *wal.WAL
	err := datadir.Guard(func() (err error) {
		opened, err = wal.Open(w.dir,
			wal.WithMetaStore(&walMeta{w.stable, w.files.readOnly}), wal.WithSegmentSize(w.segment),
			wal.WithSegmentFiler(segment.NewFiler(w.dir, w.files)), wal.WithLogger(w.log))
		return err
	})
	var sys *os.PathError
	switch {
	case errors.As(err, &sys) && errors.Is(err, os.ErrNotExist):
		return &datadir.CorruptError{File: sys.Path, What: "the log", Cause: errors.New("this segment is missing")}
	case errors.As(err, &sys):
		return err
	case err != nil:
		return &datadir.CorruptError{File: w.dir, What: "a log segment", Cause: err}
	}
	w.mu.Lock()
	old := w.wal
	w.wal = opened
	w.mu.Unlock()
	if old != nil {
		return old.Close()
	}
	return nil
}

func (w *walLog) read(f func(*wal.WAL) error) error {
	w.mu.RLock()
	defer w.mu.RUnlock()
	return datadir.Guard(func() error { return f(w.wal) })
}

// FirstIndex implements raft.LogStore.
func (w *walLog) FirstIndex() (index uint64, err error) {
	err = w.read(func(l *wal.WAL) (err error) { index, err = l.FirstIndex(); return err })
	return index, err
}

// LastIndex implements raft.LogStore.
func (w *walLog) LastIndex() (index uint64, err error) {
	err = w.read(func(l *wal.WAL) (err error) { index, err = l.LastIndex(); return err })
	return index, err
}

// GetLog implements raft.LogStore.
func (w *walLog) GetLog(index uint64, out *raft.Log) error {
	return w.read(func(l *wal.WAL) error {
		var outer raft.Log
		if err := l.GetLog(index, &outer); err != nil {
			return err
		}
		return unpackEntry(outer.Data, out)
	})
}

// StoreLog implements raft.LogStore.
func (w *walLog) StoreLog(l *raft.Log) error { return w.StoreLogs([]*raft.Log{l}) }

// StoreLogs implements raft.LogStore. It adds a checksum to each entry, because raft-wal does not verify reads.
// Raft-wal's encoding cannot be customized, so the entry and its checksum are stored in the Data field of a wrapper
// entry.
func (w *walLog) StoreLogs(logs []*raft.Log) error {
	outer := make([]*raft.Log, len(logs))
	for i, l := range logs {
		outer[i] = &raft.Log{Index: l.Index, Data: packEntry(l)}
	}
	return w.write(func(l *wal.WAL) error { return l.StoreLogs(outer) })
}

// DeleteRange implements raft.LogStore.
func (w *walLog) DeleteRange(first, last uint64) error {
	return w.write(func(l *wal.WAL) error { return l.DeleteRange(first, last) })
}

func (w *walLog) write(f func(*wal.WAL) error) error {
	w.writing.Lock()
	defer w.writing.Unlock()
	err := w.ready()
	if err == nil {
		err = w.read(f)
	}
	if errors.Is(err, wal.ErrSealed) {
		w.failed = true
		if err = w.ready(); err == nil {
			err = w.read(f)
		}
	}
	w.failed = err != nil
	return err
}

// repairTail cleans up after an interrupted write to the last segment. Raft-wal seals a full segment by appending an
// index of its entries, and then marks the segment as sealed in the segment list. If these steps are interrupted,
// raft-wal may reject all further entries or look for the index in the wrong place.
//
// If the index was written completely, repairTail updates the segment list. If the write was torn, repairTail
// overwrites the partial data with zeros, because raft-wal would trust even an incomplete index. The next segment is
// created later, by walLog.ready.
func (w *walLog) repairTail() error {
	meta := &walMeta{w.stable, w.files.readOnly}
	state, err := meta.Load("")
	if err != nil || len(state.Segments) == 0 {
		return err
	}
	tail := &state.Segments[len(state.Segments)-1]
	path := filepath.Join(w.dir, segment.FileName(*tail))
	b, err := os.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	end, entries, index := walValidEnd(b)
	if last, err := w.LastIndex(); err != nil || max(last+1, tail.BaseIndex) != tail.BaseIndex+entries {
		return err // raft-wal finds a different last entry; do not guess which is right
	}
	if index == 0 {
		return clearFile(path, end, len(bytes.TrimRight(b, "\x00")))
	}
	tail.SealTime = time.Now()
	tail.MaxIndex = tail.BaseIndex + entries - 1
	tail.IndexStart = uint64(index)
	next := types.SegmentInfo{
		ID: state.NextSegmentID, BaseIndex: tail.MaxIndex + 1, MinIndex: tail.MaxIndex + 1,
		Codec: tail.Codec, CreateTime: time.Now(), SizeLimit: uint32(w.segment),
	}
	state.Segments = append(state.Segments, next)
	state.NextSegmentID++
	return meta.CommitState(state)
}

// clearFile overwrites a part of a file with zeros.
func clearFile(path string, from, to int) error {
	if from >= to {
		return nil
	}
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.WriteAt(make([]byte, to-from), int64(from))
	if err == nil {
		err = f.Sync()
	}
	return errors.Join(err, f.Close())
}

// Ready tries to make the log writable again after a failed write.
func (w *walLog) Ready() error {
	w.writing.Lock()
	defer w.writing.Unlock()
	return w.ready()
}

func (w *walLog) ready() error {
	if !w.failed {
		return nil
	}
	err := w.repairTail()
	if err == nil {
		err = w.createTail()
	}
	if err == nil {
		err = w.open()
	}
	w.failed = err != nil
	return err
}

// createTail creates the active segment if it is missing. Raft-wal could create the segment itself, but if the creation
// fails, raft-wal leaks the file descriptors of all other segments. On a full disk, retries would repeat this leak
// several times a second.
func (w *walLog) createTail() error {
	tail, err := w.tail()
	if err != nil || tail == nil {
		return err
	}
	name := segment.FileName(*tail)
	if _, err := os.Stat(filepath.Join(w.dir, name)); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	f, err := w.files.Create(w.dir, name, uint64(tail.SizeLimit))
	if err != nil {
		return err
	}
	return errors.Join(f.Close(), datadir.Sync(w.dir))
}

// Where returns the path of the segment that holds an entry, or the log's directory if the segment is unknown.
func (w *walLog) Where(index uint64) string {
	state, err := (&walMeta{stable: w.stable}).Load("")
	if err != nil {
		return w.dir
	}
	name := w.dir
	for _, s := range state.Segments { // in order
		if s.BaseIndex <= index {
			name = filepath.Join(w.dir, segment.FileName(s))
		}
	}
	return name
}

// Close closes the segments.
func (w *walLog) Close() error { return w.wal.Close() }

// walMeta keeps raft-wal's list of segments in the stable file.
type walMeta struct {
	stable   *stable
	readOnly bool
}

const walKey = "wal"

// Load implements types.MetaStore.
func (m *walMeta) Load(string) (state types.PersistentState, err error) {
	if b := m.stable.get(walKey); b != nil {
		err = json.Unmarshal(b, &state)
	}
	return state, err
}

// CommitState implements types.MetaStore.
func (m *walMeta) CommitState(state types.PersistentState) error {
	if m.readOnly {
		return errReadOnly
	}
	b, err := json.Marshal(state)
	if err != nil {
		return err
	}
	return m.stable.put(map[string][]byte{walKey: b})
}

// GetStable implements types.MetaStore. It is unused, because raft reads the stable file directly.
func (m *walMeta) GetStable([]byte) ([]byte, error) { return nil, errKeyNotFound }

// SetStable implements types.MetaStore.
func (m *walMeta) SetStable([]byte, []byte) error { return errors.ErrUnsupported }

// Close implements types.MetaStore. The stable file is closed by its owner.
func (m *walMeta) Close() error { return nil }

var errReadOnly = errors.New("the data directory is open for reading only")

// walFiles is the file system that raft-wal sees.
type walFiles struct {
	fs.FS
	readOnly bool
}

// OpenWriter implements types.VFS.
func (f *walFiles) OpenWriter(dir, name string) (types.WritableFile, error) {
	if !f.readOnly {
		return f.FS.OpenWriter(dir, name)
	}
	return os.Open(filepath.Join(dir, name))
}

// Create implements types.VFS. It replaces an existing file, which can only be left over from a failed attempt.
func (f *walFiles) Create(dir, name string, size uint64) (types.WritableFile, error) {
	if f.readOnly {
		return os.Open(os.DevNull) // the last segment is missing if the disk had no room for it
	}
	if err := os.Remove(filepath.Join(dir, name)); err != nil && !errors.Is(err, os.ErrNotExist) {
		return nil, err
	}
	file, err := f.FS.Create(dir, name, size)
	if err != nil {
		path := filepath.Join(dir, name)
		return nil, errors.Join(&os.PathError{Op: "allocate", Path: path, Err: err}, os.Remove(path))
	}
	return file, nil
}

// Delete implements types.VFS.
func (f *walFiles) Delete(dir, name string) error {
	if f.readOnly {
		return nil
	}
	return f.FS.Delete(dir, name)
}

// Files returns the paths of the segments, relative to the data directory.
func Files(dir string) ([]string, error) {
	segments, err := filepath.Glob(filepath.Join(dir, Dir, "*.wal"))
	if err != nil {
		return nil, err
	}
	var names []string
	for _, path := range segments {
		names = append(names, filepath.Join(Dir, filepath.Base(path)))
	}
	return names, nil
}
