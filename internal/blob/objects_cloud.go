package blob

import (
	"bytes"
	"context"
	"io"
	"time"

	"gocloud.dev/blob"
)

// Settings of the requests that a Backend sends.
const (
	// RequestAttempts and RequestBackoff cover a connection that the server has closed. Callers handle outages.
	RequestAttempts = 2
	RequestBackoff  = 50 * time.Millisecond

	ContentType = "application/octet-stream"
)

// DriverBackend returns a Backend for a gocloud driver. The function convert maps the driver's errors to ErrNotFound
// and ErrExists, and withAttempts limits how often the driver sends a request.
func DriverBackend(
	bucket *blob.Bucket, convert func(error) error, withAttempts func(context.Context, int32) context.Context,
) Backend {
	return &cloudBackend{bucket, convert, withAttempts}
}

type cloudBackend struct {
	bucket       *blob.Bucket
	convert      func(error) error
	withAttempts func(context.Context, int32) context.Context
}

func (c *cloudBackend) Open(ctx context.Context, key string) (io.ReadCloser, int64, error) {
	r, err := c.bucket.NewReader(c.withAttempts(ctx, RequestAttempts), key, nil)
	if err != nil {
		return nil, 0, c.convert(err)
	}
	return r, r.Size(), nil
}

func (c *cloudBackend) Put(ctx context.Context, key string, data []byte, exclusive bool) error {
	attempts := int32(RequestAttempts)
	if exclusive {
		attempts = 1
	}
	options := &blob.WriterOptions{ContentType: ContentType, IfNotExist: exclusive}
	return c.convert(c.bucket.Upload(c.withAttempts(ctx, attempts), key, bytes.NewReader(data), options))
}

func (c *cloudBackend) Upload(ctx context.Context, key string, r io.Reader) error {
	return c.convert(c.bucket.Upload(ctx, key, r, &blob.WriterOptions{ContentType: ContentType}))
}

func (c *cloudBackend) Remove(ctx context.Context, key string) error {
	return c.convert(c.bucket.Delete(c.withAttempts(ctx, RequestAttempts), key))
}

func (c *cloudBackend) List(ctx context.Context, dir string) ([]Object, error) {
	var objects []Object
	entries := c.bucket.List(&blob.ListOptions{Prefix: dir, Delimiter: "/"})
	for {
		e, err := entries.Next(c.withAttempts(ctx, RequestAttempts))
		if err == io.EOF { //nolint:errorlint // a wrapped EOF is a closed connection, not the end of the listing
			return objects, nil
		}
		if err != nil {
			return nil, c.convert(err)
		}
		objects = append(objects, Object{Name: ChildName(dir, e.Key), Dir: e.IsDir, Size: e.Size, ModTime: e.ModTime})
	}
}

func (c *cloudBackend) Close() error { return c.bucket.Close() }
