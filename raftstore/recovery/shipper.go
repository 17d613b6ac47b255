package recovery

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Store is the part of raftstore.Store that a Shipper uses.
type Store interface {
	ID() string
	IsLeader() bool
	View() (*state.Snapshot, uint64, error)
	Applied() (index, bytes uint64)
	Entries(after, last uint64, limit int) (entries []state.Entry, reached uint64, err error)
	SnapshotMinIndex(ctx context.Context, index uint64) (*state.Snapshot, error)
	ReadIndex(ctx context.Context, verify bool) error
	// Ask delivers a query to Shipper.Answer on the leader.
	Ask(ctx context.Context, query []byte) ([]byte, error)
}

// An Asset is something outside the state that a recovery needs too.
type Asset interface {
	// Ship copies the asset to the backup and keeps the copy current, until ctx is done. It runs on the server that
	// ships the log, and briefly on two servers when that changes. After an error it is called again.
	Ship(ctx context.Context) error
	// Missing names what would be missing if the region were lost now. It is called often, concurrently with Ship.
	Missing() []string
}

// ErrDeposed means that another site has taken over the region.
var ErrDeposed = errors.New("another site has taken over the region")

const (
	// admitWait is how long a write waits for the first lease.
	admitWait = 2 * time.Second
	// syncBacklog is the lag at which synchronous mode rejects writes instead of committing more of them.
	syncBacklog = 5 * time.Second
	// recordInterval is how often a server records the backup's progress, and logs what is wrong.
	recordInterval = 10 * time.Second
)

// A Shipper runs on each server of the active site. It renews the lease, and copies the log to the bucket when the
// leader chooses this server for that. It implements raftstore.Gate.
type Shipper struct {
	*Member
	counters counters
	lag      lagTracker
	shipped  chan struct{} // signaled after each segment
	store    Store         // valid once running is set
	running  atomic.Bool
	// pinned is the position of a base that is about to restart the chain. The log after it is needed next.
	pinned atomic.Pointer[sample]
	// inherited is the oldest entry that was not known to be shipped when the process started, or nil.
	inherited atomic.Pointer[sample]

	mu       sync.Mutex
	progress *progress     // nil until a writer has compared the chain with its log
	advanced chan struct{} // closed when progress changes
	findings findings
	reports  []receivedReport // on the leader
	chosen   string           // on the leader
}

// NewShipper returns a Shipper. It can serve as the store's gate before Run is called.
func (m *Member) NewShipper() *Shipper {
	s := &Shipper{Member: m, shipped: make(chan struct{}, 1), advanced: make(chan struct{})}
	s.lag.advance(m.recorded().Shipped)
	return s
}

// Run works until ctx is done and then returns nil. It returns ErrDeposed once another site has taken over. The caller
// must then stop the server's Raft, and may run a Standby.
func (s *Shipper) Run(ctx context.Context, store Store, assets ...Asset) error {
	s.store = store
	s.running.Store(true)
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return s.keepLease(ctx) })
	g.Go(func() error {
		s.countBacklog()
		s.coordinate(ctx, assets)
		return nil
	})
	g.Go(func() error {
		s.runHook(ctx)
		return nil
	})
	for sleep.For(ctx, recordInterval) {
		s.recordProgress()
		for _, problem := range s.Status().Problems {
			s.log.Warn("the backup has a problem", "problem", problem)
		}
	}
	err := g.Wait()
	s.recordProgress()
	return err
}

func (s *Shipper) recordProgress() {
	if p, _ := s.currentProgress(); p != nil {
		if err := s.update(func(r *record) { r.Shipped = p.Index }); err != nil {
			s.log.Debug("cannot record the backup's progress", "error", err) // the store reports a failing disk
		}
	}
}

// keepLease checks the bucket periodically. The checks overlap, so that one slow request cannot cost the lease.
func (s *Shipper) keepLease(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	checks, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	renew := func(meta *cluster.ClusterMeta) {
		var claimFrom uint64
		if s.store.IsLeader() {
			claimFrom = max(meta.Epoch, 1)
		}
		ctx, stop := context.WithTimeout(checks, max(requestTimeout, s.cfg.Lease))
		defer stop()
		if err := s.renew(ctx, meta.ClusterID, claimFrom); err != nil {
			cancel(fmt.Errorf("record that another site has taken over: %w", err))
		} else if s.fence.state().deposed {
			cancel(ErrDeposed)
		}
	}
	const startPoll = 20 * time.Millisecond
	for wait := time.Duration(0); sleep.For(checks, wait); {
		wait = startPoll
		if snap, _, err := s.store.View(); err == nil && snap.ClusterMeta(nil) != nil {
			wg.Go(func() { renew(snap.ClusterMeta(nil)) })
			wait = s.fence.period()
		}
	}
	if ctx.Err() != nil {
		return nil
	}
	now := s.fence.state()
	s.log.Warn("another site has taken over the region; this server stops acting",
		"site", now.newest.Site, "epoch", now.newest.Number)
	if now.own.Lease > 0 {
		// The promotion leaves time to ship the last writes. The leader may notice it up to one period later.
		sleep.For(ctx, 2*s.fence.period())
	}
	return context.Cause(checks)
}

