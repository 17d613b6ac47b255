package asset

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/checkpoints/checkpointtest"
)

// An older state finds its checkpoints or names them, and leaves the copies of those that it does not know.
func TestCheckpointsOfOlderState(t *testing.T) {
	f := newFixture(t)
	ctx := t.Context()
	region := checkpointtest.New(t, 1)
	k := New(Config{
		Backup: f.server, State: region.State, Checkpoints: region.Objects, Logger: slog.Default(),
		MayDelete: func(context.Context) bool { return false },
	})
	rank := region.Place()[0]
	rank.Start()
	rank.Save("step-1", "weights")
	rank.Exit()
	rxtest.Must(t, k.shipCheckpoints(ctx))
	snap := region.State().Snapshot()
	set := region.Set()
	id := set.Stored[0].ID()
	rxtest.Must(t, CheckCheckpointFiles(ctx, snap, region.Objects, nil))

	packs, err := filepath.Glob(filepath.Join(region.Bucket, set.Key.Dir(), "*-*"))
	rxtest.Must(t, err)
	rxtest.Must(t, os.Remove(packs[0]))
	f.wantError(CheckCheckpointFiles(ctx, snap, region.Objects, nil), id+" of job default/train")
	f.wantError(CheckCheckpointFiles(ctx, snap, nil, nil), id)

	region.MustApply(&state.DeleteCheckpoints{Key: set.Key, IDs: []string{id}})
	pruner := &checkpointPruner{keeper: k}
	rxtest.Must(t, pruner.prune(ctx, time.Now()))
	rxtest.Must(t, pruner.prune(ctx, time.Now().Add(2*copyLinger)))
	rxtest.Must(t, CheckCheckpointFiles(ctx, snap, region.Objects, f.server))
}
