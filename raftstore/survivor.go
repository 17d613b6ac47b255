package raftstore

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"github.com/google/uuid"
	"github.com/hashicorp/raft"

	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/raftstore/datadir"
	"github.com/rxvision/rxvision/raftstore/logstore"
	"github.com/rxvision/rxvision/raftstore/snapshot"
)

// IndexGap is how far the log index jumps with each epoch. The old servers may have acknowledged writes that are lost.
// If their indexes were reused, a client's compare-and-set could match a change that it has never seen.
const IndexGap = 1_000_000_000

// A Survivor is the state in the data directory of a stopped server whose peers are lost. It includes every intact log
// entry. The server cannot know which of the last ones were committed, and the leader may have acknowledged them.
type Survivor struct {
	*logstore.Salvager
	dir   string
	lock  *os.File
	state *state.State
}

// OpenSurvivor locks and reads a data directory without changing it. The caller must call Close.
func OpenSurvivor(dir string) (_ *Survivor, err error) {
	if len(existing(dir, logstore.Dir, snapshot.Dir, logstore.StableFile)) == 0 {
		return nil, fmt.Errorf("%s holds no server data", dir)
	}
	s := &Survivor{dir: dir, state: state.NewState()}
	if s.lock, err = lockStopped(dir); err != nil {
		return nil, err
	}
	if err := s.load(); err != nil {
		return nil, errors.Join(fmt.Errorf("read %s: %w", dir, err), s.Close())
	}
	return s, nil
}

func (s *Survivor) load() error {
	report, err := snapshot.VerifyAll(s.dir)
	if err != nil {
		return err
	}
	if report.Newest.Index > 0 {
		loaded, err := snapshot.LoadNewest(s.dir)
		if err != nil {
			return err
		}
		s.state = loaded.State
		report.Newest = loaded.Meta
	}
	if s.Salvager, err = logstore.Scan(s.dir, report.Newest, report.Written); err != nil {
		return err
	}

	f := newFSM("", "", nil, func(error) {}, nil)
	f.current.Store(s.state)
	if err := s.Replay(func(l *raft.Log) error { return f.replay([]*raft.Log{l}) }); err != nil {
		return err
	}
	if s.State().ClusterMeta(nil) == nil {
		return errors.New("the server never received a region's state, or none of it is readable")
	}
	return nil
}

// State returns the recovered state.
func (s *Survivor) State() *state.Snapshot { return s.state.Snapshot() }

// Close unlocks the directory.
func (s *Survivor) Close() error { return s.lock.Close() }

// StartRegion makes the server the only voter of a new cluster with the recovered state, and returns that cluster's
// epoch. The new cluster ID keeps the old servers out, and the epoch makes agents and gateways refuse them. Publishing
// one snapshot makes the whole change, so an interrupted call can be repeated.
func (s *Survivor) StartRegion(ctx context.Context) (epoch uint64, err error) {
	self, err := s.self()
	if err != nil {
		return 0, err
	}

	start := &state.StartEpoch{Epoch: s.State().Epoch(nil) + 1, ClusterID: uuid.NewString()}
	start.Time = time.Now().UnixNano()
	index := s.Lost.Index + IndexGap
	if _, err := s.state.ApplyBatch([]state.Entry{{Index: index, Data: s.State().EncodeCommand(start)}}); err != nil {
		return 0, err
	}
	if s.State().Epoch(nil) != start.Epoch {
		return 0, fmt.Errorf("the state machine rejected epoch %d", start.Epoch)
	}

	if err := clearTemporary(s.dir); err != nil {
		return 0, err
	}
	seed, err := snapshot.PrepareState(ctx, filepath.Join(s.dir, tmpDir), s.state, index)
	if err != nil {
		return 0, err
	}
	defer seed.Remove() //nolint:errcheck // leftovers are removed at startup
	snaps, err := snapshot.OpenStore(s.dir, slog.New(slog.DiscardHandler))
	if err != nil {
		return 0, err
	}

	// Without clusterFile, a server takes the ID from its state, whether that is the old one or the new one.
	member := membership{path: filepath.Join(s.dir, clusterFile)}
	if err := os.RemoveAll(member.path); err != nil {
		return 0, err
	}
	if err := datadir.Sync(s.dir); err != nil {
		return 0, err
	}
	alone := raft.Configuration{Servers: []raft.Server{self}}
	if err := snaps.Seed(seed, max(s.Kept.Term, s.Lost.Term), alone); err != nil {
		return 0, err
	}
	return start.Epoch, member.persist(start.ClusterID)
}

// self checks that the server could start from files that this process writes, and returns it as a voter.
func (s *Survivor) self() (self raft.Server, err error) {
	if err := s.Check(); err != nil {
		return self, fmt.Errorf("%w; write an archive with --output, and restore it into new servers", err)
	}
	stat, err := os.Stat(filepath.Join(s.dir, logstore.StableFile))
	if err != nil {
		return self, err
	}
	if owner, ok := stat.Sys().(*syscall.Stat_t); ok && int(owner.Uid) != os.Geteuid() {
		return self, fmt.Errorf("%s belongs to user %d, who could not read the new files: run the command as that user",
			s.dir, owner.Uid)
	}
	info, err := logstore.ReadInfo(s.dir)
	if err != nil {
		return self, err
	}
	members := s.Members()
	i := slices.IndexFunc(members, func(m raft.Server) bool { return string(m.ID) == info.ServerID })
	if i < 0 {
		return self, errors.New("the server was removed from its region: use another one, or write an archive with --output")
	}
	self = members[i]
	self.Suffrage = raft.Voter
	return self, nil
}
