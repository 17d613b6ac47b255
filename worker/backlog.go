package worker

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"sync"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
)

var errOverloaded = oip.Errorf(http.StatusTooManyRequests, "the model is overloaded")

// waitShare limits a request's expected wait to this fraction of its remaining time.
const waitShare = 3

// Limits of the expected wait for texts, whose clients may have a timeout that they do not send.
const (
	maxTextWait = 10 * time.Second
	minTextWait = time.Second
	// After a client has given up, the limit grows back by this fraction of the time since.
	textWaitRecovery = 30
)

// A backlog's measurements count half once they cover this much time per instance, and this many results.
const (
	paceWindow  = 5 * time.Second
	paceResults = 8
)

// A backlog tracks the work that a model has accepted, and measures how fast it gets done. It refuses a request that
// would wait too long, before any work is spent on it. Work is counted in units: rows, photos or tokens.
type backlog struct {
	instances int

	mu    sync.Mutex
	units int64                // accepted and not finished
	width int                  // instances that the accepted requests could use
	split map[*ticket]struct{} // requests of several runs

	changed time.Time     // when spent was last updated
	spent   time.Duration // summed over the busy instances
	done    float64       // units finished in that time
	results int
	pace    float64 // nanoseconds of one instance per unit; 0 until measured

	gaveUp   time.Time     // when a client last left a backlog with others in it
	patience time.Duration // the limit of the wait at that time
}

// A ticket is an accepted request. One goroutine may call its methods.
type ticket struct {
	backlog *backlog
	arrived time.Time
	left    int64 // units
	turn    int64 // units that it queues at once
	width   int
}

// admit accepts a request of one run, unless it would wait for more than a share of its remaining time.
func (b *backlog) admit(ctx context.Context, units int64) (*ticket, error) {
	t := &ticket{backlog: b, arrived: time.Now(), left: units, turn: units, width: 1}
	b.mu.Lock()
	defer b.mu.Unlock()
	return t, b.add(ctx, t, math.MaxInt64)
}

// admitTexts is like admit, but limits the wait even without a deadline. A large request may wait in proportion.
func (b *backlog) admitTexts(ctx context.Context, runs []task.Run) (*ticket, error) {
	t := &ticket{backlog: b, arrived: time.Now(), width: min(len(runs), b.instances)}
	for i, run := range runs {
		t.left += int64(run.Tokens)
		if i < t.width {
			t.turn = t.left
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return t, b.add(ctx, t, max(b.textWait(t.arrived), waitShare*b.timeFor(t.left)))
}

// textWait returns the current limit of the wait for texts. b.mu must be held.
func (b *backlog) textWait(now time.Time) time.Duration {
	if b.gaveUp.IsZero() {
		return maxTextWait
	}
	return min(maxTextWait, b.patience+now.Sub(b.gaveUp)/textWaitRecovery)
}

// timeFor returns how long all instances together need for some work. b.mu must be held.
func (b *backlog) timeFor(units int64) time.Duration {
	return time.Duration(float64(units) * b.pace / float64(b.instances))
}

// add accepts a ticket if an instance is free, or if its wait is within the limit. b.mu must be held.
func (b *backlog) add(ctx context.Context, t *ticket, limit time.Duration) error {
	if b.width >= b.instances {
		if deadline, ok := ctx.Deadline(); ok {
			limit = min(limit, deadline.Sub(t.arrived)/waitShare)
		}
		ahead := b.units - t.turn/2 // on average, the current run is half done
		for other := range b.split {
			// Requests take turns, so a larger one delays this one by no more than this one's size.
			ahead -= max(0, other.left-max(t.left, other.turn))
		}
		if wait := b.timeFor(ahead); wait > max(0, limit) {
			return fmt.Errorf("%w: the request would wait for about %s: try again later, or add replicas",
				errOverloaded, wait.Round(time.Millisecond))
		}
	}

	b.tick(t.arrived)
	b.units += t.left
	b.width += t.width
	if t.left > t.turn {
		if b.split == nil {
			b.split = map[*ticket]struct{}{}
		}
		b.split[t] = struct{}{}
	}
	return nil
}

// tick adds the time since the last change to b.spent. b.mu must be held.
func (b *backlog) tick(now time.Time) {
	if now.After(b.changed) {
		b.spent += time.Duration(min(b.width, b.instances)) * now.Sub(b.changed)
		b.changed = now
	}
}

// advance records that some of a request's work has succeeded.
func (t *ticket) advance(units int64) {
	b := t.backlog
	b.mu.Lock()
	defer b.mu.Unlock()
	b.tick(time.Now())
	t.left -= units
	b.units -= units
	b.done += float64(units)
	b.pace = float64(b.spent) / b.done

	b.results++
	if b.results >= paceResults && b.spent >= time.Duration(b.instances)*paceWindow {
		b.spent /= 2
		b.done /= 2
		b.results /= 2
	}
}

// leave removes a request. If its client gave up among other requests, the backlog learns how long clients wait.
func (t *ticket) leave(ctx context.Context) {
	b := t.backlog
	now := time.Now()
	b.mu.Lock()
	defer b.mu.Unlock()
	b.tick(now)
	b.units -= t.left
	b.width -= t.width
	delete(b.split, t)

	if t.left > 0 && b.width >= b.instances && errors.Is(context.Cause(ctx), context.Canceled) {
		b.patience = min(b.textWait(now), max(minTextWait, now.Sub(t.arrived)/waitShare))
		b.gaveUp = now
	}
}
