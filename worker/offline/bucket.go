package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Limits of the calls to a bucket.
const (
	attemptTime = 5 * time.Minute // of one call, which may transfer a large table
	outageTime  = 30 * time.Minute
	firstPause  = 100 * time.Millisecond
	maxPause    = 5 * time.Second
	noticeEvery = 30 * time.Second
)

// A bucket is a prefix in a bucket, or a folder. Its calls wait for the end of an outage.
type bucket struct {
	*blob.Objects
	waiting    func(error)
	lastNotice atomic.Int64 // Unix seconds
}

// taskKeys are the task's own credentials. Those of the node, which AWS's library would look for, are never used.
type taskKeys struct{}

func (taskKeys) AccessKey(context.Context) (id, secret, sessionToken string, err error) {
	return os.Getenv("AWS_ACCESS_KEY_ID"), os.Getenv("AWS_SECRET_ACCESS_KEY"), os.Getenv("AWS_SESSION_TOKEN"), nil
}

func openBucket(ctx context.Context, l batch.Location, waiting func(error)) (*bucket, error) {
	var creds blob.Credentials
	dir, err := filepath.Abs(l.Path)
	u := url.URL{Scheme: "file", Path: dir}
	if l.Bucket != "" {
		query := url.Values{
			"prefix": {l.Path}, "region": {cmp.Or(os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION"), "us-east-1")},
		}
		if endpoint := cmp.Or(l.Endpoint, os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL")); endpoint != "" {
			query.Set("endpoint", endpoint)
			query.Set("use_path_style", "true")
		}
		if os.Getenv("AWS_ACCESS_KEY_ID") == "" {
			query.Set("anonymous", "true")
		} else {
			creds = taskKeys{}
		}
		u = url.URL{Scheme: "s3", Host: l.Bucket, RawQuery: query.Encode()}
	} else if err != nil {
		return nil, err
	}

	if socket := os.Getenv(batch.EgressVariable); socket != "" {
		ctx = blob.WithS3Client(ctx, agentSocket(socket).client())
	}
	objects, err := blob.OpenObjects(ctx, u.String(), creds)
	return &bucket{Objects: objects, waiting: waiting}, err
}

// errOutage marks the error of a bucket that has been unreachable for too long.
var errOutage = errors.New("the bucket is unreachable")

// retry repeats a call while the bucket is unreachable.
func (b *bucket) retry(ctx context.Context, call func(context.Context) error) error {
	start := time.Now()
	for pauses := sleep.Backoff(firstPause, maxPause); ; {
		attempt, cancel := context.WithTimeout(ctx, attemptTime)
		err := call(attempt)
		cancel()
		switch cause := blob.CauseOf(err); {
		case err == nil || ctx.Err() != nil:
			return cmp.Or(context.Cause(ctx), err)
		case cause == blob.CauseDenied:
			return fmt.Errorf("%w; check the task's AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION", err)
		case cause != blob.CauseUnreachable, errors.Is(err, errForbidden):
			return err
		case time.Since(start) > outageTime:
			return fmt.Errorf("%w for %s: %w", errOutage, outageTime, err)
		}

		last := b.lastNotice.Load()
		if now := time.Now(); now.Sub(time.Unix(last, 0)) > noticeEvery && b.lastNotice.CompareAndSwap(last, now.Unix()) {
			b.waiting(err)
		}
		if !sleep.For(ctx, pauses.NextBackOff()) {
			return context.Cause(ctx)
		}
	}
}

func (b *bucket) get(ctx context.Context, key string) (data []byte, _ error) {
	err := b.retry(ctx, func(ctx context.Context) (err error) {
		data, err = b.Get(ctx, key)
		return err
	})
	return data, err
}

func (b *bucket) put(ctx context.Context, key string, data []byte) error {
	return b.retry(ctx, func(ctx context.Context) error { return b.Put(ctx, key, data) })
}

func (b *bucket) list(ctx context.Context, dir string) (objects []blob.Object, _ error) {
	err := b.retry(ctx, func(ctx context.Context) (err error) {
		objects, err = b.List(ctx, dir)
		return err
	})
	return objects, err
}
