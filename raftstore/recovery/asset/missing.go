package asset

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/raftstore/recovery"
)

// CheckModelFiles returns an error that names the model versions with a file in neither the store nor the backup. Both
// may be nil.
func CheckModelFiles(ctx context.Context, snap *state.Snapshot, store *blob.Store, b *recovery.Backup) error {
	missing := artifactsOf(snap)
	if len(missing) > 0 && store != nil {
		stored := map[blob.Digest]bool{}
		for info, err := range store.List(ctx) {
			if err != nil {
				return fmt.Errorf("the model files could not be checked: %w", err)
			}
			stored[info.Digest] = true
		}
		missing = slices.DeleteFunc(missing, func(a artifact) bool { return stored[a.digest] })
	}
	if len(missing) > 0 && store != nil && b != nil {
		copied, err := nameSet(ctx, b, modelIndex)
		if err != nil {
			return fmt.Errorf("the model files could not be checked: %w", err)
		}
		missing = slices.DeleteFunc(missing, func(a artifact) bool { return copied[a.name] })
	}
	if len(missing) == 0 {
		return nil
	}
	return fmt.Errorf("model files are missing for %s: point --blobs at the old model store, copy that store's files, "+
		"or push the same files again", summary(versionsOf(missing)))
}

// CheckCheckpointFiles returns an error that names the checkpoints that neither the store nor the backup has in full.
// Both may be nil.
func CheckCheckpointFiles(ctx context.Context, snap *state.Snapshot, store *blob.Objects, b *recovery.Backup) error {
	sets := snap.CheckpointSets(nil, cluster.AllNamespaces)
	var copied map[string]bool
	var err error
	if len(sets) > 0 && store != nil && b != nil {
		if copied, err = nameSet(ctx, b, checkpointIndex); err != nil {
			return fmt.Errorf("the checkpoints could not be checked: %w", err)
		}
	}

	var missing []string
	for _, set := range sets {
		ids, err := incompleteCheckpoints(ctx, set, store, copied)
		if err != nil {
			return fmt.Errorf("the checkpoints could not be checked: %w", err)
		}
		for _, id := range ids {
			missing = append(missing, fmt.Sprintf("%s of job %s/%s", id, set.Key.Namespace, cluster.Printable(set.Key.JobID)))
		}
	}
	if len(missing) == 0 {
		return nil
	}
	return fmt.Errorf("files are missing for the checkpoints %s: point --blobs at the old store, restore a newer "+
		"snapshot, or give them up with `rxvision checkpoint delete JOB ID`", summary(missing))
}

// incompleteCheckpoints returns the IDs of a set's checkpoints with a part that is neither copied nor in the store.
func incompleteCheckpoints(
	ctx context.Context, set *cluster.CheckpointSet, store *blob.Objects, copied map[string]bool,
) (ids []string, err error) {
	var objects []blob.Object
	if store != nil {
		if objects, err = store.List(ctx, set.Key.Dir()); err != nil {
			return nil, err
		}
	}
	present := map[string]bool{}
	for _, o := range objects {
		present[o.Name] = true
	}
	source := tree.Source(func(ctx context.Context, name string) ([]byte, error) {
		return store.Get(ctx, set.Key.Dir()+"/"+name)
	})

	lacks := func(p cluster.CheckpointPart) bool {
		if copied[savedPart{p, set.Key}.id()] {
			return false
		}
		if !present[p.Manifest] {
			return true
		}
		m, readErr := source.Manifest(ctx, p)
		if readErr == nil {
			return slices.ContainsFunc(m.Packs, func(pack tree.Pack) bool { return !present[pack.Name] })
		}
		if !errors.Is(readErr, tree.ErrDamaged) {
			err = readErr
		}
		return true
	}
	for _, c := range set.Stored {
		if slices.ContainsFunc(c.Parts, lacks) {
			ids = append(ids, c.ID())
		}
	}
	return ids, err
}
