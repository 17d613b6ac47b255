package blob

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"iter"
	"net"
	"net/url"
	"os"
	"path"
	"strings"
	"time"

	"gocloud.dev/blob"
	"gocloud.dev/blob/fileblob"
	"gocloud.dev/gcerrors"
)

// Store is a bucket of blobs keyed by digest. A blob is stored at "sha256/ab/abcd…", sharded by its first two hex
// digits. Other tools can easily find and verify a blob, because its file name equals its `sha256sum`.
//
// A file:// store uses gocloud only for reading. This package does the writing, because gocloud's driver renames files
// without fsync. It also does the listing, because the driver skips unreadable directories, fails if a file disappears,
// and restarts for each page.
type Store struct {
	// BeforeWrite can refuse each write. It may be nil, and must not change once the store is in use.
	BeforeWrite WriteCheck

	bucket *blob.Bucket
	files  *fileStore // nil unless the URL scheme is file
	shared bool

	url   string
	creds Credentials
}

// A WriteCheck returns the error with which a write fails, or nil.
type WriteCheck func(context.Context) error

func (check WriteCheck) run(ctx context.Context) error {
	if check == nil {
		return nil
	}
	return check(ctx)
}

// Info is a blob's metadata.
type Info struct {
	Digest  Digest
	Size    int64     // bytes
	ModTime time.Time // time of the last Put; S3 may truncate it to seconds
}

// OpenStore opens the store at rawURL:
//   - "file:///path" is a directory, created if necessary. Add "?shared=true" if all servers mount the same
//     directory, for example over NFS or CephFS.
//   - "mem://" is a new, empty in-memory store.
//   - For other URLs, and for creds, see OpenBucket.
//
// Opening a file store removes uploads abandoned by dead writers. Active uploads are not affected.
func OpenStore(ctx context.Context, rawURL string, creds Credentials) (*Store, error) {
	if u, err := url.Parse(rawURL); err == nil && u.Scheme == fileblob.Scheme && creds == nil {
		return openFileURL(u)
	}
	bucket, err := OpenBucket(ctx, rawURL, creds)
	if err != nil {
		return nil, fmt.Errorf("blob store: %w", err)
	}
	return &Store{bucket: bucket, shared: !strings.HasPrefix(rawURL, "mem:"), url: rawURL, creds: creds}, nil
}

func openFileURL(u *url.URL) (*Store, error) {
	dir, err := filePath(u)
	if err != nil {
		return nil, fmt.Errorf("blob store %s: %w", u, err)
	}
	shared := false
	for key, values := range u.Query() {
		isBool := len(values) == 1 && (values[0] == "true" || values[0] == "false")
		if key != "shared" || !isBool {
			return nil, fmt.Errorf("blob store %s: invalid parameter %q; a file store supports only shared=true or "+
				"shared=false", u, key)
		}
		shared = values[0] == "true"
	}
	f, err := newFileStore(dir)
	if err != nil {
		return nil, fmt.Errorf("blob store %s: %w", u, wrapNoSpace(err))
	}
	bucket, err := fileblob.OpenBucket(f.root, &fileblob.Options{Metadata: fileblob.MetadataDontWrite})
	if err != nil {
		return nil, fmt.Errorf("blob store %s: %w", u, err)
	}
	return &Store{bucket: bucket, files: f, shared: shared}, nil
}

// Close releases the connections to the bucket. Readers still open may fail.
func (s *Store) Close() error { return s.bucket.Close() }

// Sub opens a directory beside the store's blobs, for objects whose keys the caller chooses.
func (s *Store) Sub(ctx context.Context, dir string) (*Objects, error) {
	if s.files != nil {
		return OpenObjects(ctx, (&url.URL{Scheme: fileblob.Scheme, Path: path.Join(s.files.root, dir)}).String(), nil)
	}
	u, err := parseURL(s.url)
	if err != nil {
		return nil, err
	}
	query := u.Query()
	query.Set("prefix", query.Get("prefix")+dir)
	u.RawQuery = query.Encode()
	return OpenObjects(ctx, u.String(), s.creds)
}

