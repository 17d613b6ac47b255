package mlflow

import (
	"context"
	"errors"
	"sync"

	"golang.org/x/sync/semaphore"
)

// ErrBusy reports that a call has waited too long for its namespace's share. MLflow has not seen the call.
var ErrBusy = errors.New("this namespace has too many large calls to MLflow under way: try again later")

// A budget is an amount, such as bytes, of which each namespace may hold a share. Waiters are served in order. They
// take their namespace's share first, so one namespace cannot fill the common queue.
type budget struct {
	total  *semaphore.Weighted
	share  int64
	free   int64    // amounts up to this are not counted, so small calls never wait behind large ones
	shares sync.Map // a *semaphore.Weighted for each namespace that has existed
}

func newBudget(total, share, free int64) *budget {
	return &budget{total: semaphore.NewWeighted(total), share: share, free: free}
}

// reserve waits for an amount of at most one share, for up to callTimeout. It fails only with a context's error. The
// returned function may be called more than once.
func (b *budget) reserve(ctx context.Context, namespace string, n int64) (release func(), err error) {
	if n <= b.free {
		return func() {}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	stored, _ := b.shares.LoadOrStore(namespace, semaphore.NewWeighted(b.share))
	share := stored.(*semaphore.Weighted)
	if err := share.Acquire(ctx, n); err != nil {
		return nil, err
	}
	if err := b.total.Acquire(ctx, n); err != nil {
		share.Release(n)
		return nil, err
	}
	return sync.OnceFunc(func() {
		b.total.Release(n)
		share.Release(n)
	}), nil
}

// admit is like reserve, for a call that has not been sent to MLflow yet.
func (b *budget) admit(ctx context.Context, namespace string, n int64) (release func(), err error) {
	release, err = b.reserve(ctx, namespace, n)
	if errors.Is(err, context.DeadlineExceeded) {
		return nil, ErrBusy
	}
	return release, err
}
