package gateway

import (
	"context"
	"time"

	"github.com/rxvision/rxvision/gateway/cache"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// The header that reports the result of a cache lookup (RFC 9211), and its values.
const (
	cacheHeader = "Cache-Status"
	cacheMiss   = "rxvision; fwd=miss"
	cacheHit    = "rxvision; hit"
)

// respond serves a decoded request, using the response cache if the model enables it.
func (g *Gateway) respond(c *call, r *oip.Request) (response *oip.Response, err error) {
	p := tensorPolicy(c, r)
	v := g.cachedVersion(c)
	if v == nil || !p.cacheable {
		return g.run(c, p, r)
	}

	filled := r // the key covers what the model gets, so a changed feature never finds an old response
	if v.Features != nil {
		if filled, err = g.fill(c, p, v.Features, r); err != nil {
			if c.features.values == nil || v.Rollout == nil {
				return nil, err
			}
			return g.run(c, p, r) // fails in the same way, and judges the canary
		}
	}

	load := func() ([]byte, error) {
		fresh, err := g.run(c, p, r)
		if err != nil {
			return nil, err
		}
		return cache.PackTensors(fresh)
	}
	err = g.cached(c, v, cache.Digest(filled), load, func(entry []byte) (err error) {
		response, err = cache.UnpackTensors(entry)
		return err
	})
	if err != nil {
		return nil, err
	}
	response.ID = r.ID
	return response, nil
}

// respondOpenAI returns the body of the answer to r, using the response cache if the model enables it.
func (g *Gateway) respondOpenAI(c *call, p policy, r *openai.Request) (body []byte, err error) {
	v := g.cachedVersion(c)
	if v == nil || !p.cacheable {
		return g.runOpenAI(c, p, r)
	}

	load := func() ([]byte, error) {
		fresh, err := g.runOpenAI(c, p, r)
		return cache.PackBody(fresh), err
	}
	err = g.cached(c, v, cache.DigestBody(c.route.Name, r.Rest), load, func(entry []byte) (err error) {
		body, err = cache.UnpackBody(entry)
		return err
	})
	return body, err
}

// cached passes v's response to a request to read. It takes the response from the cache, or else from load.
func (g *Gateway) cached(
	c *call, v *routing.Version, digest string, load func() ([]byte, error), read func([]byte) error,
) error {
	hit, err := g.cache.Get(c.ctx, v.CacheKey+":"+digest, func(shared bool) ([]byte, bool, error) {
		if shared { // other requests need the response even if this client disconnects
			clientCtx := c.ctx
			defer func() { c.ctx = clientCtx }()
			var cancel context.CancelFunc
			c.ctx, cancel = c.detach()
			defer cancel()
		}
		entry, err := load()
		// Another version may have answered if the replicas of v went away. Such a response must not be cached under
		// v's key.
		keep := c.result.Version == v.Number && c.result.Rollout == v.RolloutID() && c.features.sent.Same(v.Features)
		return entry, keep, err
	}, read)
	if err != nil {
		return err
	}

	c.result.Cache = cacheMiss
	if hit {
		c.result.Cache = cacheHit
		c.result.Version = v.Number
		c.result.Rollout = v.RolloutID()
	}
	stateOf(c.grant.Model).counts.AddCacheLookup(hit, time.Since(c.startedAt))
	return nil
}

// detach returns a context that has the time limits of a call, but outlasts its client.
func (c *call) detach() (context.Context, context.CancelFunc) {
	ctx := context.WithoutCancel(c.ctx)
	deadline, limited := c.ctx.Deadline()
	switch ofClient := c.timeout == 0 || deadline.Sub(c.startedAt) < c.timeout*9/10; {
	case limited && ofClient:
		return context.WithDeadline(ctx, deadline)
	case c.timeout == 0: // its policy limits waiting and silence
		return context.WithCancel(ctx)
	}
	return context.WithTimeoutCause(ctx, c.timeout, http1.ErrRequestTimeout)
}

// cachedVersion returns the version that would serve c. It returns nil if that version does not use the cache.
func (g *Gateway) cachedVersion(c *call) *routing.Version {
	if c.grant.Model == nil || !c.grant.Model.Cached {
		return nil
	}
	versions, missing := g.router.Table().Candidates(c.model, c.ref, c.grant.Rollout)
	if missing != nil {
		return nil
	}
	if v := routing.Preferred(versions); v.Cached {
		return v
	}
	return nil
}
