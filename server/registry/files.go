package registry

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
)

// A folder of weights is pushed in three steps, each of which may reach another server: MissingFiles, Upload for each
// file that it returns, and PushFiles.
//
// Knowing a digest must not give access to another tenant's file. A push may therefore name only the files that were
// uploaded for the same model, as a receipt in Config.Receipts shows, and those of the model's other versions.

// uploadAge is how long an uploaded file waits for its push. The rest of sweepAge is for recording the version.
const uploadAge = 20 * time.Hour

// maxSource limits the address that a folder came from, in bytes.
const maxSource = 1024

func receiptKey(model string, d blob.Digest) string {
	return blob.Sum([]byte(model + " " + d.String())).Hex()
}

// Upload stores one file of a folder, which must have the given digest and size in bytes.
func (r *Registry) Upload(ctx context.Context, name, namespace, digest string, size int64, body io.Reader) error {
	if _, err := blob.ParseDigest(digest); err != nil {
		return cluster.Errorf(cluster.CodeInvalid, "%v", err)
	}
	_, err := r.upload(ctx, name, namespace, cluster.ModelFile{Digest: digest, Size: size}, body)
	return err
}

// Receive is like Upload for a file whose digest is not known yet, and returns that.
func (r *Registry) Receive(ctx context.Context, name, namespace string, size int64, body io.Reader) (string, error) {
	return r.upload(ctx, name, namespace, cluster.ModelFile{Size: size}, body)
}

func (r *Registry) upload(
	ctx context.Context, name, namespace string, want cluster.ModelFile, body io.Reader,
) (digest string, _ error) {
	if want.Size > r.cfg.MaxModel {
		return "", r.storeError(blob.ErrTooLarge)
	}
	done, err := r.startPush(ctx, name, namespace)
	if err != nil {
		return "", err
	}
	defer done()
	if err := r.cfg.Blobs.Fits(want.Size); err != nil {
		return "", r.storeError(err)
	}
	b, err := r.budgetOf(ctx, name, namespace)
	if err != nil {
		return "", err
	}
	if err := b.check(want); err != nil {
		return "", err
	}

	got, _, err := r.putCharged(ctx, b, body, want.Size)
	if err != nil {
		return "", err
	}
	if want.Digest != "" && got.String() != want.Digest {
		r.release(got)
		return "", cluster.Errorf(cluster.CodeInvalid,
			"expected a file with the digest %s, got %s: push again once the file no longer changes", want.Digest, got)
	}
	defer r.unhold(got)
	if err := r.cfg.Receipts.Put(ctx, receiptKey(name, got), nil); err != nil {
		return "", r.storeError(err)
	}
	return got.String(), nil
}

// MissingFiles checks a folder's list of files, and returns the digests that must be uploaded before PushFiles.
func (r *Registry) MissingFiles(
	ctx context.Context, name, namespace string, files []cluster.ModelFile,
) ([]string, error) {
	if _, _, err := r.manifestOf(name, files, nil); err != nil {
		return nil, err
	}
	b, err := r.budgetOf(ctx, name, namespace)
	if err != nil {
		return nil, err
	}
	if err := b.check(files...); err != nil {
		return nil, err
	}
	known := map[string]bool{}
	for _, v := range r.cfg.Store.State().Snapshot().ModelVersions(nil, name) {
		for _, digest := range v.Digests() {
			known[digest] = true
		}
	}

	missing := []string{}
	for _, f := range files {
		switch err := r.findUpload(ctx, name, f, known[f.Digest]); {
		case errors.Is(err, blob.ErrNotFound):
			missing = append(missing, f.Digest)
		case err != nil:
			return nil, cluster.Errorf(cluster.CodeUnavailable, "the model store cannot be read: %v", err)
		}
	}
	slices.Sort(missing)
	return slices.Compact(missing), nil
}

// findUpload returns blob.ErrNotFound unless the store has a valid file, and a push of the model may name it.
func (r *Registry) findUpload(ctx context.Context, name string, f cluster.ModelFile, inVersion bool) error {
	d, _ := blob.ParseDigest(f.Digest) // see manifestOf
	if !inVersion {
		if _, err := r.cfg.Receipts.Get(ctx, receiptKey(name, d)); err != nil {
			return err
		}
	}
	info, err := r.cfg.Blobs.Stat(ctx, d)
	expired := !inVersion && time.Since(info.ModTime) > uploadAge
	if err == nil && (expired || info.Size != f.Size) {
		return blob.ErrNotFound
	}
	return err
}

