package registry

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// lockedBackup deletes no copies.
type lockedBackup struct{ brokenBackup }

func (lockedBackup) Forget(context.Context, blob.Digest) error { return errors.New("access denied") }

// newTimedRegistry returns a registry with version 1 of model m. It must run in a synctest bubble.
func newTimedRegistry(t *testing.T) *Registry {
	blobs, err := blob.OpenStore(t.Context(), "mem://", nil)
	rxtest.Must(t, err)
	t.Cleanup(func() { blobs.Close() })
	r := New(Config{
		Store: &memStore{state: state.NewState(), clock: time.Now}, Blobs: blobs, Checker: checker{blobs},
		KeepDeleted: DefaultKeepDeleted, Logger: slog.New(slog.DiscardHandler),
	})
	rxtest.Must(t, pushText(t, r, "one"))
	return r
}

func TestFilesOfDeletedVersions(t *testing.T) {
	const sinceDeletion = DefaultKeepDeleted + time.Hour
	restorePoint := func(afterDeletion time.Duration, err error) func(*testing.T, *Registry) {
		return func(_ *testing.T, r *Registry) {
			at := time.Now().Add(afterDeletion - sinceDeletion)
			r.cfg.RestorePoints = []RestorePoint{func(context.Context) (time.Time, error) { return at, err }}
		}
	}
	unreachable := errors.New("unreachable")

	for name, c := range map[string]struct {
		change func(*testing.T, *Registry)
		left   int
		err    error
	}{
		"due":                        {change: func(*testing.T, *Registry) {}},
		"not yet due":                {change: func(_ *testing.T, r *Registry) { r.cfg.KeepDeleted *= 2 }, left: 1},
		"later restore point":        {change: restorePoint(2*clockMargin, nil)},
		"barely later restore point": {change: restorePoint(clockMargin/2, nil), left: 1},
		"unknown restore point":      {change: restorePoint(time.Hour, unreachable), left: 1, err: unreachable},
		"backup deletes its copy":    {change: func(_ *testing.T, r *Registry) { r.cfg.Backup = brokenBackup{} }},
		"backup keeps its copy":      {change: func(_ *testing.T, r *Registry) { r.cfg.Backup = lockedBackup{} }, left: 1},
		"push to this server": {left: 1, change: func(t *testing.T, r *Registry) {
			_, err := r.hold(t.Context(), blob.Sum([]byte("one")))
			rxtest.Must(t, err)
		}},
		"push to another server": {left: 1, change: func(t *testing.T, r *Registry) {
			_, _, err := r.cfg.Blobs.(*blob.Store).Put(t.Context(), strings.NewReader("one"), 100)
			rxtest.Must(t, err)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newTimedRegistry(t)
				_, err := r.cfg.Store.Apply(t.Context(), &state.DeleteModel{Model: "m"})
				rxtest.Must(t, err)
				rxtest.Must(t, r.Sweep(t.Context())) // would start the shorter grace period of an orphan
				time.Sleep(sinceDeletion)

				c.change(t, r)
				if err := r.Sweep(t.Context()); !errors.Is(err, c.err) {
					t.Errorf("got the error %v, want %v", err, c.err)
				}
				if got := count(t, r.cfg.Blobs); got != c.left {
					t.Errorf("got %d files, want %d", got, c.left)
				}
				if got := len(r.cfg.Store.State().Snapshot().RetiredArtifacts(nil)); got != c.left {
					t.Errorf("got %d records, want %d", got, c.left)
				}
			})
		})
	}
}

func TestSweepAppliesRetention(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newTimedRegistry(t)
		rxtest.Must(t, pushText(t, r, "two"))
		retention := &cluster.ModelRetention{Age: time.Hour}
		_, err := r.cfg.Store.Apply(t.Context(), &state.ExpireModelVersions{Model: "m", Retention: retention})
		rxtest.Must(t, err)

		for _, want := range []int{2, 1} {
			time.Sleep(40 * time.Minute)
			rxtest.Must(t, r.Sweep(t.Context()))
			if got := len(r.versions()); got != want {
				t.Errorf("got %d versions, want %d", got, want)
			}
		}
	})
}
