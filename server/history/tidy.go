package history

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"sync"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// tidyInterval is how often the changed directories are tidied, and sweepInterval how often all are.
	tidyInterval  = 5 * time.Second
	sweepInterval = time.Hour
)

// usage measures a directory.
type usage struct{ bytes, objects int64 }

func (u *usage) add(size int64) {
	u.bytes += size
	u.objects++
}

func (u *usage) exceeds(limit usage) bool { return u.bytes > limit.bytes || u.objects > limit.objects }

func (s *Service) markChanged(dir string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.changed[dir] = true
}

// keepTidy tidies what this server has changed. The leader also tidies everything, first when it takes over.
func (s *Service) keepTidy(ctx context.Context) {
	var swept, warned time.Time
	for sleep.For(ctx, tidyInterval) {
		var err error
		if !s.cfg.Store.IsLeader() {
			swept = time.Time{}
		} else if time.Since(swept) > sweepInterval {
			if err = s.markAll(ctx); err == nil {
				swept = time.Now()
			}
		}
		err = errors.Join(err, s.tidyChanged(ctx, time.Now()))
		if err != nil && ctx.Err() == nil && time.Since(warned) > time.Minute {
			warned = time.Now()
			s.cfg.Logger.Warn("cannot expire or back up the history of jobs; retrying", "error", err)
		}
	}
}

// markAll marks the directories of the store and of the backup as changed.
func (s *Service) markAll(ctx context.Context) error {
	dirs, err := s.cfg.Objects.List(ctx, "")
	if s.cfg.Backup != nil {
		copied, backupErr := s.cfg.Backup.List(ctx, "")
		dirs = append(dirs, copied...)
		err = errors.Join(err, backupErr)
	}
	for _, dir := range dirs {
		if dir.Dir {
			s.markChanged(dir.Name)
		}
	}
	return err
}

func (s *Service) tidyChanged(ctx context.Context, now time.Time) (first error) {
	s.mu.Lock()
	dirs := s.changed
	s.changed = map[string]bool{}
	s.mu.Unlock()

	mayDelete := sync.OnceValue(func() bool { return s.cfg.MayDelete(ctx) })
	for dir := range dirs {
		err := s.cfg.Panics.Try("history", dir, func() error { return s.tidy(ctx, dir, now, mayDelete) })
		if err != nil {
			s.markChanged(dir)
			first = cmp.Or(first, err)
		}
	}
	return first
}

// tidy deletes the objects that have expired, that a user has deleted, and the oldest of those that exceed the limit.
// It copies the others to the backup or from it, whichever lacks them.
func (s *Service) tidy(ctx context.Context, dir string, now time.Time, mayDelete func() bool) error {
	stored, err := list(ctx, s.cfg.Objects, dir)
	if err != nil {
		return err
	}
	all := listing{}
	var copied listing
	var backupErr error // must not keep the store from being tidied
	if s.cfg.Backup != nil {
		copied, backupErr = list(ctx, s.cfg.Backup, dir)
		maps.Copy(all, copied)
	}
	maps.Copy(all, stored)

	var used usage
	var keep []entry
	unwanted := maps.Clone(all)
	for _, e := range all.current(now) {
		used.add(all[e])
		if !used.exceeds(s.limit) {
			keep = append(keep, e)
			delete(unwanted, e)
		}
	}

	for e := range unwanted {
		if _, ok := stored[e]; ok && err == nil && mayDelete() {
			err = s.cfg.Objects.Delete(ctx, dir+"/"+e.name())
		}
		if _, ok := copied[e]; ok && backupErr == nil && mayDelete() {
			backupErr = s.cfg.Backup.Delete(ctx, dir+"/"+e.name())
		}
	}
	if s.cfg.Backup == nil || backupErr != nil {
		return errors.Join(err, backupErr)
	}

	for _, e := range keep { // one damaged object does not hold up the others
		key := dir + "/" + e.name()
		if _, ok := copied[e]; !ok && backupErr == nil {
			data, readErr := s.cfg.Objects.Get(ctx, key)
			if readErr == nil {
				backupErr = s.cfg.Backup.Put(ctx, key, data)
			}
			err = cmp.Or(err, readErr)
		}
		if _, ok := stored[e]; !ok {
			err = cmp.Or(err, s.restore(ctx, key))
		}
	}
	return errors.Join(err, backupErr)
}

func (s *Service) restore(ctx context.Context, key string) error {
	data, err := s.cfg.Backup.Get(ctx, key)
	if err = cmp.Or(err, s.cfg.Objects.Fits(int64(len(data)))); err != nil {
		return err
	}
	return s.cfg.Objects.Put(ctx, key, data)
}
