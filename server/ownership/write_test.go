package ownership

import (
	"errors"
	"strings"
	"testing"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func (r *region) addKey() { r.apply(&state.AddRootKey{Key: &cluster.RootKey{KeyID: uuid.NewString()}}) }

func TestWhoMayWrite(t *testing.T) {
	for name, c := range map[string]struct {
		change func(r *region, older *state.Snapshot)
		want   error
	}{
		"an older snapshot": {func(r *region, older *state.Snapshot) { r.load(older, true) }, nil},
		"an older snapshot on new servers": {func(r *region, older *state.Snapshot) {
			r.rebuild()
			r.load(older, true)
		}, nil},
		"another region": {func(r *region, _ *state.Snapshot) { r.rebuild() }, ErrForeignStore},
		"a snapshot of another region": {func(r *region, _ *state.Snapshot) {
			r.rebuild()
			r.addKey()
			r.load(r.state.Snapshot(), true)
		}, ErrForeignStore},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRegion(t)
			r.addKey()
			c.change(r, r.pushTwice())
			g := New(r.cfg)
			r.cfg.Models.BeforeWrite = g.CheckWrite
			r.cfg.Checkpoints.BeforeWrite = g.CheckWrite

			if _, _, err := r.cfg.Models.Put(t.Context(), strings.NewReader("new"), 100); !errors.Is(err, c.want) {
				t.Errorf("a model: got %v, want %v", err, c.want)
			}
			if err := r.cfg.Checkpoints.Create(t.Context(), "dir/new", nil); !errors.Is(err, c.want) {
				t.Errorf("a checkpoint: got %v, want %v", err, c.want)
			}
			r.want("delete no models")

			rxtest.Must(t, New(r.cfg).Adopt(t.Context()))
			rxtest.Must(t, g.CheckWrite(t.Context()))
		})
	}
}

func TestEmptyStoreIsTakenDuringAnUpload(t *testing.T) {
	r := newRegion(t)
	r.want("")
	first := New(r.cfg)
	rxtest.Must(t, first.CheckWrite(t.Context()))

	other := &region{t: t, cfg: r.cfg}
	other.cfg.Store = other
	other.rebuild()
	rxtest.Must(t, New(other.cfg).CheckWrite(t.Context()))

	r.store("upload")
	if err := first.ConfirmWrite(t.Context()); !errors.Is(err, ErrForeignStore) {
		t.Errorf("got %v, want ErrForeignStore", err)
	}
}

func TestClaimWithoutKeys(t *testing.T) { // as 0.3.0 wrote it
	r := newRegion(t)
	saved := r.pushTwice()
	r.rebuild()
	if err := New(r.cfg).CheckWrite(t.Context()); !errors.Is(err, ErrForeignStore) {
		t.Errorf("another region: got %v, want ErrForeignStore", err)
	}
	r.load(saved, true)
	rxtest.Must(t, New(r.cfg).CheckWrite(t.Context()))
}

func TestRecentRefusalIsNoPermission(t *testing.T) {
	r := newRegion(t)
	r.pushTwice()
	r.rebuild()
	g := New(r.cfg)
	for i := range 2 {
		if err := g.CheckWrite(t.Context()); !errors.Is(err, ErrForeignStore) {
			t.Errorf("write %d: got %v, want ErrForeignStore", i, err)
		}
	}
}
