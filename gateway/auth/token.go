package auth

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"sync"
	"sync/atomic"
	"time"
	"unique"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/singleflight"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/lru"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// Lifetimes and limits of a TokenCache.
const (
	// TokenFresh is how long a lookup result is cached. Deleting a token or changing a policy can take this long to
	// have an effect.
	TokenFresh = 30 * time.Second
	// DefaultGrace is how long after its last lookup a token stays valid while no server is reachable. The certificates
	// of gateways and workers last that long too.
	DefaultGrace = 48 * time.Hour
	// MaxTokens limits the number of cached tokens.
	MaxTokens = 10_000

	// keyFresh replaces TokenFresh for API keys, which are handed to others and leak more often.
	keyFresh = 5 * time.Second
	// unknownFresh is how long a token is remembered as unknown. It is short, so that a new token works soon.
	unknownFresh = 2 * time.Second
	// maxUnknown limits how many tokens are remembered as unknown. Unknown tokens have a separate cache, so that they
	// cannot evict valid tokens.
	maxUnknown    = 1_000
	lookupTimeout = 2 * time.Second
	lookupBackoff = 5 * time.Second // delay between lookups of one token while no server is reachable
	maxLookups    = 64              // concurrent lookups
	maxLookupWait = time.Second     // maximum time to wait for a lookup slot
)

// Tokens looks up a token by the hash of its secret (see acl.HashSecret). An empty hash denotes an anonymous caller.
// Resolve returns nil if the token does not exist.
type Tokens interface {
	Resolve(ctx context.Context, hash string) (*Holder, error)
}

// FleetTokens returns a Tokens backed by the servers' Fleet service.
func FleetTokens(servers grpc.ClientConnInterface) Tokens { return fleetTokens{servers} }

type fleetTokens struct{ servers grpc.ClientConnInterface }

func (f fleetTokens) Resolve(ctx context.Context, hash string) (*Holder, error) {
	reply, err := pb.NewFleetClient(f.servers).ResolveToken(ctx, &pb.ResolveTokenRequest{SecretHash: hash})
	if status.Code(err) == codes.ResourceExhausted {
		return nil, fmt.Errorf("%w: %w", errUnusable, err)
	}
	if err != nil || !reply.Found {
		return nil, err
	}
	return newHolder(reply)
}

// errUnusable means that a server has responded, but with rights that this gateway cannot apply.
var errUnusable = errors.New("the token's policies are too large, or need a newer gateway")

func newHolder(reply *pb.ResolveTokenReply) (*Holder, error) {
	h := &Holder{ACL: acl.All, Caller: Caller{
		Accessor: reply.Accessor, Person: reply.Person,
		Key: reply.Key, PerMinute: reply.PerMinute, LimitedAs: reply.LimitedAs,
	}}
	if reply.Expires != 0 {
		h.Expires = time.Unix(0, reply.Expires)
	}
	if reply.Management {
		return h, nil
	}
	var policies []*acl.Policy
	for _, rules := range reply.Rules {
		p, err := acl.Parse(rules)
		if err != nil {
			return nil, fmt.Errorf("%w: %w", errUnusable, err)
		}
		h.rules = append(h.rules, unique.Make(rules))
		policies = append(policies, p)
	}
	h.ACL = acl.Compile(policies...)
	return h, nil
}

// TokenCache is the Authorizer for a region with ACLs enabled. It caches lookup results by token hash. Entries expire
// after TokenFresh, or after a grace period if no server is reachable. During such an outage, uncached tokens are
// rejected with 503.
type TokenCache struct {
	grace     time.Duration
	file      string // "" unless the cache came from OpenTokenCache
	log       *slog.Logger
	changed   chan struct{} // signaled when a token is added, removed or has other rights
	revoked   atomic.Bool   // the file may grant rights that a token has lost
	confirmed atomic.Bool   // the file lacks the time of a confirmation

	tokens  Tokens
	slots   chan struct{}
	flight  singleflight.Group
	lookups *prometheus.CounterVec

	mu      sync.Mutex
	known   lru.Cache[string, *tokenEntry]
	unknown lru.Cache[string, *tokenEntry]

	// hot holds recently used valid tokens, indexed by hash prefix. It lets most requests skip the lock.
	hot [1 << 10]atomic.Pointer[tokenEntry]
}

// NewTokenCache returns an empty cache and registers its metrics with reg.
func NewTokenCache(tokens Tokens, reg prometheus.Registerer) *TokenCache {
	c := &TokenCache{
		tokens: tokens, slots: make(chan struct{}, maxLookups), known: lru.New[string, *tokenEntry](MaxTokens),
		unknown: lru.New[string, *tokenEntry](maxUnknown),
		lookups: metric.GatewayTokenLookups.Vec(), grace: DefaultGrace, changed: make(chan struct{}, 1),
	}
	reg.MustRegister(c.lookups)
	return c
}

