package mirror

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
)

// fillUp adds replays that wait for a channel until the queue refuses one. It returns how many it has added.
func fillUp(q *Queue, tenant string, bytes int64, release <-chan struct{}, finished *atomic.Int64) (added int) {
	replay := func(ctx context.Context) {
		select {
		case <-release:
			finished.Add(1)
		case <-ctx.Done():
		}
	}
	for q.Add(tenant, bytes, func() Replay { return replay }) {
		added++
	}
	return added
}

func TestSlowTenantBlocksNoOther(t *testing.T) {
	for name, c := range map[string]struct {
		bytes       int64
		slow, other int
	}{
		"small requests": {10, MaxRunning + MaxWaiting, MaxRunning + MaxWaiting},
		"large requests": {MaxBytes / 64, 48, 12},
		"too large":      {MaxBytes, 0, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				q := NewQueue()
				defer q.Close()
				var finished atomic.Int64
				if got := fillUp(q, "slow", c.bytes, nil, &finished); got != c.slow {
					t.Errorf("the first tenant added %d replays, want %d", got, c.slow)
				}

				for round := 1; round <= 2; round++ { // finished replays make room
					release := make(chan struct{})
					fillUp(q, "other", c.bytes, release, &finished)
					close(release)
					synctest.Wait()
					if got := int(finished.Load()); got != round*c.other {
						t.Errorf("round %d: the other tenant finished %d replays, want %d", round, got, round*c.other)
					}
				}
			})
		})
	}
}