// Shared reports whether several servers can use this store. That is true for object storage and for file stores
// opened with shared=true.
func (s *Store) Shared() bool { return s.shared }

// Put stores the contents of r and returns the digest and the size in bytes. On success, the blob is visible and on
// stable storage. On failure, no partial blob or temporary file remains.
//
// Put rewrites a blob that already exists. This repairs a corrupt copy and updates ModTime, which protects the blob
// from a concurrent garbage collection.
//
// Put returns ErrTooLarge if r has more than limit bytes, and ErrNoSpace if the disk is nearly full. Errors from r
// are wrapped. Uploads to object storage are staged in os.TempDir, because the key is unknown until all data has been
// hashed.
func (s *Store) Put(ctx context.Context, r io.Reader, limit int64) (Digest, int64, error) {
	return s.PutAfter(ctx, r, limit, func(Digest) error { return nil })
}

// PutAfter is like Put, but calls prepare once the digest is known and before the blob is written under it. An error
// from prepare is wrapped, and nothing is stored.
func (s *Store) PutAfter(
	ctx context.Context, r io.Reader, limit int64, prepare func(Digest) error,
) (Digest, int64, error) {
	if limit < 0 {
		return Digest{}, 0, fmt.Errorf("put blob: size limit %d is negative", limit)
	}
	if err := s.BeforeWrite.run(ctx); err != nil {
		return Digest{}, 0, err
	}
	d, n, err := s.put(ctx, r, limit, prepare)
	switch {
	case errors.Is(err, errExcess):
		return Digest{}, 0, fmt.Errorf("put blob: %w: more than %d bytes", ErrTooLarge, limit)
	case err != nil:
		return Digest{}, 0, fmt.Errorf("put blob, after %d bytes: %w", n, redact(wrapNoSpace(err)))
	}
	return d, n, nil
}

func (s *Store) put(
	ctx context.Context, r io.Reader, limit int64, prepare func(Digest) error,
) (d Digest, n int64, err error) {
	stage := stageUnnamed
	if s.files != nil {
		stage = s.files.stage
	}
	f, discard, err := stage()
	if err != nil {
		return d, 0, err
	}
	defer discard()
	hash := sha256.New()
	if n, err = copyBytes(ctx, io.MultiWriter(&spaceWriter{Writer: f, store: s}, hash), r, limit); err != nil {
		return d, n, err
	}
	hash.Sum(d.sum[:0])
	if err = prepare(d); err != nil {
		return d, n, err
	}
	if s.files != nil {
		return d, n, s.files.publish(f, key(d))
	}
	if _, err = f.Seek(0, io.SeekStart); err != nil {
		return d, n, err
	}
	return d, n, s.bucket.Upload(context.WithValue(ctx, hashedKey{}, true), key(d), f, uploadOptions(n))
}

type hashedKey struct{}

// Hashed reports whether ctx belongs to an upload whose key is its digest. A Provider need not hash that again.
func Hashed(ctx context.Context) bool { return ctx.Value(hashedKey{}) != nil }

// uploadOptions returns the options for an object of size bytes. S3 takes at most 10,000 parts, so the default of 5 MB
// would end at 50 GB. Fewer of the larger parts are in memory at once.
func uploadOptions(size int64) *blob.WriterOptions {
	const maxParts, minPart = 9000, 4 << 20
	o := &blob.WriterOptions{ContentType: ContentType}
	if part := size/maxParts + 1; part > minPart {
		o.BufferSize = int(max(part, 4*minPart))
		o.MaxConcurrency = 2
	}
	return o
}

// stageUnnamed creates an unlinked temporary file, which disappears even if the process crashes.
func stageUnnamed() (f *os.File, discard func(), err error) {
	if f, err = os.CreateTemp("", "blob-*"); err != nil {
		return nil, nil, err
	}
	if err = os.Remove(f.Name()); err != nil {
		return nil, nil, errors.Join(err, f.Close())
	}
	return f, func() { _ = f.Close() }, nil
}

