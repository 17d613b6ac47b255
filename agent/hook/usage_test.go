package hook

import (
	"encoding/json"
	"testing"

	"github.com/rxvision/rxvision/internal/fleet/workdir"
)

func TestUsageRecordKeepsPeaksWithinItsLimits(t *testing.T) {
	const start, peak = 1_800_000_000_000, 9_000_000
	var r usageRecord
	for i := range int64(16 * workdir.MaxUsageSamples) {
		r.add(usagePeriod{
			Start: start + i, Count: 1, GPUCount: 1, GPUSum: i % 2 * 100, MemoryMiB: i % 2 * peak, GPUMemoryMiB: peak,
		})
	}

	samples := r.samples()
	if text, _ := json.Marshal(samples); len(samples) != workdir.MaxUsageSamples || len(text) > workdir.MaxUsageBytes {
		t.Errorf("got %d samples in %d bytes", len(samples), len(text))
	}
	for i, s := range samples {
		got, want := [3]int64{s.Time, *s.GPUPercent, s.MemoryMiB}, [3]int64{start + 16*int64(i), 50, peak}
		if got != want {
			t.Fatalf("sample %d: got %v, want %v", i, got, want)
		}
	}
}
