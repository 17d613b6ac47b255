package modelproxy

import (
	"io"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestTrial(t *testing.T) {
	for status, want := range map[int]string{201: "", 400: "POST /try: status 400: for inner only"} {
		t.Run(http.StatusText(status), func(t *testing.T) {
			t.Parallel()
			var trials atomic.Int64
			f := start(t, cluster.ProtocolOpenAI, func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path != "/try" {
					http.NotFound(w, r)
					return
				}
				trials.Add(1)
				body, _ := io.ReadAll(r.Body)
				http.Error(w, string(body), status)
			}, func(c *Config) {
				c.HealthIsOptional = true
				c.Trial = &cluster.TrialRequest{Path: "/try", Body: []byte("for {name}\nonly")}
				c.TrialTimeout = time.Minute
			})
			for range 2 {
				var got string
				rxtest.Await(t, "the end of the trial", func() bool {
					resp := f.send("GET /v2/health/ready", "")
					defer resp.Body.Close()
					got = resp.Header.Get(route.HeaderTrialFailed)
					return got != "" || resp.StatusCode == http.StatusOK
				})
				if got != want {
					t.Errorf("got the failure %q, want %q", got, want)
				}
			}
			if n := trials.Load(); n != 1 {
				t.Errorf("got %d trial requests, want 1", n)
			}
		})
	}
}

func TestAllPathsButNoHealth(t *testing.T) {
	t.Parallel()
	paths, err := route.ParseServicePaths("GET /*, POST /*")
	rxtest.Must(t, err)
	f := start(t, cluster.ProtocolHTTP, func(w http.ResponseWriter, r *http.Request) {
		http.Error(w, "at "+r.URL.Path, http.StatusNotFound)
	}, func(c *Config) { c.Paths = paths })
	f.expect("503", "GET /v2/health/ready", "")
	f.expect("at /\n", "GET /v1/models/outer/http/", "")
	f.expect("at /a/b/\n", "POST /v1/models/outer/http/a/b/", "")
}
