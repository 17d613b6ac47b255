package blob

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"slices"
	"strings"
	"time"

	"gocloud.dev/blob/fileblob"
	"gocloud.dev/blob/memblob"
)

// maxGetSize is the size in bytes of the largest object that Get returns.
const maxGetSize = 64 << 20

// Objects is a bucket whose keys the caller chooses. A key is a relative path such as "log/7", without "." or ".."
// elements. Because a directory cannot store both, no key should be the parent of another.
//
// A write is atomic, and durable when it returns. A write that fails may still have taken effect, for example if
// the response was lost. Callers retry, and set deadlines with the context.
type Objects struct {
	// BeforeWrite is like Store.BeforeWrite.
	BeforeWrite WriteCheck

	backend Backend
	name    string // the URL without parameters, for errors
	prefix  string // empty, or ends with a slash
}

// Object is an entry in the listing of a directory.
type Object struct {
	Name    string    // last path element, without a slash
	Dir     bool      // a directory, which has no size or time
	Size    int64     // bytes
	ModTime time.Time // by the bucket's clock; may be truncated to seconds
	ETag    string    // only from Page
}

// A Backend implements Objects for one URL scheme. Keys are valid and include the prefix.
type Backend interface {
	// Open returns an object's contents and size. It returns ErrNotFound only if the bucket exists and the key does not.
	Open(ctx context.Context, key string) (io.ReadCloser, int64, error)
	// Put writes an object. If exclusive is set and the key exists, it returns ErrExists.
	Put(ctx context.Context, key string, data []byte, exclusive bool) error
	// Upload writes an object of any size. If r fails, the key keeps its old contents.
	Upload(ctx context.Context, key string, r io.Reader) error
	// Remove deletes an object. For a missing key, it returns nil or ErrNotFound.
	Remove(ctx context.Context, key string) error
	// List returns the children of dir, which is empty or ends with a slash, in any order.
	List(ctx context.Context, dir string) ([]Object, error)
	Close() error
}

// A pager is a Backend that supports Objects.Page.
type pager interface {
	Page(ctx context.Context, prefix, after string) (objects []Object, more bool, _ error)
}

// OpenObjects opens the bucket at rawURL. It accepts the URLs of OpenBucket, but the parameter
// "prefix" names a directory in the bucket that holds all keys.
//
// It creates the directory of a file URL if necessary. Other buckets must exist, but OpenObjects does not contact them.
func OpenObjects(ctx context.Context, rawURL string, creds Credentials) (*Objects, error) {
	u, err := parseURL(rawURL)
	if err != nil {
		return nil, err
	}
	o, err := NewObjects(nil, bucketName(u), cutPrefixParameter(u))
	if err != nil {
		return nil, err
	}
	if o.backend, err = openBackend(ctx, u, creds); err != nil {
		return nil, fmt.Errorf("bucket %s: %w", o.name, redact(wrapNoSpace(err)))
	}
	return o, nil
}

// NewObjects returns the objects in a directory of a backend, or all for "". The name appears in errors.
func NewObjects(b Backend, name, dir string) (*Objects, error) {
	o := &Objects{backend: b, name: name}
	if dir = strings.Trim(dir, "/"); dir != "" {
		if err := checkKey(dir); err != nil {
			return nil, fmt.Errorf("bucket %s: prefix: %w", name, err)
		}
		o.prefix = dir + "/"
	}
	return o, nil
}

func openBackend(ctx context.Context, u *url.URL, creds Credentials) (Backend, error) {
	switch {
	case u.Scheme == fileblob.Scheme && creds == nil:
		return openFileBackend(u)
	case u.Scheme == memblob.Scheme && creds == nil:
		return &memBackend{objects: map[string]memObject{}}, CheckParameters(u)
	}
	bucket, err := openDriver(ctx, u, creds)
	if err != nil {
		return nil, err
	}
	return providers[u.Scheme].Backend(bucket, u)
}

func checkKey(key string) error {
	if !fs.ValidPath(key) || key == "." {
		return fmt.Errorf(`invalid key %q: use a relative path without empty, "." or ".." elements`, key)
	}
	if slices.Contains(strings.Split(key, "/"), stagingDir) {
		return fmt.Errorf("invalid key %q: the name %s is reserved", key, stagingDir)
	}
	return nil
}

// Close releases the connections to the bucket.
func (o *Objects) Close() error { return o.backend.Close() }

// do checks key and ctx, calls op with the full key, and adds the operation to any error.
func (o *Objects) do(ctx context.Context, verb, key string, op func(fullKey string) error) error {
	err := checkKey(key)
	if err == nil {
		err = context.Cause(ctx)
	}
	if err == nil {
		err = op(o.prefix + key)
	}
	if err != nil {
		return fmt.Errorf("%s %s%s in %s: %w", verb, o.prefix, key, o.name, redact(wrapNoSpace(err)))
	}
	return nil
}

// Get returns the contents of an object, or ErrTooLarge if it exceeds 64 MiB.
//
// It returns ErrNotFound only if the bucket answered that the key does not exist. A missing bucket, a denied request
// and a response that was cut short are other errors.
func (o *Objects) Get(ctx context.Context, key string) ([]byte, error) {
	return o.GetInto(ctx, key, nil)
}

// GetInto is like Get, but reads into an empty buffer if that is large enough.
func (o *Objects) GetInto(ctx context.Context, key string, buffer []byte) ([]byte, error) {
	var data []byte
	err := o.do(ctx, "get", key, func(key string) error {
		body, size, err := o.backend.Open(ctx, key)
		if err != nil {
			return err
		}
		defer body.Close()
		data, err = readObject(body, size, buffer)
		return err
	})
	return data, err
}

