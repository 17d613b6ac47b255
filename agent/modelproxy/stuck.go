package modelproxy

import (
	"context"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/route"
)

const (
	// silentRequests is how many requests in a row must get no answer before the server is tested.
	silentRequests = 2
	// stuckAfter is how long a server without work may ignore its health route, or the test request.
	stuckAfter = 30 * time.Second
)

// A stuckDetector finds a server that answers nothing any more. Unanswered requests prove nothing, because a caller can
// send slow ones. After some of those, the detector sends a request of its own, which any working server answers.
type stuckDetector struct {
	after time.Duration // see stuckAfter

	mu           sync.Mutex
	answered     time.Time // when the server last sent a part of an answer
	silent       int       // requests since then that it has ignored
	testing      bool
	stalled      bool      // the server has answered nothing since the start of a test by overdue
	failed       bool      // the test request got no answer either
	frozenSince  time.Time // since when the health route has timed out, with no request running
	everAnswered bool      // the health route has succeeded, so the server is no longer loading
}

// progress records that the server has sent a part of an answer.
func (d *stuckDetector) progress() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.answered = time.Now()
	d.silent = 0
	d.failed = false
	d.stalled = false
}

// ignored records that a request has got nothing from its start until the gateway's patience ended. It may start test,
// which sends a request and reports whether there was an answer.
func (d *stuckDetector) ignored(start time.Time, test func(context.Context) bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.answered.After(start) {
		return
	}
	d.silent++
	if d.silent < silentRequests || d.testing {
		return
	}

	d.testing = true
	go d.run(test, time.Since(start)) // it may have to wait for another slow request's slot
}

// overdue tests a server that has a free slot, but has answered nothing since a request for a whole answer began.
// That answer may just be long, so the server is stuck only if the test outlasts the patience for all open requests.
// Until then, it is stalled, and new requests go to other replicas.
func (d *stuckDetector) overdue(start time.Time, patience time.Duration, test func(context.Context) bool) {
	d.mu.Lock()
	needed := !d.testing && !d.answered.After(start)
	if needed {
		d.testing = true
		d.stalled = true
	}
	d.mu.Unlock()
	if needed {
		d.run(test, silentRequests*patience)
	}
}

func (d *stuckDetector) isStalled() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.stalled
}

// run runs a test that may be queued for the given time. The caller has set d.testing.
func (d *stuckDetector) run(test func(context.Context) bool, queued time.Duration) {
	began := time.Now()
	ctx, cancel := context.WithTimeout(context.Background(), d.after+queued)
	defer cancel()
	answered := test(ctx)

	d.mu.Lock()
	defer d.mu.Unlock()
	d.testing = false
	d.silent = 0
	d.failed = !answered && d.answered.Before(began)
	d.stalled = d.stalled && d.failed
}

// checked records a health check, and reports whether the server has to be restarted. Some servers cannot answer the
// check while they work, so it counts only without running requests.
func (d *stuckDetector) checked(healthy, timedOut, busy bool) (stuck bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.everAnswered = d.everAnswered || healthy
	switch {
	case !timedOut || busy || !d.everAnswered:
		d.frozenSince = time.Time{}
	case d.frozenSince.IsZero():
		d.frozenSince = time.Now()
	}
	return d.failed || (!d.frozenSince.IsZero() && time.Since(d.frozenSince) >= d.after)
}

// testRequests holds the fields of the smallest request to a route. Other routes are tested with a chat.
var testRequests = map[string]string{
	route.Chat:       `"messages":[{"role":"user","content":"Hi"}],"max_tokens":1`,
	route.Embeddings: `"input":"Hi"`,
	route.Rerank:     `"query":"Hi","documents":["Hi"]`,
}

// test returns the function with which a stuckDetector tests the server after a request to a route, or nil if no
// harmless request is known. Any status counts as an answer.
func (p *proxy) test(of *route.Route) func(context.Context) bool {
	if p.Server.Protocol != cluster.ProtocolOpenAI {
		return nil
	}
	if testRequests[of.Name] == "" {
		of = route.Named(route.Chat)
	}
	return func(ctx context.Context) bool {
		body := `{"model":` + strconv.Quote(p.Server.Name) + `,` + testRequests[of.Name] + `}`
		req, err := p.request(ctx, http.MethodPost, of.Pattern, strings.NewReader(body))
		if err != nil {
			return true
		}
		req.Header.Set("Content-Type", "application/json")
		if resp, err := p.transport.RoundTrip(req); err == nil {
			_, _ = io.CopyN(io.Discard, resp.Body, 1) // some servers send their headers before they work
			_ = resp.Body.Close()
		}
		return ctx.Err() == nil // a server that refuses connections fails its health check
	}
}
