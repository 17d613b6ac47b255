package attempt

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/rxvision/rxvision/gateway/admission"
	"github.com/rxvision/rxvision/gateway/queue"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/share"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testModel is a model whose replicas are real HTTP servers, behind the real queue.
type testModel struct {
	*Client
	version routing.Version
	queue   *queue.Queue
	budget  Budget
}

// startModel starts replicas that drop the connection if crashes returns true for the body.
func startModel(t *testing.T, replicas int, crashes func(body string) bool) *testModel {
	logger := slog.New(slog.DiscardHandler)
	m := &testModel{
		Client:  NewClient(Config{MaxBody: 1 << 20, Outliers: routing.NewOutlierDetector(logger), Logger: logger}),
		version: routing.Version{InferPath: "/infer"},
	}
	t.Cleanup(m.Close)
	table := &routing.Table{Models: map[string]*routing.Model{"m": {Versions: []*routing.Version{&m.version}}}}
	m.queue = queue.New(func() *routing.Table { return table }, 1, time.Minute)

	for i := range replicas {
		s := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if body, _ := io.ReadAll(r.Body); crashes(string(body)) {
				panic(http.ErrAbortHandler)
			}
		}))
		t.Cleanup(s.Close)
		e := &routing.Replica{Alloc: fmt.Sprint("alloc-", i), Address: s.Listener.Addr().String()}
		e.Key = e.Alloc + " " + e.Address
		m.version.Ready = append(m.version.Ready, e)
	}
	return m
}

func (m *testModel) infer(t *testing.T, body string) error {
	ticket := m.queue.Ticket(queue.Request{Model: "m"})
	defer ticket.Close()
	memory := admission.NewCapacity(1, 1<<20).For(share.Tenant{})
	r := Request{
		Policy: Policy{Repeatable: true}, Model: "m", Arrived: time.Now(),
		Replicas: &ticket, Memory: &memory, Budget: &m.budget,
	}
	compose := func(*routing.Version, *routing.Replica) (wire.Request, error) {
		return wire.Request{Body: [][]byte{[]byte(body)}}, nil
	}
	_, err := m.Do(t.Context(), r, compose, func(*wire.Response) {})
	return err
}

func wantError(t *testing.T, got error, status int, text string) {
	t.Helper()
	if oip.StatusOf(got) != status || !strings.Contains(got.Error(), text) {
		t.Errorf("got %d %v, want %d %s", oip.StatusOf(got), got, status, text)
	}
}

// TestRetriesAreBudgeted checks that retries add little load when every replica drops its connections.
func TestRetriesAreBudgeted(t *testing.T) {
	var calls atomic.Int64
	m := startModel(t, 3, func(string) bool {
		calls.Add(1)
		return true
	})
	m.budget.spent.Store(retryBurst - 10_000)

	const n = 300
	for i := range n {
		if code := oip.StatusOf(m.infer(t, strconv.Itoa(i))); code != 502 && code != 503 {
			t.Fatal(code)
		}
	}
	if calls.Load() > n+10+n*retryShare/1000+1 {
		t.Errorf("workers got %d calls for %d requests, which exceeds the retry budget", calls.Load(), n)
	}
}

// TestPoisonRequest checks that a request is quarantined after crashing two replicas, while other requests succeed.
func TestPoisonRequest(t *testing.T) {
	var crashes atomic.Int64
	m := startModel(t, 5, func(body string) bool {
		if body == "poison" {
			crashes.Add(1)
		}
		return body == "poison"
	})
	wantError(t, m.infer(t, "poison"), 502,
		`model "m": this request may have crashed two replicas and will not be retried: replica alloc-`)

	key := m.suspects.key((&attempt{version: &m.version}).resource(), [][]byte{[]byte("poison")})
	m.suspects.all.Get(key).blockedUntil = time.Now().Add(time.Hour) // must not expire on a slow machine
	for range 3 {
		err := m.infer(t, "poison")
		wantError(t, err, 502, `model "m": this request may have crashed several replicas and is blocked for `)
		if wire.RetryAfter(err) == "" {
			t.Error("the repeated request got no Retry-After")
		}
		rxtest.Must(t, m.infer(t, "good"))
	}
	if n := crashes.Load(); n != 2 {
		t.Errorf("crashed %d replicas, want 2", n)
	}
}

// TestRepeatedRequestIsNotSuspect crashes two replicas during a request that both have served before.
func TestRepeatedRequestIsNotSuspect(t *testing.T) {
	var crashesLeft atomic.Int64
	m := startModel(t, 3, func(string) bool { return crashesLeft.Add(-1) >= 0 })
	for _, e := range m.version.Ready {
		for !m.suspects.servedBefore(e, [][]byte{[]byte("probe")}) {
			rxtest.Must(t, m.infer(t, "probe"))
		}
	}

	crashesLeft.Store(2)
	rxtest.Must(t, m.infer(t, "probe"))
	rxtest.Must(t, m.infer(t, "probe"))
	if m.suspects.active(time.Now()) {
		t.Error("the request became a suspect")
	}
}

func TestProgressHasAnEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, w := watch(t.Context(), time.Minute)
		for ctx.Err() == nil {
			w.progress()
			time.Sleep(time.Second)
		}
		if err := context.Cause(ctx); !errors.Is(err, errSilent) {
			t.Errorf("got %v, want %v", err, errSilent)
		}
		wantError(t, w.explain("m", Policy{}), 504, `the answer of model "m" took more than 1h0m0s`)
	})
}