// manifestOf checks a folder's list of files, and returns its manifest with the manifest's JSON.
func (r *Registry) manifestOf(
	name string, files []cluster.ModelFile, program *cluster.ModelProgram,
) (*cluster.ModelManifest, []byte, error) {
	m := &cluster.ModelManifest{Platform: cluster.PlatformFiles, Files: slices.Clone(files), Program: program}
	slices.SortFunc(m.Files, func(a, b cluster.ModelFile) int { return strings.Compare(a.Path, b.Path) })
	if err := cluster.ValidModelName(name); err != nil {
		return nil, nil, err
	}
	if err := cluster.ValidFolder(m.Files); err != nil {
		return nil, nil, err
	}

	left := r.cfg.MaxModel
	for _, f := range m.Files {
		if _, err := blob.ParseDigest(f.Digest); err != nil {
			return nil, nil, cluster.Errorf(cluster.CodeInvalid, "%q: %v", f.Path, err)
		}
		if left -= f.Size; left < 0 {
			return nil, nil, r.storeError(blob.ErrTooLarge)
		}
	}
	if left == r.cfg.MaxModel {
		return nil, nil, cluster.Errorf(cluster.CodeInvalid, "all files of the model are empty: download or export it again")
	}
	text, _ := json.Marshal(m) // cannot fail for these types
	if len(text) > cluster.MaxManifest {
		return nil, nil, cluster.Errorf(cluster.CodeTooLarge,
			"the list of files exceeds the limit of %d bytes: use shorter names", cluster.MaxManifest)
	}
	return m, text, nil
}

// PushFiles is like Push, but records uploaded files as a folder of weights. Nothing loads them. The source is the
// address that they came from, or "". If a file is missing, the error has CodeConflict. The uploads outlast a failure.
func (r *Registry) PushFiles(
	ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, source string,
	files []cluster.ModelFile,
) (*cluster.ModelVersion, error) {
	return r.PushManifest(ctx, name, namespace, description, origin, source, cluster.ModelManifest{Files: files})
}

// PushManifest is like PushFiles, and also records m.Program. The sender must be allowed to run code in the namespace.
func (r *Registry) PushManifest(
	ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, source string,
	m cluster.ModelManifest,
) (*cluster.ModelVersion, error) {
	files := m.Files
	manifest, text, err := r.manifestOf(name, files, m.Program)
	if err != nil {
		return nil, err
	}
	if len(source) > maxSource {
		return nil, cluster.Errorf(cluster.CodeInvalid, "the source has %d bytes: use at most %d", len(source), maxSource)
	}
	done, err := r.startPush(ctx, name, namespace)
	if err != nil {
		return nil, err
	}
	defer done()

	var held []blob.Digest
	defer func() {
		for _, d := range held {
			r.unhold(d)
		}
	}()
	for _, f := range files {
		d, _ := blob.ParseDigest(f.Digest) // see manifestOf
		if _, err := r.hold(ctx, d); err != nil {
			return nil, err
		}
		held = append(held, d)
	}
	missing, err := r.MissingFiles(ctx, name, namespace, files)
	if err != nil {
		return nil, err
	}
	if len(missing) > 0 {
		f := files[slices.IndexFunc(files, func(f cluster.ModelFile) bool { return f.Digest == missing[0] })]
		return nil, cluster.Errorf(cluster.CodeConflict,
			"%q was not uploaded for model %q in the last %.0f hours: push again", f.Path, name, uploadAge.Hours())
	}

	digest, size, err := r.put(ctx, bytes.NewReader(text), cluster.MaxManifest)
	if err != nil {
		return nil, err
	}
	defer r.release(digest)
	v := &cluster.ModelVersion{
		Model: name, Digest: digest.String(), Size: size, Platform: cluster.PlatformFiles, Manifest: manifest,
		Origin: origin,
	}
	if source != "" {
		v.Properties = map[string]string{modelconfig.SourceProperty: source}
	}
	if v, err = r.record(ctx, v, namespace, description); err != nil {
		return nil, err
	}
	for _, d := range held {
		_ = r.cfg.Receipts.Delete(ctx, receiptKey(name, d)) // otherwise Sweep does
	}
	return v, nil
}

// collectReceipts deletes the old receipts and charges in dir, which is empty or ends with a slash.
func (r *Registry) collectReceipts(ctx context.Context, dir string) error {
	if r.cfg.Receipts == nil {
		return nil
	}
	receipts, err := r.cfg.Receipts.List(ctx, dir)
	for _, o := range receipts {
		switch {
		case err != nil:
			return err
		case o.Dir:
			err = r.collectReceipts(ctx, dir+o.Name+"/")
		case time.Since(o.ModTime) > uploadAge:
			err = r.cfg.Receipts.Delete(ctx, dir+o.Name)
		}
	}
	return err
}
