package gateway

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/mirror"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// canaryRoutes returns routes for model m in which the incumbents serve version 1 and the canaries serve t.Version.
func canaryRoutes(t *pb.Trial, incumbents, canaries []string) *pb.RoutesUpdate {
	u := routesFor(nil, incumbents...)
	m := u.Models[0]
	m.Trials = []*pb.Trial{t}
	var endpoints []*pb.Endpoint
	for i, a := range canaries {
		endpoints = append(endpoints, &pb.Endpoint{AllocId: fmt.Sprint("canary-", i), Address: a, Ready: true, Trial: t.Id})
	}
	if t.Version == 1 {
		m.Versions[0].Endpoints = append(m.Versions[0].Endpoints, endpoints...)
	} else {
		m.Versions = append([]*pb.VersionRoute{
			{Version: t.Version, Record: m.Versions[0].Record, Endpoints: endpoints},
		}, m.Versions...)
	}
	return u
}

// rolloutReady returns a predicate that matches tables with the given numbers of ready incumbents and canaries.
func rolloutReady(incumbents, canaries int) func(*routing.Table) bool {
	return func(tb *routing.Table) bool {
		m := tb.Models["m"]
		if m == nil || len(m.Rollouts) != 1 {
			return false
		}
		return len(m.Versions[len(m.Versions)-1].Ready) == incumbents && len(m.Canaries[0].Ready) == canaries
	}
}

// outputs returns a worker handler that always responds with y.
func outputs(y ...float64) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		if r.Header.Get("Content-Type") == oip.ContentProtobuf {
			w.Header().Set("Content-Type", oip.ContentProtobuf)
			values := make([]float32, len(y))
			for i := range y {
				values[i] = float32(y[i])
			}
			response := oip.Response{
				ModelName: "m", Outputs: []oip.Tensor{oip.FromFloat32("y", []int64{int64(len(y))}, values)},
			}
			parts, _ := response.EncodeMessage()
			_, _ = w.Write(slices.Concat(parts...))
			return
		}
		text := strings.Join(strings.Fields(fmt.Sprint(y)), ",")
		fmt.Fprintf(w, `{"model_name":"m","outputs":[{"name":"y","datatype":"FP32","shape":[%d],"data":%s}]}`, len(y), text)
	}
}

