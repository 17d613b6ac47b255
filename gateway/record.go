package gateway

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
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

// recorder writes a sample of inferences to a bucket as JSON Lines objects. Each line holds a request and its
// response, including tensors. Nothing that identifies the caller is recorded.
type recorder struct {
	bucket  *cloud.Bucket // nil if recording is disabled
	share   float64       // 0 to 1
	name    string        // gateway name
	log     *slog.Logger
	records chan *record
	bytes   atomic.Int64
	lost    atomic.Int64

	hasFeatures bool
	skew        atomic.Pointer[map[string]skewReport] // by project
}

// newRecorder opens the bucket right away, so that a bad URL fails at startup.
func newRecorder(cfg Config) (r *recorder, err error) {
	r = &recorder{share: cfg.RecordShare, name: cfg.Name, log: cfg.Logger, records: make(chan *record, maxRecords)}
	r.hasFeatures = cfg.Features != nil
	if r.share > 0 {
		if r.bucket, err = blob.OpenBucket(context.Background(), cfg.RecordTo, cfg.RecordCredentials); err != nil {
			err = fmt.Errorf("open bucket for recorded requests: %w", err)
		}
	}
	return r, err
}

// record is one inference as it went over the wire.
type record struct {
	Time     time.Time       `json:"time"`
	Model    string          `json:"model"`
	Route    string          `json:"route,omitempty"` // method and path, unless the request has tensors
	Version  uint64          `json:"version"`
	Alloc    string          `json:"alloc"`
	Status   int             `json:"status"`
	Took     time.Duration   `json:"took"` // ns
	Request  json.RawMessage `json:"request"`
	Response json.RawMessage `json:"response"`
	Features json.RawMessage `json:"features,omitempty"` // see featureValues.record

	request, response                 []byte
	requestEncoding, responseEncoding string // see bodyEncoding
}

// sample reports whether to record an inference, which it does with probability r.share.
func (r *recorder) sample() bool { return r.bucket != nil && rand.Float64() < r.share }

// add queues an inference for recording, if it was sampled.
func (r *recorder) add(c *call, sent encodedRequest, a *replicaResponse) {
	if !c.recorded {
		return
	}
	var features json.RawMessage
	if c.filledFor != nil {
		features = c.features.record(c.filledFor)
	}
	n := a.sizeWith(sent.body) + int64(len(features))
	if r.bytes.Add(n) > maxQueuedBytes {
		r.bytes.Add(-n)
		r.lost.Add(1)
		return
	}
	rec := &record{
		Time: c.startedAt, Model: c.model, Version: a.version.Number, Alloc: a.replica.Alloc, Status: a.Status,
		Took:     time.Since(c.startedAt),
		Features: features,
		request:  slices.Concat(sent.body...), requestEncoding: sent.encoding(),
		response: slices.Clone(a.Body), responseEncoding: bodyEncoding(a.Header),
	}
	if sent.relay != nil {
		path, _, _ := strings.Cut(sent.relay.path, "?")
		rec.Route = sent.relay.method + " " + path
	}
	select {
	case r.records <- rec:
	default:
		r.bytes.Add(-n)
		r.lost.Add(1)
	}
}

// run writes records until ctx is done, then flushes the rest.
func (r *recorder) run(ctx context.Context) {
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
	take := func(rec *record) {
		r.bytes.Add(-int64(len(rec.request) + len(rec.response) + len(rec.Features)))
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
func (r *recorder) write(ctx context.Context, lines []byte) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), recordTimeout)
	defer cancel()
	now := time.Now().UTC()
	key := fmt.Sprintf("%s/%s-%s.jsonl", now.Format("2006/01/02"), now.Format("150405.000000"), r.name)
	return r.bucket.WriteAll(ctx, key, lines, &cloud.WriterOptions{ContentType: "application/jsonl"})
}

// line encodes the record as JSON. Bodies that are malformed or cannot be represented in JSON are included as base64.
func (rec *record) line() []byte {
	rec.Request = rawBody(rec.request, rec.requestEncoding)
	rec.Response = rawBody(rec.response, rec.responseEncoding)
	if rec.Route != "" && json.Valid(rec.request) {
		rec.Request = rec.request
	} else if request, err := decodeRequest(rec.request, rec.requestEncoding); err == nil {
		if text, _, err := request.Encode(nil, false); err == nil {
			rec.Request = text
		}
	}
	if rec.Route != "" && json.Valid(rec.response) {
		rec.Response = rec.response
	} else if response, err := decodeResponse(rec.response, rec.responseEncoding); err == nil {
		if text, _, err := response.Encode(nil, new(oip.Request)); err == nil {
			rec.Response = text
		}
	}
	b, _ := json.Marshal(rec) // cannot fail
	return b
}

func decodeRequest(body []byte, encoding string) (*oip.Request, error) {
	if encoding == oip.ContentProtobuf {
		c, err := oip.DecodeCall(body)
		return &c.Request, err
	}
	n, err := oip.ParseHeaderLength(encoding)
	if err != nil {
		return nil, err
	}
	return oip.DecodeRequest(body, n)
}

func rawBody(body []byte, headerLength string) json.RawMessage {
	b, _ := json.Marshal(struct {
		Body         []byte `json:"body"`
		HeaderLength string `json:"header_length,omitempty"`
	}{body, headerLength})
	return b
}
