// Package runs shows what batch jobs write: their files, the curves in their TensorBoard files, and their use of
// resources. It reads the directory of a running task from its node, and otherwise the newest stored state. It keeps
// only caches, and checks no permissions. DESIGN.md explains the decisions.
package runs

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/lru"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/server/history"
)

const (
	// MaxItems limits the items of a run in one response.
	MaxItems    = 32
	maxRunItems = 256 // in all; no sweep has more

	// A request starts no further reading after readTime, and gives up after readTimeout.
	readTime    = 3 * time.Second
	readTimeout = 20 * time.Second
	// nodeTimeout is how long a node may take for a short answer.
	nodeTimeout = 3 * time.Second

	cacheBytes          = 256 << 20
	namespaceCacheBytes = 96 << 20
)

// A FileRequest asks a node for an operation on a path. It reads at most Limit bytes, from Offset.
type FileRequest struct {
	Op, Path      string
	Offset, Limit int64
}

// Config connects a Service to the places that have files.
type Config struct {
	// Node copies the answer of an allocation's node to w.
	Node func(ctx context.Context, a *cluster.Allocation, q FileRequest, w io.Writer) error
	// Object returns an object of a checkpoint set.
	Object func(ctx context.Context, key cluster.CheckpointKey, name string) ([]byte, error)
	// Tracked returns a job's last metrics in MLflow, by group. It may be nil.
	Tracked func(ctx context.Context, job cluster.JobKey) (map[string]map[string]string, error)
	History *history.Service // may be nil
	Logger  *slog.Logger
}

// A Service is safe for concurrent use. Its caller must limit the concurrent calls.
type Service struct {
	cfg     Config
	panics  *panics.Guard      // for the goroutines of a request, which the API does not guard
	updates singleflight.Group // by directory

	mu     sync.Mutex
	caches lru.Cache[string, *lru.Cache[cacheKey, any]] // by namespace
}

// New returns a Service with empty caches.
func New(cfg Config) *Service {
	return &Service{
		cfg: cfg, panics: panics.NewGuard(cfg.Logger), caches: lru.New[string, *lru.Cache[cacheKey, any]](cacheBytes),
	}
}

// A cacheKey names a kind of value, and the allocation or stored state that it is from.
type cacheKey struct{ namespace, kind, source string }

// cached returns a value that must not be modified, or nil.
func (s *Service) cached(key cacheKey) any {
	s.mu.Lock()
	defer s.mu.Unlock()
	if cache := s.caches.Get(key.namespace); cache != nil {
		return cache.Get(key)
	}
	return nil
}

func (s *Service) remember(key cacheKey, value any, bytes int) {
	const overhead = 512 // bytes
	s.mu.Lock()
	defer s.mu.Unlock()
	cache := s.caches.Get(key.namespace)
	if cache == nil {
		cache = new(lru.New[cacheKey, any](namespaceCacheBytes))
	}
	cache.Put(key, value, int64(bytes+overhead))
	s.caches.Put(key.namespace, cache, cache.Weight())
}

// An Item is one working directory of a run: that of a sweep's item, of a gang, or of one index of another group.
type Item struct {
	Name   string
	Group  *cluster.TaskGroup
	key    cluster.CheckpointKey
	allocs []*cluster.Allocation     // oldest first; of a gang, only rank 0
	stored *cluster.StoredCheckpoint // the newest state, or nil
	ended  bool                      // stored is final, even if the allocation has yet to report its end
}

// allocsByKey returns Item.allocs for each working directory.
func allocsByKey(j *cluster.Job, allocs []*cluster.Allocation) map[cluster.CheckpointKey][]*cluster.Allocation {
	byKey := map[cluster.CheckpointKey][]*cluster.Allocation{}
	for _, a := range slices.SortedFunc(slices.Values(allocs), oldestFirst) {
		if g := j.Group(a.TaskGroup); g != nil {
			if key, rank, _ := cluster.CheckpointKeyOf(a, g); rank == 0 {
				byKey[key] = append(byKey[key], a)
			}
		}
	}
	return byKey
}

// Items returns the working directories of a job, given its allocations.
func Items(snap *state.Snapshot, j *cluster.Job, allocs []*cluster.Allocation) (items []Item) {
	byKey := allocsByKey(j, allocs)
	for _, g := range j.TaskGroups {
		if g.CheckpointTask() == nil {
			continue
		}
		count := max(g.Count, 1) // a retry sets the count of a finished item to 0
		if g.Gang != nil {
			count = 1
		}
		for index := range min(count, maxRunItems-len(items)) {
			key := cluster.CheckpointKey{Namespace: j.Namespace, JobID: j.ID, Group: g.Name, Index: index}
			item := Item{Name: g.Name, Group: g, key: key, allocs: byKey[key], stored: newestState(snap, j, key)}
			if count > 1 {
				item.Name = fmt.Sprintf("%s/%d", g.Name, index)
			}
			items = append(items, item)
		}
	}
	return items
}

// ItemsForMetrics is like Items, but needs no job from the history. Only Metrics accepts the result.
func ItemsForMetrics(snap *state.Snapshot, job cluster.JobKey) (items []Item) {
	if j := snap.Job(nil, job); j != nil {
		return Items(snap, j, snap.AllocsOf(j))
	}
	for _, set := range snap.JobCheckpointSets(job) {
		if n := len(set.Stored); n > 0 && len(items) < maxRunItems {
			items = append(items, Item{key: set.Key, stored: set.Stored[n-1]})
		}
	}
	return items
}

// GroupName returns the name of the item's group.
func (item *Item) GroupName() string { return item.key.Group }

func oldestFirst(a, b *cluster.Allocation) int { return cmp.Compare(a.CreateIndex, b.CreateIndex) }

// newestState returns nil if there is no state, or only that of an earlier job with the same ID.
func newestState(snap *state.Snapshot, j *cluster.Job, key cluster.CheckpointKey) *cluster.StoredCheckpoint {
	set := snap.CheckpointSet(key)
	if set == nil || len(set.Stored) == 0 {
		return nil
	}
	if c := set.Stored[len(set.Stored)-1]; c.Attempt >= j.CreateIndex {
		return c
	}
	return nil
}

// running returns the allocation that is writing the directory, or nil.
func (item *Item) running() *cluster.Allocation {
	for _, a := range slices.Backward(item.allocs) {
		if a.ClientStatus == cluster.AllocClientRunning && !item.ended {
			return a
		}
	}
	return nil
}

// starts returns the times at which the task has started, in Unix milliseconds.
func (item *Item) starts() (starts []int64) {
	if item.Group == nil || item.Group.CheckpointTask() == nil {
		return nil
	}
	for _, a := range item.allocs {
		starts = append(starts, history.Starts(a, item.Group.CheckpointTask().Name)...)
	}
	return starts
}

// restarts returns all starts but the first.
func (item *Item) restarts() []int64 {
	starts := item.starts()
	return starts[min(1, len(starts)):]
}
