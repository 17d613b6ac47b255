package mlflow

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"

	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// memStore is the real state without a Raft log. It is not safe for concurrent use.
type memStore struct {
	state *state.State
	index uint64
}

func (s *memStore) Apply(_ context.Context, cmd state.Command) (state.Result, error) {
	s.index++
	stamp := state.StampOf(cmd)
	stamp.RequestID = fmt.Sprint("request-", s.index)
	stamp.Rules = state.CurrentRules
	res, err := s.state.Apply(s.index, state.EncodeCommand(cmd))
	if err == nil && res.Err != nil {
		return res, res.Err
	}
	return res, err
}

func (s *memStore) State() *state.State                 { return s.state }
func (*memStore) ReadIndex(context.Context, bool) error { return nil }
func (*memStore) IsLeader() bool                        { return true }

// An upstream responds to a call to MLflow, whose arguments come from the query or the body. A nil response means that
// the resource does not exist.
type upstream func(method, route string, in object) any

// newBridge returns a bridge with an empty state. Calls of the upstream do not overlap.
func newBridge(t *testing.T, answer upstream) *Bridge {
	var mu sync.Mutex
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		in := object{}
		_ = json.NewDecoder(r.Body).Decode(&in) // a GET has no body
		for name := range r.URL.Query() {
			in[name] = r.URL.Query().Get(name)
		}
		out := answer(r.Method, routeOf(r.URL.Path), in)
		if out == nil {
			w.WriteHeader(http.StatusNotFound)
			out = apiError{Code: codeMissing, Message: "not found"}
		}
		if err := respond(w, out); err != nil {
			t.Error(err)
		}
	}))
	t.Cleanup(server.Close)
	return New(Config{
		Upstream: Upstream{URL: server.URL}, Store: &memStore{state: state.NewState()}, Logger: slog.New(slog.DiscardHandler),
	})
}

func apply(t *testing.T, b *Bridge, cmd state.Command) {
	t.Helper()
	_, err := b.cfg.Store.Apply(t.Context(), cmd)
	rxtest.Must(t, err)
}

// FuzzPaths checks that no request reaches the artifacts of another workspace, or deletes with a reader's right.
func FuzzPaths(f *testing.F) {
	for _, rest := range []string{"workspaces/team/1/a", "workspaces/other/1", "workspaces/team/../other", "1//a", "%2e"} {
		f.Add("/api/2.0/" + artifactsRoute + "/" + rest)
	}
	f.Add("/ajax-api/2.0/mlflow/registered-models/alias")
	f.Fuzz(func(t *testing.T, p string) {
		route := routeOf(p)
		if need := rightOf(http.MethodDelete, route); need != rightNone && need < rightWrite {
			t.Errorf("deleting %q needs only right %d", p, need)
		}
		file, ok := strings.CutPrefix(route, artifactsRoute+"/")
		if !ok || checkArtifactPath(file, "team") != nil {
			return
		}
		if top, rest, _ := strings.Cut(file+"/", "/"); top == "workspaces" && !strings.HasPrefix(rest, "team/") {
			t.Errorf("%q is allowed in workspace team", p)
		}
	})
}
