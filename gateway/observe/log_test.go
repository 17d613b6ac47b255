package observe

import (
	"bytes"
	"encoding/json"
	"errors"
	"log/slog"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
)

// TestAccessLog checks that the access log matches the output of slog.JSONHandler.
func TestAccessLog(t *testing.T) {
	now := time.Now()
	c := &Request{
		Route: route.Named(route.Infer), Method: "POST", Path: "/v2/models/\x01\"\\ü\u2028/infer\xff", Client: "[::1]:5",
		Model: "m", IDs: tracing.IDs{Request: `r"1`},
	}
	res := &Result{Status: 200, Version: 3, Alloc: "a", Attempts: 2, Err: errors.New("line one\nline <two>")}
	var got, want bytes.Buffer
	l := newAccessLog(&got)
	l.add(now, c, res, time.Millisecond)
	l.flush()
	h := slog.NewJSONHandler(&want, nil)
	r := slog.NewRecord(now, slog.LevelInfo, "request", 0)
	r.Add("method", c.Method, "path", c.Path, "status", 200, "took", time.Millisecond,
		"client", c.Client, "model", c.Model,
		"version", res.Version, "alloc", res.Alloc, "attempts", res.Attempts, "request_id", c.IDs.Request, "error", res.Err)
	if err := h.Handle(t.Context(), r); err != nil {
		t.Fatal(err)
	}
	read := func(b []byte) (m map[string]any) {
		t.Helper()
		if err := json.Unmarshal(b, &m); err != nil {
			t.Fatalf("%s: %v", b, err)
		}
		return m
	}
	if a, b := read(got.Bytes()), read(want.Bytes()); !maps.Equal(a, b) {
		t.Errorf("got\n%s want\n%s", got.String(), want.String())
	}
}

// TestAccessLogIsBounded checks that lines are dropped and counted when the log is not flushed.
func TestAccessLogIsBounded(t *testing.T) {
	var out bytes.Buffer
	l := newAccessLog(&out)
	c := &Request{Route: route.Named(route.Infer), Path: strings.Repeat("x", 200)}
	n := 2 * maxLogBytes / 200
	for range n {
		l.add(time.Now(), c, &Result{Status: 200}, 0)
	}
	l.flush()
	lines := bytes.Count(out.Bytes(), []byte("\n"))
	if int64(lines)+l.lost.Load() != int64(n) || l.lost.Load() == 0 || out.Len() > maxLogBytes+1000 {
		t.Errorf("wrote %d lines (%d bytes) and dropped %d, out of %d", lines, out.Len(), l.lost.Load(), n)
	}
}
