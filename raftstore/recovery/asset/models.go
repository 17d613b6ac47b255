package asset

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"slices"
	"sync"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/raftstore/recovery"
)

// An artifact is a blob that a model version needs.
type artifact struct {
	digest  blob.Digest
	name    string // the digest in hexadecimal
	version *cluster.ModelVersion
}

// artifactsOfVersion returns the files of v, followed by its own artifact. The steps of an ensemble are versions too.
func artifactsOfVersion(v *cluster.ModelVersion) (all []artifact) {
	for _, text := range v.Digests() {
		if d, err := blob.ParseDigest(text); err == nil { // no store can hold a blob with an invalid digest
			all = append(all, artifact{d, d.Hex(), v})
		}
	}
	return all
}

// artifactsOf returns the artifacts of all model versions, starting with the newest version.
func artifactsOf(snap *state.Snapshot) (all []artifact) {
	for _, m := range snap.Models(nil) {
		for _, v := range snap.ModelVersions(nil, m.Name) {
			all = append(all, artifactsOfVersion(v)...)
		}
	}
	slices.SortStableFunc(all, func(a, b artifact) int {
		return cmp.Compare(b.version.CreateIndex, a.version.CreateIndex)
	})
	return all
}

// versionsOf returns the versions that the artifacts belong to, as MODEL:VERSION.
func versionsOf(artifacts []artifact) (names []string) {
	for _, a := range artifacts {
		names = append(names, fmt.Sprintf("%s:%d", a.version.Model, a.version.Version))
	}
	return slices.Compact(names)
}

// artifactList caches the result of artifactsOf.
type artifactList struct {
	mu      sync.Mutex
	all     []artifact
	retired []artifact      // of deleted versions; an earlier state still needs them
	state   <-chan struct{} // identifies the state without keeping it in memory
	index   uint64
}

func (k *Keeper) allArtifacts() []artifact {
	all, _ := k.listArtifacts()
	return all
}

// listArtifacts returns the artifacts of the model versions, and those of deleted versions.
func (k *Keeper) listArtifacts() (all, retired []artifact) {
	l := &k.artifacts
	l.mu.Lock()
	defer l.mu.Unlock()
	snap := k.cfg.State().Snapshot()
	index := snap.Index(nil, state.TableModelVersions, state.TableRetiredArtifacts)
	if l.state == snap.Abandoned() && l.index == index {
		return l.all, l.retired
	}

	// The leader may have deleted the copy of an artifact that is no longer retired.
	k.mu.Lock()
	for _, a := range l.retired {
		if snap.RetiredArtifact(nil, a.digest.String()) == nil {
			delete(k.copied[modelIndex], a.name)
		}
	}
	k.mu.Unlock()
	l.retired = nil
	for _, a := range snap.RetiredArtifacts(nil) {
		v := &cluster.ModelVersion{Model: a.Model, Version: a.Version, Digest: a.Digest}
		l.retired = append(l.retired, artifactsOfVersion(v)...)
	}
	l.all = artifactsOf(snap)
	l.state = snap.Abandoned()
	l.index = index
	return l.all, l.retired
}

// Forget deletes an artifact from the backup.
func (k *Keeper) Forget(ctx context.Context, d blob.Digest) error {
	unlock, err := k.lock(ctx, d)
	if err != nil {
		return err
	}
	defer unlock()
	return remove(ctx, k.cfg.Backup, modelIndex+"/"+d.Hex(), modelData+"/"+d.Hex())
}

func (k *Keeper) uncopiedArtifacts() (uncopied []artifact) {
	all := k.allArtifacts()
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, a := range all {
		if !k.copied[modelIndex][a.name] {
			uncopied = append(uncopied, a)
		}
	}
	return uncopied
}

// shipModels copies the artifacts that the backup lacks. One that fails does not hold up the others.
func (k *Keeper) shipModels(ctx context.Context) (first error) {
	for _, a := range k.uncopiedArtifacts() {
		if err := k.copyArtifact(ctx, a); first == nil {
			first = err
		}
	}
	_, retired := k.listArtifacts() // a version can be deleted before it is copied
	for _, a := range retired {
		if k.has(modelIndex, a.name) {
			continue
		}
		if err := k.copyArtifact(ctx, a); isNotFound(err) {
			k.note(modelIndex, a.name) // it has been collected
		} else if first == nil {
			first = err
		}
	}
	return first
}

// BeforeRecord copies the artifacts of v to the backup in synchronous mode. Otherwise it does nothing.
func (k *Keeper) BeforeRecord(ctx context.Context, v *cluster.ModelVersion) error {
	if !k.cfg.Sync {
		return nil
	}
	for _, a := range artifactsOfVersion(v) {
		if err := k.copyArtifact(ctx, a); err != nil {
			return err
		}
	}
	return nil
}

