package importer

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"syscall"
)

// maxRecord limits the size of a record, in bytes.
const maxRecord = 1 << 30

// state is the progress of one object. The record gets a state before the steps that the state announces.
type state string

const (
	moving    state = "moving"
	moved     state = "moved"
	reverting state = "reverting" // a move that did not finish is being taken back
	returning state = "returning" // a finished move is being undone
	returned  state = "returned"
	copied    state = "copied" // this state and the next are for objects other than jobs
	purged    state = "purged"
)

// entry is one line of the record. A later entry for the same object replaces an earlier one.
type entry struct {
	Name
	State state
	// Job is the job as Nomad had it. Nomad deletes stopped jobs after a few hours, so the way back needs this copy.
	// Later entries omit it.
	Job       json.RawMessage `json:",omitempty"`
	StopFirst bool            `json:",omitempty"`

	line int // of the entry that began the move or the copy
}

// header is the first line of the record.
type header struct{ From, To string }

// Record is the journal of an import: a file with one JSON value per line, which only grows.
type Record struct {
	path   string
	header header
	file   *os.File // nil if the record is only read
	size   int64    // of the complete lines
	lines  int
	latest map[Name]*entry
}

// Mode is the way in which OpenRecord opens a record.
type Mode int

// The modes. Update and Create lock the file until Close.
const (
	Read   Mode = iota // a missing file is an empty record
	Update             // the file must exist
	Create             // a missing file is created
)

// OpenRecord opens the record of an import between two addresses. It refuses a file that other users can read or write,
// because the file contains jobs, which Undo submits with a management token.
func OpenRecord(path, from, to string, mode Mode) (*Record, error) {
	r := &Record{path: path, header: header{from, to}, latest: map[Name]*entry{}}
	flags := map[Mode]int{Read: os.O_RDONLY, Update: os.O_RDWR, Create: os.O_RDWR | os.O_CREATE}[mode]
	f, err := os.OpenFile(path, flags|syscall.O_NOFOLLOW|syscall.O_NONBLOCK, 0o600)
	switch {
	case errors.Is(err, fs.ErrNotExist) && mode == Read:
		return r, nil
	case errors.Is(err, fs.ErrNotExist) && mode == Update:
		return nil, fmt.Errorf("record %s does not exist: name the file that the import wrote with --record", path)
	case err != nil:
		return nil, fmt.Errorf("record: %w", err)
	}
	if err := r.load(f, mode != Read); err != nil {
		return nil, errors.Join(fmt.Errorf("record %s: %w", path, err), f.Close())
	}
	if mode == Read {
		return r, f.Close()
	}
	r.file = f
	return r, nil
}

func (r *Record) load(f *os.File, lock bool) error {
	info, err := f.Stat()
	if err != nil {
		return err
	}
	stat, ok := info.Sys().(*syscall.Stat_t)
	private := ok && int(stat.Uid) == os.Geteuid() && info.Mode().Perm()&0o077 == 0
	switch {
	case !info.Mode().IsRegular() || !private:
		return errors.New("must be a regular file that belongs to you, with mode 0600")
	case info.Size() > maxRecord:
		return fmt.Errorf("is larger than %d bytes", maxRecord)
	}
	if lock {
		if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
			return fmt.Errorf("another import is using it: %w", err)
		}
	}
	lines := bufio.NewReader(f)
	for {
		line, err := lines.ReadBytes('\n')
		switch {
		case errors.Is(err, io.EOF) && r.lines == 0 && len(line) > 0:
			return errNoRecord // never overwrite some other file
		case errors.Is(err, io.EOF):
			return nil // the steps of an incomplete last line never began
		case err != nil:
			return err
		}
		if err := r.loadLine(line); err != nil {
			return err
		}
		r.size += int64(len(line))
		r.lines++
	}
}

var errNoRecord = errors.New("is not the record of an import: name another file with --record")

func (r *Record) loadLine(line []byte) error {
	if r.lines == 0 {
		var h header
		if json.Unmarshal(line, &h) != nil || h.From == "" {
			return errNoRecord
		}
		if h != r.header {
			return fmt.Errorf("is about an import from %q to %q: name another file with --record, "+
				"or edit its first line if an address has changed", h.From, h.To)
		}
		return nil
	}
	var e entry
	if err := json.Unmarshal(line, &e); err != nil {
		return fmt.Errorf("line %d is damaged: %w", r.lines+1, err)
	}
	r.remember(e)
	if !r.latest[e.Name].valid() {
		return fmt.Errorf("line %d is damaged: it is not a step of an import", r.lines+1)
	}
	return nil
}

func (e *entry) valid() bool {
	if e.Kind != kindJob {
		return kindOf(e.Kind) != nil && (e.State == copied || e.State == purged)
	}
	_, err := decodeJob(e.Name, e.Job)
	return err == nil && slices.Contains([]state{moving, moved, reverting, returning, returned}, e.State)
}

func (r *Record) remember(e entry) {
	if old := r.latest[e.Name]; old != nil && e.Job == nil && e.State != copied {
		old.State = e.State
		return
	}
	e.line = r.lines
	r.latest[e.Name] = &e
}

// add stores an entry durably.
func (r *Record) add(e entry) error {
	if r.lines == 0 {
		if err := r.append(r.header); err != nil {
			return fmt.Errorf("record %s: %w", r.path, err)
		}
		if err := syncDir(filepath.Dir(r.path)); err != nil {
			return fmt.Errorf("record %s: %w", r.path, err)
		}
	}
	if err := r.append(e); err != nil {
		return fmt.Errorf("record %s: %w", r.path, err)
	}
	r.remember(e)
	return nil
}

// set stores an object's next state durably.
func (r *Record) set(name Name, s state) error { return r.add(entry{Name: name, State: s}) }

func (r *Record) append(v any) error {
	line, err := json.Marshal(v)
	if err != nil {
		return err
	}
	line = append(line, '\n')
	if r.size+int64(len(line)) > maxRecord {
		return fmt.Errorf("would be larger than %d bytes", maxRecord)
	}
	if err := r.file.Truncate(r.size); err != nil { // drops an incomplete line
		return err
	}
	if _, err := r.file.WriteAt(line, r.size); err != nil {
		return err
	}
	if err := r.file.Sync(); err != nil {
		return err
	}
	r.size += int64(len(line))
	r.lines++
	return nil
}

func syncDir(path string) error {
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// find returns an object's entry, or nil. The entry follows later changes of its state.
func (r *Record) find(name Name) *entry { return r.latest[name] }

// entries returns the entry of each object, in the order of the import.
func (r *Record) entries() []*entry {
	return slices.SortedFunc(maps.Values(r.latest), func(a, b *entry) int { return a.line - b.line })
}

// Close releases the file.
func (r *Record) Close() error {
	if r.file == nil {
		return nil
	}
	return r.file.Close()
}
