package admission

import (
	"cmp"
	"maps"
	"net"
	"sync"
	"time"

	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/lru"
)

// maxClients limits the number of clients whose usage is tracked.
const maxClients = 100_000

// clientLimiter limits the request rate and the concurrency of each client.
type clientLimiter struct {
	rate            float64 // requests per second; 0 means unlimited
	burst, inFlight int     // an inFlight of 0 means unlimited
	perMinute       int64   // tokens of language models; 0 means unlimited

	mu  sync.Mutex
	all lru.Cache[string, *clientUsage]
}

// clientUsage is one client's token bucket and in-flight count.
type clientUsage struct {
	tokens   float64
	at       time.Time
	inFlight int

	// paidAt holds when the rate will have paid for the tokens of language models that the client has used. It is kept
	// by the models' tenant, because their servers report the tokens, and could otherwise lock the client out of others.
	paidAt map[string]time.Time
}

// enter admits a request, or returns an error with a retry delay. Call l.leave when the request finishes.
func (l *clientLimiter) enter(identity string, now time.Time) (*clientUsage, error) {
	return l.check(identity, now, true)
}

// peek checks the limits like l.enter, but does not count a request.
func (l *clientLimiter) peek(identity string, now time.Time) error {
	_, err := l.check(identity, now, false)
	return err
}

func (l *clientLimiter) check(identity string, now time.Time, enter bool) (*clientUsage, error) {
	if l.rate == 0 && l.inFlight == 0 && l.perMinute == 0 {
		return nil, nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	c := l.all.Get(identity)
	if c == nil {
		c = &clientUsage{tokens: float64(l.burst), at: now}
		l.all.Put(identity, c, 1)
	}
	if l.inFlight > 0 && c.inFlight >= l.inFlight {
		return nil, wire.RetryLater(
			oip.Errorf(429, "client in-flight limit of %d reached (the gateway's --client-in-flight)", c.inFlight),
			time.Second)
	}
	if l.rate > 0 {
		c.tokens = min(float64(l.burst), c.tokens+l.rate*now.Sub(c.at).Seconds())
		c.at = now
		if c.tokens < 1 {
			wait := time.Duration((1 - c.tokens) / l.rate * float64(time.Second))
			return nil, wire.RetryLater(
				oip.Errorf(429, "client rate limit of %g requests per second exceeded (the gateway's --client-rate); "+
					"retry in %s", l.rate, wait.Round(time.Millisecond)), wait)
		}
		if enter {
			c.tokens--
		}
	}
	if enter {
		c.inFlight++
	}
	return c, nil
}

func (l *clientLimiter) leave(c *clientUsage) {
	if c != nil {
		l.mu.Lock()
		defer l.mu.Unlock()
		c.inFlight--
	}
}

// checkTokens returns an error while a client has used more than a minute's worth of tokens in advance.
func (l *clientLimiter) checkTokens(c *clientUsage, tenant string, now time.Time) error {
	if l.perMinute == 0 {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if !c.paidAt[tenant].After(now.Add(time.Minute)) {
		return nil
	}
	wait := c.paidAt[tenant].Sub(now) - time.Minute
	return wire.RetryLater(
		oip.Errorf(429, "client limit of %d tokens per minute exceeded (the gateway's --client-tokens-per-minute); "+
			"retry in %s", l.perMinute, wait.Round(time.Second)), wait)
}

// spendTokens charges a client for a finished request. Only then is the number of tokens known.
func (l *clientLimiter) spendTokens(c *clientUsage, tenant string, tokens int64) {
	if l.perMinute == 0 {
		return
	}
	const maxMinutes = 24 * 60 // for one request, whatever its server claims
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(c.paidAt, func(_ string, at time.Time) bool { return at.Before(now) })
	if c.paidAt == nil {
		c.paidAt = map[string]time.Time{}
	}
	debt := time.Duration(min(float64(tokens)/float64(l.perMinute), maxMinutes) * float64(time.Minute))
	c.paidAt[tenant] = cmp.Or(c.paidAt[tenant], now).Add(debt)
}

// hostOf strips the port from an address, since one client connects from many ports.
func hostOf(address string) string {
	if host, _, err := net.SplitHostPort(address); err == nil {
		return host
	}
	return address
}