// Open returns a reader for blob d starting at offset, and the blob's total size in bytes. If offset equals the size,
// the reader is empty, so resuming a complete download works. Open does not verify the data; Cache does that on the
// node. The reader is valid until ctx is done and must be closed.
func (s *Store) Open(ctx context.Context, d Digest, offset int64) (io.ReadCloser, int64, error) {
	if offset < 0 {
		return nil, 0, fmt.Errorf("open blob %s at %d: %w", d, offset, ErrRange)
	}
	if offset > 0 { // object stores reject a range that starts at the end of the object
		info, err := s.Stat(ctx, d)
		switch {
		case err != nil:
			return nil, 0, err
		case offset > info.Size:
			return nil, 0, fmt.Errorf("open blob %s at %d: %w, which has %d bytes", d, offset, ErrRange, info.Size)
		case offset == info.Size:
			return io.NopCloser(strings.NewReader("")), info.Size, nil
		}
	}
	r, err := s.bucket.NewRangeReader(ctx, key(d), offset, -1, nil)
	if err != nil {
		return nil, 0, fail("open", d, err)
	}
	return struct {
		io.Reader
		io.Closer
	}{contextReader{ctx, r}, r}, r.Size(), nil // the reader of a file would ignore ctx
}

// Stat returns the metadata of blob d, or ErrNotFound.
func (s *Store) Stat(ctx context.Context, d Digest) (Info, error) {
	attrs, err := s.bucket.Attributes(ctx, key(d))
	if err != nil {
		return Info{}, fail("stat", d, err)
	}
	return Info{Digest: d, Size: attrs.Size, ModTime: attrs.ModTime}, nil
}

// Delete removes blob d, or returns ErrNotFound. Depending on the backend, open readers may finish or fail.
func (s *Store) Delete(ctx context.Context, d Digest) error {
	remove := s.bucket.Delete
	if s.files != nil {
		remove = s.files.remove
	}
	if err := remove(ctx, key(d)); err != nil {
		return fail("delete", d, err)
	}
	return nil
}

// List yields all blobs in digest order and stops after the first error. Blobs added or deleted concurrently may or
// may not appear. Objects whose keys are not blob keys are skipped.
func (s *Store) List(ctx context.Context) iter.Seq2[Info, error] {
	if s.files != nil {
		return s.files.list(ctx)
	}
	return func(yield func(Info, error) bool) {
		objects := s.bucket.List(&blob.ListOptions{Prefix: algorithm + "/"})
		for {
			o, err := objects.Next(ctx)
			if err == nil {
				err = context.Cause(ctx) // not every driver checks ctx
			}
			switch {
			case err == io.EOF: //nolint:errorlint // a wrapped EOF is a closed connection, not the end of the listing
				return
			case err != nil:
				yield(Info{}, fmt.Errorf("list blobs: %w", redact(err)))
				return
			}
			d, ok := fromHex(path.Base(o.Key))
			if ok && o.Key == key(d) && !yield(Info{Digest: d, Size: o.Size, ModTime: o.ModTime}, nil) {
				return
			}
		}
	}
}

// key returns the bucket key of blob d.
func key(d Digest) string {
	digits := d.Hex()
	return algorithm + "/" + digits[:2] + "/" + digits
}

func fail(verb string, d Digest, err error) error {
	_, unresolved := errors.AsType[*net.DNSError](err) // Azure's driver reports this as NotFound
	missing := errors.Is(err, os.ErrNotExist) || gcerrors.Code(err) == gcerrors.NotFound
	if missing && !unresolved {
		return fmt.Errorf("%s %w: %s", verb, ErrNotFound, d)
	}
	return fmt.Errorf("%s blob %s: %w", verb, d, redact(err))
}
