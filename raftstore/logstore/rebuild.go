package logstore

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"github.com/hashicorp/raft"
	"github.com/hashicorp/raft-wal/types"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/raftstore/datadir"
)

const (
	// rebuildBatch is the maximum number of entries per write. A batch is also limited to about a quarter of a segment.
	rebuildBatch = 256
	// termKey is where raft keeps its term in the stable file.
	termKey = "CurrentTerm"
)

// CanRebuild returns an error if the log cannot or should not be rebuilt.
func (s *Salvager) CanRebuild() error {
	if n := s.voters(); n > 1 {
		return fmt.Errorf("the region has %d voting servers: rejoin them instead, which loses nothing "+
			"(`rxvision server rebuild -data-dir %s`); a truncated log could make them lose acknowledged writes", n, s.dir)
	}
	if len(s.members.Servers) == 0 {
		return fmt.Errorf("no snapshot is readable and the start of the log is missing, so nothing can be kept; "+
			"reset the directory (`rxvision server rebuild -data-dir %s -force`), start the server, "+
			"and restore a saved snapshot (`rxvision snapshot restore FILE`)", s.dir)
	}
	if s.Entries() == 0 && s.Check() == nil {
		return errors.New("the log is not corrupt: there is nothing to rebuild")
	}
	return nil
}

// voters returns the number of voters, or 0 if it is unknown.
func (s *Salvager) voters() int {
	if s.mark.Voters > 0 {
		return int(s.mark.Voters)
	}
	return CountVoters(s.members)
}

// self returns this server's entry in the configuration. If its ID is unknown, self returns the only voter.
func (s *Salvager) self() raft.Server {
	i := slices.IndexFunc(s.members.Servers, func(m raft.Server) bool { return string(m.ID) == string(s.pairs[idKey]) })
	if i < 0 {
		i = slices.IndexFunc(s.members.Servers, func(m raft.Server) bool { return m.Suffrage == raft.Voter })
	}
	return s.members.Servers[max(i, 0)]
}

// Rebuild writes the intact entries to a new log with the given segment size, and replaces the old log. It first copies
// the old files to backupDir, which must be empty, and builds the new log in stagingDir. The done callback runs after
// each step that changes the disk. The boolean result reports whether the new log is in effect. The result is true,
// with a non-nil error, if the new log is active but the old log could not be removed.
func (s *Salvager) Rebuild(backupDir, stagingDir string, size int, done func(step string)) (replaced bool, err error) {
	if err := s.backUp(backupDir); err != nil {
		return false, fmt.Errorf("back up the corrupt files: %w", err)
	}
	s.Copy = backupDir
	done("copied")
	old, err := Files(s.dir)
	if err != nil {
		return false, err
	}
	if err := s.write(stagingDir, size); err != nil {
		return false, errors.Join(fmt.Errorf("write the new log: %w", err), os.RemoveAll(stagingDir))
	}
	done("written")
	if err := s.replace(stagingDir, done); err != nil {
		return false, err
	}
	for _, name := range old {
		err = errors.Join(err, os.Remove(filepath.Join(s.dir, name)))
		done("removed " + name)
	}
	return true, err
}

// backUp copies the log and the stable file to backupDir.
func (s *Salvager) backUp(backupDir string) error {
	names, err := Files(s.dir)
	if err != nil {
		return err
	}
	if err := os.Mkdir(filepath.Join(backupDir, Dir), 0o700); err != nil {
		return err
	}
	if _, err := os.Lstat(filepath.Join(s.dir, StableFile)); err == nil {
		names = append(names, StableFile)
	}
	for _, name := range names {
		if err := copyFile(filepath.Join(s.dir, name), filepath.Join(backupDir, name)); err != nil {
			return err
		}
	}
	return errors.Join(datadir.Sync(filepath.Join(backupDir, Dir)), datadir.Sync(backupDir), datadir.Sync(s.dir))
}

