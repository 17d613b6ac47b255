package registry

import (
	"context"
	"iter"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/rxtest"
)

const orphan = "orphan"

// stalledBlobs is a store whose deletions wait until resume is closed.
type stalledBlobs struct {
	*blob.Store
	resume chan struct{}
	listed func() // called after a blob's metadata is read and before it is yielded
}

func (s *stalledBlobs) Delete(ctx context.Context, d blob.Digest) error {
	select {
	case <-s.resume:
		return s.Store.Delete(ctx, d)
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *stalledBlobs) List(ctx context.Context) iter.Seq2[blob.Info, error] {
	return func(yield func(blob.Info, error) bool) {
		for info, err := range s.Store.List(ctx) {
			s.listed()
			if !yield(info, err) {
				return
			}
		}
	}
}

// newStalledRegistry returns a registry with one artifact that is due to be swept. It must run in a synctest bubble.
func newStalledRegistry(t *testing.T) (*Registry, *stalledBlobs) {
	store, err := blob.OpenStore(t.Context(), "mem://", nil)
	rxtest.Must(t, err)
	t.Cleanup(func() { store.Close() })
	_, _, err = store.Put(t.Context(), strings.NewReader(orphan), 100)
	rxtest.Must(t, err)

	blobs := &stalledBlobs{Store: store, resume: make(chan struct{}), listed: func() {}}
	r, _ := newRegistry(t)
	r.cfg.Blobs = blobs
	r.cfg.Checker = checker{store}
	rxtest.Must(t, r.Sweep(t.Context()))
	time.Sleep(2 * sweepAge)
	return r, blobs
}

// inBackground runs f until it blocks or returns. The channel receives its result.
func inBackground(f func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- f() }()
	synctest.Wait()
	return result
}

func pushText(t *testing.T, r *Registry, content string) error {
	_, err := r.Push(t.Context(), "m", cluster.DefaultNamespace, "", nil, strings.NewReader(content))
	return err
}

func TestStalledDeleteDoesNotBlockOtherPushes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _ := newStalledRegistry(t)
		start := time.Now()
		swept := inBackground(func() error { return r.Sweep(t.Context()) })

		rxtest.Must(t, pushText(t, r, "another model"))
		if took := time.Since(start); took != 0 {
			t.Errorf("the push waited for %v, want no wait", took)
		}

		rxtest.Must(t, <-swept)
		if took := time.Since(start); took != deleteTimeout {
			t.Errorf("the sweep took %v, want %v", took, deleteTimeout)
		}
	})
}

// A version must never be recorded if its artifact is about to be deleted.
func TestPushOfArtifactBeingDeleted(t *testing.T) {
	wantUnavailable := func(t *testing.T, err error) {
		t.Helper()
		if err == nil || cluster.CodeOf(err) != cluster.CodeUnavailable {
			t.Errorf("push: got %v, want an error with code %v", err, cluster.CodeUnavailable)
		}
	}

	t.Run("the deletion finishes", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r, blobs := newStalledRegistry(t)
			swept := inBackground(func() error { return r.Sweep(t.Context()) })
			pushed := inBackground(func() error { return pushText(t, r, orphan) })

			close(blobs.resume)
			rxtest.Must(t, <-swept)
			rxtest.Must(t, <-pushed)
			if n := count(t, blobs); n != 1 {
				t.Errorf("got %d artifacts, want 1", n)
			}
		})
	})

	t.Run("the deletion times out", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r, _ := newStalledRegistry(t)
			rxtest.Must(t, r.Sweep(t.Context()))
			err := pushText(t, r, orphan)
			wantUnavailable(t, err)
			wantError(t, err, "an unused copy of "+blob.Sum([]byte(orphan)).String()+" is still being deleted; try again later")

			time.Sleep(deleteGrace)
			rxtest.Must(t, pushText(t, r, orphan))
		})
	})
}

func TestSweepKeepsArtifactStoredAfterListing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, blobs := newStalledRegistry(t)
		close(blobs.resume)
		blobs.listed = func() { // as a push to another server would
			_, _, err := blobs.Put(t.Context(), strings.NewReader(orphan), 100)
			rxtest.Must(t, err)
		}

		rxtest.Must(t, r.Sweep(t.Context()))
		if n := count(t, blobs.Store); n != 1 {
			t.Errorf("got %d artifacts, want 1", n)
		}
	})
}

func TestSweepNeedsOwnerAndGrace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, blobs := newStalledRegistry(t)
		close(blobs.resume)
		cfg := r.cfg
		var err error
		cfg.Receipts, err = blob.OpenObjects(t.Context(), "mem://", nil)
		rxtest.Must(t, err)
		owns := false
		cfg.MayDelete = func(context.Context) bool { return owns }
		sweep := func(after time.Duration, want int) {
			t.Helper()
			time.Sleep(after)
			rxtest.Must(t, New(cfg).Sweep(t.Context())) // as a new leader
			if n := count(t, blobs); n != want {
				t.Errorf("after another %s: got %d artifacts, want %d", after, n, want)
			}
		}

		sweep(0, 1)
		sweep(2*sweepAge, 1)
		owns = true
		sweep(0, 1)
		sweep(sweepAge-time.Hour, 1)
		sweep(time.Hour, 0)
	})
}

func TestRejectedPushKeepsEqualFile(t *testing.T) {
	const content = "bad for ONNX"
	reject := func(t *testing.T, r *Registry) {
		t.Helper()
		wantError(t, pushText(t, r, content), "not an ONNX model")
		if n := count(t, r.cfg.Blobs); n != 1 {
			t.Errorf("got %d artifacts, want 1", n)
		}
		if len(r.pending)+len(r.fresh) > 0 {
			t.Errorf("the holds %v and %v remain", r.pending, r.fresh)
		}
	}

	t.Run("of an earlier upload", func(t *testing.T) {
		r, _ := newFolderRegistry(t)
		upload(t, r, "other", content)
		reject(t, r)
	})
	t.Run("of an upload during the check", func(t *testing.T) {
		r, _ := newFolderRegistry(t)
		r.cfg.Checker = hookChecker{r.cfg.Checker.(checker), func() { upload(t, r, "other", content) }}
		reject(t, r)
	})
	t.Run("of a lost state", func(t *testing.T) {
		r, _ := newRegistry(t)
		_, _, err := r.cfg.Blobs.(*blob.Store).Put(t.Context(), strings.NewReader(content), 100)
		rxtest.Must(t, err)
		reject(t, r)
	})
}

func TestArtifactStaysUntilItsLastHoldEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, blobs := newStalledRegistry(t)
		close(blobs.resume)
		d := blob.Sum([]byte(orphan))
		for range 2 {
			_, err := r.hold(t.Context(), d)
			rxtest.Must(t, err)
		}
		for _, want := range []int{1, 0} {
			r.release(d)
			rxtest.Must(t, r.Sweep(t.Context()))
			if n := count(t, blobs); n != want {
				t.Errorf("got %d artifacts, want %d", n, want)
			}
		}
	})
}
