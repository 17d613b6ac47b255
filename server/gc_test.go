package server

import (
	"runtime"
	"runtime/debug"
	"testing"
)

func TestGCTriggersBeforePacer(t *testing.T) {
	for live, want := range map[uint64]int{
		0: 10_000, 1 << 20: 10_000, minHeadroom: 300, 2 * minHeadroom: 225, 100 * minHeadroom: 225,
	} {
		if got := gcPercent(live); got < want-1 || got > want+1 {
			t.Errorf("gcPercent(%d) = %d, want %d", live, got, want)
		}
	}
	before := debug.SetGCPercent(100)
	defer debug.SetGCPercent(before)
	live := make([]byte, 8<<20) // a realistic heap; with only a few hundred KiB, the pacer would trigger right away
	runtime.GC()
	defer runtime.KeepAlive(live)
	var h heap
	h.poll()
	cycles := h.cycles
	if h.full() {
		t.Fatal("the heap is full right after the first poll")
	}
	for range 4 * minHeadroom >> 20 {
		sink = make([]byte, 1<<20)
		if h.poll(); h.full() {
			break
		}
	}
	if !h.full() || h.cycles != cycles {
		t.Fatalf("after %d bytes: got full = %v and %d automatic collections, want true and 0",
			h.allocated-h.since, h.full(), h.cycles-cycles)
	}
}

func TestOnlyAnIdleHeapIsReturned(t *testing.T) {
	for name, tc := range map[string]struct {
		heap heap
		want bool
	}{
		"garbage":     {heap{idle: idlePolls, allocated: idleWaste}, true},
		"free":        {heap{idle: idlePolls, free: idleWaste}, true},
		"busy":        {heap{idle: idlePolls - 1, free: minHeadroom}, false},
		"mostly live": {heap{idle: idlePolls, free: idleWaste, live: 2 * idleWaste}, false},
		"large":       {heap{idle: idlePolls, free: 2 * minHeadroom, live: minHeadroom}, false},
	} {
		if got := tc.heap.wasteful(); got != tc.want {
			t.Errorf("%s: got %t, want %t", name, got, tc.want)
		}
	}
}

var sink []byte
