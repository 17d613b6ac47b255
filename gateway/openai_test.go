package gateway

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/rxtest"
)

const (
	wordEvent  = `data: {"model":"own","choices":[{"index":0,"delta":{"content":"a"},"finish_reason":null}]}` + "\n\n"
	stopEvent  = `data: {"model":"own","choices":[{"index":0,"delta":{},"finish_reason":"stop"}]}` + "\n\n"
	usageEvent = `data: {"choices":[],"usage":{"prompt_tokens":70,"completion_tokens":30}}` + "\n\n"

	chatWhole  = `{"model":"m"}`
	chatStream = `{"model":"m","stream":true}`
)

// llmRoutes returns routes for model m, whose replicas have one slot each and call it "own".
func llmRoutes(addrs ...string) *pb.RoutesUpdate {
	u := routesFor(nil, addrs...)
	v := u.Models[0].Versions[0]
	v.Config = []byte(`{"protocol":"openai","engine":"llama.cpp"}`)
	for _, e := range v.Endpoints {
		e.Protocol = "openai"
		e.Slots = 1
		e.ServedName = "own"
		e.Namespace = "team"
	}
	return u
}

func startLLM(t *testing.T, change func(*Config), replicas ...http.HandlerFunc) (*Gateway, *testGateway, *region) {
	var addrs []string
	for _, f := range replicas {
		addr, _ := fakeWorker(t, f)
		addrs = append(addrs, addr)
	}
	r := startRegion(t)
	g, srv := startGateway(t, r, change)
	r.send(llmRoutes(addrs...))
	awaitRoutes(t, g, ready(len(addrs)))
	return g, srv, r
}

func emit(w http.ResponseWriter, r *http.Request, events ...string) {
	_, _ = io.Copy(io.Discard, r.Body)
	w.Header().Set("Content-Type", "text/event-stream")
	fmt.Fprint(w, strings.Join(events, ""))
	w.(http.Flusher).Flush()
}

func emits(events ...string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) { emit(w, r, events...) }
}

var answers = emits(wordEvent, wordEvent, stopEvent, usageEvent)

// pauses sends a word, and the rest when resume is closed.
func pauses(resume <-chan struct{}) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		emit(w, r, wordEvent)
		select {
		case <-resume:
			emit(w, r, stopEvent)
		case <-r.Context().Done():
		}
	}
}

// chat sends a request in the background. The channel receives the lines of the response, or an error.
func chat(ctx context.Context, srv *testGateway, body string) <-chan string {
	lines := make(chan string, 100)
	go func() {
		defer close(lines)
		r, _ := http.NewRequestWithContext(ctx, http.MethodPost, srv.URL+openai.PathChat, strings.NewReader(body))
		response, err := http.DefaultClient.Do(r)
		if err != nil {
			lines <- err.Error()
			return
		}
		defer response.Body.Close()
		for s := bufio.NewScanner(response.Body); s.Scan(); {
			lines <- s.Text()
		}
	}()
	return lines
}

func wantText(t *testing.T, got string, want ...string) {
	t.Helper()
	for _, w := range want {
		if !strings.Contains(got, w) {
			t.Errorf("got %s, want it to contain %s", got, w)
		}
	}
}

func joined(lines <-chan string) (all string) {
	for line := range lines {
		all += line
	}
	return all
}

func scrapeOf(t *testing.T, srv *testGateway, path string) string {
	t.Helper()
	response, err := http.Get(srv.URL + path)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	body, _ := io.ReadAll(response.Body)
	return string(body)
}

