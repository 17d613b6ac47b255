package auth

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"
	"unique"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/sleep"
)

// savePause is the pause after a save, as a multiple of its duration.
const savePause = 10

// savedTokens is the format of a TokenCache's file. It holds no secrets.
type savedTokens struct {
	Policies []string
	Tokens   []savedToken // least recently used first
}

type savedToken struct {
	Caller
	Hash               string
	Management         bool      `json:",omitempty"`
	Policies           []int     `json:",omitempty"` // indexes in savedTokens.Policies
	Expires, Confirmed time.Time `json:",omitzero"`
}

// OpenTokenCache is like NewTokenCache, but starts with the tokens that Run has saved in file. They count only while no
// server responds, and for the grace period after a server last confirmed them. An unreadable file is ignored.
func OpenTokenCache(
	tokens Tokens, reg prometheus.Registerer, file string, grace time.Duration, log *slog.Logger,
) *TokenCache {
	c := NewTokenCache(tokens, reg)
	c.file = file
	c.grace = grace
	c.log = log
	if err := c.load(); err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Warn("cannot read the saved tokens; they work once a server is reachable", "file", file, "error", err)
	}
	return c
}

func (c *TokenCache) load() error {
	data, err := os.ReadFile(c.file)
	if err != nil {
		return err
	}
	var saved savedTokens
	if err := json.Unmarshal(data, &saved); err != nil {
		return err
	}

	now := time.Now()
	for _, t := range saved.Tokens {
		reply := &pb.ResolveTokenReply{Management: t.Management}
		for _, i := range t.Policies {
			if i < 0 || i >= len(saved.Policies) {
				return errors.New("a token refers to a missing policy")
			}
			reply.Rules = append(reply.Rules, saved.Policies[i])
		}
		h, err := newHolder(reply)
		if err != nil {
			return err
		}
		h.Caller = t.Caller
		h.Expires = t.Expires
		age := max(0, now.Sub(t.Confirmed)) // the clock may have been set back
		c.known.Put(t.Hash, &tokenEntry{hash: t.Hash, holder: h, confirmed: now.Add(-age)}, 1)
	}
	return nil
}

// entries returns the known tokens, least recently used first.
func (c *TokenCache) entries() (all []*tokenEntry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range c.known.All() {
		all = append(all, e)
	}
	return all
}

// save replaces the file. If that fails after a token has lost rights, it deletes the file instead.
func (c *TokenCache) save() {
	revoked := c.revoked.Swap(false)
	var saved savedTokens
	places := map[unique.Handle[string]]int{}
	for _, e := range c.entries() {
		if time.Since(e.confirmed) >= c.grace {
			continue
		}
		h := e.holder
		t := savedToken{
			Hash: e.hash, Caller: h.Caller, Management: h.ACL.IsManagement(), Expires: h.Expires, Confirmed: e.confirmed,
		}
		for _, rules := range h.rules {
			if _, ok := places[rules]; !ok {
				places[rules] = len(saved.Policies)
				saved.Policies = append(saved.Policies, rules.Value())
			}
			t.Policies = append(t.Policies, places[rules])
		}
		saved.Tokens = append(saved.Tokens, t)
	}

	data, err := json.Marshal(saved)
	if err == nil {
		err = pki.Replace(c.file, data, pki.ModeKey)
	}
	if err == nil {
		return
	}
	if revoked {
		err = errors.Join(err, os.RemoveAll(c.file))
	}
	c.log.Warn("failed to save the known tokens", "file", c.file, "error", err)
}

// noteChange requests a save if a lookup has changed a token. Either argument is nil for an unknown token.
func (c *TokenCache) noteChange(old *tokenEntry, h *Holder) {
	switch {
	case old == nil && h == nil:
		return
	case old == nil:
	case h != nil && old.holder.ACL.IsManagement() == h.ACL.IsManagement() && slices.Equal(old.holder.rules, h.rules):
		return
	default:
		c.revoked.Store(true)
	}
	c.requestSave()
}

func (c *TokenCache) requestSave() {
	select {
	case c.changed <- struct{}{}:
	default:
	}
}

// Run keeps the file of a cache from OpenTokenCache current, until ctx is done. It also looks up the tokens that
// nobody uses. Otherwise an outage would revive a token that was deleted after its last request.
func (c *TokenCache) Run(ctx context.Context) {
	defer c.save()
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() {
		for sleep.For(ctx, lookupBackoff) {
			c.confirmAll(ctx)
		}
	})
	for {
		select {
		case <-c.changed:
			start := time.Now()
			c.save()
			sleep.For(ctx, savePause*time.Since(start))
		case <-ctx.Done():
			return
		}
	}
}

// confirmAll looks up the tokens that are due, one at a time, until a lookup fails. It then saves the times of all
// new confirmations.
func (c *TokenCache) confirmAll(ctx context.Context) {
	for _, e := range c.entries() {
		if time.Since(e.confirmed) < TokenFresh-lookupBackoff {
			continue
		}
		_, _ = c.resolve(ctx, e.hash) // the entry shows the outcome
		c.mu.Lock()
		now := c.known.Get(e.hash) // a token that keeps failing goes last, so that it cannot hold up the others
		c.mu.Unlock()
		if ctx.Err() != nil || now != nil && now.confirmed.Equal(e.confirmed) {
			break
		}
	}
	if c.confirmed.Swap(false) {
		c.requestSave()
	}
}

// Usable reports whether some token could run an inference while no server responds.
func (c *TokenCache) Usable() bool {
	now := time.Now()
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range c.known.All() {
		h := e.holder
		expired := !h.Expires.IsZero() && !now.Before(h.Expires)
		if !expired && now.Sub(e.confirmed) < c.grace && h.ACL.AllowSome(acl.ModelInfer) {
			return true
		}
	}
	return false
}
