package attempt

import (
	"errors"
	"net/http"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// TestSuspects checks that identical suspects run one at a time and that one response clears them all.
func TestSuspects(t *testing.T) {
	s := newSuspects()
	poison := [][]byte{{1}, []byte("poison")}
	if s.active(time.Now()) {
		t.Error("active() = true, want false without suspects")
	}
	x := s.add("m", poison)
	if !s.active(time.Now()) {
		t.Error("active() = false, want true after adding a suspect")
	}
	x.next = time.Hour
	s.quarantine(x)
	s.leave(x)
	if _, err := s.enter(
		t.Context(), "m", "m", [][]byte{{2}, []byte("poison")},
	); oip.StatusOf(err) != http.StatusBadGateway {
		t.Errorf("in quarantine: got %v, want 502", err)
	}
	for _, other := range []string{"m", "n"} {
		if y, err := s.enter(t.Context(), other, other, [][]byte{[]byte(other)}); y != nil || err != nil {
			t.Errorf("another request: %v, %v", y, err)
		}
	}
	x.blockedUntil = time.Now() // end the quarantine
	first, err := s.enter(t.Context(), "m", "m", poison)
	if first != x || err != nil {
		t.Fatalf("not admitted after the quarantine: %v", err)
	}
	next := make(chan error)
	for range 3 {
		go func() {
			y, err := s.enter(t.Context(), "m", "m", poison)
			if y != nil {
				err = errors.New("admitted concurrently with the first attempt")
			}
			next <- err
		}()
	}
	s.clear(first)
	for range 3 {
		if err := <-next; err != nil {
			t.Error(err)
		}
	}
	x = s.add("m", poison)
	for i, want := range []string{"5s", "30s", "3m0s", "18m0s", "1h48m0s", "3h0m0s", "3h0m0s"} {
		before := time.Now()
		rest := x.next
		x.blockedUntil = before
		s.quarantine(x)
		s.quarantine(x) // a concurrent identical request
		if rest.String() != want || x.blockedUntil.Before(before.Add(rest)) {
			t.Errorf("round %d: quarantined for %s until %s, want %s", i, rest, x.blockedUntil, want)
		}
	}
	s.clear(x)
	if s.quarantine(x) || s.active(time.Now()) {
		t.Error("the request is still a suspect after being cleared")
	}
}