func TestOpenAINamesAndTokens(t *testing.T) {
	received := make(chan string, 2)
	addr, _ := fakeWorker(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		received <- string(body)
		answers(w, r)
	})
	r := startRegion(t)
	g, srv := startGateway(t, r, func(c *Config) { c.ClientTokens = 101 })
	routes := llmRoutes(addr)
	routes.Models[0].Name = "Org--Name"
	r.send(routes)
	awaitRoutes(t, g, func(tb *routing.Table) bool { return tb.Loaded })

	_, body, _ := post(t, srv.URL+openai.PathChat, []byte(`{"model":"Org/Name@production","new":[1.0],"stream":true}`))
	want := strings.ReplaceAll(wordEvent+wordEvent+stopEvent, "own", "Org/Name@production") + "data: [DONE]\n\n"
	if body != want {
		t.Errorf("got %s, want %s", body, want)
	}
	wantText(t, <-received, `"model":"own"`, `"new":[1.0]`, `"include_usage":true`)

	_, body, _ = post(t, srv.URL+openai.PathChat, []byte(`{"model":"Org/Name:1"}`))
	wantText(t, body, `"message":{"content":"aa","role":"assistant"}`, `"total_tokens":100`, `"model":"Org/Name:1"`)
	wantText(t, <-received, `"stream":true`)

	status, body, header := post(t, srv.URL+openai.PathChat, []byte(`{"model":"Org/Name"}`))
	wantText(t, body,
		"client limit of 101 tokens per minute exceeded (the gateway's --client-tokens-per-minute); retry in 5")
	if status != 429 || header.Get("Retry-After") == "" {
		t.Errorf("over the token limit: got %d %v, want 429 with Retry-After", status, header)
	}
	wantText(t, scrapeOf(t, srv, "/metrics"),
		`model_tokens_total{client="(anonymous)",kind="prompt",model="Org--Name",namespace="team"} 140`,
		`first_token_seconds_count{model="Org--Name"} 2`)
	wantText(t, scrapeOf(t, srv, openai.PathChat), "/v1/chat/completions: expected method POST, got GET")
	wantText(t, scrapeOf(t, srv, "/v1/files"), `{"error":{"code":"unknown_url","message":"unknown endpoint GET /v1/files`)
	wantText(t, scrapeOf(t, srv, "/v1/models"), `"models":["Org--Name"]`, `"data":[{"id":"Org/Name"`)
	wantText(t, scrapeOf(t, srv, "/v1/models/Org%2FName"), `"id":"Org/Name"`, `"ready":true`)
}

func TestOpenAIQueueAndCancellation(t *testing.T) {
	for _, first := range []string{chatStream, chatWhole} {
		t.Run(first, func(t *testing.T) {
			var started atomic.Int64
			g, srv, _ := startLLM(t, func(c *Config) { c.MaxHeld = 4 }, func(w http.ResponseWriter, r *http.Request) {
				var request struct{ User string }
				_ = json.NewDecoder(r.Body).Decode(&request)
				if turn := started.Add(1); turn > 1 {
					emit(w, r, strings.Replace(wordEvent, `"a"`, fmt.Sprintf(`"%s%d"`, request.User, turn), 1), stopEvent)
					return
				}
				pauses(nil)(w, r)
			})
			ctx, leave := context.WithCancel(t.Context())
			defer leave()
			chat(ctx, srv, first)
			rxtest.Await(t, "the first generation", func() bool { return started.Load() == 1 })
			second := chat(t.Context(), srv, `{"model":"m","user":"second"}`)
			rxtest.Await(t, "one waiting request", func() bool { return g.queue.Len() == 1 })
			third := chat(t.Context(), srv, `{"model":"m","user":"third"}`)
			rxtest.Await(t, "two waiting requests", func() bool { return g.queue.Len() == 2 })
			wantText(t, joined(chat(t.Context(), srv, chatWhole)),
				`all slots of model \"m\" are taken, and the queue is full (the gateway's --max-held); retry later`)

			leave()
			wantText(t, joined(second), "second2")
			wantText(t, joined(third), "third3")
		})
	}
}