// TestCanaryGetsItsShare checks that canaries get exactly a quarter of the traffic for version 1, plus all requests
// with the rollout's header. Explicit requests for version 2 reach the canaries only if no other replica serves that
// version.
func TestCanaryGetsItsShare(t *testing.T) {
	r := startRegion(t)
	var lines bytes.Buffer
	g, front := startGateway(t, r, func(c *Config) {
		//nolint:sloglint // slog.DiscardHandler would disable the access log
		c.Logger = slog.New(slog.NewTextHandler(io.Discard, nil))
		c.AccessLog = &lines
	})
	old, incumbentCalls := fakeWorker(t, outputs(1))
	next, canaryCalls := fakeWorker(t, outputs(2))
	rollout := &pb.Trial{Id: "d/g", Version: 2, Incumbent: 1, Share: 250, Header: "X-Canary", Value: "yes"}
	r.send(canaryRoutes(rollout, []string{old, old}, []string{next}))
	awaitRoutes(t, g, rolloutReady(2, 1))

	send := func(path, header string) {
		q, _ := http.NewRequest(http.MethodPost, front.URL+"/v2/models/m"+path+"/infer", strings.NewReader("x"))
		q.Header.Set("X-Canary", header)
		resp, err := http.DefaultClient.Do(q)
		if err != nil {
			t.Error(err)
			return
		}
		defer resp.Body.Close()
		if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode != 200 {
			t.Errorf("%s: %d, %v", path, resp.StatusCode, err)
		}
	}
	expect := func(what string, o, n int64) {
		t.Helper()
		if a, b := incumbentCalls.Swap(0), canaryCalls.Swap(0); a != o || b != n {
			t.Errorf("%s: incumbents served %d and canaries %d, want %d and %d", what, a, b, o, n)
		}
	}
	var clients sync.WaitGroup
	for range 4 {
		clients.Go(func() {
			for i := range 250 {
				send([]string{"", "/versions/1", "/versions/production"}[i%3], "no")
			}
		})
	}
	clients.Wait()
	expect("split by share", 750, 250)
	if n := g.router.Table().Models["m"].Rollouts[0].Drawn(); n != 1000 { // required for exact shares
		t.Errorf("Drawn() = %d, want 1000", n)
	}
	for range 20 {
		send("", "yes")
	}
	expect("with the header", 0, 20)
	for range 20 {
		send("/versions/2", "")
	}
	expect("explicit version", 0, 20)

	conn, err := grpc.NewClient(front.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for range 20 {
		ctx := metadata.AppendToOutgoingContext(t.Context(), "x-canary", "yes")
		_, err := (&oip.GRPCClient{Conn: conn}).Infer(ctx, "m", "", &oip.Request{
			Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1}, []float32{7})},
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	expect("with metadata", 0, 20)

	u := canaryRoutes(rollout, []string{old}, []string{next})
	u.Models[0].Versions[0].Endpoints = append(u.Models[0].Versions[0].Endpoints, &pb.Endpoint{
		AllocId: "other-job", Address: old, Ready: true,
	})
	r.send(u)
	awaitRoutes(t, g, rolloutReady(1, 1))
	for range 20 {
		send("/versions/2", "")
	}
	expect("explicit version served by another job", 20, 0)
	front.stop()
	if n := strings.Count(lines.String(), `"alloc":"canary-0","trial":"d/g"`); n != 250+60 {
		t.Errorf("access log has %d canary responses, want 310", n)
	}
}

// TestCanaryFallback checks that all requests succeed when either the canaries or the incumbents are removed or
// crash. It also checks that a sequence never switches between the two.
func TestCanaryFallback(t *testing.T) {
	r := startRegion(t)
	g, front := startGateway(t, r, nil)
	old, incumbentCalls := fakeWorker(t, outputs(1))
	next, canaryCalls := fakeWorker(t, outputs(2))
	dead := "127.0.0.1:1"
	rollout := &pb.Trial{Id: "d/g", Version: 1, Incumbent: 1, Share: 500}
	for what, c := range map[string]struct {
		incumbents, canaries        []string
		incumbentCalls, canaryCalls int64
	}{
		"both":           {[]string{old}, []string{next}, 25, 25},
		"no canaries":    {[]string{old}, nil, 50, 0},
		"no incumbents":  {nil, []string{next}, 0, 50},
		"dead canary":    {[]string{old}, []string{dead}, 50, 0},
		"dead incumbent": {[]string{dead}, []string{next}, 0, 50},
	} {
		r.send(canaryRoutes(rollout, c.incumbents, c.canaries))
		awaitRoutes(t, g, func(tb *routing.Table) bool {
			if !rolloutReady(len(c.incumbents), len(c.canaries))(tb) {
				return false
			}
			at := func(endpoints []*routing.Replica, want []string) bool {
				return len(endpoints) == 0 || endpoints[0].Address == want[0]
			}
			return at(tb.Models["m"].Versions[0].Ready, c.incumbents) && at(tb.Models["m"].Canaries[0].Ready, c.canaries)
		})
		for range 50 {
			if code, body, _ := post(t, front.URL+"/v2/models/m/infer", []byte("x")); code != 200 {
				t.Fatalf("%s: %d %s", what, code, body)
			}
		}
		oneSided := c.incumbentCalls+c.canaryCalls == 50 && c.incumbentCalls != 25
		if a, b := incumbentCalls.Swap(0), canaryCalls.Swap(0); a+b != 50 || oneSided && a != c.incumbentCalls {
			t.Errorf("%s: incumbent served %d requests and canary %d", what, a, b)
		}
	}

	r.send(canaryRoutes(rollout, []string{old}, []string{next}))
	awaitRoutes(t, g, func(tb *routing.Table) bool {
		return rolloutReady(1, 1)(tb) && tb.Models["m"].Versions[0].Ready[0].Address == old &&
			tb.Models["m"].Canaries[0].Ready[0].Address == next
	})
	for id := range 20 {
		for range 5 {
			body := fmt.Appendf(nil,
				`{"parameters":{"sequence_id":%d},"inputs":[{"name":"x","datatype":"FP32","shape":[1],"data":[1]}]}`, id+1)
			if code, body, _ := post(t, front.URL+"/v2/models/m/infer", body); code != 200 {
				t.Fatalf("%d %s", code, body)
			}
		}
		if a, b := incumbentCalls.Swap(0), canaryCalls.Swap(0); a != 0 && b != 0 {
			t.Fatalf("a sequence was answered %d times by the incumbent and %d times by the canary", a, b)
		}
	}
}

// TestShadow replays requests to canaries of the same version. Clients get the incumbent's responses. The comparison
// results reach the servers and Prometheus, and the reported rates drop to zero once traffic stops.
func TestShadow(t *testing.T) {
	for want, canary := range map[string]http.HandlerFunc{
		"same":      outputs(1, 1.0001),
		"different": outputs(1, 1.1),
		"failed":    func(w http.ResponseWriter, _ *http.Request) { http.Error(w, `{"error":"no"}`, 500) },
		"dropped":   func(w http.ResponseWriter, _ *http.Request) { http.Error(w, `{"error":"full"}`, 429) },
	} {
		t.Run(want, func(t *testing.T) {
			t.Parallel() // the subtests mostly wait for reports
			r := startRegion(t)
			r.reports = make(chan *pb.Samples)
			g, front := startGateway(t, r, nil)
			old, _ := fakeWorker(t, outputs(1, 1))
			next, _ := fakeWorker(t, canary)
			rollout := &pb.Trial{Id: "d/g", Version: 1, Incumbent: 1, Shadow: 1000}
			r.send(canaryRoutes(rollout, []string{old}, []string{next}))
			awaitRoutes(t, g, rolloutReady(1, 1))
			const requests = 100
			for range requests {
				code, body, _ := post(t, front.URL+"/v2/models/m/infer", []byte("x"))
				if code != 200 || !strings.Contains(body, "[1,1]") {
					t.Fatalf("%d %s", code, body)
				}
			}
			none := func(v float64) bool { return v == 0 }
			some := func(v float64) bool { return v > 0 }
			compared := some
			different := some
			switch want {
			case "same":
				different = none
			case "dropped":
				compared = none
				different = none
			}
			r.await(t, wantSample{"d/g", cluster.MetricCanaryCompared, compared}, wantSample{
				"d/g", cluster.MetricCanaryDifferent, different,
			})
			r.await(t, wantSample{"d/g", cluster.MetricCanaryCompared, none},
				wantSample{"d/g", cluster.MetricCanaryDifferent, none}, wantSample{"d/g", cluster.MetricCanaryResponses, none})
			for deadline := time.Now().Add(time.Minute); ; time.Sleep(time.Millisecond) {
				got := outcomesOf(t, g, "rxvision_gateway_shadow_requests_total")
				if got[want] == requests {
					break
				}
				if time.Now().After(deadline) {
					t.Fatalf("outcomes after %d requests: %v", requests, got)
				}
			}
		})
	}
}

// TestShadowGRPC checks that responses forwarded as gRPC messages are compared too.
func TestShadowGRPC(t *testing.T) {
	r := startRegion(t)
	g, front := startGateway(t, r, nil)
	old, _ := fakeWorker(t, brightness)
	next, _ := fakeWorker(t, brightness)
	r.send(canaryRoutes(&pb.Trial{Id: "d/g", Version: 1, Incumbent: 1, Shadow: 1000}, []string{old}, []string{next}))
	awaitRoutes(t, g, rolloutReady(1, 1))
	conn, err := grpc.NewClient(front.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_, err = (&oip.GRPCClient{Conn: conn}).Infer(t.Context(), "m", "", &oip.Request{
		Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1}, []float32{7})},
	})
	if err != nil {
		t.Fatal(err)
	}
	for deadline := time.Now().Add(time.Minute); outcomesOf(t, g, "rxvision_gateway_shadow_requests_total")["same"] !=
		1; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("got %v", outcomesOf(t, g, "rxvision_gateway_shadow_requests_total"))
		}
	}
}

