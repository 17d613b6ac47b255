package attempt

import "sync/atomic"

// Budget limits one model's retries and hedges to a share of its requests, so that they cannot make an outage
// worse. Each request adds a fifth of a retry to the budget, and each retry or hedge spends a whole one. The zero value
// is full.
type Budget struct{ spent atomic.Int64 } // in thousandths of a retry

const (
	retryShare = 200       // budget added per request, in thousandths of a retry
	retryBurst = 1_000_000 // cap of 1,000 retries, enough for all requests in flight on a crashed replica
)

func (b *Budget) earn() {
	if b.spent.Load() > 0 {
		b.spent.Add(-retryShare)
	}
}

func (b *Budget) spend() bool {
	if b.spent.Add(1000) <= retryBurst {
		return true
	}
	b.spent.Add(-1000)
	return false
}
