package registry

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
)

const (
	// sweepAge is how long an artifact is unused before Sweep deletes it. It must exceed the duration of any push:
	// uploaded files are unreferenced until the push finishes.
	sweepAge = 24 * time.Hour
	// deleteTimeout limits the deletion of one artifact, and how long a push of the same content waits for it.
	deleteTimeout = 30 * time.Second
	// deleteGrace is how long an abandoned request to delete an artifact is assumed to be able to take effect.
	deleteGrace = 15 * time.Minute
)

// unusedKey names the object in Config.Receipts that holds the unusedList, so that it outlasts a change of leader.
const unusedKey = "unused"

// An unusedList holds the times at which artifacts were first seen without a reference.
type unusedList struct {
	Timeline string               // of the state; a restore starts the list again
	Since    map[string]time.Time // by digest
}

// Sweep applies the retention of models, and deletes the files that neither the state nor a restore can need. It needs
// the complete state, so call it only on the leader. It must not be called concurrently.
func (r *Registry) Sweep(ctx context.Context) error {
	if r.cfg.MayDelete != nil && !r.cfg.MayDelete(ctx) {
		return r.collectReceipts(ctx, "")
	}
	return errors.Join(r.expire(ctx), r.collectRetired(ctx), r.collectOrphans(ctx), r.collectReceipts(ctx, ""))
}

// collectOrphans deletes the artifacts that have been neither referenced nor stored again for a day. They remain when a
// server is killed between storing and recording a model, or when a push is rejected or never finished.
func (r *Registry) collectOrphans(ctx context.Context) error {
	if err := r.loadUnused(ctx); err != nil {
		return err
	}
	now := time.Now()
	cutoff := now.Add(-sweepAge)
	next := unusedList{Timeline: r.timeline(), Since: map[string]time.Time{}}
	referenced := r.referenced() // only a filter: collect checks the current state

	for info, err := range r.cfg.Blobs.List(ctx) {
		if err != nil {
			return fmt.Errorf("list the model store: %w", err)
		}
		digest := info.Digest.String()
		if referenced[digest] || r.retired(info.Digest) {
			continue
		}
		since, seen := r.unused.Since[digest]
		if !seen || r.unused.Timeline != next.Timeline {
			since = now
		}
		gone := !since.After(cutoff) && r.collect(ctx, info.Digest, func(ctx context.Context) bool {
			// A push may have stored the artifact again.
			current, err := r.cfg.Blobs.Stat(ctx, info.Digest)
			old := err == nil && !current.ModTime.After(cutoff)
			return old && !r.retired(info.Digest) && r.timeline() == next.Timeline
		})
		if !gone {
			next.Since[digest] = since
		}
	}
	return r.saveUnused(ctx, next)
}

func (r *Registry) timeline() string { return r.cfg.Store.State().Snapshot().Timeline(nil) }

// loadUnused reads the list of the last sweep, which another server may have made.
func (r *Registry) loadUnused(ctx context.Context) error {
	if r.cfg.Receipts == nil {
		return nil
	}
	data, err := r.cfg.Receipts.Get(ctx, unusedKey)
	if err != nil && !errors.Is(err, blob.ErrNotFound) {
		return err
	}
	r.unused = unusedList{}
	if json.Unmarshal(data, &r.unused) != nil {
		r.unused = unusedList{} // the grace periods start again
	}
	return nil
}

func (r *Registry) saveUnused(ctx context.Context, list unusedList) error {
	r.unused = list
	if r.cfg.Receipts == nil {
		return nil
	}
	if len(list.Since) == 0 {
		return r.cfg.Receipts.Delete(ctx, unusedKey)
	}
	data, err := json.Marshal(list)
	if err != nil {
		return err
	}
	return r.cfg.Receipts.Put(ctx, unusedKey, data)
}

// hold protects an artifact from deletion until release is called, and reports whether it is the only hold. It first
// waits for any deletion of that artifact to end. The first holder must call keep if the store has the artifact.
func (r *Registry) hold(ctx context.Context, d blob.Digest) (first bool, _ error) {
	ctx, cancel := context.WithTimeout(ctx, deleteTimeout)
	defer cancel()

	for {
		r.mu.Lock()
		done, deleting := r.deleting[d]
		if !deleting {
			first = r.pending[d] == 0
			r.pending[d]++
			if first {
				r.fresh[d] = true
			}
			r.mu.Unlock()
			return first, nil
		}
		r.mu.Unlock()

		select {
		case <-done:
		case <-ctx.Done():
			return false, cluster.Errorf(cluster.CodeUnavailable,
				"an unused copy of %s is still being deleted; try again later", d)
		}
	}
}

// keep prevents release from deleting a held artifact.
func (r *Registry) keep(d blob.Digest) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.fresh, d)
}

// release drops a hold. It deletes the artifact if that is new to the store and nothing else refers to it.
//
// In two cases, there may be references that this server cannot see yet: other servers share the blob store, or a
// recent write may still commit. Deletion is then left to Sweep.
func (r *Registry) release(d blob.Digest) {
	if !r.dropHold(d) {
		return
	}
	if !r.cfg.Blobs.Shared() {
		r.collect(context.Background(), d, func(context.Context) bool {
			r.mu.Lock()
			defer r.mu.Unlock()
			return r.fresh[d] && time.Since(r.inDoubt) > sweepAge && !r.retired(d)
		})
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if r.pending[d] == 0 {
		delete(r.fresh, d)
	}
}

// unhold drops a hold, and leaves the artifact to Sweep.
func (r *Registry) unhold(d blob.Digest) {
	r.keep(d)
	r.dropHold(d)
}

// dropHold drops a hold, and reports whether it was the last one.
func (r *Registry) dropHold(d blob.Digest) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.pending[d]--
	if r.pending[d] > 0 {
		return false
	}
	delete(r.pending, d)
	return true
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
