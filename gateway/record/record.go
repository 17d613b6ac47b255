// Package record writes a sample of inferences to a bucket, and publishes the reports on feature skew beside them.
package record

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	cloud "gocloud.dev/blob"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

const (
	maxRecords     = 256      // queue length; excess records are dropped and counted
	maxQueuedBytes = 64 << 20 // total size of queued records
	recordBytes    = 16 << 20 // batch size that triggers an early write
	recordInterval = time.Minute
	recordTimeout  = 30 * time.Second // for writing one object
)

// Recorder writes a sample of inferences to a bucket as JSON Lines objects. Each line holds a request and its
// response, including tensors. Nothing that identifies the caller is recorded.
type Recorder struct {
	bucket  *cloud.Bucket // nil if recording is disabled
	share   float64       // 0 to 1
	name    string        // gateway name
	log     *slog.Logger
	records chan *Record
	bytes   atomic.Int64
	lost    atomic.Int64

	hasFeatures bool
	skew        atomic.Pointer[map[string]skewReport] // by project
}

// Config configures a Recorder.
type Config struct {
	To          string           // URL of the bucket
	Credentials blob.Credentials // nil: from the environment
	Share       float64          // of the inferences, from 0 to 1
	Gateway     string           // name
	WatchSkew   bool             // publish the reports of the skew job
	Logger      *slog.Logger
}

// New opens the bucket right away, so that a bad URL fails at startup.
func New(cfg Config) (r *Recorder, err error) {
	r = &Recorder{
		share: cfg.Share, name: cfg.Gateway, log: cfg.Logger, records: make(chan *Record, maxRecords),
		hasFeatures: cfg.WatchSkew,
	}
	if r.share > 0 {
		if r.bucket, err = blob.OpenBucket(context.Background(), cfg.To, cfg.Credentials); err != nil {
			err = fmt.Errorf("open bucket for recorded requests: %w", err)
		}
	}
	return r, err
}

// Record is one inference.
type Record struct {
	Time     time.Time       `json:"time"`
	Model    string          `json:"model"`
	Route    string          `json:"route,omitempty"` // method and path, unless the request has tensors
	Version  uint64          `json:"version"`
	Alloc    string          `json:"alloc"`
	Status   int             `json:"status"`
	Took     time.Duration   `json:"took"` // ns
	Request  Body            `json:"request"`
	Response Body            `json:"response"`
	Features json.RawMessage `json:"features,omitempty"` // see fill.Values.Record
}

// A Body is a request or a response as it went over the wire.
type Body struct {
	Parts    [][]byte
	Encoding string // see oip.DecodeRequestAs

	text json.RawMessage
}

// MarshalJSON returns the body as it is recorded.
func (b Body) MarshalJSON() ([]byte, error) { return b.text, nil }

func (rec *Record) size() int64 {
	size := len(rec.Features)
	for _, part := range slices.Concat(rec.Request.Parts, rec.Response.Parts) {
		size += len(part)
	}
	return int64(size)
}

// Sample reports whether to record an inference.
func (r *Recorder) Sample() bool { return r.bucket != nil && rand.Float64() < r.share }

// Lost returns the number of records that were dropped or could not be written.
func (r *Recorder) Lost() int64 { return r.lost.Load() }

// Add queues a record, with a copy of its bodies. It never blocks.
func (r *Recorder) Add(rec Record) {
	size := rec.size()
	if r.bytes.Add(size) <= maxQueuedBytes {
		rec.Request.Parts = [][]byte{slices.Concat(rec.Request.Parts...)}
		rec.Response.Parts = [][]byte{slices.Concat(rec.Response.Parts...)}
		select {
		case r.records <- &rec:
			return
		default:
		}
	}
	r.bytes.Add(-size)
	r.lost.Add(1)
}

// Run writes records until ctx is done, then flushes the rest.
func (r *Recorder) Run(ctx context.Context) {
	if r.bucket == nil {
		return
	}
	defer r.bucket.Close()
	if r.hasFeatures {
		var watching sync.WaitGroup
		defer watching.Wait()
		watching.Go(func() { r.watchSkew(ctx) })
	}
	tick := time.NewTicker(recordInterval)
	defer tick.Stop()
	var lines []byte
	count := 0
	take := func(rec *Record) {
		r.bytes.Add(-rec.size())
		lines = append(append(lines, rec.line()...), '\n')
		count++
	}
	for ended := false; !ended; {
		write := false
		select {
		case rec := <-r.records:
			take(rec)
			write = len(lines) >= recordBytes
		case <-tick.C:
			write = true
		case <-ctx.Done():
			for len(r.records) > 0 {
				take(<-r.records)
			}
			write = true
			ended = true
		}
		if write && count > 0 {
			if err := r.write(ctx, lines); err != nil {
				r.lost.Add(int64(count))
				r.log.Warn("recorded requests were lost", "records", count, "error", err)
			}
			lines = lines[:0]
			count = 0
		}
	}
}

// write stores lines as a new object.
func (r *Recorder) write(ctx context.Context, lines []byte) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), recordTimeout)
	defer cancel()
	now := time.Now().UTC()
	key := fmt.Sprintf("%s/%s-%s.jsonl", now.Format("2006/01/02"), now.Format("150405.000000"), r.name)
	return r.bucket.WriteAll(ctx, key, lines, &cloud.WriterOptions{ContentType: "application/jsonl"})
}

// line encodes the record as JSON. Bodies that are malformed or cannot be represented in JSON are included as base64.
func (rec *Record) line() []byte {
	rec.Request.convert(rec.Route == "", func(body []byte, encoding string) (text []byte, _ error) {
		request, err := oip.DecodeRequestAs(body, encoding)
		if err == nil {
			text, _, err = request.Encode(nil, false)
		}
		return text, err
	})
	rec.Response.convert(rec.Route == "", func(body []byte, encoding string) (text []byte, _ error) {
		response, err := oip.DecodeResponseAs(body, encoding)
		if err == nil {
			text, _, err = response.Encode(nil, new(oip.Request))
		}
		return text, err
	})
	b, _ := json.Marshal(rec) // cannot fail
	return b
}

// convert sets the text of a body that has one part.
func (b *Body) convert(hasTensors bool, tensorsAsJSON func(body []byte, encoding string) ([]byte, error)) {
	b.text = b.Parts[0]
	var err error
	if hasTensors {
		b.text, err = tensorsAsJSON(b.Parts[0], b.Encoding)
	}
	if err != nil || !json.Valid(b.text) {
		b.text, _ = json.Marshal(struct { // cannot fail
			Body         []byte `json:"body"`
			HeaderLength string `json:"header_length,omitempty"`
		}{b.Parts[0], b.Encoding})
	}
}