// runHook calls Config.Hook if a promotion still owes that.
func (s *Shipper) runHook(ctx context.Context) {
	if s.cfg.Hook == nil {
		return
	}
	const maxPause = 30 * time.Second
	for pauses := sleep.Backoff(time.Second, maxPause); s.recorded().HookDue; {
		err := s.store.ReadIndex(ctx, false)
		if err == nil {
			err = s.Admit(ctx)
		}
		if err == nil {
			err = s.cfg.Hook(ctx, s.recorded().Epoch)
		}
		if err == nil {
			s.log.Info("the promotion hook has succeeded")
			err = s.update(func(r *record) { r.HookDue = false })
		}
		if err == nil || ctx.Err() != nil {
			return
		}
		pause := pauses.Next()
		s.log.Error("the promotion hook has failed; retrying", "again_in", pause, "error", err)
		if !sleep.For(ctx, pause) {
			return
		}
	}
}

// countBacklog counts the unshipped entries that this process has not applied, because its snapshot included them.
func (s *Shipper) countBacklog() {
	now := s.sample()
	_, from := s.lag.lag(now)
	var total int64
	for from < now.index {
		entries, reached, err := s.store.Entries(from, now.index, segmentBytes)
		if err != nil {
			return // a new base replaces them
		}
		if total == 0 && len(entries) > 0 {
			s.noteBacklog(entries[0], now.at)
		}
		total += int64(sizeOf(entries))
		from = reached
	}
	s.lag.addBacklog(total - now.bytes)
}

// noteBacklog records the age of the oldest entry that was unshipped at startup. Only its timestamp can tell that.
func (s *Shipper) noteBacklog(oldest state.Entry, now time.Duration) {
	if cmd, err := state.DecodeCommand(oldest.Data); err == nil {
		age := time.Since(time.Unix(0, state.StampOf(cmd).Time))
		s.inherited.Store(&sample{index: oldest.Index, at: now - age})
	}
}

func sizeOf(entries []state.Entry) (bytes int) {
	for _, e := range entries {
		bytes += len(e.Data)
	}
	return bytes
}

func (s *Shipper) sample() sample {
	if !s.running.Load() {
		return sample{}
	}
	index, bytes := s.store.Applied()
	return sample{index, int64(bytes), s.cfg.Clock()}
}

// advance records progress, unless it is outdated. The argument may be nil.
func (s *Shipper) advance(p *progress) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p == nil || s.progress != nil && !p.after(s.progress) {
		return
	}
	s.progress = p
	s.lag.advance(p.Index)
	close(s.advanced)
	s.advanced = make(chan struct{})
}

func (s *Shipper) currentProgress() (*progress, <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.progress, s.advanced
}

// awaitShipped waits until the chain includes an index.
func (s *Shipper) awaitShipped(ctx context.Context, index uint64) error {
	for {
		p, advanced := s.currentProgress()
		if p != nil && p.Index >= index {
			return nil
		}
		select {
		case <-advanced:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// Fenced reports whether this server must not act for the region.
func (s *Shipper) Fenced() bool { return s.fence.check() != nil }

// Admit implements raftstore.Gate.
func (s *Shipper) Admit(ctx context.Context) error {
	const poll = 10 * time.Millisecond
	err := s.fence.check()
	for waited := time.Duration(0); err != nil && waited < admitWait; waited += poll {
		if !s.fence.state().starting() || !sleep.For(ctx, poll) {
			break
		}
		err = s.fence.check()
	}
	if err != nil || !s.cfg.Sync {
		return err
	}
	if lag, _ := s.lag.lag(s.sample()); lag.Seconds > syncBacklog.Seconds() {
		return cluster.Errorf(cluster.CodeUnavailable, "no writes are accepted, because the backup is synchronous and "+
			"%.0f s behind; see `rxvision recovery status`", lag.Seconds)
	}
	return nil
}

// Confirm implements raftstore.Gate.
func (s *Shipper) Confirm(ctx context.Context, index uint64) error {
	if s.cfg.Sync && s.awaitShipped(ctx, index) != nil {
		return cluster.Errorf(cluster.CodeUnavailable, "the change was applied, but has not reached the backup in time, "+
			"so it may be lost with this site; see `rxvision recovery status`")
	}
	if err := s.fence.check(); err != nil {
		return cluster.Errorf(cluster.CodeUnavailable, "the change was applied, but may be lost: %v", err)
	}
	return nil
}

// Released implements raftstore.Gate. The Raft log is the buffer for an outage of the bucket. Once the buffer is full,
// the log is compacted as usual, and the chain later restarts from a new base.
func (s *Shipper) Released() uint64 {
	now := s.sample()
	if lag, shipped := s.lag.lag(now); lag.Bytes <= s.cfg.BufferBytes {
		return shipped
	}
	if p := s.pinned.Load(); p != nil && uint64(now.bytes-p.bytes) <= s.cfg.BufferBytes {
		return p.index
	}
	return math.MaxUint64
}
