// Package linktest provides links to a bucket in memory, for tests that need no cloud's SDK.
package linktest

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/blob"
)

// New returns the links of a bucket that ignores "ranges", "length", "checksum", "condition", "signature" or nothing.
func New(tb testing.TB, ignored string) (*blob.Links, *blob.Objects) {
	tb.Helper()
	store, err := blob.OpenStore(tb.Context(), "mem://", nil)
	if err != nil {
		tb.Fatal(err)
	}
	objects, err := blob.NewObjects(&bucket{ignored: ignored}, "test", "")
	if err != nil {
		tb.Fatal(err)
	}
	return store.Links(objects, slog.Default()), objects
}

// bucket holds one object, which is enough for a probe.
type bucket struct {
	blob.Backend
	ignored string
	data    []byte
}

func (b *bucket) Put(_ context.Context, _ string, data []byte, _ bool) error {
	b.data = data
	return nil
}

func (b *bucket) Remove(ctx context.Context, key string) error { return b.Put(ctx, key, nil, false) }

func (*bucket) SignGet(_ context.Context, key string) (*blob.Link, error) {
	return &blob.Link{URL: "http://bucket/" + key}, nil
}

func (*bucket) SignCreate(_ context.Context, key string, size int64, checksum uint32) (*blob.Link, error) {
	return &blob.Link{URL: "http://bucket/" + key, Header: map[string]string{
		"Length": fmt.Sprint(size), "X-Amz-Checksum-Crc32c": fmt.Sprint(checksum), "If-None-Match": "*",
	}}, nil
}

func (b *bucket) Do(req *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	if b.ignored == "ranges" {
		req.Header.Del("Range")
	}
	if req.Method == http.MethodGet {
		http.ServeContent(w, req, "", time.Time{}, bytes.NewReader(b.data))
		return w.Result(), nil
	}

	data, err := io.ReadAll(req.Body)
	checksum := req.Header.Get("X-Amz-Checksum-Crc32c")
	condition := req.Header.Get("If-None-Match")
	for rule, broken := range map[string]bool{
		"signature": checksum == "" || condition == "",
		"length":    req.Header.Get("Length") != fmt.Sprint(len(data)),
		"checksum":  checksum != "" && checksum != fmt.Sprint(blob.Checksum(data)),
		"condition": condition != "" && b.data != nil,
	} {
		if broken && rule != b.ignored {
			w.WriteHeader(http.StatusForbidden)
			return w.Result(), err
		}
	}
	b.data = data
	w.Header().Set("ETag", "1")
	return w.Result(), err
}
