package source

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/internal/consul"
)

// backend responds to every path with its version. It runs in memory, so that tests can use a fake clock.
type backend struct {
	version  atomic.Int64
	changed  chan struct{} // ends the blocking queries for version 0
	full     bool          // reject blocking queries
	open     atomic.Int64
	requests atomic.Int64
}

func (b *backend) RoundTrip(req *http.Request) (*http.Response, error) {
	b.requests.Add(1)
	b.open.Add(1)
	defer b.open.Add(-1)
	status := http.StatusOK
	changed := b.changed
	switch index := req.URL.Query().Get("index"); {
	case index == "":
	case b.full:
		status = http.StatusTooManyRequests
	case index != "1":
		changed = nil
		fallthrough
	default:
		select {
		case <-changed:
		case <-req.Context().Done():
			return nil, req.Context().Err()
		}
	}
	version := b.version.Load()
	return &http.Response{
		StatusCode: status, Header: http.Header{"X-Consul-Index": {fmt.Sprint(version + 1)}},
		Body: io.NopCloser(strings.NewReader(fmt.Sprint(version))),
	}, nil
}

func key(name any) Request { return Request{Backend: Consul, Target: fmt.Sprint("kv/", name)} }

func TestNamespaceCannotTakeAllConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		consul := &backend{changed: make(chan struct{})}
		node := &Node{Consul: consul}
		greedy := node.NewSet(Task{Namespace: "greedy"})
		defer greedy.Close()
		const keys = 300
		for i := range keys {
			greedy.Get(t.Context(), key(i))
		}
		time.Sleep(time.Second)
		modest := node.NewSet(Task{Namespace: "modest"})
		defer modest.Close()
		modest.Get(t.Context(), key("modest"))
		time.Sleep(time.Second)
		if got, want := consul.open.Load(), int64(maxConsulBlocking*3/4+1); got != want {
			t.Errorf("%d requests are open, want %d", got, want)
		}

		consul.version.Add(1)
		close(consul.changed)
		synctest.Wait()
		if got := modest.Get(t.Context(), key("modest")).Response.Body; string(got) != "1" {
			t.Errorf("the other namespace did not see the change at once: got %q", got)
		}
		time.Sleep(unindexedPoll)
		for i := range keys {
			if got := greedy.Get(t.Context(), key(i)).Response.Body; string(got) != "1" {
				t.Fatalf("key %d is still %q", i, got)
			}
		}
	})
}

func TestRejectedBlockingQueriesBackOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		consul := &backend{full: true}
		set := (&Node{Consul: consul}).NewSet(Task{})
		defer set.Close()
		set.Get(t.Context(), key("a"))
		time.Sleep(time.Minute)
		if n := consul.requests.Load(); n > 30 {
			t.Errorf("one key caused %d requests in a minute", n)
		}
	})
}

func TestServiceVersionIgnoresModifyIndex(t *testing.T) {
	version := func(body string) string {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, body) }))
		defer server.Close()
		node := &Node{Servers: &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
			return net.Dial("tcp", server.Listener.Addr().String())
		}}}
		task := Task{Identity: func(context.Context) (string, error) { return "token", nil }}
		resp, _, err := node.fetch(t.Context(), task, Request{Backend: Servers, Target: "service/web"}, 0)
		if err != nil {
			t.Fatal(err)
		}
		return resp.Version
	}
	first := version(`[{"Port":1,"ModifyIndex":1}]`)
	if version(`[{"Port":1,"ModifyIndex":2}]`) != first || version(`[{"Port":2,"ModifyIndex":1}]`) == first {
		t.Error("the version must change with the port, but not with the modify index")
	}
}

func TestSetLimitsItsMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data := make([]byte, MaxBytes/2)
		set := new(Node).NewSet(Task{ReadFile: func(path string) ([]byte, error) { return data, nil }})
		defer set.Close()
		first := Request{Backend: File, Target: "a"}
		second := Request{Backend: File, Target: "b"}
		if state := set.Get(t.Context(), first); state.Err != nil {
			t.Fatal(state.Err)
		}
		if state := set.Get(t.Context(), second); state.Response != nil || !errors.Is(state.Err, errOversize) {
			t.Fatalf("a response over the limit gave the error %v", state.Err)
		}
		large := Request{Backend: Vault, Body: string(data)}
		if state := set.Get(t.Context(), large); !errors.Is(state.Err, errOversize) {
			t.Errorf("a request over the limit gave the error %v", state.Err)
		}

		set.Retain(Snapshot{second: {}})
		time.Sleep(oversizePause + time.Second)
		if state := set.Get(t.Context(), second); state.Response == nil || state.Err != nil {
			t.Errorf("the response is still missing after there is room for it: %v", state.Err)
		}
	})
}

func TestLeafNeedsItsConsulName(t *testing.T) {
	node := &Node{Claim: func(_ context.Context, _, name string) error { return consul.Refusal("refused " + name) }}
	set := node.NewSet(Task{})
	defer set.Close()

	for target, want := range map[string]string{
		"agent/connect/ca/leaf/marker":           "caLeaf: refused marker",
		"agent/connect/ca/%6ceaf/%6darker?stale": "caLeaf: refused marker",
		"agent/connect/ca/leaf/marker/../own":    "needs the name of a service",
		"kv/../agent/connect/ca/leaf/marker":     "needs the name of a service",
	} {
		err := set.Get(t.Context(), Request{Backend: Consul, Target: target}).Err
		if !Rejected(err) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want a rejection with %q", target, err, want)
		}
	}
}

// replayingConsul has an old value, except for the queries that wait for its log.
type replayingConsul struct{ backend }

func (c *replayingConsul) RoundTrip(req *http.Request) (*http.Response, error) {
	if req.URL.Query().Has("consistent") {
		c.version.Store(1)
	}
	return c.backend.RoundTrip(req)
}

func TestFirstQueryWaitsForConsulsLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		set := (&Node{Consul: new(replayingConsul)}).NewSet(Task{})
		defer set.Close()
		set.Get(t.Context(), key("a"))
		synctest.Wait()
		if got := set.Get(t.Context(), key("a")).Response.Body; string(got) != "1" {
			t.Errorf("got version %s, want 1", got)
		}
	})
}
