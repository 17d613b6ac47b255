package runs

import (
	"context"
	"encoding/json"
	"slices"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/workdir"
	"github.com/rxvision/rxvision/server/history"
)

// maxAttempts limits the allocations of an item whose use of resources is shown.
const maxAttempts = 10

// Usage returns the use of memory and GPUs by each item's newest allocations. It omits what it cannot get in time.
func (s *Service) Usage(ctx context.Context, items []Item) []apitype.ItemUsage {
	usage := make([]apitype.ItemUsage, len(items))
	s.each(ctx, len(items), func(ctx context.Context, r *reader, i int) {
		item := &items[i]
		usage[i].Item = item.Name
		for _, a := range slices.Backward(item.allocs[max(0, len(item.allocs)-maxAttempts):]) {
			if samples := r.usageOf(ctx, a, item.Group.CheckpointTask().Name); len(samples) > 0 {
				usage[i].Attempts = append(usage[i].Attempts, samples)
			}
		}
		slices.Reverse(usage[i].Attempts)
	})
	return usage
}

func (r *reader) usageOf(ctx context.Context, a *cluster.Allocation, task string) []apitype.UsageSample {
	key := cacheKey{a.Namespace, "usage", a.ID}
	samples, ok := r.cached(key).([]apitype.UsageSample)
	if ok || r.late() {
		return samples
	}

	var err error = history.ErrNotFound
	if a.ClientTerminal() && r.cfg.History != nil {
		var text []byte
		if text, err = r.cfg.History.Log(ctx, a.JobKey(), a.ID, task, history.UsageStream); err == nil {
			err = json.Unmarshal(text, &samples)
		}
	}
	if err != nil && a.ClientStatus != cluster.AllocClientLost {
		q := FileRequest{Op: "read", Path: workdir.UsagePath, Limit: workdir.MaxUsageBytes}
		err = liveDirectory{r.Service, a}.askJSON(ctx, q, &samples)
	}
	if err != nil || len(samples) > workdir.MaxUsageSamples {
		return nil
	}
	if a.ClientTerminal() {
		r.remember(key, samples, workdir.MaxUsageBytes)
	}
	return samples
}
