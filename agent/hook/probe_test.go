package hook

import (
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"github.com/rxvision/rxvision/agent/driver"
)

// TestWorkerRedirect checks that a worker cannot redirect the agent's probe to another server on the host.
func TestWorkerRedirect(t *testing.T) {
	host := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		t.Error("the probe followed the redirect")
	}))
	defer host.Close()
	worker := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		http.Redirect(w, r, host.URL, http.StatusFound)
	}))
	defer worker.Close()
	if new(Services).WorkerReady(t.Context(), "", driver.State{Address: worker.Listener.Addr().String()}) {
		t.Error("a worker that redirects counts as ready")
	}
}

func TestFrozenDetector(t *testing.T) {
	timeouts := slices.Repeat([]probeResult{probeTimedOut}, frozenProbes)
	for name, c := range map[string]struct {
		results []probeResult
		restart bool
	}{
		"slow to load": {timeouts, false},
		"frozen":       {slices.Concat([]probeResult{probeReady}, timeouts), true},
		"answers sometimes": {
			slices.Concat([]probeResult{probeReady}, timeouts[1:], []probeResult{probeFailed}, timeouts[1:]), false,
		},
		"stuck": {[]probeResult{probeStuck}, true},
	} {
		var d frozenDetector
		restart := slices.ContainsFunc(c.results, func(r probeResult) bool { return d.observe(r) != "" })
		if restart != c.restart {
			t.Errorf("%s: got a restart: %v, want %v", name, restart, c.restart)
		}
	}
}
