package admission

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/gateway/share"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/lru"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestClientLimits checks that one client reaching its limits does not affect another.
func TestClientLimits(t *testing.T) {
	l := clientLimiter{rate: 0.5, burst: 3, inFlight: 5, all: lru.New[string, *clientUsage](10)}
	now := time.Now()
	for i := range 3 {
		if _, err := l.enter("a", now); err != nil {
			t.Fatalf("request %d: %v", i, err)
		}
	}
	_, err := l.enter("a", now)
	if oip.StatusOf(err) != 429 || wire.RetryAfter(err) != "2" {
		t.Errorf("after the burst: got %v with Retry-After %q, want 429 and 2", err, wire.RetryAfter(err))
	}
	if _, err := l.enter("b", now); err != nil {
		t.Errorf("another client: %v", err)
	}
	if _, err := l.enter("a", now.Add(2*time.Second)); err != nil {
		t.Errorf("after Retry-After: %v", err)
	}
	c, err := l.enter("a", now.Add(4*time.Second))
	if err != nil {
		t.Fatal(err)
	}
	_, err = l.enter("a", now.Add(time.Hour))
	if oip.StatusOf(err) != 429 || !strings.Contains(err.Error(), "in-flight limit") {
		t.Errorf("sixth concurrent request: got %v, want the in-flight limit error", err)
	}
	l.leave(c)
	if _, err := l.enter("a", now.Add(time.Hour)); err != nil {
		t.Errorf("after one request finished: %v", err)
	}
}

// TestPriorities checks that queued requests are admitted in priority order.
func TestPriorities(t *testing.T) {
	g := gate{slots: 1, queue: 4}
	if err := g.enter(t.Context(), 0); err != nil {
		t.Fatal(err)
	}
	if g.enter(t.Context(), 0) == nil {
		t.Error("a request without a priority was admitted over the limit")
	}
	entered := make(chan uint64)
	for i, level := range []uint64{3, 1, 2, 1} {
		go func() {
			if err := g.enter(t.Context(), level); err != nil {
				t.Error(err)
			}
			entered <- level
		}()
		for waiting := 0; waiting != i+1; { // enqueue them in order
			g.mu.Lock()
			waiting = len(g.waiting)
			g.mu.Unlock()
		}
	}
	if g.enter(t.Context(), 1) == nil {
		t.Error("a request was admitted although the queue is full")
	}
	var order []uint64
	for range 4 {
		g.leave()
		order = append(order, <-entered)
	}
	g.leave()
	if !slices.Equal(order, []uint64{1, 1, 2, 3}) || g.inFlight() != 0 {
		t.Errorf("got order %v with %d in flight, want [1 1 2 3] and 0", order, g.inFlight())
	}
}

func TestOneNamespaceCannotTakeEverything(t *testing.T) {
	all := NewCapacity(4, 4<<20)
	begin := func(namespace string) *Reservation {
		r := all.For(share.Tenant{Name: namespace, Limited: true})
		return &r
	}
	for range 3 {
		c := begin("greedy")
		rxtest.Must(t, errors.Join(c.Reserve(1<<20), c.Enter(t.Context(), 0, 0)))
	}

	wantError(t, begin("greedy").Reserve(1<<20),
		"this namespace's share of the gateway's 4 MiB for requests is in use; retry later")
	wantError(t, begin("greedy").Enter(t.Context(), 0, 0),
		"this namespace's share of the in-flight limit of 4 is in use (the gateway's --max-in-flight); retry later")
	c := begin("other")
	rxtest.Must(t, errors.Join(c.Reserve(1<<19), c.Enter(t.Context(), 0, 0)))
}

func TestFalseUsageLocksOutOfOneTenant(t *testing.T) {
	l := clientLimiter{perMinute: 100, all: lru.New[string, *clientUsage](1)}
	usage, err := l.enter("alice", time.Now())
	rxtest.Must(t, err)
	l.spendTokens(usage, "liar", 1<<32)
	if l.checkTokens(usage, "liar", time.Now()) == nil {
		t.Error("the tokens were not charged")
	}
	rxtest.Must(t, l.checkTokens(usage, "other", time.Now()))
}

func TestLimitsAreNamed(t *testing.T) {
	now := time.Now()
	one := clientLimiter{inFlight: 1, all: lru.New[string, *clientUsage](1)}
	rate := clientLimiter{rate: 0.5, burst: 1, all: lru.New[string, *clientUsage](1)}
	for _, l := range []*clientLimiter{&one, &rate} {
		if _, err := l.enter("a", now); err != nil {
			t.Fatal(err)
		}
	}
	wantError(t, one.peek("a", now), "client in-flight limit of 1 reached (the gateway's --client-in-flight)")
	wantError(t, rate.peek("a", now),
		"client rate limit of 0.5 requests per second exceeded (the gateway's --client-rate); retry in 2s")

	full := NewCapacity(1, 1<<20)
	full.gate.taken = 1
	r := full.For(share.Tenant{})
	wantError(t, full.HoldMessage(2<<20),
		"gateway request memory limit of 1 MiB reached: 0 bytes in use, 2097152 more needed; retry later")
	wantError(t, r.Enter(t.Context(), 0, 0), "in-flight limit of 1 reached (the gateway's --max-in-flight); retry later")
	wantError(t, r.Enter(t.Context(), 1, time.Millisecond),
		`request timed out in the queue after 1ms (its "timeout" parameter): `+
			`in-flight limit of 1 reached (the gateway's --max-in-flight)`)
}

func wantError(t *testing.T, got error, want string) {
	t.Helper()
	if got == nil || got.Error() != want {
		t.Errorf("got %v\nwant %s", got, want)
	}
}

func TestCanceledWaiterTakesNoSlot(t *testing.T) {
	g := gate{slots: 1, queue: 1}
	rxtest.Must(t, g.enter(t.Context(), 0))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	wantError(t, g.enter(ctx, 1), "context canceled")
	g.leave()
	if got := g.inFlight(); got != 0 {
		t.Errorf("got %d requests in flight, want 0", got)
	}
}

func TestFeaturesLeaveHalfOfTheMemory(t *testing.T) {
	all := NewCapacity(1, 2<<20)
	r := all.For(share.Tenant{})
	rxtest.Must(t, r.ReserveForFeatures(1<<20))
	wantError(t, r.ReserveForFeatures(1),
		"gateway memory limit of 1 MiB for features reached; retry later, or with fewer entities")
	rxtest.Must(t, r.Reserve(1<<20))
	r.Release()
	if got := all.MemoryUsed(); got != 0 {
		t.Errorf("%d bytes stay reserved, want 0", got)
	}
}

func TestReservationMovesAndReturnsItsShares(t *testing.T) {
	all := NewCapacity(4, 4<<20)
	r := all.For(share.Tenant{Name: "caller", Limited: true})
	rxtest.Must(t, r.ReserveTensors([]byte("[1,2,3]"), -1))
	rxtest.Must(t, r.ChargeTo(share.Tenant{Name: "team", Limited: true}))
	if got := r.Bytes(); got != 32 {
		t.Errorf("got %d reserved bytes, want 16 for each comma", got)
	}

	rxtest.Must(t, r.Enter(t.Context(), 0, 0))
	r.Release()
	if got := all.slots.Used(); got != 0 {
		t.Errorf("the namespace keeps %d slots, want 0", got)
	}
}
