package admission

import (
	"net/http"
	"sync"
	"time"

	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/lru"
)

// keyBurst is how far a key may run ahead of its rate.
const keyBurst = time.Second

// keyLimiter applies the rate limits of API keys.
type keyLimiter struct {
	mu     sync.Mutex
	paidAt lru.Cache[string, time.Time] // by accessor: when the rate will have paid for the admitted requests
}

func newKeyLimiter() *keyLimiter { return &keyLimiter{paidAt: lru.New[string, time.Time](maxClients)} }

// check returns an error with a retry delay if an inference would exceed the caller's rate. Otherwise it counts the
// request, if count is set. Other requests are free, because clients read a model's metadata before they call it.
func (l *keyLimiter) check(caller auth.Caller, r Request, count bool) error {
	if caller.PerMinute <= 0 || !r.Route.Infers() {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now() // not r.Arrived, which precedes a slow body
	debt := max(0, l.paidAt.Get(caller.Accessor).Sub(now))
	if wait := debt - keyBurst; wait > 0 {
		return wire.RetryLater(oip.Errorf(http.StatusTooManyRequests,
			"the key's limit of %d requests per minute is exceeded; retry in %s",
			caller.PerMinute, wait.Round(time.Millisecond)), wait)
	}
	if count {
		l.paidAt.Put(caller.Accessor, now.Add(debt+time.Minute/time.Duration(caller.PerMinute)), 1)
	}
	return nil
}
