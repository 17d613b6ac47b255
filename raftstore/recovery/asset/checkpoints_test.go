package asset

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/checkpoints/checkpointtest"
)

func TestCheckpoints(t *testing.T) {
	f := newFixture(t)
	ctx := t.Context()
	region := checkpointtest.New(t, 1)
	k := New(Config{Backup: f.server, State: region.State, Checkpoints: region.Objects, Logger: slog.Default()})
	region.Backup = k.CheckpointObject
	rank := region.Place()[0]
	rank.Start()
	rank.Save("step-1", "weights")
	rank.Exit()

	if got, want := f.missing(k), "checkpoints: step-1 (job default/train)"; got != want {
		t.Errorf("got %q missing, want %q", got, want)
	}
	rxtest.Must(t, k.shipCheckpoints(ctx))
	if got := f.missing(k); got != "" {
		t.Errorf("got %q missing after the copy", got)
	}

	t.Run("a site without the data restores from the backup", func(t *testing.T) {
		rxtest.Must(t, os.RemoveAll(filepath.Join(region.Bucket, region.Set().Key.Dir())))
		rank := region.Place()[0]
		rank.Start()
		rank.Want("step-1=weights")
	})

	t.Run("a promoted site refills its store", func(t *testing.T) {
		rxtest.Must(t, os.RemoveAll(filepath.Join(region.Bucket, region.Set().Key.Dir())))
		region.MustApply(&state.StartEpoch{Epoch: 2, ClusterID: "promoted"})
		k.restoreCheckpoints(ctx)
		rxtest.Must(t, CheckCheckpointFiles(ctx, region.State().Snapshot(), region.Objects, nil))
	})

	t.Run("the drill notices damage", func(t *testing.T) {
		if n, uncopied, err := VerifyCheckpoints(ctx, f.server, region.State().Snapshot()); n != 1 || err != nil {
			t.Fatalf("verified %d checkpoints, lacking %q: %v", n, uncopied, err)
		}
		rxtest.Must(t, os.WriteFile(f.files(checkpointData)[0], []byte("damaged"), 0o600))
		_, _, err := VerifyCheckpoints(ctx, f.server, region.State().Snapshot())
		if err == nil || !strings.Contains(err.Error(), "checkpoint step-1") {
			t.Errorf("got error %v, want one about step-1", err)
		}
	})

	t.Run("a copy outlives its checkpoint by a day", func(t *testing.T) {
		pruner := &checkpointPruner{keeper: k}
		now := time.Now()
		objectsAfter := func(d time.Duration, want int) {
			t.Helper()
			now = now.Add(d)
			rxtest.Must(t, pruner.prune(ctx, now))
			if got := len(f.files("checkpoints")); got != want {
				t.Errorf("the backup has %d objects, want %d", got, want)
			}
		}
		objectsAfter(0, 3)
		objectsAfter(2*copyLinger, 3)
		set := region.Set()
		region.MustApply(&state.DeleteCheckpoints{Key: set.Key, IDs: []string{set.Stored[0].ID()}})
		objectsAfter(time.Hour, 3)
		rxtest.Must(t, f.server.Put(ctx, "checkpoints/other", nil))
		objectsAfter(copyLinger, 1)
	})
}

func TestLostCheckpoints(t *testing.T) {
	for _, c := range []struct{ name, copied, lost, want, status string }{
		{"the newest", "step-1", "step-2", "step-1", "the backup has 1 of 1 checkpoint"},
		{"the first", "", "step-1", "", ""},
		{"all that are kept", "step-1", "step-2 step-3", "step-2 step-3", "the backup has 0 of 2 checkpoints"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFixture(t)
			region := checkpointtest.New(t, 1)
			k := New(Config{Backup: f.server, State: region.State, Checkpoints: region.Objects, Logger: slog.Default()})
			region.Backup = k.CheckpointObject
			rank := region.Place()[0]
			rank.Start()
			save := func(names string) {
				for name := range strings.FieldsSeq(names) {
					rank.Save(name, name)
					rank.Sync()
				}
			}
			save(c.copied)
			rxtest.Must(t, k.shipCheckpoints(t.Context()))
			save(c.lost)
			rank.Exit()
			stored := len(region.Set().Stored)
			k.DropLostCheckpoints(t.Context(), region.Apply)
			if got := len(region.Set().Stored); got != stored {
				t.Errorf("%d checkpoints remain while the store has them, want %d", got, stored)
			}

			rxtest.Must(t, os.RemoveAll(filepath.Join(region.Bucket, region.Set().Key.Dir())))
			next := region.Place()[0]
			k.DropLostCheckpoints(t.Context(), region.Apply)
			region.WantStored(c.want)
			if got := k.CheckpointStatus(); got != c.status {
				t.Errorf("got the status %q, want %q", got, c.status)
			}
			if err, refuses := next.TryStart(), c.want == c.lost; (err != nil) != refuses {
				t.Errorf("the next start returned %v, want an error: %t", err, refuses)
			}
		})
	}
}
