package gateway

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestQueueRefusesEarly(t *testing.T) {
	g, srv, _ := startLLM(t, nil, pauses(nil))
	<-chat(t.Context(), srv, chatStream)
	stateOf(g.router.Table().Models["m"]).slots.Answered(DefaultTimeout)
	chat(t.Context(), srv, chatStream)
	rxtest.Await(t, "one waiting request", func() bool { return g.queue.Len() == 1 })

	status, body, header := post(t, srv.URL+openai.PathChat, []byte(chatWhole))
	wantText(t, fmt.Sprint(status, " ", header.Get("Retry-After"), body), "429 60",
		`all slots of model \"m\" are taken, and none would be free within 30s (its rx_model_queue_timeout); retry later`)
}

func TestModelSetsItsLimits(t *testing.T) {
	_, srv, _ := startWithConfig(t, `"rx_model_queue_timeout":1000000`, pauses(nil))
	<-chat(t.Context(), srv, chatStream)
	wantText(t, joined(chat(t.Context(), srv, chatStream)), "none would be free within 1ms")

	_, srv, _ = startWithConfig(t, `"rx_model_timeout":1000000`, hangs)
	wantText(t, joined(chat(t.Context(), srv, chatStream)), "sent no token for 1ms (its rx_model_timeout)")
}

// startWithConfig is like startLLM, with more members in the model's configuration.
func startWithConfig(t *testing.T, members string, replicas ...http.HandlerFunc) (*Gateway, *testGateway, *region) {
	g, srv, r := startLLM(t, nil, replicas...)
	var addrs []string
	for e := range g.router.Table().Replicas() {
		addrs = append(addrs, e.Address)
	}
	before := g.router.Table()
	routes := llmRoutes(addrs...)
	routes.Models[0].Versions[0].Config = []byte(`{"protocol":"openai",` + members + `}`)
	r.send(routes)
	awaitRoutes(t, g, func(tb *routing.Table) bool { return tb != before })
	return g, srv, r
}

func TestOnlyAStuckReplicaIsBlamed(t *testing.T) {
	stuckOnce := failsFirst(hangs)
	for name, c := range map[string]struct {
		replica  http.HandlerFunc
		want     string
		failures int64
	}{
		"another replica answers": {stuckOnce, "[DONE]", 1},
		"the request is slow":     {hangs, "sent no token", 0},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			g, srv, _ := startWithConfig(t, `"rx_model_timeout":1000000000`, c.replica, c.replica)
			wantText(t, joined(chat(t.Context(), srv, chatStream)), c.want)
			replicas := g.router.Table().Models["m"].Versions[0].Ready
			if got := replicas[0].Failures() + replicas[1].Failures(); got != c.failures {
				t.Errorf("the replicas have %d failures, want %d", got, c.failures)
			}
		})
	}
}

func TestProgressExtendsTheTimeLimit(t *testing.T) {
	t.Parallel()
	const limit = time.Second
	tr := &trial{T: t, route: route.Named(route.Embeddings)}
	tr.start(routesFor(nil, tr.replica(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		for range 30 {
			w.WriteHeader(http.StatusProcessing)
			time.Sleep(limit / 20)
		}
		servesAll(w, r)
	})), func(c *Config) { c.Timeout = limit })
	tr.want(200)
}

func TestConversationKeepsItsVersion(t *testing.T) {
	tr := &trial{T: t, route: route.Named(route.Chat)}
	var canaries atomic.Int64
	next := func(w http.ResponseWriter, r *http.Request) {
		canaries.Add(1)
		answers(w, r)
	}
	rollout := &pb.Trial{Id: "t", Version: 2, Incumbent: 1, Share: 500}
	tr.start(canaryRoutes(rollout, []string{tr.replica(answers)}, []string{tr.replica(next)}), nil)

	const topics, turns = 10, 4
	for topic := range topics {
		versions := map[string]bool{}
		for turn := range turns {
			body := fmt.Sprintf(`{"model":"m","messages":[{"role":"user","content":"%d"}%s]}`,
				topic, strings.Repeat(`,{"role":"user","content":"go on"}`, turn))
			_, _, header := post(t, tr.front.URL+openai.PathChat, []byte(body))
			versions[header.Get(oip.HeaderModelVersion)] = true
		}
		if len(versions) != 1 {
			t.Errorf("conversation %d got the versions %v, want one", topic, versions)
		}
	}
	if n := canaries.Load(); n == 0 || n == topics*turns {
		t.Errorf("the canary got %d requests, want some of the %d", n, topics*turns)
	}
}

func TestDecodedTensorsAreReserved(t *testing.T) {
	tr := &trial{T: t, route: inferRoute}
	tr.start(routesFor(nil, tr.replica(servesAll)), func(c *Config) { c.MaxBodies = 5 << 20 })
	zeros := strings.Repeat("0,", 400_000) + "0"
	for path, body := range map[string]string{
		"/v2/models/m/infer":   `{"parameters":{"priority":1},"inputs":[{"name":"x","data":[` + zeros + `]}]}`,
		"/v1/models/m:predict": `{"instances":[` + zeros + `]}`,
	} {
		_, answer, _ := post(t, tr.front.URL+path, []byte(body))
		wantText(t, answer, "memory limit")
	}
}

// TestWorkersLearnTheTimeLimit covers what lets an overloaded worker refuse requests early.
func TestWorkersLearnTheTimeLimit(t *testing.T) {
	received := make(chan string, 1)
	tr := &trial{T: t, route: inferRoute}
	tr.start(routesFor(nil, tr.replica(func(w http.ResponseWriter, r *http.Request) {
		received <- r.Header.Get(oip.HeaderTimeout)
		servesAll(w, r)
	})), func(c *Config) { c.Timeout = time.Hour })
	tr.want(200)
	if got, _ := oip.ParseTimeout(<-received); got.Round(time.Hour) != time.Hour {
		t.Errorf("the worker got the limit %s, want about an hour", got)
	}
}

func TestBodiesLimit(t *testing.T) {
	for memory, want := range map[int64]int64{1 << 62: 1 << 30, 400 << 20: 200 << 20, 100 << 20: 128 << 20} {
		if got := bodiesLimit(DefaultMaxBody, memory); got != want {
			t.Errorf("with GOMEMLIMIT=%d: got %d bytes, want %d", memory, got, want)
		}
	}
}
