package gateway

import (
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestHedge checks that a second replica responds when the first hangs, and that the first attempt is canceled.
func TestHedge(t *testing.T) {
	r := startRegion(t)
	g, srv := startGateway(t, r, func(c *Config) { c.HedgeAfter = time.Millisecond })
	var startedAt, ended atomic.Int64
	hanging, _ := fakeWorker(t, func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		startedAt.Add(1)
		<-r.Context().Done()
		ended.Add(1)
	})
	good, _ := fakeWorker(t, echo)
	r.send(routesFor(nil, hanging, good))
	awaitRoutes(t, g, ready(2))
	for startedAt.Load() == 0 {
		code, body, _ := post(t, srv.URL+"/v2/models/m/infer", []byte("x"))
		if code != 200 || !strings.HasSuffix(body, " x") {
			t.Fatalf("%d %s", code, body)
		}
	}
	for ended.Load() != startedAt.Load() {
		time.Sleep(time.Millisecond)
	}
	if g.attempts.Hedges.Load() == 0 {
		t.Error("no hedge was counted")
	}
}

func TestRetryAfterDeadReplica(t *testing.T) {
	r := startRegion(t)
	g, srv := startGateway(t, r, nil)
	good, _ := fakeWorker(t, echo)
	draining, _ := fakeWorker(t, func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "draining", 503) })
	breaking, _ := fakeWorker(t, func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", "100")
		_, _ = w.Write([]byte("half"))
		panic(http.ErrAbortHandler)
	})
	dead := rxtest.FreeAddr(t)
	r.send(routesFor(nil, dead, draining, breaking, good))
	awaitRoutes(t, g, ready(4))
	for range 40 {
		code, body, _ := post(t, srv.URL+"/v2/models/m/infer", []byte("x"))
		if code != 200 || !strings.HasSuffix(body, " x") {
			t.Fatalf("%d %s", code, body)
		}
	}
}

// TestRetrySubtractsElapsedTimeOnce checks that every attempt derives its queue timeout from the original request.
func TestRetrySubtractsElapsedTimeOnce(t *testing.T) {
	const timeout, elapsed = time.Hour, 10 * time.Minute
	var c call
	c.startedAt = time.Now().Add(-elapsed)
	compose := c.binary(&oip.Request{Parameters: map[string]any{"timeout": uint64(timeout.Microseconds())}})
	for attempt := range 3 {
		request, err := compose()
		if err != nil {
			t.Fatal(err)
		}
		r, err := oip.DecodeRequest(request.Body[0], len(request.Body[0]))
		if err != nil {
			t.Fatal(err)
		}
		if got, want := r.Timeout().Round(time.Minute), timeout-elapsed; got != want {
			t.Errorf("attempt %d: got timeout %s, want %s", attempt, got, want)
		}
	}
}
