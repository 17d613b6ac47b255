package asset

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/raftstore/recovery"
)

// copyLinger is how long a copy outlives its checkpoint or its file in MLflow, for a restore to an earlier time.
const copyLinger = 24 * time.Hour

// A savedPart is one rank's part of a stored checkpoint.
type savedPart struct {
	cluster.CheckpointPart
	key cluster.CheckpointKey
}

// id returns the name of the part's index object, which lists its objects.
func (p savedPart) id() string { return p.key.Dir() + "-" + p.Manifest }

func (p savedPart) String() string {
	return fmt.Sprintf("%s (job %s/%s)", cmp.Or(p.Name, p.Manifest), p.key.Namespace, cluster.Printable(p.key.JobID))
}

// partsOf returns the parts of all stored checkpoints. Within a set, the newest come first.
func partsOf(snap *state.Snapshot) (parts []savedPart) {
	for _, set := range snap.CheckpointSets(nil, cluster.AllNamespaces) {
		for _, c := range slices.Backward(set.Stored) {
			for _, p := range c.Parts {
				parts = append(parts, savedPart{p, set.Key})
			}
		}
	}
	return parts
}

func (k *Keeper) uncopiedParts() []savedPart {
	copied := func(p savedPart) bool { return k.has(checkpointIndex, p.id()) }
	return slices.DeleteFunc(partsOf(k.cfg.State().Snapshot()), copied)
}

func (k *Keeper) uncopiedCheckpoints() (names []string) {
	for _, p := range k.uncopiedParts() {
		names = append(names, p.String())
	}
	return slices.Compact(names)
}

// CheckpointStatus counts the stored checkpoints that the backup has. It returns "" if none is stored.
func (k *Keeper) CheckpointStatus() string {
	copied, stored := 0, 0
	for _, set := range k.cfg.State().Snapshot().CheckpointSets(nil, cluster.AllNamespaces) {
		lacks := func(p cluster.CheckpointPart) bool { return !k.has(checkpointIndex, savedPart{p, set.Key}.id()) }
		stored += len(set.Stored)
		for _, c := range set.Stored {
			if !slices.ContainsFunc(c.Parts, lacks) {
				copied++
			}
		}
	}
	if stored == 0 {
		return ""
	}
	return fmt.Sprintf("the backup has %d of %s", copied, errtext.Count(stored, "checkpoint"))
}

// shipCheckpoints copies the parts that the backup lacks. One that fails does not hold up the others.
func (k *Keeper) shipCheckpoints(ctx context.Context) (first error) {
	for _, p := range k.uncopiedParts() {
		if err := k.copyPart(ctx, p); err != nil {
			first = cmp.Or(first, fmt.Errorf("checkpoint %s: %w", p, err))
		}
	}
	return first
}

// copyPart copies the objects of a part that the backup lacks, and then lists them in an index object.
func (k *Keeper) copyPart(ctx context.Context, p savedPart) error {
	dir := p.key.Dir()
	source := tree.Source(func(ctx context.Context, name string) ([]byte, error) {
		return k.cfg.Checkpoints.Get(ctx, dir+"/"+name)
	})
	present, err := nameSet(ctx, k.cfg.Backup, checkpointData+"/"+dir)
	if err != nil {
		return err
	}
	if present[p.Manifest] { // the server's store may lack it, after a promotion
		if _, err := k.cfg.Backup.Get(ctx, checkpointIndex+"/"+p.id()); err == nil {
			k.note(checkpointIndex, p.id())
			return nil
		}
	}
	m, err := source.Manifest(ctx, p.CheckpointPart)
	if err != nil {
		return err
	}

	var objects []string
	for _, pack := range append(m.Packs, tree.Pack{Name: p.Manifest}) {
		objects = append(objects, dir+"/"+pack.Name)
		if present[pack.Name] {
			continue
		}
		data, err := source(ctx, pack.Name)
		if err == nil {
			err = k.cfg.Backup.Put(ctx, path.Join(checkpointData, dir, pack.Name), data)
		}
		if err != nil {
			return err
		}
	}
	if err := k.cfg.Backup.PutJSON(ctx, checkpointIndex+"/"+p.id(), objects); err != nil {
		return err
	}
	k.note(checkpointIndex, p.id())
	return nil
}

