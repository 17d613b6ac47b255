package registry

import (
	"context"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/cluster"
)

// Limits for the pushes that wait for a slot.
const (
	maxWaiting = 64 // for each namespace
	maxWait    = 10 * time.Minute
)

// A queue holds the waiting pushes of one namespace. Only its first push competes for a slot, so namespaces take turns.
type queue struct {
	first  *semaphore.Weighted
	length int // guarded by Registry.mu
}

// startPush validates the model name and waits for one of the Config.MaxPushes slots.
func (r *Registry) startPush(ctx context.Context, name, namespace string) (done func(), err error) {
	if err := cluster.ValidModelName(name); err != nil {
		return nil, err
	}
	if !r.slots.TryAcquire(1) && !r.awaitSlot(ctx, namespace) {
		return nil, cluster.Errorf(cluster.CodeUnavailable,
			"this server is already receiving %d models, the limit set by --max-uploads; try again in a moment",
			r.cfg.MaxPushes)
	}
	return func() { r.slots.Release(1) }, nil
}

// awaitSlot reports whether it has acquired a slot.
func (r *Registry) awaitSlot(ctx context.Context, namespace string) bool {
	ctx, cancel := context.WithTimeout(ctx, maxWait)
	defer cancel()
	first, length := r.resizeQueue(namespace, 1)
	defer r.resizeQueue(namespace, -1)

	if length > maxWaiting || first.Acquire(ctx, 1) != nil {
		return false
	}
	defer first.Release(1)
	return r.slots.Acquire(ctx, 1) == nil
}

// resizeQueue changes the length of a namespace's queue, which exists only while it is not empty.
func (r *Registry) resizeQueue(namespace string, change int) (first *semaphore.Weighted, length int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	q := r.queues[namespace]
	if q == nil {
		q = &queue{first: semaphore.NewWeighted(1)}
		r.queues[namespace] = q
	}
	q.length += change
	if q.length == 0 {
		delete(r.queues, namespace)
	}
	return q.first, q.length
}
