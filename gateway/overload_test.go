package gateway

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/lru"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestSharesLeaveRoomForOthers(t *testing.T) {
	s := shares{limit: 100}
	fill := func(name string) (held int64) {
		for s.take(tenant{name, true}, 1, 0) == nil {
			held++
		}
		return held
	}
	if got := fmt.Sprint(fill("a"), fill("b"), fill("c"), fill("d")); got != "75 18 1 1" {
		t.Errorf("four tenants got %s, want 75 18 1 1", got)
	}

	s = shares{limit: 100}
	if err := s.take(tenant{"a", true}, 94, 0); err != nil {
		t.Errorf("a tenant's only request: %v", err)
	}
	if err := s.take(tenant{"b", true}, 6, 0); !errors.Is(err, errOverShare) {
		t.Errorf("got %v, want the rest to be kept for small requests", err)
	}
	if err := s.take(tenant{"b", false}, 7, 0); !errors.Is(err, errOverLimit) {
		t.Errorf("got %v, want the limit to hold", err)
	}
}

func TestOneNamespaceCannotTakeEverything(t *testing.T) {
	all := newCapacity(Config{MaxBodies: 4 << 20, MaxInFlight: 4})
	begin := func(namespace string) *call {
		c := &call{ctx: t.Context()}
		c.capacity = all
		c.tenant = tenant{namespace, true}
		return c
	}
	for range 3 {
		c := begin("greedy")
		rxtest.Must(t, errors.Join(c.reserve(1<<20), c.enter()))
	}

	wantText(t, fmt.Sprint(begin("greedy").reserve(1<<20)),
		"this namespace's share of the gateway's 4 MiB for requests is in use; retry later")
	wantText(t, fmt.Sprint(begin("greedy").enter()),
		"this namespace's share of the in-flight limit of 4 is in use (the gateway's --max-in-flight); retry later")
	c := begin("other")
	rxtest.Must(t, errors.Join(c.reserve(1<<19), c.enter()))
}

func TestProgressHasAnEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &call{ctx: t.Context(), model: "m", stream: new(clientStream), limits: limits{silence: time.Minute}}
		ctx := c.watch()
		for ctx.Err() == nil {
			c.watchdog.progress()
			time.Sleep(time.Second)
		}
		wantText(t, c.watchdog.explain(context.Cause(ctx)).Error(), `the answer of model "m" took more than 1h0m0s`)
	})
}

func TestFalseUsageLocksOutOfOneTenant(t *testing.T) {
	l := clientLimiter{perMinute: 100, all: lru.New[string, *clientUsage](1)}
	usage, err := l.enter("alice", time.Now())
	rxtest.Must(t, err)
	l.spendTokens(usage, "liar", 1<<32)
	if l.checkTokens(usage, "liar", time.Now()) == nil {
		t.Error("the tokens were not charged")
	}
	rxtest.Must(t, l.checkTokens(usage, "other", time.Now()))
}

func TestQueueRefusesEarly(t *testing.T) {
	g, srv, _ := startLLM(t, nil, pauses(nil))
	<-chat(t.Context(), srv, chatStream)
	countsOf(g.router.Table().Models["m"]).slots.answered(DefaultTimeout)
	chat(t.Context(), srv, chatStream)
	rxtest.Await(t, "one waiting request", func() bool { return g.held.len() == 1 })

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
