package hook

import (
	"context"
	"encoding/json"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/internal/fleet/workdir"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	usagePause     = 5 * time.Second
	usageSavePause = time.Minute // a restart of the agent loses at most this much
)

// usageHook records a run's use of memory and GPUs beside its logs, where the servers read it.
type usageHook struct {
	base
	record usageRecord
}

func newUsage(b base) Hook {
	h := &usageHook{base: b}
	h.load(&h.record)
	return h
}

func (h *usageHook) WhileRunning(ctx context.Context, run driver.Handle) {
	spec := h.task.Spec()
	if !hasCheckpointDir(spec) {
		return
	}
	gpus := driver.Devices(spec.Alloc, spec.Task.Name)

	saved := time.Now()
	for pause := time.Second; sleep.For(ctx, pause); pause = min(2*pause, usagePause) {
		use, err := run.Usage()
		if err != nil {
			continue // the task is exiting
		}
		period := usagePeriod{Start: time.Now().UnixMilli(), Count: 1, MemoryMiB: use.RSS >> 20}
		if len(gpus) > 0 {
			if percent, mib, ok := h.node.GPUUse(gpus); ok {
				period.GPUCount = 1
				period.GPUSum = percent
				period.GPUMemoryMiB = mib
			}
		}
		h.record.add(period)

		if err := h.publish(h.record.samples()); err != nil {
			h.log.Debug("cannot record the task's use of resources", "error", err)
		}
		if time.Since(saved) >= usageSavePause {
			h.save(h.record)
			saved = time.Now()
		}
	}
}

func (h *usageHook) publish(samples []apitype.UsageSample) error {
	logs, err := h.task.Dir().Alloc().OpenLogs()
	if err != nil {
		return err
	}
	defer logs.Close()
	text, _ := json.Marshal(samples) // cannot fail for integers
	return logs.WriteFile(workdir.UsageFile, text, 0o644, -1, -1)
}

// A usagePeriod combines consecutive measurements.
type usagePeriod struct {
	Start                   int64 // Unix milliseconds
	Count, GPUCount         int64 // of all measurements, and of those with GPUs
	GPUSum                  int64 // of percentages
	MemoryMiB, GPUMemoryMiB int64 // highest
}

func (p usagePeriod) join(next usagePeriod) usagePeriod {
	p.Count += next.Count
	p.GPUCount += next.GPUCount
	p.GPUSum += next.GPUSum
	p.MemoryMiB = max(p.MemoryMiB, next.MemoryMiB)
	p.GPUMemoryMiB = max(p.GPUMemoryMiB, next.GPUMemoryMiB)
	return p
}

// A usageRecord covers a task's whole life. Whenever it is full, its periods become twice as long.
type usageRecord struct{ Periods []usagePeriod }

func (r *usageRecord) add(p usagePeriod) {
	n := len(r.Periods)
	if n > 0 && r.Periods[n-1].Count < r.Periods[0].Count {
		r.Periods[n-1] = r.Periods[n-1].join(p)
		return
	}
	if n == workdir.MaxUsageSamples {
		for i := range n / 2 {
			r.Periods[i] = r.Periods[2*i].join(r.Periods[2*i+1])
		}
		r.Periods = r.Periods[:n/2]
	}
	r.Periods = append(r.Periods, p)
}

func (r *usageRecord) samples() []apitype.UsageSample {
	samples := make([]apitype.UsageSample, len(r.Periods))
	for i, p := range r.Periods {
		samples[i] = apitype.UsageSample{Time: p.Start, MemoryMiB: p.MemoryMiB}
		if p.GPUCount > 0 {
			samples[i].GPUPercent = new(p.GPUSum / p.GPUCount)
			samples[i].GPUMemoryMiB = new(p.GPUMemoryMiB)
		}
	}
	return samples
}
