package server

import (
	"context"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"sync"
	"time"
)

const (
	// minHeadroom is the minimum headroom, in bytes. The headroom is how much the heap may grow between collections. By
	// default, Go collects whenever the heap doubles, so a small heap is collected many times per second under load.
	// Those collections used to take 10% of the CPU time.
	minHeadroom = 256 << 20
	// gcSlack determines Go's heap goal, the size at which the runtime stalls any goroutine that allocates. The goal is
	// set to the live heap plus gcSlack times the headroom.
	gcSlack = 3
	// gcPollInterval is how often the heap is checked.
	gcPollInterval = 100 * time.Millisecond

	// A small heap returns its headroom to the system once the load has ended, as after an upload. That is when it has
	// idleWaste bytes to return, and has allocated less than idleBytes in each of the last idlePolls polls.
	idleWaste = 32 << 20
	idleBytes = 1 << 20
	idlePolls = 10
)

// startGC calls runGC in the background. The returned function stops it and waits for it.
func startGC(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() { runGC(ctx) })
	return func() {
		cancel()
		wg.Wait()
	}
}

// runGC triggers the server's garbage collections until ctx is done.
//
// The purpose is to reduce mark assists, in which Go makes an allocating goroutine help with a collection. The closer
// the heap is to its goal, the more help Go demands. runGC therefore sets a high goal (see gcSlack) and starts each
// collection itself, long before the heap gets there. Collections still start at about the same heap size as by
// default. Assists then stay at Go's minimum of 64 KiB per goroutine, which is still noticeable with thousands of
// goroutines on busy CPUs.
func runGC(ctx context.Context) {
	var h heap
	ticker := time.NewTicker(gcPollInterval)
	defer ticker.Stop()
	for {
		if h.poll(); h.full() {
			runtime.GC() // concurrent; only its caller waits
			h.poll()
		}
		if h.wasteful() {
			runtime.GC() // the pools are empty only after the second collection
			debug.FreeOSMemory()
			h.idle = 0
		}
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
}

// heap holds statistics about the Go heap.
type heap struct {
	cycles    uint64 // collections so far
	live      uint64 // live bytes after the last collection
	since     uint64 // total bytes allocated when poll first noticed the last collection
	allocated uint64 // total bytes allocated
	percent   int    // GOGC
	free      uint64 // bytes without objects that the system does not have back
	idle      int    // polls in a row that found little allocated
}

// poll reads the runtime's metrics and adjusts GOGC after each collection.
func (h *heap) poll() {
	m := [4]metrics.Sample{
		{Name: "/gc/cycles/total:gc-cycles"},
		{Name: "/gc/heap/live:bytes"},
		{Name: "/gc/heap/allocs:bytes"},
		{Name: "/memory/classes/heap/free:bytes"},
	}
	metrics.Read(m[:])
	h.free = m[3].Value.Uint64()
	h.idle++
	if m[2].Value.Uint64()-h.allocated >= idleBytes {
		h.idle = 0
	}
	h.allocated = m[2].Value.Uint64()
	if cycles := m[0].Value.Uint64(); cycles != h.cycles || h.percent == 0 {
		h.cycles = cycles
		h.live = m[1].Value.Uint64()
		h.since = h.allocated
		if percent := gcPercent(h.live); percent != h.percent {
			h.percent = percent
			debug.SetGCPercent(percent)
		}
	}
}

// full reports whether the heap has used up its headroom.
func (h *heap) full() bool { return h.allocated-h.since >= headroom(h.live) }

// wasteful reports whether an idle heap holds much memory that it does not need, and is quick to collect.
func (h *heap) wasteful() bool {
	return h.idle >= idlePolls && h.live < minHeadroom && h.free+h.allocated-h.since >= max(idleWaste, h.live)
}

// headroom returns how many bytes a heap with the given live size may grow between collections.
func headroom(live uint64) uint64 { return max(minHeadroom, live/4*3) }

// gcPercent returns the GOGC value that lets the heap grow by gcSlack times its headroom.
func gcPercent(live uint64) int {
	return int(min(gcSlack*headroom(live)/max(live/100, 1), 10_000))
}
