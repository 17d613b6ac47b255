package raftstore

import (
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/raftstore/datadir"
	"github.com/rxvision/rxvision/raftstore/disktest"
	"github.com/rxvision/rxvision/raftstore/logstore"
	"github.com/rxvision/rxvision/raftstore/snapshot"
)

// mustMountSmall mounts a file system of the given size and returns its path.
func mustMountSmall(t *testing.T, size string) string {
	t.Helper()
	rxtest.Require(t, rxtest.Root)
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size="+size); err != nil {
		t.Skipf("cannot mount a small file system (%v): run as root with CAP_SYS_ADMIN", err)
	}
	t.Cleanup(func() {
		rxtest.Await(t, "all files are closed", func() bool {
			runtime.GC() // raft leaves a failed snapshot's file to the garbage collector
			return unix.Unmount(dir, 0) == nil
		})
	})
	return dir
}

// A full disk yields a clear error and loses no acknowledged writes. The store resumes once space is freed.
func TestFullDisk(t *testing.T) {
	disk := mustMountSmall(t, "44m")
	ballast := filepath.Join(disk, "ballast")
	disktest.Write(t, ballast, strings.Repeat("x", 20<<20)) // leaves space for one segment but not two
	dir := filepath.Join(disk, "server")
	s := mustOpen(t, dir, func(c *Config) {
		c.LeaderWait = 300 * time.Millisecond
		c.segment = logstore.DefaultSegmentSize
		// snapshots fail too
		c.SnapshotInterval = 20 * time.Millisecond
		c.SnapshotThreshold = 16
	})
	acked := map[string]uint64{}
	err := fillDisk(t, s, acked)
	if cluster.CodeOf(err) != cluster.CodeUnavailable ||
		!strings.Contains(err.Error(), "disk of the server's data directory "+dir+" is full") {
		t.Fatalf("on a full disk: %v", err)
	}
	for i := range 6 { // keep writing while snapshots use and free space
		c := register(fmt.Sprintf("more-%d", i))
		c.Submission.Source = strings.Repeat("y", 500_000)
		if res, err := s.Apply(t.Context(), c); err == nil {
			acked[c.Job.ID] = res.Index
		} else if cluster.CodeOf(err) != cluster.CodeUnavailable {
			t.Fatalf("on a full disk: got %v, want CodeUnavailable", err)
		}
	}
	if err := s.Err(); err != nil {
		t.Fatalf("the store failed: %v", err)
	}
	left, err := filepath.Glob(filepath.Join(dir, snapshot.Dir, "*"+datadir.TempSuffix))
	if err != nil || len(left) > 1 { // one may be in progress
		t.Errorf("failed snapshots left %v, %v", left, err)
	}
	if err := os.Remove(ballast); err != nil {
		t.Fatal(err)
	}
	rxtest.Await(t, "the store leads again", s.IsLeader)
	for id, index := range map[string]uint64{"later-1": 0, "later-2": 0} {
		rxtest.Await(t, "a write is stored again", func() bool {
			res, err := s.Apply(t.Context(), register(id))
			index = res.Index
			return err == nil
		})
		acked[id] = index
	}
	mustClose(t, s)
	mustHold(t, "after the restart", dir, acked)
}

// Space freed on a full disk goes to the log, even while a snapshot is being written. Failed retries leak no files.
func TestFullDiskLogFirst(t *testing.T) {
	disk := mustMountSmall(t, "44m")
	ballast := filepath.Join(disk, "ballast")
	disktest.Write(t, ballast, strings.Repeat("x", 20<<20))
	s := mustOpen(t, filepath.Join(disk, "server"), func(c *Config) {
		c.LeaderWait = 300 * time.Millisecond
		c.segment = logstore.DefaultSegmentSize
	})
	if err := fillDisk(t, s, map[string]uint64{}); cluster.CodeOf(err) != cluster.CodeUnavailable {
		t.Fatal(err)
	}

	const retries = 20
	defer debug.SetGCPercent(debug.SetGCPercent(-1)) // the garbage collector would close leaked files
	before := openFiles(t, disk)
	for range retries {
		if s.disk.Spare() == math.MaxInt64 { // Spare also tries to make the log writable again
			t.Fatal("the log is ready on a full disk")
		}
	}
	// The store also retries by itself every second, so either count can be off by a few. A leak grows with each retry.
	if after := openFiles(t, disk); after-before >= retries/2 {
		t.Errorf("%d files are open after %d retries, want about %d", after, retries, before)
	}

	var once sync.Once
	s.fsm.spare = func() int64 {
		defer once.Do(func() { _ = os.Remove(ballast) }) // enough for the snapshot or the log, not both
		return s.disk.Spare()
	}
	err := s.Snapshot()
	if err != nil && !strings.Contains(err.Error(), errLogNeedsSpace.Error()) &&
		!strings.Contains(err.Error(), "no space left") {
		t.Error(err)
	}
	rxtest.Await(t, "the store leads again", s.IsLeader)
	mustApply(t, s, register("later"))
}

