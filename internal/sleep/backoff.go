package sleep

import (
	"math/rand/v2"
	"time"
)

// Doubled returns first, doubled n times, up to limit. It suits timeouts, and schedules that must be reproducible.
func Doubled(first, limit time.Duration, n int) time.Duration {
	if first > limit>>n {
		return limit
	}
	return first << n
}

// Jitter returns a random duration from 60% to 100% of d.
func Jitter(d time.Duration) time.Duration { return d - rand.N(max(d, 0)/5*2+1) }

// Pause returns the pause before a retry that follows n earlier pauses. It varies by a quarter around Doubled, so that
// clients that have failed together do not retry together. Near the limit, it varies downward only.
func Pause(first, limit time.Duration, n int) time.Duration {
	return Jitter(Doubled(first+first/4, limit, n))
}

// Pauses counts the pauses of a retry loop. It is not safe for concurrent use.
type Pauses struct {
	first, limit time.Duration
	n            int
}

// Backoff returns pauses that double from first up to limit, with jitter.
func Backoff(first, limit time.Duration) *Pauses { return &Pauses{first: first, limit: limit} }

// Next returns the next Pause.
func (p *Pauses) Next() time.Duration {
	p.n++
	return Pause(p.first, p.limit, p.n-1)
}

// Reset returns to the first pause.
func (p *Pauses) Reset() { p.n = 0 }
