package raftstore

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/rxvision/rxvision/raftstore/datadir"
	"github.com/rxvision/rxvision/raftstore/logstore"
	"github.com/rxvision/rxvision/raftstore/snapshot"
)

// Names within the data directory.
const (
	idFile      = "node-id"
	failureFile = "failure.json"
	tmpDir      = "tmp"
)

// withRecoveryHint annotates a startup corruption error with what would be lost and how to recover. It returns other
// errors unchanged.
func withRecoveryHint(dir string, err error) error {
	var corruption *datadir.CorruptError
	if !errors.As(err, &corruption) {
		return err
	}
	rejoin := fmt.Sprintf("`rxvision server rebuild -data-dir %s`, then start the server", dir)
	if votersOf(dir) > 1 {
		return fmt.Errorf("%w. Nothing was changed. If the other servers are healthy, rebuild this one from them without "+
			"data loss: %s", err, rejoin)
	}
	s, _, salvageErr := salvage(dir)
	if salvageErr != nil {
		return fmt.Errorf("%w. Nothing was changed. If other servers are healthy, rebuild this one from them: %s. "+
			"The log cannot be rebuilt locally: %w", err, rejoin, salvageErr)
	}
	accept := ""
	if s.Entries() > 0 {
		accept = " -yes"
	}
	return fmt.Errorf("%w. Nothing was changed. %v. To keep the intact entries: `rxvision server rebuild-log -data-dir "+
		"%s%s`, then start the server",
		err, &s.Salvage, dir, accept)
}

// withRestartHint is like withRecoveryHint for a running server. It skips the slow scan of the log.
func withRestartHint(dir string, err error) error {
	var corruption *datadir.CorruptError
	if !errors.As(err, &corruption) || votersOf(dir) > 1 {
		return withRecoveryHint(dir, err)
	}
	return fmt.Errorf("%w. Nothing was changed. Restart the server to see what can be recovered and how", err)
}

// Unwritable is returned by Open if the data directory cannot be written. The failure may date from the previous run.
// OpenReadOnly serves the data that is still readable and signals when writes succeed again.
type Unwritable struct {
	Dir   string
	Since time.Time
	Cause error
}

// Error implements error.
func (u *Unwritable) Error() string {
	return fmt.Sprintf("data directory %s has been unwritable since %s: %v",
		u.Dir, u.Since.UTC().Format(time.RFC3339), u.Cause)
}

// Unwrap returns the cause.
func (u *Unwritable) Unwrap() error { return u.Cause }

// failureRecord is the content of DIR/failure.json. It records why the previous run failed.
type failureRecord struct {
	Time  time.Time
	Error string
}

// recordFailure writes failure.json on a best-effort basis.
func recordFailure(dir string, at time.Time, reason error) error {
	b, err := json.MarshalIndent(failureRecord{at.UTC(), reason.Error()}, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, failureFile), append(b, '\n'), 0o600)
}

// checkFailure probes the disk and checks whether the previous run stopped on a disk error. If the disk has since
// recovered, checkFailure rewrites the log. After a failed fsync, the log can look complete even though some of its
// data is only in the page cache. Rewriting puts that data on disk.
func checkFailure(dir string, retried func(record failureRecord)) error {
	record := failureRecord{Time: time.Now()}
	b, err := os.ReadFile(filepath.Join(dir, failureFile))
	failed := err == nil
	if failed {
		if err := json.Unmarshal(b, &record); err != nil {
			record.Error = fmt.Sprintf("unreadable record %q", b) // truncated by the disk failure itself
		}
	} else if !errors.Is(err, os.ErrNotExist) {
		return &Unwritable{dir, record.Time, err}
	}
	switch err := datadir.Probe(dir, 1); {
	case err == nil:
	case failed:
		return &Unwritable{dir, record.Time, fmt.Errorf("%w (the previous run failed with: %s)", err, record.Error)}
	case datadir.IsFull(err):
		return nil // there may still be enough space to start
	default:
		return &Unwritable{dir, record.Time, err}
	}
	if !failed {
		return nil
	}
	names, err := logstore.Files(dir)
	for _, name := range append(names, logstore.StableFile) {
		err = errors.Join(err, rewrite(filepath.Join(dir, name)))
	}
	if err != nil {
		return &Unwritable{dir, record.Time, err}
	}
	if err := os.Remove(filepath.Join(dir, failureFile)); err != nil {
		return &Unwritable{dir, record.Time, err}
	}
	if err := datadir.Sync(dir); err != nil {
		return &Unwritable{dir, record.Time, err}
	}
	retried(record)
	return nil
}