// openFiles counts this process's open files below dir.
func openFiles(t *testing.T, dir string) (n int) {
	t.Helper()
	links, err := filepath.Glob("/proc/self/fd/*")
	if err != nil {
		t.Fatal(err)
	}
	for _, link := range links {
		if path, err := os.Readlink(link); err == nil && strings.HasPrefix(path, dir) {
			n++
		}
	}
	return n
}

// The store is closed and reopened on a completely full disk.
func TestFullDiskAtRestart(t *testing.T) {
	disk := mustMountSmall(t, "40m")
	dir := filepath.Join(disk, "server")
	reserve := filepath.Join(disk, "reserve")
	disktest.Write(t, reserve, strings.Repeat("x", 18<<20))
	s := mustOpen(t, dir, func(c *Config) {
		c.LeaderWait = time.Second
		c.segment = logstore.DefaultSegmentSize
	})
	acked := map[string]uint64{}
	if err := fillDisk(t, s, acked); cluster.CodeOf(err) != cluster.CodeUnavailable {
		t.Fatal(err)
	}
	f, err := os.Create(filepath.Join(disk, "ballast"))
	if err != nil {
		t.Fatal(err)
	}
	for block := make([]byte, 4096); err == nil; {
		_, err = f.Write(block)
	}
	f.Close()
	mustClose(t, s)

	// Open either succeeds or reports the full disk. The data must be unaffected.
	s, err = Open(testConfig(t, dir))
	if err == nil {
		s.Close()
	} else if !strings.Contains(err.Error(), "no space left") {
		t.Errorf("open on a full disk: got %v, want an error containing 'no space left'", err)
	}
	if err := os.Remove(reserve); err != nil {
		t.Fatal(err)
	}
	mustHold(t, "after freeing space", dir, acked)
}

// An archive that does not fit is rejected and changes nothing.
func TestRestoreOnFullDisk(t *testing.T) {
	from := mustOpen(t, t.TempDir())
	for i := range 10 {
		c := register(string(rune('a' + i)))
		c.Submission.Source = strings.Repeat("x", 500_000)
		mustApply(t, from, c)
	}
	b, _ := mustSave(t, from)
	dir := filepath.Join(mustMountSmall(t, "5m"), "server")
	s := mustOpen(t, dir)
	mustApply(t, s, register("kept"))
	want := dump(t, s)
	_, err := s.RestoreArchive(t.Context(), strings.NewReader(string(b)))
	if err == nil || !strings.Contains(err.Error(), "no space left") {
		t.Errorf("restore a 5 MB archive on a 5 MB disk: got %v, want an error containing 'no space left'", err)
	}
	mustEqual(t, "after the restore that did not fit", dump(t, s), want)
	mustApply(t, s, register("next"))
	want = dump(t, s)
	mustClose(t, s)
	mustEqual(t, "after restart", dump(t, mustOpen(t, dir)), want)
}

// A failed fsync or read leaves the disk in an unknown state. The store fails and records the reason, and the next
// run rewrites the log.
func TestBrokenDiskStopsTheStore(t *testing.T) {
	dir := t.TempDir()
	s := mustOpen(t, dir)
	acked := map[string]uint64{"a": mustApply(t, s, register("a")).Index}
	if err := s.disk.SaveMark(s.progress()); err != nil { // so that the next write goes to the log
		t.Fatal(err)
	}
	s.disk.Close() // every access fails from now on
	_, err := s.Apply(t.Context(), register("b"))
	if cluster.CodeOf(err) != cluster.CodeUnavailable && cluster.CodeOf(err) != cluster.CodeNoLeader {
		t.Errorf("write on a broken disk: %v", err)
	}
	mustBeFatal(t, s, "write the log in "+dir)
	if state := s.DiskState(); state.OK || state.Since.IsZero() {
		t.Errorf("state of a broken disk: %+v", state)
	}
	if err := s.Close(); err == nil {
		t.Error("Close returned nil, want the failure")
	}
	record := string(disktest.Read(t, filepath.Join(dir, failureFile)))
	if !strings.Contains(record, "write the log in "+dir) {
		t.Errorf("the failure record does not mention the failed write: %s", record)
	}
	mustHold(t, "reopened", dir, acked)
	if _, err := os.Stat(filepath.Join(dir, failureFile)); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the record of the failure is still there: %v", err)
	}
}

