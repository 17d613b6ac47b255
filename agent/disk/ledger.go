// Package disk decides who pays for the node's disk. A Ledger has an Account for each running allocation, which counts
// what the allocation has written, and stops it if that is too much. Where the file system has project quotas, the
// kernel counts too, and refuses the writes. A Trash deletes trees in the background, so that no stop waits for that.
package disk

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// PollInterval is how often free space is checked. Each check costs one system call.
	PollInterval = time.Second

	// By default, the reserve is the smaller of 1 GiB and the disk's size divided by reserveShare.
	defaultReserve = 1 << 30
	reserveShare   = 20
	// The reserve of inodes is their number divided by inodeReserveShare.
	inodeReserveShare = 100
)

// A Resource is something that a disk can run out of.
type Resource int

// The resources of a disk.
const (
	Bytes Resource = iota
	Inodes
	resources
)

// An Amount has a number for each Resource.
type Amount [resources]int64

func (a *Amount) add(b Amount) {
	for r := range resources {
		a[r] += b[r]
	}
}

// Space describes a file system. One without a fixed number of inodes reports none.
type Space struct{ Size, Free Amount }

// SpaceOf describes the file system that has a directory.
func SpaceOf(dir string) (Space, error) {
	var stat unix.Statfs_t
	if err := unix.Statfs(dir, &stat); err != nil {
		return Space{}, fmt.Errorf("read the free space of %s: %w", dir, err)
	}
	return Space{
		Size: Amount{int64(stat.Blocks) * stat.Bsize, int64(stat.Files)},
		Free: Amount{int64(stat.Bavail) * stat.Bsize, int64(stat.Ffree)},
	}, nil
}

// A Ledger holds the accounts of the allocations on one disk. It is safe for concurrent use.
type Ledger struct {
	Trash   *Trash
	Reserve Amount // what must stay free

	dir    string
	parent string  // of dir, without symbolic links
	quotas *quotas // nil if the file system has none
	log    *slog.Logger

	notifier  *notifier   // nil if the kernel cannot report deleted files
	ownerless namelessSet // deleted files of the caches, and of allocations that have ended
	cancel    context.CancelFunc
	watching  sync.WaitGroup

	mu       sync.Mutex
	accounts map[string]*Account // by Owner.ID
	capacity Amount              // what was free or used by allocations when the agent started
}

// Open returns the ledger for the parent of the allocations' directories. A reserve of 0 bytes selects the default.
func Open(dir string, reserve int64, log *slog.Logger) (*Ledger, error) {
	space, err := SpaceOf(dir)
	if err != nil {
		return nil, err
	}
	parent, err := filepath.EvalSymlinks(filepath.Dir(dir))
	if err != nil {
		return nil, err
	}
	if reserve <= 0 {
		reserve = min(defaultReserve, space.Size[Bytes]/reserveShare)
	}

	l := &Ledger{
		Trash:   OpenTrash(filepath.Join(dir, TrashName), log),
		Reserve: Amount{reserve, space.Size[Inodes] / inodeReserveShare},
		dir:     dir, parent: parent, log: log, accounts: map[string]*Account{}, capacity: space.Free,
	}
	if l.quotas, err = openQuotas(dir); err != nil {
		log.Debug("disk limits are enforced by measuring only", "reason", err)
	}

	ctx, cancel := context.WithCancel(context.Background())
	l.cancel = cancel
	if l.notifier, err = openNotifier(dir); err != nil {
		log.Debug("deleted files count only while they are open or mapped", "reason", err)
	} else {
		l.watching.Go(func() { l.notifier.run(ctx, l.attribute, l.loseTrack) })
	}
	return l, nil
}

// Close ends the background work.
func (l *Ledger) Close() {
	l.cancel()
	l.watching.Wait()
	l.Trash.Close()
}

// Shortage describes the lack of space or inodes, if any, and returns how much to free. If the previous check found a
// shortage (wasLow), 25% more must be free. This prevents flapping.
func (l *Ledger) Shortage(wasLow bool) (text string, missing Amount) {
	space, err := SpaceOf(l.dir)
	if err != nil {
		return "", missing
	}

	needed := l.Reserve
	for r := range resources {
		if wasLow {
			needed[r] += needed[r] / 4
		}
		missing[r] = max(needed[r]-space.Free[r], 0)
	}

	switch {
	case missing[Bytes] > 0:
		text = fmt.Sprintf("%d MiB free, at least %d MiB needed", space.Free[Bytes]>>20, needed[Bytes]>>20)
	case missing[Inodes] > 0:
		text = fmt.Sprintf("%d inodes free, at least %d needed", space.Free[Inodes], needed[Inodes])
	}
	return text, missing
}

// Add opens an allocation's account. The caller must close it.
func (l *Ledger) Add(owner Owner) *Account {
	l.mu.Lock()
	defer l.mu.Unlock()

	a := &Account{
		owner: owner, ledger: l, turn: make(chan struct{}, 1), charges: map[string]int64{}, confined: map[string]bool{},
		included: map[string]bool{}, overlays: map[uint64]bool{},
	}
	a.untracked.Store(owner.Recovered || l.notifier == nil)
	for _, other := range l.accounts {
		if other.owner.Namespace == owner.Namespace {
			a.turn = other.turn
		}
	}
	space, _ := SpaceOf(l.dir) // the first measurement replaces it
	a.calm.free = space.Free
	l.accounts[owner.ID] = a
	return a
}

// Account returns an allocation's account. It exists while any of the allocation's tasks is being started or runs.
func (l *Ledger) Account(id string) *Account {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.accounts[id]
}

func (l *Ledger) all() []*Account {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Collect(maps.Values(l.accounts))
}
