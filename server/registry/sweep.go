package registry

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
)

const (
	// sweepAge is the minimum age of the artifacts that Sweep deletes. It must exceed the duration of any push, because
	// uploaded files are unreferenced until the push finishes.
	sweepAge = 24 * time.Hour
	// deleteTimeout limits the deletion of one artifact, and how long a push of the same content waits for it.
	deleteTimeout = 30 * time.Second
	// deleteGrace is how long an abandoned request to delete an artifact is assumed to be able to take effect.
	deleteGrace = 15 * time.Minute
)

// Sweep applies the retention of models, and deletes the files that neither the state nor a restore can need. It needs
// the complete state, so call it only on the leader.
func (r *Registry) Sweep(ctx context.Context) error {
	return errors.Join(r.expire(ctx), r.collectRetired(ctx), r.collectOrphans(ctx), r.collectReceipts(ctx, ""))
}

// collectOrphans deletes artifacts that are unreferenced, not held by a push, and more than a day old. They remain
// when a server is killed between storing and recording a model, or when a push to a shared store is rejected.
func (r *Registry) collectOrphans(ctx context.Context) error {
	cutoff := time.Now().Add(-sweepAge)
	referenced := r.referenced() // only a filter: collect checks the current state

	for info, err := range r.cfg.Blobs.List(ctx) {
		if err != nil {
			return fmt.Errorf("list the model store: %w", err)
		}
		if info.ModTime.After(cutoff) || referenced[info.Digest.String()] {
			continue
		}
		r.collect(ctx, info.Digest, func(ctx context.Context) bool {
			// A push may have stored the artifact again since it was listed.
			current, err := r.cfg.Blobs.Stat(ctx, info.Digest)
			return err == nil && !current.ModTime.After(cutoff) && !r.retired(info.Digest)
		})
	}
	return nil
}

// hold protects an artifact from deletion until release is called. It first waits for any deletion of that artifact
// to end, so the caller must then check that the artifact still exists.
func (r *Registry) hold(ctx context.Context, d blob.Digest) error {
	ctx, cancel := context.WithTimeout(ctx, deleteTimeout)
	defer cancel()

	for {
		r.mu.Lock()
		done, deleting := r.deleting[d]
		if !deleting {
			r.pending[d]++
			r.mu.Unlock()
			return nil
		}
		r.mu.Unlock()

		select {
		case <-done:
		case <-ctx.Done():
			return cluster.Errorf(cluster.CodeUnavailable,
				"the model could not be stored: an unused copy of %s is still being deleted; try again later", d)
		}
	}
}

// release drops a hold and deletes the artifact if nothing else refers to it.
//
// In two cases, there may be references that this server cannot see yet: other servers share the blob store, or a
// recent write may still commit. Deletion is then left to Sweep.
func (r *Registry) release(d blob.Digest) {
	r.unhold(d)
	if r.cfg.Blobs.Shared() {
		return
	}
	r.collect(context.Background(), d, func(context.Context) bool {
		r.mu.Lock()
		defer r.mu.Unlock()
		return time.Since(r.inDoubt) > sweepAge && !r.retired(d)
	})
}

// unhold drops a hold, and leaves the artifact to Sweep.
func (r *Registry) unhold(d blob.Digest) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pending[d]--; r.pending[d] == 0 {
		delete(r.pending, d)
	}
}

// collect deletes an artifact if no push holds it, no version refers to it, and safe returns true. It keeps new holds
// out before it checks the last two, so no push on this server can invalidate them.
// It reports whether the artifact is gone.
func (r *Registry) collect(ctx context.Context, d blob.Digest, safe func(context.Context) bool) bool {
	unblock, ok := r.blockHolds(d)
	if !ok {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, deleteTimeout)
	defer cancel()
	if r.recorded(d.String()) || !safe(ctx) {
		unblock()
		return false
	}

	err := r.cfg.Blobs.Delete(ctx, d)
	if err != nil && !errors.Is(err, blob.ErrNotFound) {
		r.cfg.Logger.Warn("failed to delete an unreferenced model artifact", "digest", d.String(), "error", err)
		if ctx.Err() != nil {
			// The store may still carry out the request, which would delete a new copy too.
			time.AfterFunc(deleteGrace, unblock)
			return false
		}
	}
	unblock()
	return err == nil || errors.Is(err, blob.ErrNotFound)
}

// retired reports whether a deleted version refers to an artifact. Only collectRetired may delete such an artifact.
func (r *Registry) retired(d blob.Digest) bool {
	return r.cfg.Store.State().Snapshot().RetiredArtifact(nil, d.String()) != nil
}

// blockHolds makes hold wait for an artifact until unblock is called. It fails if the artifact is held or blocked.
func (r *Registry) blockHolds(d blob.Digest) (unblock func(), ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pending[d] > 0 || r.deleting[d] != nil {
		return nil, false
	}

	done := make(chan struct{})
	r.deleting[d] = done
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.deleting, d)
		close(done)
	}, true
}

// recorded reports whether any model version refers to digest, as its artifact or as one of its files.
func (r *Registry) recorded(digest string) bool {
	return slices.ContainsFunc(r.versions(), func(v *cluster.ModelVersion) bool { return v.Holds(digest) })
}

// referenced returns the set of digests for which recorded is true.
func (r *Registry) referenced() map[string]bool {
	digests := map[string]bool{}
	for _, v := range r.versions() {
		for _, digest := range v.Digests() {
			digests[digest] = true
		}
	}
	return digests
}

// versions returns all versions of all models.
func (r *Registry) versions() []*cluster.ModelVersion {
	return r.cfg.Store.State().Snapshot().AllModelVersions(nil)
}
