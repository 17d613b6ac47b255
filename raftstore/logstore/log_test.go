package logstore

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"go.uber.org/goleak"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/raftstore/disktest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A torn write to the stable file leaves either the old or the new values.
func TestTornStable(t *testing.T) {
	random := disktest.Rand(t)
	dir := t.TempDir()
	if err := createStable(dir, map[string][]byte{"vote": []byte("old")}); err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(dir, StableFile)
	before := disktest.Read(t, path)
	s, err := openStable(dir, false)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.put(map[string][]byte{"vote": []byte("new")}); err != nil {
		t.Fatal(err)
	}
	s.close()
	after := disktest.Read(t, path)
	for range 200 {
		done := random.IntN(2 * 100)
		torn := bytes.Clone(before)
		if done < 100 {
			copy(torn, after[:done]) // within the first copy
		} else {
			copy(torn, after[:stableCopy+done-100])
		}
		disktest.Write(t, path, string(torn))
		for range 2 { // check again after the repair
			s, err := openStable(dir, false)
			if err != nil {
				t.Fatalf("torn at %d: %v", done, err)
			}
			got := string(s.get("vote"))
			s.close()
			valid := got == "new" || got == "old" && done < 100
			if !valid {
				t.Errorf("torn at %d: vote %q", done, got)
			}
		}
	}
}

// The process crashes while sealing a segment. Either the last batch is complete but the next segment is missing, or
// the batch has an index frame but no commit frame.
func TestCrashWhileASegmentIsSealed(t *testing.T) {
	const size = 64 << 10
	quiet := hclog.NewNullLogger()
	entry := func(i uint64) *raft.Log { return &raft.Log{Index: i, Data: bytes.Repeat([]byte{byte(i)}, 5000)} }
	dir := t.TempDir()
	if err := createStable(dir, nil); err != nil {
		t.Fatal(err)
	}
	open := func(dir string) (*walLog, *stable) {
		st, err := openStable(dir, false)
		if err != nil {
			t.Fatal(err)
		}
		w, err := openWAL(dir, st, size, quiet, false)
		if err != nil {
			t.Fatal(err)
		}
		return w, st
	}
	stop := func(w *walLog, st *stable) {
		if err := errors.Join(w.Close(), st.close()); err != nil {
			t.Error(err)
		}
	}
	w, st := open(dir)
	var marks, sealed []byte
	var before, last uint64 // last index before and after the sealing batch
	for i := uint64(1); last == 0; i++ {
		marks = disktest.Read(t, filepath.Join(dir, StableFile))
		if err := w.StoreLog(entry(i)); err != nil {
			t.Fatal(err)
		}
		names, err := Files(dir)
		if err != nil {
			t.Fatal(err)
		}
		if b := disktest.Read(t, filepath.Join(dir, names[0])); len(b) > 0 {
			if _, entries, index := walValidEnd(b); index > 0 {
				sealed = b
				before = entries - 1
				last = entries
			}
		}
	}
	stop(w, st)
	end, _, _ := walValidEnd(sealed)
	torn := bytes.Clone(sealed)
	clear(torn[end-walFrameHead:])
	for name, c := range map[string]struct {
		file []byte
		last uint64
	}{"whole": {sealed, last}, "torn": {torn, before}} {
		for _, change := range []string{"append", "shorten"} {
			dir := t.TempDir()
			if err := os.Mkdir(filepath.Join(dir, Dir), 0o700); err != nil {
				t.Fatal(err)
			}
			disktest.Write(t, filepath.Join(dir, StableFile), string(marks))
			disktest.Write(t, filepath.Join(dir, Dir, "00000000000000000001-0000000000000000.wal"), string(c.file))
			w, st := open(dir)
			last := c.last
			if got, err := w.LastIndex(); err != nil || got != last {
				t.Fatalf("%s: the log ends at %d, want %d (%v)", name, got, last, err)
			}
			if change == "shorten" {
				if err := w.DeleteRange(last, last); err != nil {
					t.Errorf("%s: shorten: %v", name, err)
				}
				last--
			}
			for range 2 { // repeat after a restart
				for range 30 { // spans several segments
					last++
					if err := w.StoreLog(entry(last)); err != nil {
						t.Fatalf("%s, %s: entry %d: %v", name, change, last, err)
					}
				}
				stop(w, st)
				w, st = open(dir)
				for i := uint64(1); i <= last; i++ {
					var l raft.Log
					if err := w.GetLog(i, &l); err != nil || l.Index != i || !bytes.Equal(l.Data, entry(i).Data) {
						t.Fatalf("%s, %s: entry %d is %d: %v", name, change, i, l.Index, err)
					}
				}
			}
			stop(w, st)
		}
	}
}

