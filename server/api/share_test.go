package api_test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/api"
)

// TestOneTenantCannotTakeAll exhausts one client's share of each concurrency limit, and then one namespace's share.
// Other callers must still be served, and disconnecting must free a slot.
func TestOneTenantCannotTakeAll(t *testing.T) {
	const (
		follow = "?task=t&type=stdout&follow=true"
		models = ` model "*" { policy = "write" }`
	)
	for _, c := range []struct{ name, method, tenantA, tenantB, full string }{
		{
			"blocking queries", "GET", "/v1/jobs?index=100000", "/v1/jobs?namespace=dev&index=100000",
			"namespace default has 2 blocking queries under way",
		},
		{
			"followed logs", "GET", "/v1/client/fs/logs/" + webAlloc + follow, "/v1/client/fs/logs/" + devAlloc + follow,
			"namespace default has 2 calls to this node under way",
		},
		{"slow uploads", "PUT", "/v1/models/fashion", "/v1/models/fashion", ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			g := newACLServer(t, func(c *api.Config) { c.Limits = api.Limits{BlockingQueries: 4, NodeCalls: 4, Uploads: 4} })
			g.nodes.write(t, "alloc/logs/t.stdout.0", "hello")
			srv := httptest.NewServer(g.server)
			t.Cleanup(srv.Close)
			send := func(ctx context.Context, path, token string) (int, string) {
				var body io.Reader
				if c.method == "PUT" {
					r, w := io.Pipe() // never delivers any data
					context.AfterFunc(ctx, func() { w.CloseWithError(ctx.Err()) })
					body = r
				}
				req, err := http.NewRequestWithContext(ctx, c.method, srv.URL+path, body)
				if err != nil {
					t.Error(err)
					return 0, ""
				}
				req.Header.Set("X-Nomad-Token", token)
				req.Header.Set("Prefer", "wait=0")
				res, err := srv.Client().Do(req)
				if err != nil {
					return 0, err.Error() // canceled
				}
				defer res.Body.Close()
				text, _ := io.ReadAll(res.Body) // streams end with an error when canceled
				return res.StatusCode, string(text)
			}
			waitSlots := func(held int) {
				t.Helper()
				for start := time.Now(); g.server.SlotsInUse() != held; time.Sleep(time.Millisecond) {
					if time.Since(start) > 20*time.Second {
						t.Fatalf("got %d slots in use, want %d", g.server.SlotsInUse(), held)
					}
				}
			}
			hold := func(path, token string) (stop func()) {
				t.Helper()
				before := g.server.SlotsInUse()
				ctx, cancel := context.WithCancel(context.Background())
				done := make(chan struct{})
				go func() {
					defer close(done)
					send(ctx, path, token)
				}()
				stop = func() { cancel(); <-done }
				t.Cleanup(stop)
				waitSlots(before + 1)
				return stop
			}
			wantRejected := func(path, token, want string) {
				t.Helper()
				ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
				defer cancel()
				status, text := send(ctx, path, token)
				if status != http.StatusTooManyRequests || !strings.Contains(text, want) {
					t.Errorf("%d %s; want 429 and %q", status, text, want)
				}
			}
			tenantA := `namespace "default" { policy = "write" }` + models
			tenantB := `namespace "dev" { policy = "write" }` + models
			first := g.token(tenantA)
			stop := hold(c.tenantA, first)
			wantRejected(c.tenantA, first, "token acce5500-")
			hold(c.tenantA, g.token(tenantA))
			third := g.token(tenantA)
			if c.full != "" {
				wantRejected(c.tenantA, third, c.full)
			}
			hold(c.tenantB, g.token(tenantB))
			stop()
			waitSlots(2)
			hold(c.tenantA, third)
			hold(c.tenantA, g.managementToken())
			wantRejected(c.tenantA, g.managementToken(), "which is its limit")
		})
	}
}

// TestSlowDownloads checks that a client that stalls a download uses up only its own share.
func TestSlowDownloads(t *testing.T) {
	g := newACLServer(t, func(c *api.Config) { c.Limits = api.Limits{Downloads: 4} })
	srv := httptest.NewServer(g.server)
	t.Cleanup(srv.Close)
	slow := g.managementToken()
	other := g.managementToken()
	var v cluster.ModelVersion
	g.decode(g.request("PUT", "/v1/models/big", strings.Repeat("x", 32<<20), slow), &v)
	start := func(token string) *http.Response {
		req, err := http.NewRequestWithContext(t.Context(), "GET", srv.URL+"/v1/artifacts/"+v.Digest, nil)
		if err != nil {
			t.Fatal(err)
		}
		req.Header.Set("X-Nomad-Token", token)
		res, err := srv.Client().Do(req)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { res.Body.Close() })
		return res
	}
	for _, c := range []struct {
		token string
		want  int
	}{{slow, http.StatusOK}, {slow, http.StatusTooManyRequests}, {other, http.StatusOK}} {
		if res := start(c.token); res.StatusCode != c.want {
			t.Errorf("status %d, want %d", res.StatusCode, c.want)
		}
	}
}

