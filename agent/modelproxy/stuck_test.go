package modelproxy

import (
	"context"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/route"
)

func TestStuckDetector(t *testing.T) {
	works := func(context.Context) bool { return true }
	hangs := func(ctx context.Context) bool {
		<-ctx.Done()
		return false
	}
	ignore := func(d *stuckDetector, test func(context.Context) bool) {
		for range silentRequests {
			d.ignored(time.Now(), test)
		}
	}
	for name, c := range map[string]struct {
		happens                 func(*stuckDetector)
		timesOut, busy, isStuck bool
	}{
		"slow requests":   {happens: func(d *stuckDetector) { ignore(d, works) }},
		"answers nothing": {happens: func(d *stuckDetector) { ignore(d, hangs) }, isStuck: true},
		"serves others during the test": {happens: func(d *stuckDetector) {
			ignore(d, hangs)
			time.Sleep(time.Second)
			d.progress()
		}},
		"frozen":                 {happens: func(*stuckDetector) {}, timesOut: true, isStuck: true},
		"too busy for the check": {happens: func(*stuckDetector) {}, timesOut: true, busy: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d := &stuckDetector{after: stuckAfter}
				d.checked(true, false, false)
				c.happens(d)
				d.checked(!c.timesOut, c.timesOut, c.busy)
				time.Sleep(2 * stuckAfter)
				if got := d.checked(!c.timesOut, c.timesOut, c.busy); got != c.isStuck {
					t.Errorf("stuck: got %v, want %v", got, c.isStuck)
				}
			})
		})
	}
}

func TestAbandonedWholeRequestKeepsItsSlot(t *testing.T) {
	started, finish := make(chan struct{}, 100), make(chan struct{})
	f := start(t, cluster.ProtocolOpenAI, func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		started <- struct{}{}
		<-finish
	})
	ctx, leave := context.WithCancel(t.Context())
	go func() {
		<-started
		leave()
	}()
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, f.url+"/v1/messages", strings.NewReader("{}"))
	req.Header.Set(route.HeaderPatience, "1H")
	if resp, err := new(http.Transport).RoundTrip(req); err == nil {
		resp.Body.Close()
		t.Fatal("the request was answered")
	}

	f.expect("503 busy", "POST /v1/messages", "{}")
	close(finish)
	f.await("200", "POST /v1/messages")
}

func TestServiceGetsOnlyListedPaths(t *testing.T) {
	f := start(t, cluster.ProtocolHTTP, func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, r.Method+" "+r.RequestURI)
	})
	f.expect("200  GET /items/a%20b?c=d", "GET /v1/models/outer/http/items/a%20b?c=d", "")
	f.expect("404", "POST /v1/models/outer/http/items/a", "")
	f.expect("its job lists GET /items/*", "GET /v1/models/outer/http/docs", "")
	f.expect("400", "GET /items/a", "")
}

func TestLongWholeAnswerIsNotStuck(t *testing.T) {
	for _, answers := range []bool{true, false} {
		var d stuckDetector
		d.overdue(time.Now(), time.Hour, func(context.Context) bool {
			if !d.isStalled() || d.checked(true, false, true) {
				t.Error("during its test, want the server to be stalled, but not stuck")
			}
			return answers
		})
		if stuck := d.checked(true, false, true); stuck == answers || d.isStalled() == answers {
			t.Errorf("the test was answered: %v; got stuck = %v and stalled = %v", answers, stuck, d.isStalled())
		}
	}
}