// outcomesOf returns a metric's values, keyed by the "outcome" label.
func outcomesOf(t *testing.T, g *Gateway, metric string) map[string]float64 {
	t.Helper()
	families, err := g.cfg.Registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	out := map[string]float64{}
	for _, f := range families {
		for _, m := range f.Metric {
			for _, l := range m.Label {
				if f.GetName() == metric && l.GetName() == "outcome" {
					out[l.GetValue()] += m.GetCounter().GetValue()
				}
			}
		}
	}
	return out
}

// TestCanaryOutcomes checks how successes, errors, dropped connections and slow responses are counted. Errors caused
// by the client must not count against the canary.
func TestCanaryOutcomes(t *testing.T) {
	r := startRegion(t)
	r.reports = make(chan *pb.Samples)
	g, front := startGateway(t, r, nil)
	old, _ := fakeWorker(t, func(w http.ResponseWriter, r *http.Request) {
		if b, _ := io.ReadAll(r.Body); string(b) == "refuse" {
			http.Error(w, "{}", 400)
		}
	})
	next, _ := fakeWorker(t, func(w http.ResponseWriter, r *http.Request) {
		switch b, _ := io.ReadAll(r.Body); string(b) {
		case "fail":
			http.Error(w, "{}", 500)
		case "refuse":
			http.Error(w, "{}", 400)
		case "break":
			panic(http.ErrAbortHandler)
		case "late":
			http.Error(w, "{}", 504)
		case "wait":
			<-r.Context().Done()
		}
	})
	r.send(canaryRoutes(&pb.Trial{Id: "d/g", Version: 2, Incumbent: 1, Share: 1000}, []string{old}, []string{next}))
	awaitRoutes(t, g, rolloutReady(1, 1))
	// "break" is retried on the incumbent
	for body, want := range map[string]int{"good": 200, "fail": 500, "refuse": 400, "break": 200} {
		if code, answer, _ := post(t, front.URL+"/v2/models/m/infer", []byte(body)); code != want {
			t.Errorf("%s: %d %s, want %d", body, code, answer, want)
		}
	}
	for _, body := range []string{"late", "wait"} { // the client's timeout expires at the worker, or at the gateway
		q, _ := http.NewRequest(http.MethodPost, front.URL+"/v2/models/m/infer", strings.NewReader(body))
		q.Header.Set(oip.HeaderTimeout, map[string]string{"late": "1M", "wait": "50m"}[body])
		resp, err := http.DefaultClient.Do(q)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != 504 {
			t.Errorf("%s: %d, want 504", body, resp.StatusCode)
		}
	}
	some := func(v float64) bool { return v > 0 }
	r.await(t, wantSample{"d/g", cluster.MetricCanaryResponses, some},
		wantSample{"d/g", cluster.MetricCanaryErrors, some})
	r.send(canaryRoutes(&pb.Trial{Id: "d/g", Version: 2, Incumbent: 1, Share: 1000, SlowUs: 1},
		[]string{old}, []string{next}))
	awaitRoutes(t, g, func(tb *routing.Table) bool { return tb.Models["m"].Rollouts[0].SlowUs == 1 })
	post(t, front.URL+"/v2/models/m/infer", []byte("good"))
	r.await(t, wantSample{"d/g", cluster.MetricCanarySlow, some})
	got := outcomesOf(t, g, "rxvision_gateway_canary_requests_total")
	if got["answered"] != 2 || got["failed"] != 2 || got["slow"] != 1 {
		t.Errorf("got outcomes %v, want 2 answered, 2 failed, 1 slow", got)
	}
}