// CheckpointObject reads the copy of an object. The key is that in Config.Checkpoints.
func (k *Keeper) CheckpointObject(ctx context.Context, key string) ([]byte, error) {
	return k.cfg.Backup.Get(ctx, checkpointData+"/"+key)
}

// restoreCheckpoints copies the checkpoints and folders that the store lacks from the backup, so that a promoted site
// has two copies again. It retries until it succeeds or ctx is done.
func (k *Keeper) restoreCheckpoints(ctx context.Context) {
	ctx, done := context.WithCancel(ctx)
	defer done()
	restored := map[string]bool{}
	k.repeat(ctx, "restore checkpoints from the backup", maxRefreshInterval, func(ctx context.Context) (first error) {
		snap := k.cfg.State().Snapshot()
		for _, p := range partsOf(snap) {
			if promoted := snap.Epoch(nil) > 1; promoted && !restored[p.id()] {
				err := k.restorePart(ctx, p)
				restored[p.id()] = err == nil
				first = cmp.Or(first, err)
			}
		}
		if first == nil {
			done()
		}
		return first
	})
}

// restorePart copies the objects of a part that the store lacks, if the backup has the part.
func (k *Keeper) restorePart(ctx context.Context, p savedPart) error {
	var objects []string
	if err := k.cfg.Backup.GetJSON(ctx, checkpointIndex+"/"+p.id(), &objects); err != nil && !isNotFound(err) {
		return err
	}
	for _, name := range objects {
		_, err := k.cfg.Checkpoints.GetStart(ctx, name, 0)
		if isNotFound(err) {
			var data []byte
			if data, err = k.CheckpointObject(ctx, name); err == nil {
				err = k.cfg.Checkpoints.Create(ctx, name, data)
			}
		}
		if err != nil && !errors.Is(err, blob.ErrExists) {
			return fmt.Errorf("checkpoint %s: %w", p, err)
		}
	}
	return nil
}

// DropLostCheckpoints deletes the records of checkpoints that neither the backup nor this site has, so that their jobs
// can continue after a promotion. It retries until it succeeds or ctx is done.
func (k *Keeper) DropLostCheckpoints(
	ctx context.Context, apply func(context.Context, state.Command) (state.Result, error),
) {
	if k.cfg.Checkpoints == nil {
		return
	}
	ctx, done := context.WithCancel(ctx)
	defer done()
	k.repeat(ctx, "drop lost checkpoints", retryInterval, func(ctx context.Context) error {
		if _, err := k.list(ctx, checkpointIndex); err != nil {
			return err
		}
		for _, set := range k.cfg.State().Snapshot().CheckpointSets(nil, cluster.AllNamespaces) {
			lost, err := k.lostCheckpoints(ctx, set)
			if len(lost) > 0 {
				k.cfg.Logger.Warn("dropping checkpoints that were lost with their site", "job", set.Key.JobID, "ids", lost)
				_, err = apply(ctx, &state.DeleteCheckpoints{Key: set.Key, IDs: lost})
			}
			if err != nil {
				return err
			}
		}
		done()
		return nil
	})
}

// lostCheckpoints returns the IDs of a set's lost checkpoints. It omits a series that has lost all that it keeps:
// days of work may precede those, so only the job's owner may decide to start over.
func (k *Keeper) lostCheckpoints(ctx context.Context, set *cluster.CheckpointSet) (ids []string, err error) {
	present, err := k.cfg.Checkpoints.List(ctx, set.Key.Dir())
	if err != nil {
		return nil, err
	}
	isLost := func(p cluster.CheckpointPart) bool {
		isManifest := func(o blob.Object) bool { return o.Name == p.Manifest }
		return !k.has(checkpointIndex, savedPart{p, set.Key}.id()) && !slices.ContainsFunc(present, isManifest)
	}
	bySeries := map[string][]string{}
	for _, c := range set.Stored {
		if series := c.Series(); slices.ContainsFunc(c.Parts, isLost) {
			bySeries[series] = append(bySeries[series], c.ID())
		}
	}
	for _, lost := range bySeries {
		if len(lost) < set.Policy.Keep {
			ids = append(ids, lost...)
		}
	}
	return ids, nil
}

