package recovery

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/google/uuid"
	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/raftstore/datadir"
)

// Config configures a Member. Only the functions are optional.
type Config struct {
	Backup *Backup
	Dir    string // for this server's record and temporary files; created if missing
	Site   string
	Server string // this server's name
	// Standby makes a server without data follow the backup.
	Standby bool
	// Joins reports that the server has been told how to find the other servers of its site.
	Joins bool

	Sync             bool          // acknowledge a write only once it is in the bucket
	Lease            time.Duration // for strict fencing; 0 means manual fencing
	Interval         time.Duration // minimum time between segments, unless Sync is set
	SnapshotInterval time.Duration // maximum time between bases
	Retention        Retention
	// BufferBytes limits how much of the Raft log is kept only because it has not been shipped.
	BufferBytes uint64

	// Check returns an error if this server cannot run with the given state. A promotion is then refused.
	Check func(*state.Snapshot) error
	// Hook is called once a promoted server serves. It is retried until it succeeds, even after a restart.
	Hook func(context.Context, Epoch) error
	// Clock returns the time since any fixed moment. The default keeps counting while the host is suspended.
	Clock  func() time.Duration
	Logger *slog.Logger
}

func bootTime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) // cannot fail: the clock exists
	return time.Duration(now.Nano())
}

// record holds the facts that a server remembers across restarts.
type record struct {
	ID      string // identifies this data directory in the epochs that it claims
	Epoch   Epoch  // the newest epoch of this server's cluster
	Deposed string // ID of the last cluster that this server left because another site took over
	Shipped uint64 // a log index that the backup is known to include
	HookDue bool
}

const (
	recordFile = "member.json"
	// startTimeout limits how long a server that has data waits for the bucket at startup.
	startTimeout = 3 * time.Second
)

// A Member is one server's part in recovery. Over time it may run a Shipper and a Standby in turns.
type Member struct {
	cfg   Config
	log   *slog.Logger
	tmp   string
	fence *fence

	// awaited is the epoch whose cluster this server joins, if it starts without data. It is set before Raft starts.
	awaited Epoch

	mu     sync.Mutex
	record record
}

// Open reads or creates the server's record. The caller must have locked the data directory.
func Open(cfg Config) (*Member, error) {
	if cfg.Clock == nil {
		cfg.Clock = bootTime
	}
	m := &Member{cfg: cfg, log: cfg.Logger, tmp: filepath.Join(cfg.Dir, "tmp")}
	if err := errors.Join(os.RemoveAll(m.tmp), os.MkdirAll(m.tmp, 0o700)); err != nil {
		m.log.Warn("cannot prepare the directory for temporary files", "error", err) // the disk may recover
	}
	path := filepath.Join(cfg.Dir, recordFile)
	data, err := os.ReadFile(path)
	switch {
	case errors.Is(err, os.ErrNotExist):
		err = m.update(func(r *record) { r.ID = uuid.NewString() })
	case err == nil:
		if err = json.Unmarshal(data, &m.record); err != nil {
			err = fmt.Errorf("%s is corrupt (%w); delete it while the bucket is reachable", path, err)
		}
	}
	if err != nil {
		return nil, err
	}
	m.fence = &fence{cfg: &m.cfg, own: m.record.Epoch, cluster: m.record.Epoch.Cluster}
	return m, nil
}

func (m *Member) recorded() record {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.record
}

// update changes the record durably.
func (m *Member) update(change func(*record)) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	next := m.record
	if change(&next); next == m.record {
		return nil
	}
	data, err := json.Marshal(next)
	if err != nil {
		return err
	}
	if err := datadir.WriteFile(filepath.Join(m.cfg.Dir, recordFile), data); err != nil {
		return err
	}
	m.record = next
	return nil
}

// Role selects how a server starts.
type Role int

// The roles.
const (
	RoleActive  Role = iota // run Raft as configured
	RoleJoin                // run Raft, but never bootstrap a cluster
	RoleStandby             // run a Standby; any Raft data is obsolete
)

// Role decides what the server does. The argument reports whether its Raft directory belongs to a cluster.
func (m *Member) Role(ctx context.Context, hasCluster bool) (Role, error) {
	r := m.recorded()
	if hasCluster {
		if r.Epoch.Number > 0 && r.Deposed != r.Epoch.Cluster {
			ctx, cancel := context.WithTimeout(ctx, startTimeout)
			defer cancel()
			if err := m.renew(ctx, r.Epoch.Cluster, 0); err != nil {
				return 0, err
			}
		}
		if r = m.recorded(); r.Deposed != "" && r.Deposed == r.Epoch.Cluster {
			return RoleStandby, nil
		}
		return RoleActive, nil
	}
	if m.cfg.Standby || r.Deposed != "" {
		return RoleStandby, nil
	}
	newest, err := m.cfg.Backup.NewestEpoch(ctx)
	switch {
	case err != nil:
		return 0, fmt.Errorf("check whether the backup already holds a region: %w", err)
	case newest.Number == 0:
		return RoleActive, nil
	case !m.cfg.Joins:
		return 0, fmt.Errorf("this server has no data, but the backup holds a region (epoch %d, site %s): "+
			"run `rxvision server restore FILE` or replace --backup with --standby to recover it, "+
			"or use an empty bucket for a new region",
			newest.Number, newest.Site)
	}
	m.log.Info("the backup holds a region, so this server only joins it; if all its servers are lost, use --standby",
		"epoch", newest.Number, "site", newest.Site)
	m.awaited = newest
	return RoleJoin, nil
}

// JoinAdvice explains what a server without data is waiting for. It returns "" if the server may create a region.
func (m *Member) JoinAdvice() string {
	if m.awaited.Number == 0 {
		return ""
	}
	return fmt.Sprintf("this server has no data and waits to join the region in the backup (epoch %d, site %s). "+
		"If all its servers have lost their data, stop them all, replace --backup with --standby, set --site, "+
		"start them and run `rxvision recovery promote`. For a new region, use an empty bucket",
		m.awaited.Number, m.awaited.Site)
}

// renew renews the fence and records the outcome. It fails only if a deposition cannot be recorded. See fence.renew for
// the arguments.
func (m *Member) renew(ctx context.Context, clusterID string, claimFrom uint64) error {
	m.fence.renew(ctx, clusterID, claimFrom)
	now := m.fence.state()
	err := m.update(func(r *record) {
		if now.own.Number > 0 {
			r.Epoch = now.own
		}
		if now.deposed {
			r.Deposed = now.own.Cluster
		}
	})
	if err != nil && !now.deposed {
		m.log.Debug("cannot record the epoch", "error", err) // the store reports a failing disk
		return nil
	}
	return err
}
