package runner

import (
	"testing"
	"time"

	"github.com/rxvision/rxvision/agent/store"
	"github.com/rxvision/rxvision/cluster"
)

func TestSignalBy(t *testing.T) {
	now := cluster.TimeOf(time.Now())
	in := func(seconds time.Duration) cluster.Time { return now.Add(seconds * time.Second) }
	for name, c := range map[string]struct {
		alloc        cluster.Allocation
		stored, want cluster.Time
	}{
		"no limit":               {},
		"limit of the namespace": {alloc: cluster.Allocation{MaxStopTime: time.Minute}, want: in(55)},
		"restarted agent":        {alloc: cluster.Allocation{MaxStopTime: time.Minute}, stored: in(1), want: in(1)},
		"purge after a stop":     {alloc: cluster.Allocation{Purged: true}, stored: in(500), want: in(20)},
		"drain after a stop":     {alloc: cluster.Allocation{StopBy: in(60)}, stored: in(500), want: in(55)},
		"forced drain":           {alloc: cluster.Allocation{StopBy: now}, want: in(5)},
	} {
		t.Run(name, func(t *testing.T) {
			r := &Alloc{alloc: &c.alloc, local: &store.Alloc{SignalBy: c.stored}, stop: make(chan struct{})}
			r.requestStop()
			if got := r.signalBy(now); got != c.want {
				t.Errorf("got %s, want %s", got.Std(), c.want.Std())
			}
		})
	}
}
