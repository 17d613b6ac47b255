package tracking

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/rxvision/rxvision/cluster"
)

// servers stands for the servers' proxy. It records the calls that it accepts.
type servers struct {
	mu     sync.Mutex
	down   bool
	calls  []string
	events []string
}

func (s *servers) RoundTrip(r *http.Request) (*http.Response, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.down {
		return nil, errors.New("down")
	}
	body, err := io.ReadAll(r.Body)
	jobRun := r.Header.Get(cluster.MLflowRunHeader)
	if !strings.HasSuffix(r.URL.Path, "/search") {
		s.calls = append(s.calls, r.Header.Get("Authorization")+" "+string(body)+jobRun)
	}
	w := httptest.NewRecorder()
	w.Header().Set(cluster.MLflowRunHeader, jobRun)
	return w.Result(), err
}

func (s *servers) relay(dir string) *Relay {
	return New(Config{
		Servers: s, Secret: "secret", Spool: filepath.Join(dir, "spool"),
		Token:  func(context.Context) (string, error) { return "jwt", nil },
		Admit:  func() func() { return func() {} },
		Report: func(format string, args ...any) { s.events = append(s.events, fmt.Sprintf(format, args...)) },
		GotRun: func(string) {},
	})
}

func expect(t *testing.T, r *Relay, secret, route, body string, want int) {
	t.Helper()
	req := httptest.NewRequestWithContext(t.Context(), http.MethodPost, apiRoot+route, strings.NewReader(body))
	req.Header.Set("Authorization", "Bearer "+secret)
	w := httptest.NewRecorder()
	if r.ServeHTTP(w, req); w.Code != want {
		t.Fatalf("%s: got %d %s, want %d", route, w.Code, w.Body, want)
	}
}

func TestRelay(t *testing.T) {
	check := func(t *testing.T, s *servers, want ...string) {
		t.Helper()
		if !slices.Equal(s.calls, want) {
			t.Errorf("the servers got %q, want %q", s.calls, want)
		}
	}
	t.Run("another task is refused", func(t *testing.T) {
		s := new(servers)
		expect(t, s.relay(t.TempDir()), "other", "runs/log-metric", "1", http.StatusUnauthorized)
		check(t, s)
	})
	t.Run("only the first run is the job's", func(t *testing.T) {
		s := new(servers)
		r := s.relay(t.TempDir())
		expect(t, r, "secret", "runs/create", "1", http.StatusOK)
		expect(t, r, "secret", "runs/create", "2", http.StatusOK)
		check(t, s, "Bearer jwt 1true", "Bearer jwt 2")
	})
	t.Run("kept calls survive a restart and stay in order", func(t *testing.T) {
		s := &servers{down: true}
		dir := t.TempDir()
		expect(t, s.relay(dir), "secret", "runs/log-metric", "1", http.StatusOK)
		s.down = false
		r := s.relay(dir)
		expect(t, r, "secret", "runs/log-batch", "2", http.StatusOK)
		r.Finish()
		expect(t, r, "secret", "runs/set-tag", "3", http.StatusOK)
		s.relay(dir).Finish()
		check(t, s, "Bearer jwt 1", "Bearer jwt 2", "Bearer jwt 3")
	})
	t.Run("a stopping task does not wait, and learns what is lost", func(t *testing.T) {
		s := &servers{down: true}
		r := s.relay(t.TempDir())
		r.Stopping()
		expect(t, r, "secret", "logged-models", "1", http.StatusFailedDependency)
		expect(t, r, "secret", "runs/log-metric", "2", http.StatusOK)
		r.Finish()
		r.Abandon()
		if len(s.events) != 2 || !strings.Contains(s.events[1], "last 1 calls") {
			t.Errorf("got the events %q, want one for the outage and one for the loss", s.events)
		}
	})
}

func TestLargeCallsTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := new(servers).relay(t.TempDir())
		var admitted atomic.Int32
		r.cfg.Admit = func() func() {
			admitted.Add(1)
			return func() {}
		}
		body, sender := io.Pipe()
		for range 8 {
			req := httptest.NewRequestWithContext(t.Context(), http.MethodPost, apiRoot+"runs/log-batch", body)
			req.Header.Set("Authorization", "Bearer secret")
			go r.ServeHTTP(httptest.NewRecorder(), req)
		}

		synctest.Wait()
		if got := admitted.Load(); got != 2 {
			t.Errorf("%d bodies are being read, want 2", got)
		}
		sender.Close()
		synctest.Wait()
		if got := admitted.Load(); got != 8 {
			t.Errorf("%d calls were served in the end, want 8", got)
		}
	})
}
