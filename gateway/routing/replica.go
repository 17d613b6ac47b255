package routing

import (
	"strconv"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Replica is a ready worker. A Replica and its statistics survive route updates.
type Replica struct {
	Alloc, Address string
	Key            string // Alloc, a space, and Address
	Namespace      string

	// These describe a server behind a proxy; see pb.Endpoint.
	Protocol, ServedName string
	Slots                int64
	busyUntil            atomic.Int64 // Unix nanoseconds; see MarkBusy

	InFlight atomic.Int64 // requests from this gateway; maintained by the sender
	health
	Answered  RequestSample
	QueueTime QueueTime
	Execution atomic.Pointer[Execution] // nil until fetched
}

// Execution is a replica's cached description of how it runs its model.
type Execution struct {
	*oip.Execution // nil if the replica did not respond
	Fetched        time.Time
}

// RequestSample holds the hashes of a few recent requests, at most one per second.
type RequestSample struct {
	second atomic.Int64 // Unix time of the latest sample
	hashes [8]atomic.Uint64
}

// Offer adds a request to the sample, unless one was already added during the same second. The hash function is
// called only if the request is added.
func (s *RequestSample) Offer(now time.Time, hash func() uint64) {
	if second := now.Unix(); s.second.Load() != second && s.second.Swap(second) != second {
		s.hashes[second%int64(len(s.hashes))].Store(hash())
	}
}

// Contains reports whether the sample has a request with this hash.
func (s *RequestSample) Contains(hash uint64) bool {
	for i := range s.hashes {
		if s.hashes[i].Load() == hash {
			return true
		}
	}
	return false
}

// QueueTime accumulates how long requests are queued at a replica.
type QueueTime struct {
	micros, responses atomic.Int64
	untimed           atomic.Bool // the replica does not report queue times
}

// Add records the value of a response's oip.HeaderQueueTime.
func (q *QueueTime) Add(header string) {
	us, err := strconv.ParseInt(header, 10, 64)
	if err != nil || us < 0 {
		q.untimed.Store(true)
		return
	}
	q.micros.Add(us)
	q.responses.Add(1)
}

// Mean returns the mean queue time since the previous call, in milliseconds. If there were no responses, the mean is
// zero for an idle replica and unknown for a busy one.
func (q *QueueTime) Mean(inFlight int64) (ms float64, known bool) {
	us := q.micros.Swap(0)
	n := q.responses.Swap(0)
	switch {
	case q.untimed.Load():
		return 0, false
	case n > 0:
		return float64(us) / float64(n) / 1000, true
	}
	return 0, inFlight == 0
}
