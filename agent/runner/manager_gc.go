package runner

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

const (
	// gcInterval is how often garbage collection runs.
	gcInterval = time.Minute
	// historyGrace is how long the servers have to copy the logs of a finished allocation to the history of jobs.
	historyGrace = 10 * time.Minute
	// graceFactor limits the directories that are kept during historyGrace, as a multiple of Config.KeepAllocs.
	graceFactor = 20
)

// RunGC calls CollectGarbage periodically until ctx is canceled.
func (m *Manager) RunGC(ctx context.Context) {
	tick := time.NewTicker(gcInterval)
	defer tick.Stop()
	for {
		m.CollectGarbage(time.Now().Add(-historyGrace))
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}

// CollectGarbage removes the directories of finished allocations, except for the newest Config.KeepAllocs and
// those that finished after the given time. An allocation with a sticky disk keeps its directories until a replacement
// has taken over the data or the servers delete the allocation.
func (m *Manager) CollectGarbage(recent time.Time) {
	m.CollectUnclaimed(time.Now().Add(-unclaimedRetention))
	ended := slices.DeleteFunc(m.Collectable(), (*Alloc).awaitsReplacement)
	for i, r := range ended[:max(0, len(ended)-m.env.KeepAllocs)] {
		if r.finishedAt().Std().After(recent) && len(ended)-i <= graceFactor*m.env.KeepAllocs {
			return
		}
		if err := r.Collect(); err != nil {
			r.log.Warn("cannot remove the directory of a finished allocation", "error", err)
			continue
		}
		r.log.Info("removed the directory of a finished allocation", "kept", m.env.KeepAllocs)
	}
}

// CollectAll removes the directories of all finished allocations, except those that a replacement may still inherit.
func (m *Manager) CollectAll() error {
	var errs []error
	for _, r := range slices.DeleteFunc(m.Collectable(), (*Alloc).awaitsReplacement) {
		errs = append(errs, r.Collect())
	}
	return errors.Join(errs...)
}

// CollectOne removes the directories of a finished allocation, even if a replacement could inherit its data.
func (m *Manager) CollectOne(r *Alloc) error {
	switch {
	case slices.Contains(m.Collectable(), r):
		return r.Collect()
	case r.Collected():
		return nil
	}
	return cluster.Errorf(cluster.CodeConflict, "allocation %s has not finished: stop it first", r.id)
}

// Collectable returns the finished allocations whose directories still exist, oldest first. If a replacement may still
// inherit an allocation's data, that allocation is listed after the others.
func (m *Manager) Collectable() (ended []*Alloc) {
	m.mu.Lock()
	for _, r := range m.allocs {
		r.mu.Lock()
		if r.ended && !r.local.Collected && !r.local.Gone {
			ended = append(ended, r)
		}
		r.mu.Unlock()
	}
	m.mu.Unlock()
	slices.SortFunc(ended, func(x, y *Alloc) int { return cmp.Compare(x.finishedAt(), y.finishedAt()) })
	var unwanted, wanted []*Alloc
	for _, r := range ended {
		if r.awaitsReplacement() {
			wanted = append(wanted, r)
		} else {
			unwanted = append(unwanted, r)
		}
	}
	return append(unwanted, wanted...)
}
