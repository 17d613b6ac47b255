package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/blob/s3store"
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

func openBucket(ctx context.Context, l cluster.Location, waiting func(error)) (*bucket, error) {
	objects, err := openObjects(ctx, l)
	return &bucket{Objects: objects, waiting: waiting}, err
}

func openObjects(ctx context.Context, l cluster.Location) (*blob.Objects, error) {
	if l.Kind == cluster.LocationLocal {
		return blob.OpenObjects(ctx, (&url.URL{Scheme: "file", Host: ".", Path: "/" + l.Path}).String(), nil)
	}
	folder, err := s3store.Open(l, os.Getenv, agentSocket(os.Getenv(batch.EgressVariable)).transport())
	if err != nil {
		return nil, err
	}
	return folder.Objects(ctx)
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
		if !sleep.For(ctx, pauses.Next()) {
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
