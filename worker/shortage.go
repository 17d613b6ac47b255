package worker

import (
	"sync"
	"time"
)

// Settings of a decoderShortage.
const (
	shortageWindow = 10 * time.Second
	shortagePhotos = 20          // fewer in a window prove nothing
	shortageMemory = time.Minute // how long a shortage is reported after it was last seen
)

// A decoderShortage detects that the decoders limit a worker's throughput. Requests queue in front of the slowest
// stage, so the decoders are the limit if photos spend most of their time waiting for one.
type decoderShortage struct {
	mu     sync.Mutex
	window photoWindow
	until  time.Time // end of the report
}

// A photoWindow sums the times of the photos that were answered since its start.
type photoWindow struct {
	start         time.Time
	photos        int
	waited, total time.Duration
}

// observe records an answered photo, and reports whether a shortage has just begun.
func (s *decoderShortage) observe(now time.Time, waited, total time.Duration) (begun bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	w := &s.window
	if age := now.Sub(w.start); age >= shortageWindow {
		// A single burst is no shortage: on average, at least one photo must have been waiting.
		lasting := w.photos >= shortagePhotos && w.waited >= age
		if lasting && w.waited > w.total/2 {
			begun = !now.Before(s.until)
			s.until = now.Add(shortageMemory)
		}
		*w = photoWindow{start: now}
	}

	w.photos++
	w.waited += waited
	w.total += total
	return begun
}

// active reports whether there has been a shortage recently.
func (s *decoderShortage) active(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return now.Before(s.until)
}