// mustReturn calls f and fails the test if it does not return in time.
func mustReturn(t *testing.T, what string, f func() error) error {
	t.Helper()
	done := make(chan error, 1)
	go func() { done <- f() }()
	select {
	case err := <-done:
		return err
	case <-time.After(testTimeout):
		t.Fatal(what + " timed out")
		return nil
	}
}

// mustStepDown opens a store and simulates a full disk so that raft steps down. Once the server is re-elected, its
// first write in the new term fails with err.
func mustStepDown(t *testing.T, err error) (s *Store, failed <-chan struct{}) {
	var fails atomic.Bool
	begins := make(chan struct{})
	var once sync.Once
	s = mustOpen(t, t.TempDir(), func(c *Config) {
		c.Heartbeat = 100 * time.Millisecond
		c.fault = func(op string) error {
			switch {
			case !fails.Load():
				return nil
			case op == "append": // the leader steps down
				return &os.PathError{Op: "write", Path: "the log", Err: syscall.ENOSPC}
			case s.raft.State() == raft.Leader: // re-elected
				once.Do(func() { close(begins) })
				return err
			}
			return nil
		}
	})
	mustApply(t, s, register("a"))
	fails.Store(true)
	if _, err := s.Apply(t.Context(), register("b")); cluster.CodeOf(err) != cluster.CodeUnavailable {
		t.Errorf("write on a full disk: got %v, want CodeUnavailable", err)
	}
	return s, begins
}

// The disk fails on the first entry of a new term, after which raft completes no futures. Every waiter must get the
// failure, and Close must return.
func TestBrokenDiskAtStartOfTerm(t *testing.T) {
	s, _ := mustStepDown(t, &os.PathError{Op: "sync", Path: "the log", Err: syscall.EIO})
	mustBeFatal(t, s, "input/output error")
	autopilot := pilotRaft{s.raft, s}
	for what, ask := range map[string]func() error{
		"write": func() error { return s.applyInternal(t.Context(), register("c")) },
		"round": func() error {
			p := &proposal{entries: [][]byte{{1}}, result: make(chan []outcome, 1)}
			s.propose([]*proposal{p})
			return (<-p.result)[0].err
		},
		"barrier":  s.barrier,
		"snapshot": func() error { return s.awaitRaft(func() error { return s.raft.Snapshot().Error() }) },
		"restore": func() error {
			return s.awaitRaft(func() error { return s.raft.Restore(&raft.SnapshotMeta{}, strings.NewReader(""), 0) })
		},
		"new voter":  func() error { return autopilot.AddVoter("x", "127.0.0.1:1", 0, 0).Error() },
		"new server": func() error { return autopilot.AddNonvoter("x", "127.0.0.1:1", 0, 0).Error() },
		"demote":     func() error { return autopilot.DemoteVoter("x", 0, 0).Error() },
		"remove":     func() error { return autopilot.RemoveServer("x", 0, 0).Error() },
		"new leader": func() error { return autopilot.LeadershipTransferToServer("x", "127.0.0.1:1").Error() },
		"transfer":   func() error { return s.transferLocal("") },
		"new cluster": func() error {
			return s.awaitRaft(func() error { return s.raft.BootstrapCluster(raft.Configuration{}).Error() })
		},
		"linearizable": func() error { return s.ReadIndex(t.Context(), true) },
	} {
		if err := mustReturn(t, what, ask); !errors.Is(err, s.Err()) {
			t.Errorf("%s: %v, want %v", what, err, s.Err())
		}
	}
	if err := mustReturn(t, "close", s.Close); !errors.Is(err, s.Err()) {
		t.Errorf("close: %v", err)
	}
}

// Closing while the first entry of a term is waiting for disk space is not a failure.
func TestCloseOnFullDiskAtStartOfTerm(t *testing.T) {
	s, begins := mustStepDown(t, &os.PathError{Op: "write", Path: "the log", Err: syscall.ENOSPC})
	select {
	case <-begins:
	case <-time.After(testTimeout):
		t.Fatal("the server was not re-elected")
	}
	if err := mustReturn(t, "close", s.Close); err != nil {
		t.Errorf("close: %v", err)
	}
}

