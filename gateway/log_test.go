package gateway

import (
	"bytes"
	"encoding/json"
	"errors"
	"log/slog"
	"maps"
	"strings"
	"testing"
	"time"
)

// TestAccessLog checks that the access log matches the output of slog.JSONHandler.
func TestAccessLog(t *testing.T) {
	now := time.Now()
	c := &call{
		route: inferRoute, method: "POST", path: "/v2/models/\x01\"\\ü\u2028/infer\xff", client: "[::1]:5",
		model: "m", version: 3, alloc: "a", attempts: 2, requestID: `r"1`,
	}
	failure := errors.New("line one\nline <two>")
	var got, want bytes.Buffer
	l := newAccessLog(&got)
	l.add(now, c, 200, time.Millisecond, failure)
	l.flush()
	h := slog.NewJSONHandler(&want, nil)
	r := slog.NewRecord(now, slog.LevelInfo, "request", 0)
	r.Add("method", c.method, "path", c.path, "status", 200, "took", time.Millisecond,
		"client", c.client, "model", c.model,
		"version", c.version, "alloc", c.alloc, "attempts", c.attempts, "request_id", c.requestID, "error", failure)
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
	c := &call{route: inferRoute, path: strings.Repeat("x", 200)}
	n := 2 * maxLogBytes / 200
	for range n {
		l.add(time.Now(), c, 200, 0, nil)
	}
	l.flush()
	lines := bytes.Count(out.Bytes(), []byte("\n"))
	if int64(lines)+l.lost.Load() != int64(n) || l.lost.Load() == 0 || out.Len() > maxLogBytes+1000 {
		t.Errorf("wrote %d lines (%d bytes) and dropped %d, out of %d", lines, out.Len(), l.lost.Load(), n)
	}
}
