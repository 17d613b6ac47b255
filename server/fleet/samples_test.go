package fleet

import (
	"fmt"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

func sample(of, metric string, value float64) []*pb.Sample {
	return []*pb.Sample{{Of: of, Metric: metric, Value: value}}
}

func TestWindowOfSamples(t *testing.T) {
	w := newWindow()
	now := time.Unix(1_700_000_000, 0)
	take := func(source, of string, value float64, ago time.Duration) {
		t.Helper()
		if err := w.add(sample(of, "in_flight", value), source, true, now.Add(-ago)); err != nil {
			t.Fatal(err)
		}
	}
	wants := func(what, of string, over time.Duration, want float64, known bool) {
		t.Helper()
		if got, ok := w.mean(of, "in_flight", over, now); got != want || ok != known {
			t.Errorf("%s: %v, %v; want %v, %v", what, got, ok, want, known)
		}
	}
	take("g1", "a", 100, 2*time.Minute)
	take("g1", "a", 4, 20*time.Second)
	take("g1", "a", 8, 10*time.Second)
	wants("one gateway", "a", time.Minute, 6, true)
	take("g2", "a", 1, 0)
	wants("sum of two gateways", "a", time.Minute, 7, true)
	wants("a longer window", "a", 3*time.Minute, 112.0/3+1, true)
	wants("no samples", "b", time.Minute, 0, false)
	if got, ok := w.latest("a", "in_flight", 15*time.Second, now); !ok || got != 9 {
		t.Errorf("latest within 15s = %v, %v; want 9, true", got, ok)
	}
	if got, ok := w.latest("a", "in_flight", 5*time.Second, now); !ok || got != 1 {
		t.Errorf("latest within 5s = %v, %v; want 1, true", got, ok)
	}
	begin := now.Add(-30 * time.Second)
	for i, rate := range []float64{50, 2, 3, 4, 0, 10} { // samples are 2 s apart; the first only starts the clock
		if err := w.add(sample("d/g", "answers", rate), "g1", true, begin.Add(time.Duration(2*i)*time.Second)); err != nil {
			t.Fatal(err)
		}
	}
	all := w.total("d/g", "answers", begin, time.Hour)
	first := w.total("d/g", "answers", begin, 5*time.Second)
	rest := w.total("d/g", "answers", begin.Add(5*time.Second), time.Hour)
	if all != 2*(2+3+4+10) || first != 2*(2+3) || first+rest != all {
		t.Errorf("got total %v, with %v in the first 5 s and %v afterwards", all, first, rest)
	}
	if _, ok := w.mean("a", "cpu", time.Minute, now); ok {
		t.Error("got a mean for a metric without samples")
	}
	tooLong := string(make([]byte, maxSampleID+1))
	for _, bad := range []*pb.Sample{{Of: "a", Metric: "x", Value: nan()}, {Of: tooLong, Metric: "x"}} {
		if w.add([]*pb.Sample{bad}, "g", true, now) == nil {
			t.Errorf("invalid sample %v was accepted", bad)
		}
	}
	if w.add(make([]*pb.Sample, maxSamples+1), "g", true, now) == nil {
		t.Error("oversized message was accepted")
	}

	for source, ms := range map[string]float64{"g1": 30, "g2": 20} {
		if err := w.add(sample("a", cluster.MetricQueueTime, ms), source, true, now); err != nil {
			t.Fatal(err)
		}
	}
	if got, ok := w.mean("a", cluster.MetricQueueTime, time.Minute, now); !ok || got != 30 {
		t.Errorf("queue time across two gateways = %v, %v; want 30, true", got, ok)
	}

	// Only local samples are forwarded, and only once.
	other := newWindow()
	forwarded, next := w.since(0)
	if err := other.add(forwarded, "", false, now); err != nil {
		t.Fatal(err)
	}
	got, ok := other.mean("a", "in_flight", time.Minute, now)
	if !ok || got != 112.0/3+1 { // the peer timestamps them on arrival
		t.Errorf("mean on the peer = %v, %v; want the mean of the forwarded samples", got, ok)
	}
	if again, _ := w.since(next); len(again) != 0 {
		t.Errorf("samples forwarded twice: %v", again)
	}
	if own, _ := other.since(0); len(own) != 0 {
		t.Errorf("a peer's samples were forwarded again: %v", own)
	}

	// The window is limited by both age and count.
	for i := range 1000 {
		take("n", fmt.Sprint("alloc", i), 1, 0)
	}
	now = now.Add(sampleRetention + time.Minute)
	take("n", "late", 1, 0)
	if len(w.all) != 1 || len(w.by) != 1 {
		t.Errorf("got %d series and %d index entries, want 1 each", len(w.all), len(w.by))
	}
	for range maxOutbox/1000 + 2 {
		many := make([]*pb.Sample, 1000)
		for i := range many {
			many[i] = &pb.Sample{Of: "x", Metric: "y"}
		}
		if err := w.add(many, "n", true, now); err != nil {
			t.Fatal(err)
		}
	}
	if len(w.outbox) > maxOutbox {
		t.Errorf("outbox has %d samples, more than the limit", len(w.outbox))
	}
}

func nan() float64 { zero := 0.0; return zero / zero }

func TestWaitsIsSignaledImmediately(t *testing.T) {
	w := newWindow()
	now := time.Now()
	signaled := func() bool {
		select {
		case <-w.waits:
			return true
		default:
			return false
		}
	}
	for i, step := range []struct {
		metric string
		value  float64
		want   bool
	}{
		{cluster.MetricHeld, 0, false},
		{cluster.MetricHeld, 3, true},
		{cluster.MetricHeld, 5, false}, // already signaled
		{cluster.MetricHeld, 0, false},
		{cluster.MetricInFlight, 1, false},
		{cluster.MetricHeld, 1, true},
	} {
		if err := w.add(sample("m", step.metric, step.value), "g", true, now); err != nil {
			t.Fatal(err)
		}
		if got := signaled(); got != step.want {
			t.Errorf("step %d: signaled = %t, want %t", i, got, step.want)
		}
	}
}

func TestChartsLeaveRoomForAutoscaling(t *testing.T) {
	w := newWindow()
	now := time.Now()
	add := func(of, metric string) (kept bool) {
		if err := w.add(sample(of, metric, 1), "gateway/g", false, now); err != nil {
			t.Fatal(err)
		}
		_, kept = w.latest(of, metric, time.Minute, now)
		return kept
	}
	for i := range maxSeries / 4 {
		for _, metric := range []string{pb.MetricRequests, pb.MetricErrors, pb.MetricRequestTime, pb.MetricP99} {
			add(fmt.Sprint("model", i), metric)
		}
	}
	if !add("alloc", cluster.MetricInFlight) {
		t.Error("the charts' samples have displaced one for autoscaling")
	}
	now = now.Add(sampleRetention + time.Minute)
	if !add("late", pb.MetricRequests) {
		t.Error("expired samples still count against the charts' limit")
	}
}