// TestCanaryRejections checks that a 4xx response counts against a canary if the incumbent does better.
func TestCanaryRejections(t *testing.T) {
	const sequence = `{"parameters":{"sequence_id":1},"inputs":[]}`
	const operatorFailed = `x","code":"` + oip.CodeRejectedInput
	for name, tc := range map[string]struct {
		body, message string
		incumbent     int
		want          string
	}{
		"the incumbent serves it":     {"x", "bad shape", 200, "failed"},
		"the incumbent rejects it":    {"x", operatorFailed, 400, "answered"},
		"the incumbent fails":         {"x", operatorFailed, 500, "answered"},
		"an invalid sequence request": {sequence, "bad shape", 200, "answered"},
		"a sequence that fails":       {sequence, operatorFailed, 400, "failed"},
	} {
		t.Run(name, func(t *testing.T) {
			r := startRegion(t)
			g, front := startGateway(t, r, nil)
			old, _ := fakeWorker(t, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(tc.incumbent) })
			next, _ := fakeWorker(t, func(w http.ResponseWriter, _ *http.Request) {
				http.Error(w, `{"error":"`+tc.message+`"}`, 400)
			})
			r.send(canaryRoutes(&pb.Trial{Id: "d/g", Version: 2, Incumbent: 1, Share: 1000}, []string{old}, []string{next}))
			awaitRoutes(t, g, rolloutReady(1, 1))

			if code, answer, _ := post(t, front.URL+"/v2/models/m/infer", []byte(tc.body)); code != 400 {
				t.Fatalf("got %d %s, want 400", code, answer)
			}
			var got map[string]float64
			rxtest.Await(t, "the request is counted", func() bool {
				got = outcomesOf(t, g, "rxvision_gateway_canary_requests_total")
				return got["answered"]+got["failed"] > 0
			})
			if got[tc.want] != 1 || got["answered"]+got["failed"] != 1 {
				t.Errorf("got outcomes %v, want one %s", got, tc.want)
			}
		})
	}
}

