package raftstore

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/rxvision/rxvision/raftstore/datadir"
	"github.com/rxvision/rxvision/raftstore/logstore"
	"github.com/rxvision/rxvision/raftstore/snapshot"
)

// Rebuild resets a corrupt server so that it can recover from its peers. It moves the log, snapshots, term, vote,
// cluster record and server ID to a new directory DIR/damaged-TIME and returns that path. At its next start the
// server joins as a new non-voter, and its old identity is removed like any dead server.
//
// The new identity is essential. A server that has lost its vote could vote twice in a term. A server that has lost its
// log could help to elect a leader that lacks an acknowledged entry. In both cases, acknowledged writes could be lost.
//
// Rebuild requires the force argument in a single-server region, where the directory is the only copy of the data. The
// argument is also required if the number of servers cannot be determined.
func Rebuild(dir string, force bool) (moved string, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("rebuild %s: %w", dir, err)
		}
	}()
	lock, err := lockStopped(dir)
	if err != nil {
		return "", err
	}
	defer lock.Close()
	// logstore.StableFile holds the server's term, vote and ID. Move it last, so that they stay in place if an earlier
	// move fails.
	names := existing(dir, logstore.Dir, snapshot.Dir, failureFile, clusterFile, idFile, logstore.StableFile)
	if len(names) == 0 {
		return "", errors.New("the directory holds no server data")
	}
	switch voters := votersOf(dir); {
	case force || voters > 1:
	case voters == 1:
		return "", fmt.Errorf("this is a single-server region, so the directory is the only copy and there are no peers "+
			"to rebuild from; "+
			"`rxvision server rebuild-log -data-dir %s` keeps the intact entries; -force starts empty so that you can "+
			"restore a snapshot", dir)
	default:
		return "", errors.New("cannot determine how many servers the region has; if there are others, use -force")
	}
	if moved, err = createBackupDir(dir); err != nil {
		return "", err
	}
	for _, name := range names {
		if err := os.Rename(filepath.Join(dir, name), filepath.Join(moved, name)); err != nil {
			return moved, err
		}
	}
	return moved, errors.Join(datadir.Sync(moved), datadir.Sync(dir))
}

// lockStopped locks the data directory of a stopped server.
func lockStopped(dir string) (*os.File, error) {
	stat, err := os.Stat(dir)
	if err != nil {
		return nil, err
	}
	if !stat.IsDir() {
		return nil, errors.New("not a directory")
	}
	return datadir.Lock(dir)
}

// createBackupDir creates the directory that receives the corrupt files.
func createBackupDir(dir string) (string, error) {
	backupDir := filepath.Join(dir, "damaged-"+time.Now().UTC().Format("20060102T150405.000Z"))
	return backupDir, os.Mkdir(backupDir, 0o700)
}

func existing(dir string, names ...string) (out []string) {
	for _, name := range names {
		if _, err := os.Lstat(filepath.Join(dir, name)); err == nil {
			out = append(out, name)
		}
	}
	return out
}

// votersOf returns the number of voters according to the stable file or a snapshot, or 0 if neither is readable.
func votersOf(dir string) int {
	if info, err := logstore.ReadInfo(dir); err == nil && info.Voters > 0 {
		return info.Voters
	}
	list, _ := snapshot.List(dir) // ignore corrupt snapshots
	if len(list) == 0 {
		return 0
	}
	return logstore.CountVoters(list[0].Configuration)
}

// ErrLossNotAccepted is returned if a rebuild would lose entries and the caller has not accepted the loss.
var ErrLossNotAccepted = errors.New("acknowledged entries would be lost")

// RebuildLog truncates the log of a region's only server just before the corruption. It keeps the newest readable
// snapshot and the intact entries after it. The server must be stopped. If entries would be lost and accept is false,
// RebuildLog changes nothing and returns a valid report together with ErrLossNotAccepted.
//
// The corrupt files are first copied to DIR/damaged-TIME. The new log is written next to the old one. The stable file
// lists the log's segments, so replacing that file switches to the new log atomically. Lost entries are replaced with
// empty ones so that their indexes are never reused. Otherwise a client that remembers the index of a lost write could
// mistake a new write for the lost one.
func RebuildLog(dir string, accept bool) (*logstore.Salvage, error) {
	return rebuildLog(dir, accept, logstore.DefaultSegmentSize, func(string) {})
}

// rebuildLog implements RebuildLog with the given segment size. The done callback runs after each step that changes
// the disk.
func rebuildLog(dir string, accept bool, size int, done func(step string)) (_ *logstore.Salvage, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("rebuild the log in %s: %w", dir, err)
		}
	}()
	lock, err := lockStopped(dir)
	if err != nil {
		return nil, err
	}
	defer lock.Close()
	if len(existing(dir, logstore.Dir, snapshot.Dir, logstore.StableFile)) == 0 {
		return nil, errors.New("the directory holds no server data")
	}
	s, corruptSnapshots, err := salvage(dir)
	if err != nil {
		return nil, err
	}
	if s.Entries() > 0 && !accept {
		return &s.Salvage, ErrLossNotAccepted
	}
	backupDir, err := createBackupDir(dir)
	if err != nil {
		return nil, fmt.Errorf("back up the corrupt files: %w", err)
	}
	replaced, err := s.Rebuild(backupDir, filepath.Join(dir, tmpDir, "rebuilt"), size, done)
	if !replaced {
		return nil, err
	}
	for _, id := range corruptSnapshots {
		into := filepath.Join(s.Copy, snapshot.Dir)
		if err := os.MkdirAll(into, 0o700); err != nil {
			return &s.Salvage, err
		}
		if err := os.Rename(filepath.Join(dir, snapshot.Dir, id), filepath.Join(into, id)); err != nil {
			return &s.Salvage, err
		}
		done("moved snapshot " + id)
	}
	return &s.Salvage, err
}

// salvage finds out what a rebuild of the log would keep. It returns an error if the log must not be rebuilt.
func salvage(dir string) (_ *logstore.Salvager, corruptSnapshots []string, _ error) {
	report, err := snapshot.VerifyAll(dir)
	if err != nil {
		return nil, nil, err
	}
	s, err := logstore.Scan(dir, report.Newest, report.Written)
	if err != nil {
		return nil, nil, err
	}
	return s, report.Corrupt, s.CanRebuild()
}
