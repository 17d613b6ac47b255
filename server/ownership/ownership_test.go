package ownership

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// A region is a state with a store in a directory.
type region struct {
	t        *testing.T
	cfg      Config
	state    *state.State
	index    uint64
	follower bool
}

// newRegion returns a region with an empty state and an empty store.
func newRegion(t *testing.T) *region {
	t.Parallel()
	models, err := blob.OpenStore(t.Context(), "file://"+t.TempDir(), nil)
	rxtest.Must(t, err)
	t.Cleanup(func() { rxtest.Must(t, models.Close()) })
	r := &region{t: t}
	r.cfg = Config{
		Store: r, Sync: func(context.Context) error { return nil }, Models: models, Logger: slog.New(slog.DiscardHandler),
	}
	r.cfg.Claims, err = models.Sub(t.Context(), "owner")
	rxtest.Must(t, err)
	r.cfg.Checkpoints, err = models.Sub(t.Context(), "checkpoints")
	rxtest.Must(t, err)
	r.rebuild()
	return r
}

func (r *region) State() *state.State { return r.state }
func (r *region) IsLeader() bool      { return !r.follower }

func (r *region) apply(cmd state.Command) {
	r.t.Helper()
	r.index++
	*state.StampOf(cmd) = state.Stamp{RequestID: uuid.NewString(), Time: time.Now().UnixNano()}
	res, err := r.state.Apply(r.index, state.EncodeCommand(cmd))
	if err != nil || res.Err != nil {
		r.t.Fatalf("apply %T: %v, %v", cmd, err, res.Err)
	}
	time.Sleep(20 * time.Millisecond) // exceeds the resolution of file times
}

// rebuild replaces the state with that of a new cluster.
func (r *region) rebuild() {
	r.state = state.NewState()
	r.apply(&state.SetClusterMeta{ClusterID: uuid.NewString()})
}

// load replaces the state with a saved one, as a rollback of the disk does. With restore, it keeps the cluster's ID and
// starts a new timeline instead.
func (r *region) load(saved *state.Snapshot, restore bool) {
	to := state.NewRestore()
	rxtest.Must(r.t, saved.Records(func(table *state.Table, _ string, record any) error {
		data := cluster.Marshal(record)
		if restore && state.IsMembershipRecord(table, data) {
			return nil
		}
		return to.Add(table, data)
	}))
	if restore {
		rxtest.Must(r.t, r.state.Snapshot().Membership(to.Add))
		r.index++
	}
	var err error
	r.state, err = to.Done()
	rxtest.Must(r.t, err)
}

func (r *region) store(content string) *cluster.ModelVersion {
	d, size, err := r.cfg.Models.Put(r.t.Context(), strings.NewReader(content), 100)
	rxtest.Must(r.t, err)
	return &cluster.ModelVersion{Model: "m", Digest: d.String(), Size: size}
}

func (r *region) push(content string) {
	r.apply(&state.CreateModelVersion{Version: r.store(content), Namespace: cluster.DefaultNamespace})
}

// want checks the answer of a server that has just started. An empty problem means that the state may delete.
func (r *region) want(problem string) {
	r.t.Helper()
	got, err := New(r.cfg).Check(r.t.Context())
	rxtest.Must(r.t, err)
	if !strings.Contains(got, problem) || (got == "") != (problem == "") {
		r.t.Errorf("got the problem %q, want %q", got, problem)
	}
}

// pushTwice pushes two models and an orphan, and returns the state between the models.
func (r *region) pushTwice() *state.Snapshot {
	r.want("")
	r.push("one")
	older := r.state.Snapshot()
	r.push("two")
	r.store("orphan")
	r.want("")
	return older
}

// promote starts the next epoch, which the backup confirms as a successor of the current cluster only.
func (r *region) promote() {
	old := r.state.Snapshot().ClusterMeta(nil)
	r.cfg.Precedes = func(_ context.Context, id string, _ *cluster.ClusterMeta) (bool, error) {
		return id == old.ClusterID, nil
	}
	r.apply(&state.StartEpoch{Epoch: old.Epoch + 1, ClusterID: uuid.NewString()})
}

