package observe

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/route"
)

type state struct{ counts *Counts }

func (s state) Counts() *Counts { return s.counts }

func TestTrafficSamples(t *testing.T) {
	m := &routing.Model{State: state{NewCounts()}}
	table := &routing.Table{Models: map[string]*routing.Model{"m": m, "unused": {State: state{NewCounts()}}}}
	calls := countsOf(m).calls
	var meter trafficMeter
	start := time.Now()
	expect := func(after time.Duration, want map[string]float64) {
		t.Helper()
		got := map[string]float64{}
		for _, s := range meter.samples(table, start.Add(after), 2*time.Second) {
			got[s.Of+" "+s.Metric] = float64(float32(s.Value))
		}
		if !maps.Equal(got, want) {
			t.Errorf("after %v: got %v, want %v", after, got, want)
		}
	}

	for range 98 {
		calls[slices.Index(route.Names, "infer")].add(200, time.Millisecond)
	}
	calls[slices.Index(route.Names, "classify")].add(400, 100*time.Millisecond)
	calls[slices.Index(route.Names, "predict")].add(503, 100*time.Millisecond)
	calls[slices.Index(route.Names, "metadata")].add(500, time.Second)
	p99 := float64(float32((51.2 + 102.4) / 2)) // halfway through the bucket of the two slow requests
	expect(0, map[string]float64{"m requests": 50, "m errors": 0.5, "m request_time": 149, "m p99": p99})
	expect(2*time.Second, map[string]float64{"m requests": 0, "m errors": 0, "m request_time": 0})
	expect(trafficSilence, map[string]float64{})
}