// A flipped bit in the last write is never mistaken for a torn write, or vice versa.
func TestCorruptOrTornLastWrite(t *testing.T) {
	for _, length := range []int{1, 300, 1500} {
		dir := t.TempDir()
		if err := createStable(dir, nil); err != nil {
			t.Fatal(err)
		}
		st, err := openStable(dir, false)
		if err != nil {
			t.Fatal(err)
		}
		w, err := openWAL(dir, st, 64<<10, hclog.NewNullLogger(), false)
		if err != nil {
			t.Fatal(err)
		}
		if err := w.StoreLog(&raft.Log{Index: 1, Data: []byte("first")}); err != nil {
			t.Fatal(err)
		}
		names, err := Files(dir)
		if err != nil {
			t.Fatal(err)
		}
		before := disktest.Read(t, filepath.Join(dir, names[0]))
		data := bytes.Repeat([]byte("data "), length/5+1)
		err = w.StoreLogs([]*raft.Log{{Index: 2, Data: data}, {Index: 3, Data: make([]byte, 2000)}, {Index: 4, Data: data}})
		if err != nil {
			t.Fatal(err)
		}
		after := disktest.Read(t, filepath.Join(dir, names[0]))
		if err := errors.Join(w.Close(), st.close()); err != nil {
			t.Fatal(err)
		}
		from, _, _ := walValidEnd(before)
		end, entries, _ := walValidEnd(after)
		if entries != 4 || fullyWritten(after, end) {
			t.Fatalf("%d entries in %d bytes", entries, end)
		}
		after = after[:(end/sector+2)*sector]
		var zeros raft.Log
		second := from + walEntryAt(after, from, 2, &zeros)
		third := second + walEntryAt(after, second, 3, &zeros)
		for at := from; at < end; at++ {
			if at == second {
				at = third // skip the entry with all-zero sectors, where the two cases are indistinguishable
			}
			for bit := range 8 {
				after[at] ^= 1 << bit
				if valid, _, _ := walValidEnd(after); valid < end && !fullyWritten(after, valid) {
					t.Errorf("length %d: bit %d of byte %d in the batch from %d to %d was mistaken for a torn write",
						length, bit, at, from, end)
				}
				after[at] ^= 1 << bit
			}
		}
		for sectors := (end - 1) / sector; sectors*sector > from; sectors-- {
			torn := append(bytes.Clone(after[:sectors*sector]), make([]byte, len(after)-sectors*sector)...)
			if valid, _, _ := walValidEnd(torn); fullyWritten(torn, valid) {
				t.Errorf("length %d: the batch from %d to %d, cut at byte %d, was mistaken for a corrupt one",
					length, from, end, sectors*sector)
			}
		}
	}
}

