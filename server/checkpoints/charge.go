package checkpoints

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// recountInterval limits how often a namespace's directories are listed to find out what it has really written.
const recountInterval = 10 * time.Second

// minObjectBytes is the least that an object is charged. By default, ext4 has one inode for this many bytes.
const minObjectBytes = 16 << 10

// A namespace's limit applies to its checkpoints when they are reported. Until then, and after they are replaced, their
// objects are not in the state. An account charges those bytes when they are written, against the same limit.
type account struct {
	mu        sync.Mutex
	excess    map[cluster.CheckpointKey]int64  // at least the bytes in each directory that the state does not count
	settled   map[cluster.CheckpointKey]uint64 // ModifyIndex of the sets that had no excess; a deletion makes one
	recounted time.Time

	promised map[cluster.CheckpointKey]map[string]promised // by name; they are part of excess
	promises int                                           // entries in the inner maps
	pruned   time.Time
}

// maxPromises limits the packs of a namespace that have a valid link. The servers relay further packs.
const maxPromises = 1 << 16

// promised is a pack for which a node has a link. It stays charged while a listing does not show it yet.
type promised struct {
	size  int64
	until time.Time
}

// withAccount calls use with the locked account of a namespace and its limit, unless it has no limit.
func (s *Service) withAccount(namespace string, use func(a *account, limit int64) error) error {
	limit := s.cfg.Store.State().Snapshot().CheckpointLimit(namespace)
	if limit < 0 {
		return nil
	}
	stored, _ := s.accounts.LoadOrStore(namespace, &account{
		excess: map[cluster.CheckpointKey]int64{}, settled: map[cluster.CheckpointKey]uint64{},
		promised: map[cluster.CheckpointKey]map[string]promised{},
	})
	a := stored.(*account)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.prune(time.Now())
	return use(a, limit)
}

// prune forgets the packs that can no longer arrive. The next recount returns their charge.
func (a *account) prune(now time.Time) {
	if now.Sub(a.pruned) < recountInterval {
		return
	}
	a.pruned = now
	a.promises = 0
	for key, packs := range a.promised {
		maps.DeleteFunc(packs, func(_ string, p promised) bool { return now.After(p.until) })
		a.promises += len(packs)
		if len(packs) == 0 {
			delete(a.promised, key)
		}
	}
}

// charge adds an object to the account of a set's namespace. It fails with cluster.CodeTooLarge if that is full.
func (s *Service) charge(ctx context.Context, key cluster.CheckpointKey, name string, size int64) error {
	return s.withAccount(key.Namespace, func(a *account, limit int64) error {
		return s.add(ctx, a, key, max(0, size-a.promised[key][name].size), limit)
	})
}

// promise is like charge for a pack that a node writes later. It reports whether the node may get a link.
func (s *Service) promise(ctx context.Context, key cluster.CheckpointKey, name string, size int64) (bool, error) {
	tooMany := false
	err := s.withAccount(key.Namespace, func(a *account, limit int64) error {
		tooMany = a.promises >= maxPromises
		if tooMany {
			return nil
		}
		paid := a.promised[key][name].size
		if err := s.add(ctx, a, key, max(0, size-paid), limit); err != nil {
			return err
		}

		if a.promised[key] == nil {
			a.promised[key] = map[string]promised{}
		}
		if paid == 0 {
			a.promises++
		}
		a.promised[key][name] = promised{max(size, paid), time.Now().Add(arrivalTime)}
		return nil
	})
	return err == nil && !tooMany, err
}

// add adds bytes to the excess of a set, if they fit. The caller must hold a.mu.
func (s *Service) add(ctx context.Context, a *account, key cluster.CheckpointKey, size, limit int64) error {
	if _, counted := a.excess[key]; !counted { // another server, or this one before a restart, may have written there
		if err := s.count(ctx, a, key); err != nil {
			return err
		}
	}

	const maxSets = 1000 // recounting sets aside the sets without an excess
	fits := func() bool { return a.total()+size <= limit }
	if (!fits() || len(a.excess) > maxSets) && time.Since(a.recounted) > recountInterval {
		if err := s.recount(ctx, a); err != nil {
			return err
		}
	}
	if !fits() {
		return cluster.Errorf(cluster.CodeTooLarge,
			"the unfinished uploads and replaced checkpoints of namespace %q have reached its limit of %d GiB: "+
				"save less, or have an operator raise its meta.%s", key.Namespace, limit>>30, cluster.MetaMaxCheckpointGB)
	}
	a.excess[key] += size
	return nil
}

func (a *account) total() (bytes int64) {
	for _, excess := range a.excess {
		bytes += excess
	}
	return bytes
}

// recount subtracts the bytes that have since been reported or deleted. The caller must hold a.mu.
func (s *Service) recount(ctx context.Context, a *account) error {
	snap := s.cfg.Store.State().Snapshot()
	for key, index := range a.settled {
		if set := snap.CheckpointSet(key); set != nil && set.ModifyIndex == index {
			continue
		}
		if err := s.count(ctx, a, key); err != nil {
			return err
		}
	}

	for key := range a.excess {
		if err := s.count(ctx, a, key); err != nil {
			return err
		}
	}
	a.recounted = time.Now()
	return nil
}

// count lists the directory of a set to find its excess. The caller must hold a.mu.
func (s *Service) count(ctx context.Context, a *account, key cluster.CheckpointKey) error {
	sizes, err := s.objectSizes(ctx, key)
	if err != nil {
		return err
	}

	for name, p := range a.promised[key] {
		sizes[name] = max(sizes[name], p.size)
	}
	var excess int64
	for _, size := range sizes {
		excess += max(size, minObjectBytes)
	}
	delete(a.excess, key)
	delete(a.settled, key)
	if set := s.cfg.Store.State().Snapshot().CheckpointSet(key); set != nil {
		for _, p := range set.Parts() {
			excess -= p.Charge()
		}
		if excess <= 0 {
			a.settled[key] = set.ModifyIndex
		}
	}
	if excess > 0 {
		a.excess[key] = excess
	}
	return nil
}
