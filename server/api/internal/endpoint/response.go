package endpoint

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"net/http"
	"strings"
	"sync"
)

// Stream writes a response directly. An error before the first byte becomes a normal error response. A later
// error aborts the connection.
type Stream func(w http.ResponseWriter) error

// Null encodes as JSON null, unlike a nil body, which produces no output.
type Null struct{}

// MarshalJSON implements json.Marshaler.
func (Null) MarshalJSON() ([]byte, error) { return []byte("null"), nil }

// Written is the response to a write, with the index at which it took effect.
type Written struct {
	Body  any
	Index uint64
}

// minGzip is the smallest response worth compressing, in bytes.
const minGzip = 512

var gzips = sync.Pool{New: func() any {
	z, _ := gzip.NewWriterLevel(io.Discard, gzip.BestSpeed) // the level is valid
	return z
}}

// A SharedBody is the body of several responses to equal requests. It is encoded only once.
type SharedBody struct {
	Value    any
	Filtered bool // the handler has filtered the value by namespace

	mu         sync.Mutex
	json, gzip []byte
	err        error // of encoding
}

// Encode returns the body as JSON, and compresses it if the client accepts that and the body is large enough.
// It may return ErrLongList.
func (b *SharedBody) Encode(r *http.Request, pretty bool) (out []byte, compressed bool, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.json == nil && b.err == nil && b.Value != nil {
		b.json, b.err = marshalBounded(b.Value, pretty)
	}
	if b.err != nil || len(b.json) < minGzip || !AcceptsGzip(r) {
		return b.json, false, b.err
	}
	if b.gzip == nil {
		b.gzip, err = compress(b.json)
	}
	return b.gzip, true, err
}

func compress(data []byte) ([]byte, error) {
	var out bytes.Buffer
	z := gzips.Get().(*gzip.Writer)
	defer gzips.Put(z)
	z.Reset(&out)
	_, err := z.Write(data)
	if err := errors.Join(err, z.Close()); err != nil {
		return nil, err
	}
	return out.Bytes(), nil
}

// AcceptsGzip reports whether the client accepts a compressed response.
func AcceptsGzip(r *http.Request) bool {
	for _, v := range strings.Split(r.Header.Get("Accept-Encoding"), ",") {
		name, q, _ := strings.Cut(strings.TrimSpace(v), ";")
		if name == "gzip" && strings.TrimSpace(q) != "q=0" {
			return true
		}
	}
	return false
}
