package ownership

import (
	"context"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/tree"
)

// unknown describes the contents of a store that a state does not refer to.
type unknown struct {
	models      int       // files
	checkpoints int       // manifests; packs without one are of no use to any state
	oldest      time.Time // the earliest time at which one of them was written
}

func (u *unknown) add(count *int, written time.Time) {
	*count++
	if u.oldest.IsZero() || written.Before(u.oldest) {
		u.oldest = written
	}
}

// findUnknown lists the whole store.
func (g *Guard) findUnknown(ctx context.Context, snap *state.Snapshot) (u unknown, _ error) {
	known := map[string]bool{}
	for _, v := range snap.AllModelVersions(nil) {
		for _, digest := range v.Digests() {
			known[digest] = true
		}
	}
	for _, a := range snap.RetiredArtifacts(nil) {
		known[a.Digest] = true
	}
	for _, set := range snap.CheckpointSets(nil, cluster.AllNamespaces) {
		for _, part := range set.Parts() {
			known[set.Key.Dir()+"/"+part.Manifest] = true
		}
	}

	for info, err := range g.cfg.Models.List(ctx) {
		if err != nil {
			return u, err
		}
		if !known[info.Digest.String()] {
			u.add(&u.models, info.ModTime)
		}
	}

	dirs, err := g.cfg.Checkpoints.List(ctx, "")
	if err != nil {
		return u, err
	}
	for _, dir := range dirs {
		objects, err := g.cfg.Checkpoints.List(ctx, dir.Name)
		if err != nil {
			return u, err
		}
		for _, o := range objects {
			id, ours := tree.UploadOf(o.Name)
			if isManifest := ours && id == o.Name; isManifest && !known[dir.Name+"/"+id] {
				u.add(&u.checkpoints, o.ModTime)
			}
		}
	}
	return u, nil
}
