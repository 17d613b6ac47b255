package uplink

import (
	"context"
	"io"

	"github.com/rxvision/rxvision/internal/bufpool"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

const (
	rangeBytes = 4 << 20 // also the size of the largest pack
	// maxRanges limits the ranges that one download has in memory.
	maxRanges = 8
	// maxRangesAhead limits the ranges of all downloads, apart from one each.
	maxRangesAhead = 16
)

// A rangeReader fetches the ranges of an object in parallel and returns them in order, so that the cache hashes them as
// they arrive, and can resume from the length of its file.
type rangeReader struct {
	ctx        context.Context
	cancel     context.CancelFunc
	bucket     *bucket
	link       *pb.BucketLink
	next, size int64
	queue      []*fetchedRange // all but one hold a unit of bucket.ahead
}

type fetchedRange struct {
	done chan struct{} // closed once data and err are set
	data []byte
	err  error
	read int
}

func (b *bucket) open(ctx context.Context, link *pb.BucketLink, offset, size int64) *rangeReader {
	ctx, cancel := context.WithCancel(ctx)
	return &rangeReader{ctx: ctx, cancel: cancel, bucket: b, link: link, next: offset, size: size}
}

func (r *rangeReader) Read(p []byte) (int, error) {
	r.fill()
	if len(r.queue) == 0 {
		return 0, io.EOF
	}
	head := r.queue[0]
	<-head.done
	if head.err != nil {
		return 0, head.err
	}

	n := copy(p, head.data[head.read:])
	head.read += n
	if head.read == len(head.data) {
		r.pop()
	}
	return n, nil
}

// fill starts as many requests as the limits allow.
func (r *rangeReader) fill() {
	for r.next < r.size && len(r.queue) < maxRanges {
		if len(r.queue) > 0 && !r.bucket.ahead.TryAcquire(1) {
			return
		}
		f := &fetchedRange{done: make(chan struct{})}
		offset := r.next
		go func() {
			defer close(f.done)
			f.data, _, f.err = r.bucket.read(r.ctx, r.link, offset)
		}()
		r.queue = append(r.queue, f)
		r.next += rangeBytes
	}
}

// pop waits for the first range and discards it.
func (r *rangeReader) pop() {
	<-r.queue[0].done
	bufpool.Put(r.queue[0].data)
	r.queue = r.queue[1:]
	if len(r.queue) > 0 {
		r.bucket.ahead.Release(1)
	}
}

func (r *rangeReader) Close() error {
	r.cancel()
	for len(r.queue) > 0 {
		r.pop()
	}
	return nil
}
