package source

import (
	"context"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// tokenEcho responds with the caller's token.
type tokenEcho struct{}

func (tokenEcho) RoundTrip(req *http.Request) (*http.Response, error) {
	body := strings.NewReader(req.Header.Get("X-Nomad-Token"))
	return &http.Response{StatusCode: http.StatusOK, Body: io.NopCloser(body)}, nil
}

func TestStoppingTaskSharesNoQuery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := &Node{Servers: tokenEcho{}}
		sets := map[string]*Set{}
		var stopping atomic.Bool
		for name, stops := range map[string]func() bool{"old": stopping.Load, "poststop": stopping.Load, "new": nil} {
			identity := func(context.Context) (string, error) { return name, nil }
			sets[name] = node.NewSet(Task{AllocID: name, Scope: "job", Identity: identity, Stopping: stops})
			defer sets[name].Close()
		}
		secret := Request{Backend: Servers, Target: "var/secret"}
		sets["old"].Get(t.Context(), secret)
		stopping.Store(true)
		sets["new"].Get(t.Context(), secret)
		time.Sleep(time.Minute)

		for name, set := range sets {
			if got := string(set.Get(t.Context(), secret).Response.Body); got != name {
				t.Errorf("task %s got the response for %s, want its own", name, got)
			}
		}
	})
}
