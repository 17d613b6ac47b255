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

// A namespace's limit applies to its checkpoints when they are reported. Until then, and after they are replaced, their
// objects are not in the state. An account charges those bytes when they are written, against the same limit.
type account struct {
	mu        sync.Mutex
	excess    map[cluster.CheckpointKey]int64 // at least the bytes in each directory that the state does not count
	recounted time.Time
}

// charge adds a write to the account of a set's namespace. It fails with cluster.CodeTooLarge if that is full.
func (s *Service) charge(ctx context.Context, key cluster.CheckpointKey, size int64) error {
	limit := s.cfg.Store.State().Snapshot().CheckpointLimit(key.Namespace)
	if limit < 0 {
		return nil
	}
	stored, _ := s.accounts.LoadOrStore(key.Namespace, &account{excess: map[cluster.CheckpointKey]int64{}})
	a := stored.(*account)
	a.mu.Lock()
	defer a.mu.Unlock()

	const maxSets = 1000 // recounting forgets the sets without an excess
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
	for key := range a.excess {
		var excess int64
		err := s.transfer(ctx, func() error {
			objects, err := s.cfg.Objects.List(ctx, key.Dir())
			for _, o := range objects {
				excess += o.Size
			}
			return err
		})
		if err != nil {
			return err
		}
		if set := s.cfg.Store.State().Snapshot().CheckpointSet(key); set != nil {
			for _, p := range set.Parts() {
				excess -= p.Size
			}
		}
		a.excess[key] = excess
	}
	maps.DeleteFunc(a.excess, func(_ cluster.CheckpointKey, excess int64) bool { return excess <= 0 })
	a.recounted = time.Now()
	return nil
}
