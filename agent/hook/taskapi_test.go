package hook

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/rxvision/rxvision/agent/source"
	"github.com/rxvision/rxvision/cluster"
)

// emptyAPI responds to every request with status 200.
type emptyAPI struct{}

func (emptyAPI) RoundTrip(*http.Request) (*http.Response, error) {
	return httptest.NewRecorder().Result(), nil
}

func TestNamespaceCannotTakeAllTaskRequests(t *testing.T) {
	node := &Services{Sources: &source.Node{}, API: emptyAPI{}}
	status := func(namespace string) int {
		f := fakeTask{spec: Spec{Job: &cluster.Job{Namespace: namespace}}}
		h := &taskAPIHook{base: base{task: f, node: node, log: slog.New(slog.DiscardHandler)}}
		req := httptest.NewRequest(http.MethodGet, "/v1/vars", nil)
		req.Header.Set("X-Nomad-Token", "token")
		w := httptest.NewRecorder()
		h.proxy().ServeHTTP(w, req)
		return w.Code
	}
	for range source.MaxTaskRequests {
		node.Sources.AdmitTaskRequest("greedy")
	}
	if got := status("greedy"); got != http.StatusTooManyRequests {
		t.Errorf("a namespace over its share got status %d", got)
	}
	for range source.MaxTaskRequests { // finished requests do not count
		if got := status("modest"); got != http.StatusOK {
			t.Fatalf("another namespace got status %d", got)
		}
	}
}