// Authorize implements Authorizer. The identity is the token's accessor ID, which is not secret.
func (c *TokenCache) Authorize(ctx context.Context, secret, model string, anyOf ...acl.Capability) (Caller, error) {
	hash := ""
	if secret != "" {
		hash = acl.HashSecret(secret)
	}
	h, err := c.holder(ctx, hash)
	if err != nil {
		return Caller{}, err
	}
	return h.allow(model, anyOf)
}

// holder returns the holder of a token, or nil if the token does not exist.
func (c *TokenCache) holder(ctx context.Context, hash string) (*Holder, error) {
	now := time.Now()
	hot := &c.hot[slotOf(hash)]
	if e := hot.Load(); e != nil && e.hash == hash && now.Before(e.fresh) {
		return e.holder, nil
	}
	c.mu.Lock()
	e := c.known.Get(hash)
	if e != nil {
		hot.Store(e)
	} else {
		e = c.unknown.Get(hash)
	}
	if e != nil && now.Before(e.fresh) {
		defer c.mu.Unlock()
		return e.holder, nil
	}
	c.mu.Unlock()
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return c.resolve(ctx, hash)
}

// resolve calls refresh.
func (c *TokenCache) resolve(ctx context.Context, hash string) (*Holder, error) {
	// Concurrent callers share one lookup. The lookup must continue even if the caller that started it is canceled.
	h, err, _ := c.flight.Do(hash, func() (any, error) {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lookupTimeout)
		defer cancel()
		return c.refresh(ctx, hash)
	})
	if err != nil {
		return nil, err
	}
	return h.(*Holder), nil
}

// refresh looks up a token on a server and caches the result.
func (c *TokenCache) refresh(ctx context.Context, hash string) (*Holder, error) {
	h, err := c.lookup(ctx, hash)
	now := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil || errors.Is(err, errUnusable) {
		c.noteChange(c.known.Peek(hash), h)
	}
	switch {
	case errors.Is(err, errUnusable):
		c.lookups.WithLabelValues("failed").Inc()
		c.known.Remove(hash)
		return nil, oip.Errorf(http.StatusServiceUnavailable,
			"the token cannot be checked: its policies are too large, or need a newer gateway")
	case err == nil && h != nil:
		c.lookups.WithLabelValues("known").Inc()
		c.unknown.Remove(hash)
		c.confirmed.Store(true)
		fresh := TokenFresh
		if h.Key != "" {
			fresh = keyFresh
		}
		if h.LimitedAs != "" && c.known.Peek(hash) == nil {
			c.limitKeys(h.LimitedAs)
		}
		c.known.Put(hash, &tokenEntry{hash: hash, holder: h, fresh: now.Add(fresh), confirmed: now}, 1)
		return h, nil
	case err == nil:
		c.lookups.WithLabelValues("unknown").Inc()
		c.known.Remove(hash)
		c.unknown.Put(hash, &tokenEntry{hash: hash, fresh: now.Add(unknownFresh)}, 1)
		return nil, nil
	}
	if e := c.known.Get(hash); e != nil && now.Sub(e.confirmed) < c.grace {
		c.lookups.WithLabelValues("stale").Inc()
		clone := *e // copy, because requests may be reading e
		clone.fresh = now.Add(min(lookupBackoff, c.grace-now.Sub(e.confirmed)))
		c.known.Put(hash, &clone, 1)
		return e.holder, nil
	}
	c.lookups.WithLabelValues("failed").Inc()
	if refused, ok := errors.AsType[*oip.Error](err); ok {
		return nil, refused // the connection knows a better reason
	}
	return nil, oip.Errorf(http.StatusServiceUnavailable,
		"the token cannot be checked: no server is reachable; retry later")
}

// limitKeys makes room for another key of a creator. Revoked keys stay cached until they are used again, so without
// this, one tenant could evict the tokens that others need during an outage. The caller must hold mu.
func (c *TokenCache) limitKeys(creator string) {
	var hashes []string
	for hash, e := range c.known.All() {
		if e.holder.LimitedAs == creator {
			hashes = append(hashes, hash)
		}
	}
	if len(hashes) >= cluster.MaxKeys {
		c.known.Remove(hashes[0])
	}
}

func (c *TokenCache) lookup(ctx context.Context, hash string) (*Holder, error) {
	wait := time.NewTimer(maxLookupWait)
	defer wait.Stop()
	select {
	case c.slots <- struct{}{}:
		defer func() { <-c.slots }()
		return c.tokens.Resolve(ctx, hash)
	case <-wait.C:
		return nil, fmt.Errorf("%d token lookups are already in progress", maxLookups)
	}
}

// slotOf returns the index in TokenCache.hot for a hexadecimal hash.
func slotOf(hash string) (at uint) {
	for i := range min(len(hash), 3) {
		at = at<<4 | uint(hash[i]&15+9*(hash[i]>>6))
	}
	return at % (1 << 10)
}

// tokenEntry is the immutable result of a token lookup.
type tokenEntry struct {
	hash      string
	holder    *Holder   // nil if the token does not exist
	fresh     time.Time // until when no lookup is needed
	confirmed time.Time // when a server last returned holder
}