// TestSlowParseStopsOnDisconnect posts a job file that takes an hour to evaluate. Other clients must still be served,
// and the evaluation must stop when its client disconnects.
func TestSlowParseStopsOnDisconnect(t *testing.T) {
	g := newACLServer(t)
	const rules = `namespace "default" { policy = "write" }`
	post := func(ctx context.Context, token, priority string) *httptest.ResponseRecorder {
		body, err := json.Marshal(map[string]string{"JobHCL": `job "x" { priority = ` + priority + ` }`})
		if err != nil {
			t.Error(err)
		}
		r := httptest.NewRequestWithContext(ctx, "POST", "http://127.0.0.1/v1/jobs/parse", bytes.NewReader(body))
		r.Header.Set("X-Nomad-Token", token)
		w := httptest.NewRecorder()
		g.server.ServeHTTP(w, r)
		return w
	}
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan struct{})
	slow := g.token(rules)
	go func() {
		defer close(done)
		post(ctx, slow,
			`length([for a in range(1000) : length([for b in range(1000) : length([for c in range(1000) : c])])])`)
	}()
	for g.server.SlotsInUse() == 0 {
		time.Sleep(time.Millisecond)
	}
	w := post(t.Context(), g.token(rules), "max(3, 7)")
	if w.Code != http.StatusOK || !strings.Contains(w.Body.String(), `"Priority":7`) {
		t.Errorf("another client's job file: %d %s", w.Code, w.Body)
	}
	cancel()
	<-done
	if n := g.server.SlotsInUse(); n != 0 {
		t.Errorf("%d evaluations are still under way", n)
	}
}

func TestOneAddressCannotTakeAllConnections(t *testing.T) {
	w := newServer(t)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	served := make(chan error, 1)
	go func() { served <- api.Serve(ctx, l, w.server, api.Limits{Connections: 8}) }()
	t.Cleanup(func() {
		cancel()
		if err := <-served; err != nil {
			t.Error(err)
		}
	})
	// request opens a connection from the given address and reports whether the server responds.
	request := func(from string) (net.Conn, bool) {
		t.Helper()
		d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}
		conn, err := d.Dial("tcp", l.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		// the connection may already be closed
		_, _ = io.WriteString(conn, "GET /v1/status/leader HTTP/1.1\r\nHost: x\r\n\r\n")
		res, err := http.ReadResponse(bufio.NewReader(conn), nil)
		if err != nil {
			return conn, false
		}
		defer res.Body.Close()
		return conn, res.StatusCode == http.StatusOK
	}
	first, ok := request("127.0.0.1")
	if _, second := request("127.0.0.1"); !ok || !second {
		t.Fatal("a client was rejected before reaching its quarter of the connections")
	}
	if _, ok := request("127.0.0.1"); ok {
		t.Error("a client got more than a quarter of the connections")
	}
	if _, ok := request("127.0.0.2"); !ok {
		t.Error("another client got no connection")
	}
	first.Close()
	for start := time.Now(); ; time.Sleep(time.Millisecond) {
		if _, ok := request("127.0.0.1"); ok {
			break
		}
		if time.Since(start) > 20*time.Second {
			t.Fatal("a closed connection still counts against the limit")
		}
	}
}

// TestHTTP2CannotMultiplyRequests holds requests open on a single connection.
func TestHTTP2CannotMultiplyRequests(t *testing.T) {
	certified := httptest.NewUnstartedServer(nil) // provides a certificate, and a client that trusts it
	certified.EnableHTTP2 = true
	certified.StartTLS()
	defer certified.Close()
	l, err := tls.Listen("tcp", "127.0.0.1:0", certified.TLS)
	if err != nil {
		t.Fatal(err)
	}
	hold := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.(http.Flusher).Flush()
		<-r.Context().Done()
	})
	served := make(chan error, 1)
	go func() { served <- api.Serve(t.Context(), l, hold, api.Limits{Connections: 8}) }()
	t.Cleanup(func() {
		if err := <-served; err != nil {
			t.Error(err)
		}
	})
	start := func() *http.Response {
		req, _ := http.NewRequestWithContext(t.Context(), "GET", "https://"+l.Addr().String(), nil)
		res, err := certified.Client().Do(req)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { res.Body.Close() })
		return res
	}

	first := start()
	wantEqual(t, "protocol", first.Proto, "HTTP/2.0")
	wantEqual(t, "second request", start().Status, "200 OK")
	wantEqual(t, "third request", start().Status, "429 Too Many Requests")
	first.Body.Close()
	rxtest.Await(t, "a free slot", func() bool { return start().StatusCode == http.StatusOK })
}