// rewrite replaces a file with a synced copy of itself.
func rewrite(path string) error {
	b, err := os.ReadFile(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return datadir.WriteFile(path, b)
}

// openDir creates and locks the data directory and removes temporary files left by a crash. It then opens the log
// and loads or generates the server ID.
func (s *Store) openDir() error {
	dir := s.cfg.Dir
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	var err error
	if s.lock, err = datadir.Lock(dir); err != nil {
		return err
	}
	err = checkFailure(dir, func(r failureRecord) {
		s.log.Warn("the disk has recovered; rewrote the log", "folder", dir, "failed", r.Time, "error", r.Error)
	})
	if err != nil {
		return err
	}
	if err := clearTemporary(dir); err != nil {
		return err
	}
	if err := s.openLog(); err != nil {
		return err
	}
	id := s.disk.ServerID()
	if err := writeIDFile(dir, id); err != nil {
		return err
	}
	s.id = raft.ServerID(id)
	return datadir.Sync(dir)
}

func clearTemporary(dir string) error {
	tmp := filepath.Join(dir, tmpDir)
	err := os.RemoveAll(tmp)
	if err == nil {
		err = os.Mkdir(tmp, 0o700)
	}
	for _, pattern := range []string{
		"*" + datadir.TempSuffix, filepath.Join(snapshot.Dir, "*"+datadir.TempSuffix),
		filepath.Join(logstore.Dir, "*"+datadir.TempSuffix),
	} {
		paths, e := filepath.Glob(filepath.Join(dir, pattern))
		err = errors.Join(err, e)
		for _, path := range paths {
			err = errors.Join(err, os.RemoveAll(path))
		}
	}
	return err
}

// A write counts as stalled after stallFactor times the leader lease, but never sooner than minStall.
const (
	stallFactor = 4
	minStall    = time.Second
)

// openLog opens and verifies the log.
func (s *Store) openLog() error {
	dir := s.cfg.Dir
	snaps, err := filepath.Glob(filepath.Join(dir, snapshot.Dir, "*"))
	if err != nil {
		return err
	}
	s.disk, err = logstore.Open(logstore.Config{
		Dir: dir, SegmentSize: s.cfg.segment, MaxEntry: MaxEntry, Logger: s.log, WALLogger: raftLogger(s.log),
		StallAfter:     max(stallFactor*s.cfg.LeaderLease, minStall),
		HasSnapshots:   len(snaps) > 0,
		NewestSnapshot: func() uint64 { return snapshot.NewestIndex(dir) },
		OlderSnapshot:  func() uint64 { return snapshot.OlderIndex(dir) },

		Fail: s.failDisk, Abandon: s.abandonRaft, Closing: s.closing, Fault: s.cfg.fault,
	})
	return err
}

// writeIDFile keeps a copy of the server's ID in a file for operators.
func writeIDFile(dir, id string) error {
	path := filepath.Join(dir, idFile)
	b, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	if strings.TrimSpace(string(b)) == id {
		return nil
	}
	return os.WriteFile(path, []byte(id+"\n"), 0o600)
}

// failDisk stops the store after a disk error. Unless the error reports corruption, it is saved in failure.json so that
// the next run knows about the failure; see checkFailure.
func (s *Store) failDisk(err error) {
	if end, closed := s.startOp(); closed == nil {
		defer end() // make Close wait for failure.json, which may be slow to write
	}
	s.fail(err)
	var corruption *datadir.CorruptError
	if !errors.As(err, &corruption) {
		if e := recordFailure(s.cfg.Dir, time.Now(), err); e != nil {
			s.log.Error("could not record the disk failure", "error", e)
		}
	}
}

// unwritable wraps a device error in an *Unwritable.
func unwritable(dir string, err error) error {
	var known *Unwritable
	if errors.As(err, &known) || !datadir.IsDeviceError(err) {
		return err
	}
	return &Unwritable{dir, time.Now(), err}
}

// progress returns the applied index and the number of voters for logstore.Log.Watch.
func (s *Store) progress() (commit uint64, voters int32) { return s.fsm.appliedIndex(), s.voterCount() }

// voterCount returns the number of voters in the latest configuration.
func (s *Store) voterCount() int32 {
	return int32(logstore.CountVoters(s.raft.GetConfiguration().Configuration()))
}

// DiskState reports whether this server can write to its data directory. The directory is unwritable if the disk is
// full, a write has stalled or the store has failed.
func (s *Store) DiskState() logstore.DiskState {
	select {
	case <-s.failed:
		return logstore.DiskState{Reason: s.failure.Error(), Since: s.failedAt}
	default:
		return s.disk.State()
	}
}