// lock waits until this process transfers no other copy of a blob.
func (k *Keeper) lock(ctx context.Context, d blob.Digest) (unlock func(), err error) {
	for {
		k.mu.Lock()
		other := k.busy[d]
		if other == nil {
			done := make(chan struct{})
			k.busy[d] = done
			k.mu.Unlock()
			return func() {
				k.mu.Lock()
				defer k.mu.Unlock()
				delete(k.busy, d)
				close(done)
			}, nil
		}
		k.mu.Unlock()
		select {
		case <-other:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// copyArtifact copies an artifact to the backup, unless it is there.
func (k *Keeper) copyArtifact(ctx context.Context, a artifact) error {
	unlock, err := k.lock(ctx, a.digest)
	if err != nil {
		return err
	}
	defer unlock()
	if _, err = artifactParts(ctx, k.cfg.Backup, a.digest); isNotFound(err) {
		err = k.uploadArtifact(ctx, a)
	}
	if err != nil {
		return fmt.Errorf("model %s: %w", a.version.Model, err)
	}
	k.note(modelIndex, a.name)
	return nil
}

func (k *Keeper) uploadArtifact(ctx context.Context, a artifact) error {
	// Verify the file first. A later upload would keep the parts of a corrupt one.
	digest, verified := sha256.New(), crc32.NewIEEE()
	if err := k.readBlob(ctx, a, io.MultiWriter(digest, verified)); err != nil {
		return err
	}
	corrupt := fmt.Errorf("artifact %s is corrupt in the model store: push the model again", a.digest)
	if hex.EncodeToString(digest.Sum(nil)) != a.name {
		return corrupt
	}

	// The upload computes the digest too, but only a CRC is known in time to withhold the last part.
	parts, err := upload(ctx, k.cfg.Backup, modelData+"/"+a.name, func(w io.Writer) error {
		sent := crc32.NewIEEE()
		err := k.readBlob(ctx, a, io.MultiWriter(w, sent))
		if err == nil && sent.Sum32() != verified.Sum32() {
			return corrupt
		}
		return err
	})
	if err != nil {
		return err
	}
	if parts.SHA256 != a.name {
		return corrupt
	}
	return k.cfg.Backup.PutJSON(ctx, modelIndex+"/"+a.name, parts)
}

// readBlob writes an artifact from the server's store to w.
func (k *Keeper) readBlob(ctx context.Context, a artifact, w io.Writer) error {
	r, _, err := k.cfg.Blobs.Open(ctx, a.digest, 0)
	if err != nil {
		return err
	}
	defer r.Close()
	_, err = io.Copy(w, r)
	return err
}

func artifactParts(ctx context.Context, b *recovery.Backup, d blob.Digest) (parts recovery.Parts, err error) {
	err = b.GetJSON(ctx, modelIndex+"/"+d.Hex(), &parts)
	return parts, err
}

// Restore copies an artifact from the backup into the server's store, unless it is there.
func (k *Keeper) Restore(ctx context.Context, d blob.Digest) error {
	unlock, err := k.lock(ctx, d)
	if err != nil {
		return err
	}
	defer unlock()
	if _, err := k.cfg.Blobs.Stat(ctx, d); !isNotFound(err) {
		return err
	}
	return restoreArtifact(ctx, k.cfg.Backup, k.cfg.Blobs, d)
}

func restoreArtifact(ctx context.Context, b *recovery.Backup, to *blob.Store, d blob.Digest) error {
	parts, err := artifactParts(ctx, b, d)
	if err != nil {
		return err
	}
	return download(ctx, b, parts, func(r io.Reader) error {
		got, _, err := to.Put(ctx, r, math.MaxInt64)
		if err == nil && got != d {
			err = fmt.Errorf("%w: the copy of %s has the digest %s", blob.ErrDigest, d, got)
		}
		return err
	})
}

// restoreModels restores the artifacts that the server's store lacks. It skips those in present, and adds to that set.
func (k *Keeper) restoreModels(ctx context.Context, present map[blob.Digest]bool) (first error) {
	for _, a := range k.allArtifacts() {
		if present[a.digest] || !k.has(modelIndex, a.name) {
			continue
		}
		err := k.Restore(ctx, a.digest)
		present[a.digest] = err == nil
		if err != nil && first == nil {
			first = fmt.Errorf("model %s: %w", a.version.Model, err)
		}
	}
	return first
}

// VerifyModels checks that the backup lists every artifact of a state, and holds all of its parts. It returns the
// number of artifacts. It does not read the parts.
func VerifyModels(ctx context.Context, b *recovery.Backup, snap *state.Snapshot) (int, error) {
	verified := map[blob.Digest]bool{}
	var failed []artifact
	var first error
	for _, a := range artifactsOf(snap) {
		if verified[a.digest] {
			continue
		}
		parts, err := artifactParts(ctx, b, a.digest)
		if err == nil {
			err = checkParts(ctx, b, parts)
		}
		if err != nil {
			failed = append(failed, a)
			first = cmp.Or(first, err)
			continue
		}
		verified[a.digest] = true
	}
	if first != nil {
		return 0, fmt.Errorf("no complete copy of %s: %w", summary(versionsOf(failed)), first)
	}
	return len(verified), nil
}

// Fetcher returns a function that reads artifacts from the backup, for a cache that verifies them.
func Fetcher(b *recovery.Backup) blob.Fetch {
	return func(ctx context.Context, d blob.Digest, offset int64) (io.ReadCloser, error) {
		parts, err := artifactParts(ctx, b, d)
		if err != nil {
			return nil, err
		}
		r, w := io.Pipe()
		go func() { w.CloseWithError(b.Download(ctx, parts, w)) }() // ends when r is closed
		if _, err := io.CopyN(io.Discard, r, offset); err != nil {
			return nil, errors.Join(err, r.Close())
		}
		return r, nil
	}
}
