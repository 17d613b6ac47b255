package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/tree"
)

// Resumed is the checkpoint from which a task should resume.
type Resumed struct {
	Path    string // relative to the directory; "" if nothing in it looks like a checkpoint
	Step    int64
	Written cluster.Time
}

// Start prepares the directory for a run of the task, so that it holds the newest good state. It returns nil if there
// is none. It deletes the files of an earlier run only after it has stored them. An error with cluster.CodeInvalid is
// permanent.
func (w *Writer) Start(ctx context.Context, to tree.Target) (*Resumed, error) {
	if w.State.Boot != "" && !w.State.Stored {
		err := w.Finish(ctx, Announcement{}, Exit{Outcome: Failed, At: time.Now()})
		if err != nil && !errors.Is(err, ErrRebooted) { // those files are stored, but for download only
			return nil, fmt.Errorf("store the files of the previous run: %w", err)
		}
	}
	if err := w.report(ctx, &cluster.CheckpointReport{Open: true}, nil); err != nil {
		return nil, err
	}
	w.State = State{Timeline: w.set.Timeline}
	w.Save(w.State)
	w.progress = progress{reread: time.Now()}
	if err := w.clear(); err != nil {
		return nil, err
	}

	to.Dir = w.dir
	to.Progress = w.Moved
	c, files, err := w.restoreNewest(ctx, to)
	if err != nil {
		return nil, err
	}
	if n := len(w.set.Stored); n > 0 && w.set.Stored[n-1].Kind == cluster.KindFailed {
		w.Warn(fmt.Sprintf("Starting without the last files of the previous attempt, which may be half written. "+
			"To get them: rxvision checkpoint get %s %s", w.set.Key.JobID, w.set.Stored[n-1].ID()))
	}
	if c == nil && w.Resume != "" {
		if c, err = w.restoreEarlier(ctx, to); err != nil {
			return nil, err
		}
	}
	if err := w.dropPartial(c); err != nil {
		return nil, err
	}
	if err := w.plant(ctx, to); err != nil {
		return nil, err
	}
	if err := w.dropExcused(c); err != nil {
		return nil, err
	}
	t, err := w.scanWithinLimit()
	if err != nil {
		return nil, err
	}
	w.listing = t
	w.origins = map[string]origin{}
	for _, f := range files {
		if now := t.byPath[f.Path]; now != nil {
			w.origins[f.Path] = origin{now.Version(), f.Rank != w.Rank, f.Chunks}
		}
	}

	var resumed *Resumed
	if c != nil {
		resumed = &Resumed{c.Name, c.Step, c.Written}
		if own := forRank(c.Name, w.Rank); w.Ranks > 1 && t.byPath[own] != nil {
			resumed.Path = own
		}
		announced := func(p cluster.CheckpointPart) bool { return p.Tree != nil && p.Tree.Announced && p.Name == c.Name }
		if slices.ContainsFunc(c.Parts, announced) {
			w.State.Announced = Announcement{Path: resumed.Path, Step: c.Step}
		}
	}
	w.State.Started = t.saved
	if c == w.set.Head() { // otherwise, the directory is a new state as it is
		w.State.Initial = t.versions(w.State.Announced, t.saved)
	}
	w.State.Uploaded = w.State.Initial
	w.State.Boot = w.Boot
	w.Save(w.State)
	sleep.For(ctx, tree.ClockTick)
	return resumed, nil
}

// clear empties the directory.
func (w *Writer) clear() error {
	if err := w.dir.OpenToOwner(); err != nil {
		return err
	}
	for {
		names, err := w.dir.Names(tree.MaxFiles)
		if err != nil || len(names) == 0 {
			return err
		}
		for _, name := range names {
			if err := w.dir.RemoveAll(name); err != nil {
				return err
			}
		}
	}
}

// restoreNewest restores the newest good state, or else the entries that version 0.2.0 would have restored. It returns
// nil if there is nothing to restore.
func (w *Writer) restoreNewest(
	ctx context.Context, to tree.Target,
) (*cluster.StoredCheckpoint, []tree.StoredFile, error) {
	if states := w.set.States(); states != nil {
		return w.firstIntact(ctx, to, states, time.Now())
	}

	var newest *cluster.StoredCheckpoint
	var all []tree.StoredFile
	done := map[string]bool{}
	notAfter := time.Now()
	for _, head := range w.set.Resumable() {
		if done[head.Name] {
			continue
		}
		series := slices.DeleteFunc(slices.Clone(w.set.Stored[:slices.Index(w.set.Stored, head)+1]),
			func(c *cluster.StoredCheckpoint) bool { return c.Series() != head.Series() })
		slices.Reverse(series)
		c, files, err := w.firstIntact(ctx, to, series, notAfter)
		if err != nil {
			return nil, nil, err
		}
		done[c.Name] = true
		all = append(all, files...)
		if newest == nil {
			newest = c
		}
		notAfter = notAfter.Add(-time.Millisecond) // the next one is older, whatever the clocks of the nodes were
	}
	return newest, all, nil
}

// firstIntact restores the first of some checkpoints that is not damaged.
func (w *Writer) firstIntact(
	ctx context.Context, to tree.Target, candidates []*cluster.StoredCheckpoint, notAfter time.Time,
) (*cluster.StoredCheckpoint, []tree.StoredFile, error) {
	var damage string
	for _, c := range candidates {
		files, err := w.restore(ctx, to, w.Servers.Get, c, notAfter)
		if part := c.Part(w.Rank); part != nil && err == nil {
			w.State.Bases = append(w.State.Bases, part.Manifest)
		}
		if !errors.Is(err, tree.ErrDamaged) {
			return c, files, err
		}
		damage = fmt.Sprintf("%s %v", c.Label(), err)
		w.Warn("Checkpoint " + damage)
	}
	return nil, nil, cluster.Errorf(cluster.CodeInvalid,
		"checkpoint %s, and no older one is intact: repair the bucket, or start over with `rxvision checkpoint delete`",
		damage)
}

func (w *Writer) restore(
	ctx context.Context, to tree.Target, source tree.Source, c *cluster.StoredCheckpoint, notAfter time.Time,
) ([]tree.StoredFile, error) {
	if c.Ranks != w.Ranks {
		return nil, cluster.Errorf(cluster.CodeInvalid, "checkpoint %s is from a group of size %d, but the size is now %d: "+
			"set count back, or start over with `rxvision checkpoint delete`", c.Label(), c.Ranks, w.Ranks)
	}
	contents, err := tree.Reader{Source: source, Rank: w.Rank}.Read(ctx, c)
	if err != nil {
		return nil, err
	}
	size := contents.Size()
	if size > w.MaxBytes {
		return nil, cluster.Errorf(cluster.CodeInvalid,
			"checkpoint %s has %d MiB, but ephemeral_disk is %d MiB: raise its size", c.Label(), size>>20, w.MaxBytes>>20)
	}

	w.Progress(fmt.Sprintf("Restoring the files of checkpoint %s (%.1f MiB)", c.ID(), float64(size)/(1<<20)))
	_, err = to.Create(ctx, contents, notAfter)
	return contents.Files, err
}