func TestOpenAIFailures(t *testing.T) {
	status := func(code int, body string) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) { http.Error(w, body, code) }
	}
	drops := func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }
	var busy atomic.Int64
	for _, tc := range []struct {
		name, body string
		first      http.HandlerFunc // serves the first attempt, on either replica
		others     http.HandlerFunc
		timeout    time.Duration
		want       string
		attempts   int64
		failures   int64
	}{
		{name: "dropped before the first byte", first: drops, want: "[DONE]", attempts: 2, failures: 1},
		{name: "draining", first: status(503, "draining"), want: "[DONE]", attempts: 2},
		{name: "500 from one", first: status(500, "broken"), want: "[DONE]", attempts: 2, failures: 1},
		{
			name: "500 from all", first: status(500, "bad tools"), others: status(500, "bad tools"), attempts: 2,
			want: `"message":"bad tools"`,
		},
		{name: "FastAPI", first: status(422, `{"detail":"unknown field"}`), want: `"message":"unknown field"`, attempts: 1},
		{
			name: "ends early", first: emits(wordEvent, `data: {"cut`), attempts: 1, failures: 1,
			want: "\n\n" + `data: {"error":{"code":null,"message":"the answer of model \"m\" broke off: replica`,
		},
		{name: "ends early, not streamed", body: chatWhole, first: emits(wordEvent), want: "broke", attempts: 1, failures: 1},
		{
			name: "error event", first: emits(wordEvent, "data: {\"error\":\"full\"}\n\n"), want: `"message":"full"`,
			attempts: 1,
		},
		{
			name: "no stream", first: echo, attempts: 1,
			want: `the server of model \"m\" does not stream: remove \"stream\"`,
		},
		{
			name: "pause", first: pauses(nil), timeout: time.Second, attempts: 1,
			want: `model \"m\" sent no token for 1s (the gateway's --timeout)`,
		},
		{name: "slots of other gateways", want: "[DONE]", attempts: 6, others: func(w http.ResponseWriter, r *http.Request) {
			if busy.Add(1) > 5 {
				answers(w, r)
				return
			}
			w.Header().Set(route.HeaderDeclined, route.DeclinedBusy)
			w.WriteHeader(503)
		}},
		{name: "no model", body: "{}", want: `the request has no \"model\"`},
		{name: "unknown model", body: `{"model":"x"}`, want: "model_not_found"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			var attempts atomic.Int64
			replica := func(w http.ResponseWriter, r *http.Request) {
				switch {
				case attempts.Add(1) == 1 && tc.first != nil:
					tc.first(w, r)
				case tc.others != nil:
					tc.others(w, r)
				default:
					answers(w, r)
				}
			}
			g, srv, _ := startLLM(t, func(c *Config) { c.Timeout = tc.timeout }, replica, replica)
			if tc.body == "" {
				tc.body = chatStream
			}
			client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
			response, err := client.Post(srv.URL+openai.PathChat, "", strings.NewReader(tc.body))
			if err != nil {
				t.Fatal(err)
			}
			defer response.Body.Close()
			body, _ := io.ReadAll(response.Body)
			wantText(t, string(body), tc.want)
			if got := attempts.Load(); got != tc.attempts && tc.timeout == 0 {
				t.Errorf("got %d attempts, want %d", got, tc.attempts)
			}
			replicas := g.router.Table().Models["m"].Versions[0].Ready
			if got := replicas[0].Failures() + replicas[1].Failures(); got != tc.failures {
				t.Errorf("the replicas have %d failures, want %d", got, tc.failures)
			}
		})
	}
}

func TestOpenAIStreamsAtShutdown(t *testing.T) {
	for limit, want := range map[time.Duration]string{0: "[DONE]", 1: "request aborted: the gateway is shutting down"} {
		resume := make(chan struct{})
		g, srv, _ := startLLM(t, func(c *Config) { c.StreamDrain = limit }, pauses(resume))
		lines := chat(t.Context(), srv, chatStream)
		wantText(t, <-lines, `"content":"a"`)
		go srv.stop()
		rxtest.Await(t, "the shutdown", g.stopping.Load)
		if limit == 0 {
			close(resume)
		}
		wantText(t, joined(lines), want)
	}
}

