package checkpoints

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/tree"
)

const (
	sweepInterval = time.Minute
	// An upload counts as abandoned this long after it wrote its manifest, or else its last pack.
	manifestGrace = 2 * time.Minute
	packGrace     = 15 * time.Minute
	// unusedGrace is how long an object stays after it is first seen unneeded, for downloads that are in progress.
	unusedGrace = 5 * time.Minute
	// recheckInterval is how often to look for the abandoned uploads of folders, which leave no trace in the state.
	recheckInterval = time.Hour
)

// Run deletes expired checkpoints and unused objects while this server is the leader, until ctx is done. The function
// mayDelete reports whether the server's state is current and owns the storage.
func (s *Service) Run(ctx context.Context, mayDelete func(context.Context) bool) error {
	for sleep.For(ctx, sweepInterval) {
		if s.cfg.Objects == nil || !s.cfg.Store.IsLeader() || !mayDelete(ctx) {
			s.forget()
			continue
		}
		if err := s.Collect(ctx, time.Now()); err != nil && ctx.Err() == nil {
			s.cfg.Logger.Warn("cannot delete old checkpoints; retrying", "error", err)
		}
	}
	return nil
}

// forget discards what earlier rounds have seen, so that all grace periods start again.
func (s *Service) forget() {
	s.swept = nil
	s.unused = nil
}

// Collect is one round of Run, at the given time. It must not be called concurrently.
func (s *Service) Collect(ctx context.Context, now time.Time) error {
	return errors.Join(s.expire(ctx, now), s.sweep(ctx, now))
}

// expire deletes the checkpoints that are older than their retention, and the surplus versions of folders. It keeps
// those that an unfinished job would restore.
func (s *Service) expire(ctx context.Context, now time.Time) (first error) {
	snap := s.cfg.Store.State().Snapshot()
	inUse := sync.OnceValue(func() map[*cluster.StoredCheckpoint]bool { return inputsInUse(snap) })
	for _, set := range snap.CheckpointSets(nil, cluster.AllNamespaces) {
		err := s.cfg.Panics.Catch("checkpoints", set.Key, func() error { return s.expireSet(ctx, snap, set, inUse, now) })
		first = cmp.Or(first, err)
	}
	return first
}

func (s *Service) expireSet(
	ctx context.Context, snap *state.Snapshot, set *cluster.CheckpointSet,
	inUse func() map[*cluster.StoredCheckpoint]bool, now time.Time,
) error {
	unfinished := snap.Unfinished(set)
	var ids []string
	for i, c := range set.Stored {
		surplus := c.Kind == cluster.KindFolder && i < len(set.Stored)-set.Policy.Keep
		due := surplus || now.Sub(c.Stored.Std()) > set.Policy.Retention
		resumes := due && unfinished && slices.Contains(set.Resumable(), c)
		if due && !resumes && !inUse()[c] {
			ids = append(ids, c.ID())
		}
	}

	unused := len(set.Stored) == 0 && !unfinished
	if len(ids) == 0 && !unused {
		return nil
	}
	_, err := s.cfg.Store.Apply(ctx, &state.DeleteCheckpoints{Key: set.Key, IDs: ids})
	return err
}

// A cleanDir is a directory in which a sweep has found no garbage.
type cleanDir struct {
	index uint64    // ModifyIndex of its set
	again time.Time // when to look once more, for packs whose links were still valid; zero after that
}

// sweep deletes the objects that no checkpoint needs.
func (s *Service) sweep(ctx context.Context, now time.Time) error {
	dirs, first := s.cfg.Objects.List(ctx, "")
	sets := map[string]*cluster.CheckpointSet{}
	snap := s.cfg.Store.State().Snapshot()
	for _, set := range snap.CheckpointSets(nil, cluster.AllNamespaces) {
		sets[set.Key.Dir()] = set
	}

	if timeline := snap.Timeline(nil); timeline != s.timeline {
		s.timeline = timeline
		s.forget()
	}

	recheck := now.Sub(s.rechecked) >= recheckInterval
	if recheck {
		s.rechecked = now
	}
	swept := map[string]cleanDir{}
	unused := map[string]map[string]time.Time{}
	for _, dir := range dirs {
		set := cmp.Or(sets[dir.Name], &cluster.CheckpointSet{})
		last, clean := s.swept[dir.Name]
		switch {
		case !clean || last.index != set.ModifyIndex:
			clean = false
			last = cleanDir{set.ModifyIndex, now.Add(arrivalTime)}
		case s.cfg.Links != nil && !last.again.IsZero() && now.After(last.again):
			clean = false
			last.again = time.Time{}
		}
		if recheck && set.Writers == nil {
			clean = false
		}
		// A writer leaves garbage without changing its set if it discards an upload.
		if !clean || snap.ActiveWriter(set) != nil {
			err := s.cfg.Panics.Catch("checkpoints", set.Key, func() (err error) {
				unused[dir.Name], err = s.sweepDir(ctx, dir.Name, set, now)
				return err
			})
			clean = err == nil && len(unused[dir.Name]) == 0
			first = cmp.Or(first, err)
		}
		if clean && snap.ActiveWriter(set) == nil {
			swept[dir.Name] = last
		}
	}
	s.swept = swept
	s.unused = unused
	return first
}

// sweepDir deletes the objects that a set has not needed for unusedGrace, and returns since when it has not needed the
// others. A later part can use only the objects of those that the set held, and those of uploads that were in progress.
func (s *Service) sweepDir(
	ctx context.Context, dir string, set *cluster.CheckpointSet, now time.Time,
) (map[string]time.Time, error) {
	objects, err := s.cfg.Objects.List(ctx, dir)
	if err != nil {
		return nil, err
	}
	needed := map[string]bool{}
	source := tree.Source(func(ctx context.Context, name string) ([]byte, error) {
		return s.Get(ctx, set.Key, name)
	})
	for _, part := range set.Parts() {
		m, err := source.Manifest(ctx, part)
		if err != nil {
			return nil, err // its packs are unknown, and the manifest may come back
		}
		needed[part.Manifest] = true
		for _, p := range m.Packs {
			needed[p.Name] = true
		}
	}

	abandoned := abandonTimes(objects, set.Writers == nil)
	unused := map[string]time.Time{}
	for _, o := range objects {
		id, ours := tree.UploadOf(o.Name)
		if needed[o.Name] || !ours {
			continue
		}
		since := cmp.Or(s.unused[dir][o.Name], now)
		due := !now.Before(abandoned[id]) && now.Sub(since) >= unusedGrace
		if due && err == nil {
			err = s.cfg.Objects.Delete(ctx, dir+"/"+o.Name)
		}
		if !due || err != nil {
			unused[o.Name] = since
		}
	}
	return unused, err
}

// abandonTimes returns when each upload can no longer be in progress. The parts of a folder are recorded together,
// so its uploads are in progress as long as any of them is.
func abandonTimes(objects []blob.Object, mayBeFolder bool) map[string]time.Time {
	times := map[string]time.Time{}
	var last time.Time
	for _, o := range objects {
		end := o.ModTime.Add(packGrace)
		if id, _ := tree.UploadOf(o.Name); end.After(times[id]) {
			times[id] = end
		}
		if end.After(last) {
			last = end
		}
	}
	if mayBeFolder {
		for id := range times {
			times[id] = last
		}
		return times
	}
	for _, o := range objects {
		if id, _ := tree.UploadOf(o.Name); id == o.Name {
			times[id] = o.ModTime.Add(manifestGrace)
		}
	}
	return times
}
