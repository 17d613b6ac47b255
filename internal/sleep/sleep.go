// Package sleep provides pauses that end early when a context is done, and the backoff between retries.
package sleep

import (
	"context"
	"time"
)

// For waits until d has passed or ctx is done. It reports whether ctx is still active.
func For(ctx context.Context, d time.Duration) bool { return OrWake(ctx, d, nil) }

// OrWake is like For, but also returns when it receives from wake.
func OrWake(ctx context.Context, d time.Duration, wake <-chan struct{}) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()

	select {
	case <-timer.C:
	case <-wake:
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// UntilTick returns the time until the clock reaches the next multiple of d. Goroutines that poll at such times wake
// the process once for all of them, and waking it often costs more than their work.
func UntilTick(d time.Duration) time.Duration { return d - time.Duration(time.Now().UnixNano())%d }