func TestOpenAICanaryThatRejectsEverything(t *testing.T) {
	good, _ := fakeWorker(t, answers)
	bad, _ := fakeWorker(t, func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "unknown model", 400) })
	r := startRegion(t)
	g, srv := startGateway(t, r, nil)
	routes := llmRoutes(good, bad)
	routes.Models[0].Trials = []*pb.Trial{{Id: "t", Version: 1, Incumbent: 1, Share: 1000}}
	routes.Models[0].Versions[0].Endpoints[1].Trial = "t"
	r.send(routes)
	awaitRoutes(t, g, ready(1))
	wantText(t, joined(chat(t.Context(), srv, chatStream)), "[DONE]")
	wantText(t, scrapeOf(t, srv, "/metrics"), `canary_requests_total{model="m",outcome="failed",version="1"} 1`)
}

// onlyModel lets the token "key" call one model.
type onlyModel string

func (m onlyModel) Authorize(_ context.Context, secret, model string, _ ...acl.Capability) (auth.Caller, error) {
	switch {
	case secret != "key":
		return auth.Caller{}, auth.ErrUnknownToken
	case model != auth.AnyModel && model != string(m):
		return auth.Caller{}, oip.Errorf(403, "Permission denied: the token may call no model")
	}
	return auth.Caller{Accessor: "alice"}, nil
}

func TestOpenAIAccess(t *testing.T) {
	g, srv, r := startLLM(t, func(c *Config) { c.Authorizer = onlyModel("m") }, answers)
	call := func(key, path, body string) string {
		request, _ := http.NewRequest(http.MethodPost, srv.URL+path, strings.NewReader(body))
		request.Header.Set("Authorization", "Bearer "+key)
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return response.Status + string(text)
	}
	wantText(t, call("other", openai.PathChat, chatWhole), "401", "ACL token not found; use an ACL token as the API key")
	wantText(t, call("key", openai.PathChat, `{"model":"x"}`), "403")
	wantText(t, call("key", openai.PathChat, chatWhole), "200 OK")
	rxtest.Await(t, "alice's account", func() bool {
		scrape := httptest.NewRecorder()
		promhttp.HandlerFor(g.cfg.Registry, promhttp.HandlerOpts{}).ServeHTTP(scrape, httptest.NewRequest("GET", "/", nil))
		return strings.Contains(scrape.Body.String(), `tokens_total{client="alice",model="m",namespace="team"`)
	})

	worker, _ := fakeWorker(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		fmt.Fprintf(w, `{"model":"m:1","got":%s}`, body)
	})
	r.send(routesFor(nil, worker))
	awaitRoutes(t, g, func(tb *routing.Table) bool { return !tb.Models["m"].Versions[0].OpenAI })
	wantText(t, call("key", openai.PathEmbed, chatWhole), `{"model":"m","got":{"model":"m:1"}}`)
	wantText(t, call("key", openai.PathChat, chatWhole),
		`model \"m\" does not serve /v1/chat/completions: call POST /v2/models/m/infer`)
}

func TestOpenAIErrorsOmitPrompts(t *testing.T) {
	_, syntax := openai.ParseRequest(route.Named(route.Chat), []byte(`{"model":"m","prompt":"private",}`))
	_, list := openai.ParseRequest(route.Named(route.Chat), []byte(`["private"]`))
	rejected := wire.NewRejection(http.StatusBadRequest, []byte(`{"detail":"private"}`))
	for want, err := range map[string]error{
		"invalid JSON at byte 33": syntax, "expected a JSON object": list, "the model's server reported an error": rejected,
	} {
		if got := withoutPrompt(err).Error(); !strings.Contains(got, want) || strings.Contains(got, "private") {
			t.Errorf("got %q, want %q without the prompt", got, want)
		}
	}
}
