package sleep

import (
	"testing"
	"time"
)

func TestDoubled(t *testing.T) {
	for n, want := range map[int]time.Duration{0: 3, 1: 6, 5: 96, 6: 100, 63: 100, 1000: 100} {
		if got := Doubled(3, 100, n); got != want {
			t.Errorf("Doubled(3, 100, %d) = %d, want %d", n, got, want)
		}
	}
}

func TestBackoff(t *testing.T) {
	pauses := Backoff(100, 500)
	seen := map[time.Duration]bool{}
	ranges := [][2]time.Duration{{75, 125}, {150, 250}, {300, 500}, {300, 500}}
	for range 100 {
		for i, want := range ranges {
			got := pauses.Next()
			seen[got] = true
			if got < want[0] || got > want[1] {
				t.Fatalf("pause %d is %d, want %d to %d", i, got, want[0], want[1])
			}
		}
		pauses.Reset()
	}
	if len(seen) <= len(ranges) {
		t.Errorf("got only the pauses %v, want jitter", seen)
	}
}
