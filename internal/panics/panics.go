// Package panics keeps one record from ending a server. A record is replicated, so a panic that it causes would end
// every leader, at every start.
//
// Only work that is derived from the state may be guarded. The state machine must never be: a server that skipped a
// command would differ from the others.
package panics

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"runtime/debug"
	"sync"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	asideTime    = time.Minute      // until an item is tried again
	reportedTime = 10 * time.Minute // for which Count includes it
	restartDelay = 5 * time.Second
	maxItems     = 1000 // further items are tried in every round, and not logged
)

// ErrSetAside is the result of work that has panicked.
var ErrSetAside = errors.New("set aside after an internal error: see the server's log")

// A Guard recovers from panics, and logs and counts them. It is safe for concurrent use. A nil Guard lets panics
// through, as tests and the simulator want.
//
// Guarded work must release its locks with defer, and must not defer a wait for goroutines that it has not canceled.
type Guard struct {
	log *slog.Logger

	mu    sync.Mutex
	since map[key]time.Time // when each item was last set aside
}

type key struct {
	loop string
	item any
}

// NewGuard returns a Guard that logs each panic with its stack, at most once a minute for each item.
func NewGuard(log *slog.Logger) *Guard { return &Guard{log: log, since: map[key]time.Time{}} }

// Count returns the number of items that have recently panicked.
func (g *Guard) Count() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.expire()
	return len(g.since)
}

// Catch calls work, and returns ErrSetAside if it panics. The item must be comparable, and is nil if work is not for
// one record.
func (g *Guard) Catch(loop string, item any, work func() error) (err error) {
	if g == nil {
		return work()
	}
	defer func() {
		cause := recover()
		if cause == nil {
			return
		}
		err = ErrSetAside
		if g.setAside(key{loop, item}) {
			g.log.Error("set an item aside after a panic",
				"loop", loop, "item", item, "panic", fmt.Sprint(cause), "stack", string(debug.Stack()))
		}
	}()
	return work()
}

// Try is like Catch, but does not call work for a minute after a panic. It is for loops that poll.
func (g *Guard) Try(loop string, item any, work func() error) error {
	if g != nil && g.isAside(key{loop, item}) {
		return ErrSetAside
	}
	return g.Catch(loop, item, work)
}

// Do is like Catch for work that returns no error. It reports whether work has returned.
func (g *Guard) Do(loop string, item any, work func()) bool {
	return g.Catch(loop, item, func() error {
		work()
		return nil
	}) == nil
}

// Loop calls run, and again after each panic, until ctx is done. It is the last resort for what belongs to no item.
func (g *Guard) Loop(ctx context.Context, loop string, run func(context.Context) error) (err error) {
	for {
		attempt, cancel := context.WithCancel(ctx)
		returned := g.Do(loop, nil, func() { err = run(attempt) })
		cancel()
		if returned || !sleep.For(ctx, restartDelay) {
			return err
		}
	}
}

func (g *Guard) isAside(k key) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return time.Since(g.since[k]) < asideTime
}

// setAside records a panic, and reports whether to log it.
func (g *Guard) setAside(k key) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.expire()
	since, known := g.since[k]
	full := !known && len(g.since) >= maxItems
	if full || time.Since(since) < asideTime {
		return false
	}
	g.since[k] = time.Now()
	return true
}

// expire forgets old panics. The caller must hold mu.
func (g *Guard) expire() {
	maps.DeleteFunc(g.since, func(_ key, since time.Time) bool { return time.Since(since) > reportedTime })
}