// The term and vote are written in place, which works even on a full disk. Only a successful append or probe proves
// that space is available again.
func TestNearlyFullDisk(t *testing.T) {
	var refused atomic.Int32
	cfg := testConfig(t)
	cfg.Fault = func(string) error {
		if refused.Add(-1) < 0 {
			return nil
		}
		return &os.PathError{Op: "write", Path: "the log", Err: syscall.ENOSPC}
	}
	d := mustOpen(t, cfg)
	d.Start(1)
	store := func(kind raft.LogType, index uint64) func() error {
		return func() error { return d.StoreLog(&raft.Log{Index: index, Term: 1, Type: kind}) }
	}
	setTerm := func() error { return d.SetUint64([]byte("CurrentTerm"), 1) }
	for _, c := range []struct {
		what        string
		write       func() error
		refuse      int32
		fails, full bool
	}{
		{"a rejected append", store(raft.LogCommand, 1), 1, true, true},
		{"writing the term", setTerm, 0, false, true},
		{"appending a single server's first entry of a term", store(raft.LogNoop, 1), 0, false, true},
		{"a successful append", store(raft.LogCommand, 2), 0, false, false},
		{"writing the term with one retry", setTerm, 1, false, true},
	} {
		refused.Store(c.refuse)
		err := c.write()
		if (err != nil) != c.fails || d.IsFull() != c.full {
			t.Errorf("after %s: got error %v and IsFull() = %v, want IsFull() = %v", c.what, err, d.IsFull(), c.full)
		}
	}
}

func testConfig(t *testing.T) Config {
	return Config{
		Dir: t.TempDir(), SegmentSize: 16 << 10, StallAfter: time.Hour, NewestSnapshot: func() uint64 { return 0 },
		Logger: slog.New(slog.DiscardHandler), WALLogger: hclog.NewNullLogger(),
	}
}

func mustOpen(t *testing.T, cfg Config) *Log {
	t.Helper()
	d, err := Open(cfg)
	rxtest.Must(t, err)
	t.Cleanup(func() { _ = d.Close() })
	return d
}

func TestGapInTheLogRefusesToOpen(t *testing.T) {
	cfg := testConfig(t)
	d := mustOpen(t, cfg)
	for i := range uint64(14) {
		rxtest.Must(t, d.StoreLog(&raft.Log{Index: i + 1, Data: make([]byte, 5000)}))
	}
	rxtest.Must(t, d.entries.Close())
	meta := &walMeta{stable: d.stable}
	state, err := meta.Load("")
	rxtest.Must(t, err)
	want := fmt.Sprintf("log entry %d is corrupt: it is missing", state.Segments[1].BaseIndex)
	state.Segments = slices.Delete(state.Segments, 1, 2)
	rxtest.Must(t, meta.CommitState(state))
	if _, err := Open(cfg); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("Open returned %v, want %q", err, want)
	}
}

// A log in the old bbolt format must not be treated as lost, because a rebuild would replace it with empty entries.
func TestBboltLogIsRefused(t *testing.T) {
	cfg := testConfig(t)
	rxtest.Must(t, createStable(cfg.Dir, map[string][]byte{legacyStoreKey: []byte("bbolt")}))
	_, openErr := Open(cfg)
	_, scanErr := Scan(cfg.Dir, raft.SnapshotMeta{}, time.Time{})
	for _, err := range []error{openErr, scanErr} {
		if err == nil || !strings.Contains(err.Error(), "no longer supported") {
			t.Errorf("got %v", err)
		}
	}
}

// A full disk can keep the next segment from being created. The log is then intact, and must stay readable.
func TestReplayWithoutTheNextSegment(t *testing.T) {
	const size = 64 << 10
	dir := t.TempDir()
	rxtest.Must(t, createStable(dir, nil))
	d, err := openOffline(dir, size, false)
	rxtest.Must(t, err)
	rxtest.Must(t, d.entries.StoreLogs([]*raft.Log{{Index: 1, Data: make([]byte, size)}}))
	var names []string
	rxtest.Await(t, "the next segment", func() bool {
		names, err = Files(dir)
		return err == nil && len(names) == 2
	})
	rxtest.Must(t, d.Close())
	rxtest.Must(t, os.Remove(filepath.Join(dir, names[1])))

	rxtest.Must(t, Replay(dir, 1, 1, func(*raft.Log) error { return nil }))
}
