package attempt

import (
	"context"
	"encoding/binary"
	"hash/maphash"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/lru"
)

const (
	maxSuspects      = 10_000
	baseQuarantine   = 5 * time.Second // length of the first quarantine; shorter than a replica takes to restart
	quarantineFactor = 6               // each quarantine is this many times as long as the previous one
	maxQuarantine    = 3 * time.Hour
	suspectTTL       = 10 * time.Minute
)

// suspects tracks requests that were in flight when a replica died. Such a request may have had nothing to do with the
// crash. But if it was the cause, client retries would take down every replica in turn.
//
// Requests identical to a suspect therefore run one at a time. If a second replica dies while serving one, the request
// is quarantined: the gateway rejects it for a while. If a replica responds instead, the request is no longer a
// suspect.
//
// Probes and benchmarks send the same request repeatedly, so unrelated replica failures would get it quarantined. To
// prevent that, a request is not suspected if the replica has served it before.
type suspects struct {
	until atomic.Int64 // when tracking expires, in Unix nanoseconds

	mu   sync.Mutex
	all  lru.Cache[string, *suspect]
	seed maphash.Seed
}

type suspect struct {
	key          string
	blockedUntil time.Time     // end of the quarantine
	next         time.Duration // length of the next quarantine
	probe        chan struct{} // closed when the current attempt finishes; nil if there is none
}

func newSuspects() suspects {
	return suspects{all: lru.New[string, *suspect](maxSuspects), seed: maphash.MakeSeed()}
}

// active reports whether there may be any suspects. Usually there are none, and requests need not be hashed.
func (s *suspects) active(now time.Time) bool { return now.UnixNano() < s.until.Load() }

// hash identifies a request by the longest part of its body. The other parts may differ between attempts, for example
// in the remaining timeout.
func (s *suspects) hash(body [][]byte) uint64 {
	var longest []byte
	for _, part := range body {
		if len(part) > len(longest) {
			longest = part
		}
	}
	return maphash.Bytes(s.seed, longest)
}

// key identifies a request to the model version at path.
func (s *suspects) key(path string, body [][]byte) string {
	return path + string(binary.LittleEndian.AppendUint64([]byte{0}, s.hash(body)))
}

// recordServed notes that the replica has served a request. Only a sample of the requests is kept.
func (s *suspects) recordServed(e *routing.Replica, now time.Time, body [][]byte) {
	e.Answered.Offer(now, func() uint64 { return s.hash(body) })
}

// servedBefore reports whether the replica is known to have served an identical request.
func (s *suspects) servedBefore(e *routing.Replica, body [][]byte) bool {
	return e.Answered.Contains(s.hash(body))
}

// enter checks a request before it is sent. If the request is not a suspect, enter returns nil. If it is in quarantine,
// enter returns an error. For any other suspect, enter waits until no identical request is running and then returns the
// suspect.
func (s *suspects) enter(ctx context.Context, model, path string, body [][]byte) (*suspect, error) {
	key := s.key(path, body)
	for {
		s.mu.Lock()
		x := s.all.Get(key)
		if x == nil {
			s.mu.Unlock()
			return nil, nil
		}
		remaining := time.Until(x.blockedUntil)
		running := x.probe
		if remaining <= 0 && running == nil {
			x.probe = make(chan struct{})
		}
		s.mu.Unlock()
		switch {
		case remaining > 0:
			return nil, wire.RetryLater(
				oip.Errorf(502, "model %q: this request may have crashed several replicas and is blocked for %s",
					model, remaining.Round(time.Second)), remaining)
		case running == nil:
			return x, nil
		}
		select {
		case <-running:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// add marks a request as a suspect. Identical requests then wait until the caller calls s.leave.
func (s *suspects) add(path string, body [][]byte) *suspect {
	key := s.key(path, body)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.keepActive(suspectTTL)
	x := s.all.Get(key)
	if x == nil {
		x = &suspect{key: key, next: baseQuarantine}
		s.all.Put(key, x, 1)
	}
	if x.probe == nil {
		x.probe = make(chan struct{})
	}
	return x
}

// keepActive keeps tracking enabled for at least d. The caller must hold s.mu.
func (s *suspects) keepActive(d time.Duration) {
	s.until.Store(max(s.until.Load(), time.Now().Add(d).UnixNano()))
}

// clear removes a suspect that has received a response.
func (s *suspects) clear(x *suspect) {
	s.mu.Lock()
	if s.all.Get(x.key) == x {
		s.all.Remove(x.key)
	}
	if s.all.Len() == 0 {
		s.until.Store(0)
	}
	s.mu.Unlock()
	s.leave(x)
}

// quarantine blocks a suspect after another replica has died. It returns false if x is no longer a suspect, for example
// because an identical request has since received a response.
func (s *suspects) quarantine(x *suspect) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.all.Get(x.key) != x {
		return false
	}
	if now := time.Now(); !now.Before(x.blockedUntil) { // otherwise a concurrent request already started the quarantine
		x.blockedUntil = now.Add(x.next)
		x.next = min(quarantineFactor*x.next, maxQuarantine)
		s.keepActive(suspectTTL + x.next)
	}
	return true
}

// leave lets the next identical request proceed.
func (s *suspects) leave(x *suspect) {
	if x == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if x.probe != nil {
		close(x.probe)
		x.probe = nil
	}
}