// A checkpointPruner deletes the copies of deleted checkpoints. It must not run during shipCheckpoints.
type checkpointPruner struct {
	keeper   *Keeper
	next     time.Time
	unused   map[string]time.Time // since when the state has lacked each copied part
	timeline string               // of that state
}

func (p *checkpointPruner) prune(ctx context.Context, now time.Time) error {
	if now.Before(p.next) {
		return nil
	}
	p.next = now.Add(time.Hour)
	if mayDelete := p.keeper.cfg.MayDelete; mayDelete != nil && !mayDelete(ctx) {
		p.unused = nil
		return nil
	}
	b := p.keeper.cfg.Backup
	copies, err := nameSet(ctx, b, checkpointIndex)
	if err != nil {
		return err
	}
	snap := p.keeper.cfg.State().Snapshot()
	if timeline := snap.Timeline(nil); timeline != p.timeline {
		p.timeline = timeline
		p.unused = nil
	}
	used := map[string]bool{}
	for _, part := range partsOf(snap) {
		used[part.id()] = true
	}

	unused := map[string]time.Time{}
	needed := map[string]bool{}
	for id := range copies {
		if !used[id] {
			unused[id] = cmp.Or(p.unused[id], now)
		}
		var objects []string
		if !used[id] && now.Sub(unused[id]) >= copyLinger {
			err = b.Bucket().Delete(ctx, checkpointIndex+"/"+id)
		} else {
			err = b.GetJSON(ctx, checkpointIndex+"/"+id, &objects)
		}
		if err != nil {
			return err
		}
		for _, name := range objects {
			needed[name] = true
		}
	}
	p.unused = unused

	dirs, err := nameSet(ctx, b, checkpointData)
	for dir := range dirs {
		names, listErr := nameSet(ctx, b, checkpointData+"/"+dir)
		err = cmp.Or(err, listErr)
		for name := range names {
			if !needed[dir+"/"+name] {
				err = cmp.Or(err, b.Bucket().Delete(ctx, path.Join(checkpointData, dir, name)))
			}
		}
	}
	return err
}

// VerifyCheckpoints reads the copies of the checkpoints that jobs would resume from. It returns their number, and a
// description of those without a copy.
func VerifyCheckpoints(ctx context.Context, b *recovery.Backup, snap *state.Snapshot) (int, string, error) {
	verified := 0
	var uncopied []string
	for _, set := range snap.CheckpointSets(nil, cluster.AllNamespaces) {
		for _, c := range set.Newest() {
			name := savedPart{c.Parts[0], set.Key}.String()
			switch err := verifyCheckpoint(ctx, b, set.Key, c); {
			case errors.Is(err, errNotCopied):
				uncopied = append(uncopied, name)
			case err != nil:
				return 0, "", fmt.Errorf("checkpoint %s: %w", name, err)
			default:
				verified++
			}
		}
	}
	return verified, summary(uncopied), nil
}

var errNotCopied = errors.New("not in the backup")

func verifyCheckpoint(
	ctx context.Context, b *recovery.Backup, key cluster.CheckpointKey, c *cluster.StoredCheckpoint,
) error {
	for _, part := range c.Parts {
		var objects []string
		err := b.GetJSON(ctx, checkpointIndex+"/"+savedPart{part, key}.id(), &objects)
		if isNotFound(err) {
			return errNotCopied
		}
		for _, name := range objects {
			if err == nil {
				_, err = b.Get(ctx, checkpointData+"/"+name) // authenticates the contents
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}