// copyFile makes a durable copy.
func copyFile(from, to string) error {
	in, err := os.Open(from)
	if err != nil {
		return err
	}
	defer in.Close()
	out, err := os.OpenFile(to, os.O_CREATE|os.O_WRONLY|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = io.Copy(out, in)
	return errors.Join(err, out.Sync(), out.Close())
}

// write creates the new stable file and log in stagingDir and verifies them.
func (s *Salvager) write(stagingDir string, size int) error {
	if err := os.RemoveAll(stagingDir); err != nil {
		return err
	}
	if err := os.MkdirAll(stagingDir, 0o700); err != nil {
		return err
	}
	pairs, term, err := s.stablePairs()
	if err != nil {
		return err
	}
	if err := createStable(stagingDir, pairs); err != nil {
		return err
	}
	d, err := openOffline(stagingDir, size, false)
	if err != nil {
		return err
	}
	if err := errors.Join(s.fill(d.entries, term, size/4), d.Close()); err != nil {
		return err
	}
	return checkOffline(stagingDir, 0)
}

// stablePairs returns the contents of the new stable file. It also returns the term to use for the empty entries that
// replace the lost entries.
func (s *Salvager) stablePairs() (map[string][]byte, uint64, error) {
	pairs := maps.Clone(s.pairs)
	term := s.term
	if b := pairs[termKey]; len(b) == 8 {
		term = max(term, binary.BigEndian.Uint64(b))
	}
	term++
	// If the stable file is lost, recover the server ID from the configuration. The vote cannot be recovered, but a
	// region's only voter does not need it.
	if pairs == nil {
		pairs = map[string][]byte{idKey: []byte(s.self().ID)}
	}
	segments, err := json.Marshal(types.PersistentState{NextSegmentID: s.nextID})
	if err != nil {
		return nil, 0, err
	}
	pairs[termKey] = encodeUint64(term)
	pairs[walKey] = segments
	m := mark{Commit: s.mark.Commit, Voters: 1}
	if s.first > 0 || s.Entries() > 0 {
		m.Last = s.Lost.Index
	}
	if len(s.members.Servers) > 1 {
		m.Last = s.Lost.Index + 1 // see Salvager.fill
	}
	pairs[markKey] = cluster.Marshal(m)
	return pairs, term, nil
}

// fill writes the kept entries and replaces lost ones with empty entries, in batches of about batchBytes.
func (s *Salvager) fill(to *walLog, term uint64, batchBytes int) error {
	var batch []*raft.Log
	var writeErr error
	size := 0 // bytes of data in the batch
	flush := func() {
		if len(batch) > 0 && writeErr == nil {
			writeErr = to.StoreLogs(batch)
		}
		batch = batch[:0]
		size = 0
	}
	add := func(l raft.Log) {
		batch = append(batch, &l)
		size += len(l.Data)
		if len(batch) == rebuildBatch || size >= batchBytes {
			flush()
		}
	}
	err := s.entries(func(index uint64, l *raft.Log) {
		kept := s.first > 0 && s.first <= index && index <= s.Kept.Index
		if kept && l != nil {
			add(*l)
		}
	})
	if err != nil {
		return err
	}
	for i := s.Kept.Index + 1; i <= s.Lost.Index; i++ {
		add(raft.Log{Index: i, Term: term, Type: raft.LogNoop})
	}
	if len(s.members.Servers) > 1 {
		// Remove the non-voters, because they may have applied the lost entries. They can rejoin after being rebuilt.
		self := s.self()
		self.Suffrage = raft.Voter
		alone := raft.EncodeConfiguration(raft.Configuration{Servers: []raft.Server{self}})
		add(raft.Log{Index: s.Lost.Index + 1, Term: term, Type: raft.LogConfiguration, Data: alone})
	}
	flush()
	return writeErr
}

// replace activates the new log.
func (s *Salvager) replace(stagingDir string, done func(step string)) error {
	into := filepath.Join(s.dir, Dir)
	if err := os.MkdirAll(into, 0o700); err != nil {
		return err
	}
	segments, err := filepath.Glob(filepath.Join(stagingDir, Dir, "*.wal"))
	if err != nil {
		return err
	}
	// Move the newest segment first. If the old stable file is lost, the segment list is derived from the file names,
	// and the newer segment wins wherever two overlap.
	slices.SortFunc(segments, func(a, b string) int { return cmp.Compare(b, a) })
	for _, path := range segments {
		if err := os.Rename(path, filepath.Join(into, filepath.Base(path))); err != nil {
			return err
		}
		done("moved " + filepath.Base(path))
	}
	if err := errors.Join(datadir.Sync(into), datadir.Sync(s.dir)); err != nil {
		return err
	}
	if err := os.Rename(filepath.Join(stagingDir, StableFile), filepath.Join(s.dir, StableFile)); err != nil {
		return err
	}
	done("activated")
	return datadir.Sync(s.dir)
}

// CountVoters returns the number of voting servers in c.
func CountVoters(c raft.Configuration) (n int) {
	for _, m := range c.Servers {
		if m.Suffrage == raft.Voter {
			n++
		}
	}
	return n
}

// UndoPartialBootstrap resets the term of a server that was killed between the two writes of raft.BootstrapCluster.
// That function stores term 1 and then the first entry, and refuses to run again once a term exists. The reset is safe
// because elections start with term 2, so nothing was promised in term 1.
func (d *Log) UndoPartialBootstrap(snaps raft.SnapshotStore) error {
	term, err := d.GetUint64([]byte(termKey))
	if err != nil || term != 1 || d.last.Load() != 0 {
		return nil // a missing term needs no reset, and raft reports other errors
	}
	if all, err := snaps.List(); err != nil || len(all) > 0 {
		return err
	}
	return d.SetUint64([]byte(termKey), 0)
}
