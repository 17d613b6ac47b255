package worker

import (
	"context"
	"net/http"
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/worker/ort"
)

// idleAfter is the shortest time without a request after which a worker is idle. The longest is twice that.
const idleAfter = 5 * time.Second

// activity tracks whether a worker gets requests. It costs a busy worker one atomic load per request, and does not
// wake an idle one.
type activity struct {
	used atomic.Bool   // since restWhenIdle has last looked
	idle atomic.Bool   // the spare memory has been released
	wake chan struct{} // capacity 1; signals that used was set
}

// note records a request.
func (a *activity) note() {
	if a.used.Load() {
		return
	}
	a.used.Store(true)
	select {
	case a.wake <- struct{}{}:
	default:
	}
}

// restWhenIdle releases the worker's spare memory whenever it becomes idle, until stop is called.
func (r *repository) restWhenIdle(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	a := &r.activity
	var resting sync.WaitGroup
	resting.Go(func() {
		for sleep.For(ctx, idleAfter) {
			if a.used.Swap(false) || r.isBusy() {
				continue
			}
			r.releaseMemory(ctx)

			a.idle.Store(true)
			for !a.used.Load() {
				select {
				case <-a.wake:
				case <-ctx.Done():
					return
				}
			}
			a.idle.Store(false)
		}
	})
	return func() {
		cancel()
		resting.Wait()
	}
}

// readyModels yields the loaded models. They may be closed at any time.
func (r *repository) readyModels(yield func(*model) bool) {
	for _, versions := range *r.models.Load() {
		for _, s := range versions {
			if m := s.model.Load(); m != nil && !yield(m) {
				return
			}
		}
	}
}

// isBusy reports whether a request or a check is using a model.
func (r *repository) isBusy() bool {
	for m := range r.readyModels {
		if !m.life.TryLock() {
			return true
		}
		m.life.Unlock()
	}
	return false
}

// releaseMemory returns what earlier requests have left in the arenas, the pools and both heaps to the system.
func (r *repository) releaseMemory(ctx context.Context) {
	for m := range r.readyModels {
		m.photos.empty()
		if m.session != nil && modelconfig.BoolParameter(m.config, modelconfig.Arena, true) {
			inputs, _ := zeros(m.session.Inputs(), m.batched, 1)
			m.session.Shrink(ctx, inputs)
		}
	}
	largeBatches.empty()
	runtime.GC() // a sync.Pool keeps its items for two collections
	debug.FreeOSMemory()
	ort.TrimHeap()
}

// addHints adds what the agent learns from its readiness probe.
func (r *repository) addHints(h http.Header) {
	if r.shortage.active(time.Now()) {
		h.Set(route.HeaderDecodersBusy, "1")
	}
	if r.activity.idle.Load() {
		h.Set(route.HeaderIdle, "1")
	}
	for m := range r.readyModels {
		if m.badPrepared {
			h.Set(route.HeaderBadPrepared, "1")
		}
	}
}