// A disk fails and becomes read-only. The store fails, reopens read-only and resumes once the disk recovers.
func TestReadOnlyUntilTheDiskRecovers(t *testing.T) {
	disk := mustMountSmall(t, "64m")
	dir := filepath.Join(disk, "server")
	registry := prometheus.NewRegistry()
	cfg := testConfig(t, dir)
	var fails atomic.Bool
	cfg.Registerer = registry
	cfg.fault = func(string) error {
		if fails.Load() {
			return &os.PathError{Op: "sync", Path: "the log", Err: syscall.EIO}
		}
		return nil
	}
	s := mustOpen(t, dir, func(c *Config) { *c = cfg })
	fill(t, s, 3)
	if err := s.Snapshot(); err != nil {
		t.Fatal(err)
	}
	acked := map[string]uint64{"late": mustApply(t, s, register("late")).Index}
	want := dump(t, s)
	if err := s.disk.SaveMark(s.progress()); err != nil { // normally done every second
		t.Fatal(err)
	}
	fails.Store(true)
	if _, err := s.Apply(t.Context(), register("lost")); err == nil {
		t.Error("a write was acknowledged although its sync failed")
	}
	mustBeFatal(t, s, "input/output error")
	if err := s.Close(); err == nil {
		t.Error("Close returned nil, want the failure")
	}
	remount := func(flags uintptr) {
		t.Helper()
		if err := unix.Mount("", disk, "", unix.MS_REMOUNT|flags, ""); err != nil {
			t.Fatal(err)
		}
	}
	remount(unix.MS_RDONLY)
	_, err := Open(cfg)
	var broken *Unwritable
	if !errors.As(err, &broken) || !strings.Contains(err.Error(), "input/output error") ||
		!errors.Is(err, syscall.EROFS) {
		t.Fatalf("open on a read-only disk: %v", err)
	}
	frozen, err := OpenReadOnly(cfg, broken)
	if err != nil {
		t.Fatal(err)
	}
	mustEqual(t, "state in read-only mode", dumpState(t, frozen.State()), want)
	if _, err := frozen.Apply(t.Context(), register("x")); cluster.CodeOf(err) != cluster.CodeUnavailable ||
		!strings.Contains(err.Error(), "read-only") {
		t.Errorf("write while read-only: %v", err)
	}
	servers, _, err := frozen.Servers()
	onlySelf := len(servers) == 1 && servers[0].ID == frozen.ID()
	if err != nil || !onlySelf || frozen.DiskState().OK {
		t.Errorf("servers %v, %v, disk %+v", servers, err, frozen.DiskState())
	}
	if _, err := Open(cfg); err == nil || !strings.Contains(err.Error(), "in use by another") {
		t.Errorf("opened twice: got %v, want an error containing 'in use by another'", err)
	}
	archive, err := frozen.SaveArchive(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if _, _, err := snapshot.ReadArchive(archive, 0); err != nil {
		t.Error(err)
	}
	if err := archive.Close(); err != nil {
		t.Error(err)
	}
	select {
	case <-frozen.Recovered():
		t.Error("reported recovery while the file system was still read-only")
	default:
	}
	remount(0)
	select {
	case <-frozen.Recovered():
	case <-time.After(testTimeout):
		t.Fatal("the disk's recovery was not detected")
	}
	if err := frozen.Close(); err != nil {
		t.Error(err)
	}
	mustHold(t, "after the recovery", dir, acked)
}

// A server with a stalled write reports the stall and stays out of elections.
func TestStalledDisk(t *testing.T) {
	var stalls atomic.Bool
	entered := make(chan struct{})
	release := make(chan struct{})
	s := mustOpen(t, t.TempDir(), func(c *Config) {
		c.fault = func(op string) error {
			if op == "append" && stalls.Load() {
				entered <- struct{}{}
				<-release
			}
			return nil
		}
	})
	stalls.Store(true)
	done := make(chan error)
	go func() { done <- second(s.Apply(t.Context(), register("slow"))) }()
	<-entered
	rxtest.Await(t, "the stall is seen", func() bool { return !s.DiskState().OK })
	g := s.trans
	for name, err := range map[string]error{ // each fails before using the network
		"heartbeat": g.AppendEntries("", "", nil, nil),
		"vote":      g.RequestVote("", "", nil, nil),
		"pre-vote":  g.RequestPreVote("", "", nil, nil),
	} {
		if err == nil || !strings.Contains(err.Error(), "has been stalled for") {
			t.Errorf("%s: got %v, want an error containing 'has been stalled for'", name, err)
		}
	}
	stalls.Store(false)
	close(release)
	if err := <-done; err != nil {
		t.Error(err)
	}
	if state := s.DiskState(); !state.OK {
		t.Errorf("after the stall: %+v", state)
	}
}
