// Package cache is the gateway's response cache. It stores inference responses in memory or in Redis, and runs
// concurrent identical requests only once.
package cache

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
)

// Store holds encoded responses. Get returns nil for a missing key. A store may drop entries or fail at any time.
type Store interface {
	Get(ctx context.Context, key string) ([]byte, error)
	Put(ctx context.Context, key string, value []byte) error
}

// Cache serves responses from a Store. If concurrent requests need the same missing key, the response is loaded once.
type Cache struct {
	store    Store
	log      *slog.Logger
	failures atomic.Int64

	mu      sync.Mutex
	flights map[string]*flight
}

// New returns a cache backed by store.
func New(store Store, log *slog.Logger) *Cache {
	return &Cache{store: store, log: log, flights: map[string]*flight{}}
}

// Failures returns the number of failed store operations and unreadable entries.
func (c *Cache) Failures() int64 { return c.failures.Load() }

// Loader computes a missing response and reports whether it may be stored. If shared is true, other requests may be
// waiting for the result, so the loader should finish even if its own client leaves. The cache keeps the value.
type Loader func(shared bool) (value []byte, keep bool, err error)

// flight is a load in progress.
type flight struct {
	done  chan struct{}
	value []byte
	err   error
}

// Get passes the value for key to read, which may keep it but must not modify it. If the store has no entry, or read
// rejects it, Get calls the loader. The result counts as a hit if the loader was not called.
func (c *Cache) Get(ctx context.Context, key string, load Loader, read func([]byte) error) (hit bool, err error) {
	value, err := c.store.Get(context.WithoutCancel(ctx), key)
	if err == nil && value != nil {
		if err = read(value); err == nil {
			return true, nil
		}
	}
	c.failed(err)
	if value, hit, err = c.coalesce(ctx, key, load); err != nil {
		return false, err
	}
	return hit, read(value)
}

// coalesce starts loading key, or waits for the result if another request is already loading it.
func (c *Cache) coalesce(ctx context.Context, key string, load Loader) (value []byte, hit bool, err error) {
	c.mu.Lock()
	if f := c.flights[key]; f != nil {
		c.mu.Unlock()
		select {
		case <-f.done:
		case <-ctx.Done():
			return nil, false, context.Cause(ctx)
		}
		if f.err == nil {
			return f.value, true, nil
		}
		// The other request's load failed, perhaps only because that request had a shorter timeout. Try again with this
		// request's loader.
		value, err = c.fill(ctx, key, load, false)
		return value, false, err
	}
	f := &flight{done: make(chan struct{}), err: errAbandoned}
	c.flights[key] = f
	c.mu.Unlock()
	defer func() {
		c.mu.Lock()
		delete(c.flights, key)
		c.mu.Unlock()
		close(f.done)
	}()
	f.value, f.err = c.fill(ctx, key, load, true)
	return f.value, false, f.err
}

// fill loads and stores a response.
func (c *Cache) fill(ctx context.Context, key string, load Loader, shared bool) ([]byte, error) {
	value, keep, err := load(shared)
	if err == nil && keep {
		c.failed(c.store.Put(context.WithoutCancel(ctx), key, value))
	}
	return value, err
}

var errAbandoned = errors.New("load was aborted")

func (c *Cache) failed(err error) {
	if err != nil {
		c.failures.Add(1)
		if !errors.Is(err, errPaused) {
			c.log.Warn("response cache failed; forwarding to the model", "error", err)
		}
	}
}