func TestEmptyState(t *testing.T) {
	r := newRegion(t)
	r.pushTwice()
	rxtest.Must(t, r.cfg.Checkpoints.Put(t.Context(), "dir/0123456789abcdef", nil))
	rxtest.Must(t, r.cfg.Checkpoints.Put(t.Context(), "dir/0123456789abcdef-1", nil))

	r.rebuild()
	r.want("another state: it has 3 model files and 1 checkpoint that")
	r.push("three")
	r.want("rxvision server adopt-blobs --yes")
	r.promote()
	r.want("another state")

	rxtest.Must(t, New(r.cfg).Adopt(t.Context()))
	r.want("")
}

func TestRestore(t *testing.T) {
	t.Run("an older snapshot deletes nothing, even after a promotion", func(t *testing.T) {
		r := newRegion(t)
		r.load(r.pushTwice(), true)
		r.want("a later state of this region: it has 2 model files")
		r.push("three")
		r.promote()
		r.want("2 model files")
	})
	t.Run("a snapshot that knows all files takes over", func(t *testing.T) {
		r := newRegion(t)
		r.push("one")
		r.want("")
		saved := r.state.Snapshot()
		r.rebuild()
		r.want("1 model file")
		r.load(saved, true)
		r.want("")
		r.store("orphan")
		r.want("")
	})
}

func TestOlderStateDoesNotCatchUp(t *testing.T) {
	r := newRegion(t)
	r.load(r.pushTwice(), false)
	r.follower = true
	New(r.cfg).Verify(t.Context())
	r.push("three") // its index exceeds the claim's

	r.follower = false
	r.want("a later state of this region")
	rxtest.Must(t, New(r.cfg).Adopt(t.Context()))
	r.want("")
}

func TestPromotionKeepsOwnership(t *testing.T) {
	r := newRegion(t)
	r.load(r.pushTwice(), false) // the last write was lost with its site
	r.promote()
	r.want("")
	r.cfg.Precedes = nil
	r.want("")
}

func TestStoreWithoutClaim(t *testing.T) {
	for name, c := range map[string]struct {
		change  func(*region)
		problem string
	}{
		"the state that wrote it": {func(*region) {}, ""},
		"a promoted standby":      {(*region).promote, ""},
		"an empty state":          {(*region).rebuild, "2 model files"},
		"a restored state":        {func(r *region) { r.load(r.state.Snapshot(), true) }, "1 model file"},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRegion(t)
			r.push("one")
			r.store("orphan")
			c.change(r)
			r.want(c.problem)
		})
	}
}

func TestMalformedClaim(t *testing.T) {
	r := newRegion(t)
	r.pushTwice()
	rxtest.Must(t, r.cfg.Claims.Put(t.Context(), claimKey, []byte("{")))
	r.want("1 model file")
}

func TestMayDelete(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*region)
		want   bool
	}{
		"the owner":              {func(*region) {}, true},
		"another state":          {(*region).rebuild, false},
		"an uninitialized state": {func(r *region) { r.state = state.NewState() }, false},
		"a server that is cut off": {func(r *region) {
			r.cfg.Sync = func(context.Context) error { return errors.New("no quorum") }
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRegion(t)
			r.pushTwice()
			c.change(r)
			if got := New(r.cfg).MayDelete(t.Context()); got != c.want {
				t.Errorf("got %t, want %t", got, c.want)
			}
		})
	}
}

// A claim that lags behind cannot reveal that a disk was rolled back.
func TestLeaderAdvancesTheClaim(t *testing.T) {
	r := newRegion(t)
	synctest.Test(t, func(t *testing.T) {
		g := New(r.cfg)
		go func() {
			if err := g.Run(t.Context()); err != nil {
				t.Error(err)
			}
		}()
		synctest.Wait()

		r.push("one")
		time.Sleep(pollInterval)
		synctest.Wait()
		c, _, err := g.read(t.Context())
		rxtest.Must(t, err)
		if c.Index != r.index {
			t.Errorf("the claim has the index %d, want %d", c.Index, r.index)
		}
	})
}

// One file that is older than the cluster shows that a store without a claim has another owner.
func TestOldestUnknownFileDecides(t *testing.T) {
	r := newRegion(t)
	rxtest.Must(t, r.cfg.Checkpoints.Put(t.Context(), "dir/0123456789abcdef", nil))
	r.rebuild()
	r.store("orphan")
	r.want("1 model file and 1 checkpoint")
}
