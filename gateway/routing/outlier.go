package routing

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
)

// UnreachableEjection is how long a replica is ejected after a failed connection attempt.
const UnreachableEjection = time.Second

const (
	// baseEjection is how long a failing or slow replica is ejected the first time. The period doubles with each
	// further ejection, up to maxEjection.
	baseEjection = 5 * time.Second

	maxEjection   = 2 * time.Minute
	forgetAfter   = 5 * maxEjection // after this long without an ejection, the period returns to baseEjection
	maxFailures   = 5               // consecutive failures that cause an ejection
	sweepInterval = 2 * time.Second // time between latency comparisons
	minSamples    = 20              // responses per interval needed for a comparison

	// A replica is slow if its latency is over slowFactor times the median and also over the median plus slowBy. For
	// example, the threshold is 11 ms for a median of 1 ms, and 400 ms for a median of 100 ms.
	slowFactor = 4
	slowBy     = 10 * time.Millisecond
)

// Reasons for an ejection.
const (
	ejectedUnreachable = iota
	ejectedFailing
	ejectedSlow
	numReasons
)

var ejectionNames = [numReasons]string{"unreachable", "failing", "slow"}

// health is the outlier detector's state for one replica.
type health struct {
	ejectedUntil atomic.Int64 // Unix nanoseconds
	failures     atomic.Int64 // number of consecutive failures
	answeredAt   atomic.Int64 // Unix nanoseconds
	nanos        atomic.Int64 // total latency since the last call to ejectSlow
	latest       atomic.Int64 // latency of the last response, in nanoseconds
	responses    atomic.Int64
	refusedAt    atomic.Int64 // when connecting last failed, in Unix nanoseconds
	ejections    atomic.Int64 // number of recent ejections; see forgetAfter
}

// Usable reports whether the replica may receive requests. It returns false while the replica is ejected.
func (h *health) Usable(now time.Time) bool { return h.ejectedUntil.Load() <= now.UnixNano() }

// Failures returns the current number of consecutive failures.
func (h *health) Failures() int64 { return h.failures.Load() }

// Succeeded records a response and its latency.
func (h *health) Succeeded(took time.Duration) {
	h.nanos.Add(int64(took))
	h.latest.Store(int64(took))
	h.responses.Add(1)
	h.Recovered()
}

// DoneWithin reports whether the replica would finish its requests in time, even one after the other. It is false until
// the replica has responded.
func (e *Replica) DoneWithin(limit time.Duration) bool {
	latest := time.Duration(e.latest.Load())
	return latest > 0 && latest*time.Duration(e.InFlight.Load()) < limit
}

// Recovered records a response, or progress on one, whose latency says nothing about the replica.
func (h *health) Recovered() {
	h.Progressed()
	if h.failures.Load() != 0 {
		h.failures.Store(0)
	}
}

// Progressed records a part of a response, which may yet turn out to be an error.
func (h *health) Progressed() { h.answeredAt.Store(time.Now().UnixNano()) }

// AnsweredSince reports whether the replica has answered any request since t, or has made progress on one.
func (h *health) AnsweredSince(t time.Time) bool { return h.answeredAt.Load() > t.UnixNano() }

// Unreached reports whether the replica has answered nothing since connecting to it failed.
func (h *health) Unreached() bool { return h.refusedAt.Load() > h.answeredAt.Load() }

// OnlySilent reports whether e has answered nothing since t, while another replica of v has.
func (v *Version) OnlySilent(e *Replica, t time.Time) bool {
	return !e.AnsweredSince(t) && slices.ContainsFunc(v.Ready, func(other *Replica) bool { return other.AnsweredSince(t) })
}

// OutlierDetector temporarily ejects replicas that are unreachable, failing or slow. Pick skips a replica while it is
// ejected.
type OutlierDetector struct {
	log     *slog.Logger
	mu      sync.Mutex // serializes d.eject, so that it never ejects more than half of the replicas
	ejected [numReasons]atomic.Int64
}

// NewOutlierDetector returns a detector that reports ejections to the given logger.
func NewOutlierDetector(log *slog.Logger) *OutlierDetector { return &OutlierDetector{log: log} }

// Ejections returns the number of ejections so far, keyed by reason.
func (d *OutlierDetector) Ejections() map[string]int64 {
	counts := make(map[string]int64, numReasons)
	for i, reason := range ejectionNames {
		counts[reason] = d.ejected[i].Load()
	}
	return counts
}

// Failed records a failure and ejects the replica after several in a row.
func (d *OutlierDetector) Failed(v *Version, e *Replica) {
	if e.failures.Add(1) >= maxFailures && d.eject(v, e, time.Now()) {
		d.ejected[ejectedFailing].Add(1)
	}
}

// Unreachable briefly ejects a replica after a failed connection attempt. Unlike other ejections, this one is not
// limited to half of the replicas.
func (d *OutlierDetector) Unreachable(e *Replica) {
	e.ejectedUntil.Store(time.Now().Add(UnreachableEjection).UnixNano())
	e.refusedAt.Store(time.Now().UnixNano())
	d.ejected[ejectedUnreachable].Add(1)
}

// eject ejects a replica, for a longer period each time. It never ejects more than half of a version's replicas: if
// most of them look bad, the cause is probably elsewhere.
func (d *OutlierDetector) eject(v *Version, e *Replica, now time.Time) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !e.Usable(now) {
		return false
	}
	ejected := 1
	for _, other := range v.Ready {
		if !other.Usable(now) {
			ejected++
		}
	}
	if 2*ejected > len(v.Ready) {
		return false
	}
	if now.UnixNano()-e.ejectedUntil.Load() > int64(forgetAfter) {
		e.ejections.Store(0)
	}
	pause := sleep.Doubled(baseEjection, maxEjection, int(e.ejections.Add(1)-1))
	e.ejectedUntil.Store(now.Add(pause).UnixNano())
	e.failures.Store(0)
	d.log.Warn("ejecting failing or slow replica", "alloc", e.Alloc, "for", pause)
	return true
}

// Run periodically ejects slow replicas until ctx ends.
func (d *OutlierDetector) Run(ctx context.Context, r *Router) {
	tick := time.NewTicker(sweepInterval)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		for _, m := range r.Table().Models {
			for _, v := range m.All {
				d.ejectSlow(v, time.Now())
			}
		}
	}
}

// ejectSlow ejects the replicas of v that were far slower than the median since the previous call.
func (d *OutlierDetector) ejectSlow(v *Version, now time.Time) {
	type measured struct {
		*Replica
		mean time.Duration
	}
	var all []measured
	for _, e := range v.Ready {
		nanos := e.nanos.Swap(0)
		n := e.responses.Swap(0)
		if n >= minSamples {
			all = append(all, measured{e, time.Duration(nanos / n)})
		}
	}
	if len(all) < 3 {
		return // too few replicas to identify an outlier
	}
	slices.SortFunc(all, func(a, b measured) int { return int(a.mean - b.mean) })
	median := all[len(all)/2].mean
	for _, m := range all {
		if m.mean > slowFactor*median && m.mean > median+slowBy && d.eject(v, m.Replica, now) {
			d.ejected[ejectedSlow].Add(1)
		}
	}
}
