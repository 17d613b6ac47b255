package vault

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// maxReadSpacing is the least time between two reads of a secret, unless the refresh interval is shorter. Tasks
	// that start within it share the next read.
	maxReadSpacing = 500 * time.Millisecond
	// maxRejectedPause is the longest pause between two reads by a task that was denied access.
	maxRejectedPause = time.Minute
)

// sharedKey identifies the tasks that share their reads.
type sharedKey struct{ namespace, target, scope string }

// A sharedRead holds the latest read of a key/value secret.
type sharedRead struct {
	users int // guarded by Client.mu

	lock  chan struct{} // capacity 1; guards the remaining fields, and is held during requests
	began time.Time     // when the read started
	resp  *Response     // from the last successful read
	err   error         // set if Vault was unavailable at the last read
	// allowed records when Vault last confirmed that an authority may read resp.
	allowed map[string]time.Time
}

// Poll reads a key/value secret now and then once per refresh interval, and passes each result to report. It returns
// when ctx is canceled.
//
// All tasks on the node share one read per interval. A task gets a value that was read with another task's token only
// after Vault has confirmed that its own policies allow the read. Poll must not be used for other secrets engines,
// whose responses belong to one token.
func (c *Client) Poll(ctx context.Context, t Token, target string, report func(*Response, error)) {
	s, release := c.share(t, target)
	defer release()
	since := time.Now()
	started := since
	rejections := 0
	for {
		resp, err := c.readShared(ctx, s, t, target, since, started)
		if ctx.Err() != nil {
			return
		}
		report(resp, err)
		if Rejected(err) {
			rejections++
		} else {
			rejections = 0
		}
		// All pollers wake at the same ticks, so the pause has no jitter.
		pause := sleep.Doubled(c.cfg.Refresh, maxRejectedPause+c.cfg.Refresh, rejections) - c.cfg.Refresh
		elapsed := time.Since(c.created) + pause/2
		since = c.created.Add(elapsed.Truncate(c.cfg.Refresh) + c.cfg.Refresh)
		if !sleep.For(ctx, time.Until(since)) {
			return
		}
	}
}

func (c *Client) share(t Token, target string) (s *sharedRead, release func()) {
	key := sharedKey{namespace: t.Namespace, target: target}
	switch {
	case c.cfg.PrivateReads:
		key.scope = t.Value
	case strings.Contains(target, "?"): // policies can restrict parameters, which a capability check does not cover
		key.scope = t.authority()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if s = c.shared[key]; s == nil {
		s = &sharedRead{lock: make(chan struct{}, 1)}
		c.shared[key] = s
	}
	s.users++
	return s, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if s.users--; s.users == 0 {
			delete(c.shared, key)
		}
	}
}

// readShared returns the result of a read that began at or after since. It relies on no permission check that is older
// than the poller's start or than the current value.
func (c *Client) readShared(
	ctx context.Context, s *sharedRead, t Token, target string, since, started time.Time,
) (*Response, error) {
	select {
	case s.lock <- struct{}{}:
		defer func() { <-s.lock }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	authority := t.authority()
	if s.began.Before(since) {
		sleep.For(ctx, time.Until(s.began.Add(min(maxReadSpacing, c.cfg.Refresh/2))))
	} else {
		if s.err != nil {
			return nil, s.err
		}
		if !s.allowed[authority].Before(started) {
			return s.resp, nil
		}
		if began := time.Now(); c.mayRead(ctx, t, target) {
			s.allowed[authority] = began
			return s.resp, nil
		}
	}
	began := time.Now()
	resp, err := c.do(ctx, requestTimeout, t, http.MethodGet, target, nil)
	switch {
	case ctx.Err() != nil: // the task has stopped; the next poller reads instead
	case Rejected(err): // applies to this token only
		delete(s.allowed, authority)
	case err != nil:
		s.began = time.Now() // the pollers that queued up meanwhile need not time out one after another
		s.err = err
	default:
		if s.resp == nil || s.resp.Version != resp.Version {
			s.allowed = map[string]time.Time{}
		}
		s.began = began
		s.resp = resp
		s.err = nil
		s.allowed[authority] = began
	}
	return resp, err
}

// mayRead reports whether Vault confirms that the token may read target. If it does not, the caller reads with that
// token to get an authoritative result.
func (c *Client) mayRead(ctx context.Context, t Token, target string) bool {
	path, err := url.PathUnescape(target)
	if err != nil || strings.Contains(target, "?") {
		return false
	}
	secret, err := c.call(ctx, t, "sys/capabilities-self", map[string]any{"paths": []string{path}})
	if err != nil || secret == nil {
		return false
	}
	capabilities, _ := secret.Data[path].([]any) // nil if the response has another form
	return slices.Contains(capabilities, any("read"))
}