// GetStart is like Get, but returns at most the first n bytes, and reads little more.
func (o *Objects) GetStart(ctx context.Context, key string, n int64) (data []byte, _ error) {
	err := o.do(ctx, "get", key, func(key string) error {
		body, size, err := o.backend.Open(ctx, key)
		if err != nil {
			return err
		}
		defer body.Close()
		data, err = readObject(io.LimitReader(body, n), min(size, n), nil)
		return err
	})
	return data, err
}

// Download is like Get, but streams an object of any size to w.
func (o *Objects) Download(ctx context.Context, key string, w io.Writer) error {
	return o.do(ctx, "get", key, func(key string) error {
		body, size, err := o.backend.Open(ctx, key)
		if err != nil {
			return err
		}
		defer body.Close()
		n, err := io.Copy(w, body)
		if err == nil && n < size {
			err = fmt.Errorf("after %d of %d bytes: %w", n, size, io.ErrUnexpectedEOF)
		}
		return err
	})
}

// readObject reads body to its end. A negative size means that the size is unknown.
func readObject(body io.Reader, size int64, buffer []byte) ([]byte, error) {
	if size > maxGetSize {
		return nil, fmt.Errorf("%w: %d bytes, and the limit is %d", ErrTooLarge, size, maxGetSize)
	}
	buf := bytes.NewBuffer(slices.Grow(buffer, int(max(size, 0))+bytes.MinRead))
	n, err := buf.ReadFrom(io.LimitReader(body, maxGetSize+1))
	switch {
	case err != nil:
		return nil, fmt.Errorf("after %d bytes: %w", n, err)
	case n > maxGetSize:
		return nil, fmt.Errorf("%w: more than %d bytes", ErrTooLarge, maxGetSize)
	case n < size:
		return nil, fmt.Errorf("after %d of %d bytes: %w", n, size, io.ErrUnexpectedEOF)
	}
	return buf.Bytes(), nil
}

// write is like do for an operation that stores an object.
func (o *Objects) write(ctx context.Context, verb, key string, op func(fullKey string) error) error {
	if err := o.BeforeWrite.run(ctx); err != nil {
		return err
	}
	return o.do(ctx, verb, key, op)
}

// Put writes an object, replacing any that has the same key.
func (o *Objects) Put(ctx context.Context, key string, data []byte) error {
	return o.write(ctx, "put", key, func(key string) error { return o.backend.Put(ctx, key, data, false) })
}

// Create writes an object, or returns ErrExists if the key exists. Of many concurrent writers, exactly one succeeds.
//
// Create never repeats its request, so ErrExists means that another call wrote the object. That may be an earlier
// call that returned an error: a caller that retries should compare the contents with its own.
func (o *Objects) Create(ctx context.Context, key string, data []byte) error {
	return o.write(ctx, "create", key, func(key string) error { return o.backend.Put(ctx, key, data, true) })
}

// Upload is like Put, but streams an object of any size from r. If r fails, nothing is written.
func (o *Objects) Upload(ctx context.Context, key string, r io.Reader) error {
	return o.write(ctx, "upload", key, func(key string) error {
		source := &uploadSource{r: contextReader{ctx, r}}
		err := o.backend.Upload(ctx, key, source)
		return cmp.Or(source.err, err)
	})
}

// uploadSource hides the errors of r from a backend. Some SDKs take io.ErrUnexpectedEOF for the end of the data, and
// would store a truncated object.
type uploadSource struct {
	r   io.Reader
	err error
}

func (s *uploadSource) Read(p []byte) (int, error) {
	n, err := s.r.Read(p)
	if err == nil || err == io.EOF {
		return n, err
	}
	s.err = err
	return n, errors.New("the source failed")
}

// Delete removes an object. A missing key is not an error.
func (o *Objects) Delete(ctx context.Context, key string) error {
	return o.do(ctx, "delete", key, func(key string) error {
		if err := o.backend.Remove(ctx, key); !errors.Is(err, ErrNotFound) {
			return err
		}
		return nil
	})
}

// List returns the direct children of dir, sorted by name. The top directory is "". A directory exists only while it
// contains an object, and a missing directory is empty.
func (o *Objects) List(ctx context.Context, dir string) ([]Object, error) {
	err := context.Cause(ctx)
	if dir = strings.TrimSuffix(dir, "/"); dir != "" {
		err = errors.Join(err, checkKey(dir))
		dir += "/"
	}
	var objects []Object
	if err == nil {
		objects, err = o.backend.List(ctx, o.prefix+dir)
	}
	if err != nil {
		return nil, fmt.Errorf("list /%s%s in %s: %w", o.prefix, dir, o.name, redact(err))
	}
	// Some tools mark a directory with an object whose key ends with a slash.
	objects = slices.DeleteFunc(objects, func(o Object) bool { return o.Name == "" })
	slices.SortFunc(objects, func(a, b Object) int { return strings.Compare(a.Name, b.Name) })
	// A directory can appear on two pages of a listing.
	return slices.Compact(objects), nil
}

// Page returns some of the objects at any depth whose keys follow after, in order, and reports whether there are more.
// Their names are entire keys. Only S3 supports it.
func (o *Objects) Page(ctx context.Context, after string) (objects []Object, more bool, err error) {
	err = errors.ErrUnsupported
	if b, ok := o.backend.(pager); ok {
		objects, more, err = b.Page(ctx, o.prefix, after)
	}
	if err != nil {
		return nil, false, fmt.Errorf("list /%s in %s: %w", o.prefix, o.name, redact(err))
	}
	return objects, more, nil
}

// ChildName returns the name that a listing of dir shows for a key or a common prefix.
func ChildName(dir, key string) string {
	return strings.TrimSuffix(strings.TrimPrefix(key, dir), "/")
}
