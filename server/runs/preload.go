package runs

import (
	"context"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	preloadPause = time.Second
	// Preloading takes at most preloadBudget of each preloadPeriod, on average.
	preloadPeriod = time.Minute
	preloadBudget = 6 * time.Second
)

// Preload reads the event files of runs that have just succeeded, so that their pages open at once. It leaves to the
// first request what it has no time for. It returns when ctx is done.
func (s *Service) Preload(ctx context.Context, snapshot func() *state.Snapshot) {
	seen := snapshot().Index(nil, state.TableCheckpoints)
	budget := preloadBudget
	for sleep.For(ctx, preloadPause) {
		budget = min(preloadBudget, budget+preloadPause/(preloadPeriod/preloadBudget))
		snap := snapshot()
		index := snap.Index(nil, state.TableCheckpoints)
		if index == seen || budget <= 0 {
			continue
		}

		start := time.Now()
		r := &reader{Service: s, until: start.Add(budget)}
		for _, item := range succeededSince(snap, seen) {
			if ctx.Err() == nil {
				r.lastValuesOf(ctx, &item)
			}
		}
		r.parser.Close()
		seen = index
		budget -= time.Since(start)
	}
}

// succeededSince returns the directories that have changed after a log index, and have a final state.
func succeededSince(snap *state.Snapshot, index uint64) (items []Item) {
	succeeded := map[cluster.CheckpointKey]bool{}
	jobs := map[cluster.JobKey]bool{}
	for _, set := range snap.CheckpointSets(nil, cluster.AllNamespaces) {
		if set.ModifyIndex <= index || len(set.Stored) == 0 {
			continue
		}
		if c := set.Stored[len(set.Stored)-1]; c.Kind == cluster.KindFinal {
			succeeded[set.Key] = true
			jobs[cluster.JobKey{Namespace: set.Key.Namespace, ID: set.Key.JobID}] = true
		}
	}

	for job := range jobs {
		for _, item := range ItemsForMetrics(snap, job) {
			if succeeded[item.key] {
				item.ended = true
				items = append(items, item)
			}
		}
	}
	return items
}