// TestCanariesAreCachedSeparately checks that canaries and incumbents of the same version do not share cache entries.
func TestCanariesAreCachedSeparately(t *testing.T) {
	r := startRegion(t)
	g, front := startGateway(t, r, nil)
	old, incumbentCalls := fakeWorker(t, outputs(1))
	next, canaryCalls := fakeWorker(t, outputs(2))
	u := canaryRoutes(&pb.Trial{Id: "d/g", Version: 1, Incumbent: 1, Header: "X-Canary"}, []string{old}, []string{next})
	u.Models[0].Versions[0].Config = []byte(`{"response_cache":{"enable":true}}`)
	r.send(u)
	awaitRoutes(t, g, rolloutReady(1, 1))
	for i := range 6 {
		q, _ := http.NewRequest(http.MethodPost, front.URL+"/v2/models/m/infer",
			strings.NewReader(`{"inputs":[{"name":"x","datatype":"FP32","shape":[1],"data":[1]}]}`))
		want := `"data":[1]`
		if i%2 == 1 {
			q.Header.Set("X-Canary", "any")
			want = `"data":[2]`
		}
		resp, err := http.DefaultClient.Do(q)
		if err != nil {
			t.Fatal(err)
		}
		b, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if err != nil || !strings.Contains(string(b), want) {
			t.Errorf("%s (%v), want %s", b, err, want)
		}
	}
	if incumbentCalls.Load() != 1 || canaryCalls.Load() != 1 {
		t.Errorf("the incumbent ran %d times and the canary %d times", incumbentCalls.Load(), canaryCalls.Load())
	}
}

// TestShadowsAreBounded checks the limits of the shadow queue while nothing drains it.
func TestShadowsAreBounded(t *testing.T) {
	r := startRegion(t)
	g, _ := startGateway(t, r, nil)
	r.send(canaryRoutes(&pb.Trial{Id: "a", Version: 2, Incumbent: 1, Shadow: 200}, nil, nil))
	awaitRoutes(t, g, rolloutReady(0, 0))
	v := g.router.Table().Models["m"].Versions[1]
	huge := &mirror.Request{Policy: mirror.Policy{Compare: true}}
	huge.Message.Body = [][]byte{make([]byte, mirror.MaxBytes)}
	for range 1000 {
		g.mirror.Add(huge, &wire.Response{Reply: &http1.Reply{Status: http.StatusOK}, Version: v})
	}
	if got := outcomesOf(t, g, "rxvision_gateway_shadow_requests_total")["dropped"]; got != 200 {
		t.Errorf("got %v dropped requests, want 200", got)
	}
}
