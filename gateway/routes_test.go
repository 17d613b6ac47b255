package gateway

import (
	"cmp"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// A trial calls one route of model m.
type trial struct {
	*testing.T
	route   *route.Route
	gateway *Gateway
	front   *testGateway
}

// servesAll answers any route as a replica would.
func servesAll(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	switch {
	case r.Header.Get("Accept") == "text/event-stream":
		emit(w, r, wordEvent, stopEvent, `data: {"type":"response.completed","response":{}}`+"\n\n")
	case strings.HasSuffix(r.URL.Path, "/infer"):
		fmt.Fprint(w, `{"model_name":"m","outputs":[{"name":"embedding","datatype":"FP32","shape":[1,2],"data":[1,0]}]}`)
	default:
		fmt.Fprintf(w, `{"model":"own of %d","data":[0.5]}`, len(body))
	}
}

// start runs a gateway with the routes, whose replicas become the kind that serves the trial's route.
func (t *trial) start(routes *pb.RoutesUpdate, change func(*Config)) {
	protocol := map[route.Backends]string{route.OpenAI: "openai", route.HTTP: "http"}[t.route.On]
	for _, v := range routes.Models[0].Versions {
		if protocol != "" {
			v.Config = []byte(`{"protocol":"` + protocol + `"}`)
		}
		for _, e := range v.Endpoints {
			e.Protocol = protocol
		}
	}
	r := startRegion(t)
	t.gateway, t.front = startGateway(t, r, change)
	r.send(routes)
	awaitRoutes(t, t.gateway, func(tb *routing.Table) bool { return tb.Loaded })
}

func (t *trial) replica(f http.HandlerFunc) string {
	addr, _ := fakeWorker(t.T, f)
	return addr
}

// call sends a request, and returns the status and the header. The argument alternates names and values.
func (t *trial) call(header ...string) (int, http.Header) {
	path := strings.NewReplacer("{model}", "m", "[/versions/{version}]", "", "{task}", "embed", "{path...}", "a").
		Replace(t.route.Pattern)
	body := map[route.Codec]string{
		route.Tensors: `{"inputs":[{"name":"x","datatype":"FP32","shape":[1,1,2,2],"data":[1,2,3,4]}]}`,
		route.Predict: `{"instances":[[[[1,2],[3,4]]]]}`,
		route.Photo:   "a photo",
		route.JSON:    `{"model":"m"}`,
		route.Form:    "--b\r\nContent-Disposition: form-data; name=\"model\"\r\n\r\nm\r\n--b--\r\n",
	}[t.route.Codec]
	r, _ := http.NewRequest(strings.Fields(t.route.Method)[0], t.front.URL+path, strings.NewReader(body))
	if t.route.Codec == route.Form {
		r.Header.Set("Content-Type", "multipart/form-data; boundary=b")
	}
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}
	response, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(r)
	if err != nil {
		t.Error(err)
		return 0, nil
	}
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	t.Logf("%s: %s", response.Status, text)
	return response.StatusCode, response.Header
}

func (t *trial) want(status int, header ...string) http.Header {
	t.Helper()
	got, h := t.call(header...)
	if got != status {
		t.Errorf("got status %d, want %d", got, status)
	}
	return h
}

func hangs(_ http.ResponseWriter, r *http.Request) {
	_, _ = io.Copy(io.Discard, r.Body)
	<-r.Context().Done()
}

// failsFirst returns a handler for several replicas, which leaves the first request to f.
func failsFirst(f http.HandlerFunc) http.HandlerFunc {
	var calls atomic.Int64
	return func(w http.ResponseWriter, r *http.Request) {
		if calls.Add(1) == 1 {
			f(w, r)
		} else {
			servesAll(w, r)
		}
	}
}

// TestSettingsOnAllRoutes crosses the routes that run a model with the settings. Only the onnx driver has the cache,
// and servers refuse to mirror to other kinds of replica.
func TestSettingsOnAllRoutes(t *testing.T) {
	onWorkers := func(r *route.Route) bool { return r.On&route.Worker != 0 }
	for name, setting := range map[string]struct {
		applies func(*route.Route) bool // nil: to all routes
		check   func(*trial)
	}{
		"cache": {onWorkers, func(t *trial) {
			addr, calls := fakeWorker(t.T, servesAll)
			routes := routesFor(nil, addr)
			routes.Models[0].Versions[0].Config = []byte(`{"response_cache":{"enable":true}}`)
			t.start(routes, nil)
			t.want(200)
			h := t.want(200)
			if got := h.Get(cacheHeader) + " " + h.Get(oip.HeaderModelVersion); got != "rxvision; hit 1" || calls.Load() != 1 {
				t.Errorf("got %q after %d calls to the replica, want a hit of version 1 after one", got, calls.Load())
			}
		}},
		"cache and timeout": {onWorkers, func(t *trial) {
			routes := routesFor(nil, t.replica(hangs))
			routes.Models[0].Versions[0].Config = []byte(`{"response_cache":{"enable":true}}`)
			t.start(routes, func(c *Config) { c.Timeout = time.Hour })
			t.want(504, oip.HeaderTimeout, "20m")
		}},
		"mirror": {onWorkers, func(t *trial) {
			rollout := &pb.Trial{Id: "t", Version: 2, Incumbent: 1, Shadow: 1000}
			t.start(canaryRoutes(rollout, []string{t.replica(servesAll)}, []string{t.replica(servesAll)}), nil)
			t.want(200)
			rxtest.Await(t, "an equal answer", func() bool {
				return outcomesOf(t.T, t.gateway, "rxvision_gateway_shadow_requests_total")["same"] == 1
			})
		}},
		"canary": {nil, func(t *trial) {
			rollout := &pb.Trial{Id: "t", Version: 2, Incumbent: 1, Share: 1000}
			t.start(canaryRoutes(rollout, []string{t.replica(servesAll)}, []string{t.replica(servesAll)}), nil)
			if got := t.want(200).Get(oip.HeaderModelVersion); got != "2" {
				t.Errorf("got version %q, want 2", got)
			}
			rxtest.Await(t, "the canary's answer to count", func() bool {
				return outcomesOf(t.T, t.gateway, "rxvision_gateway_canary_requests_total")["answered"] == 1
			})
		}},
		"the client's timeout": {nil, func(t *trial) {
			t.start(routesFor(nil, t.replica(hangs)), nil)
			t.want(504, oip.HeaderTimeout, "20m")
		}},
		"the gateway's timeout": {nil, func(t *trial) {
			t.start(routesFor(nil, t.replica(hangs)), func(c *Config) { c.Timeout = 100 * time.Millisecond })
			t.want(504)
		}},
		"retry": {nil, func(t *trial) {
			f := failsFirst(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
			t.start(routesFor(nil, t.replica(f), t.replica(f)), nil)
			t.want(200)
		}},
		"hedge": {func(r *route.Route) bool { return !r.Streams }, func(t *trial) {
			f := failsFirst(hangs)
			t.start(routesFor(nil, t.replica(f), t.replica(f)), func(c *Config) { c.HedgeAfter = time.Millisecond })
			t.want(200)
		}},
		"a replica drains": {nil, func(t *trial) {
			f := failsFirst(func(w http.ResponseWriter, _ *http.Request) {
				w.Header().Set(route.HeaderDeclined, route.DeclinedDraining)
				w.WriteHeader(http.StatusServiceUnavailable)
			})
			t.start(routesFor(nil, t.replica(f), t.replica(f)), nil)
			t.want(200)
		}},
		"the gateway drains": {nil, func(t *trial) {
			t.start(routesFor(nil, t.replica(func(w http.ResponseWriter, r *http.Request) {
				go t.front.stop()
				for !t.gateway.stopping.Load() {
					time.Sleep(time.Millisecond)
				}
				servesAll(w, r)
			})), nil)
			t.want(200)
		}},
		"limits": {nil, func(t *trial) {
			t.start(routesFor(nil, t.replica(servesAll)), func(c *Config) { c.ClientRate = 0.001 })
			t.want(200)
			if t.want(429).Get("Retry-After") == "" {
				t.Error("the refusal has no Retry-After")
			}
			rxtest.Await(t, "all memory to be free", func() bool { return t.gateway.capacity.MemoryUsed() == 0 })
		}},
		"access": {nil, func(t *trial) {
			t.start(routesFor(nil, t.replica(servesAll)), func(c *Config) { c.Authorizer = onlyModel("other") })
			t.want(403, "Authorization", "Bearer key")
		}},
		"recording": {nil, func(t *trial) {
			dir := t.TempDir()
			t.start(routesFor(nil, t.replica(servesAll)), func(c *Config) {
				c.RecordTo = "file://" + dir
				c.RecordShare = 1
			})
			t.want(200)
			t.front.stop()
			files, _ := fs.Glob(os.DirFS(dir), "*/*/*/*.jsonl")
			text, _ := os.ReadFile(dir + "/" + cmp.Or(files...))
			wantText(t.T, string(text), `"model":"m"`, `"status":200`)
		}},
	} {
		for _, r := range route.Table {
			if r.Infers() && (setting.applies == nil || setting.applies(r)) {
				t.Run(name+"/"+r.Name, func(t *testing.T) {
					t.Parallel()
					setting.check(&trial{T: t, route: r})
				})
			}
		}
	}
}

func TestEveryRouteHasAHandler(t *testing.T) {
	for _, r := range route.Table {
		if adapters[r.Codec] == nil && handlers[r.Name] == nil {
			t.Errorf("%s has no handler", r.Pattern)
		}
	}
}

func TestServiceIsConfined(t *testing.T) {
	received := make(chan *http.Request, 2)
	tr := &trial{T: t, route: route.Named("http")}
	tr.start(routesFor(nil, tr.replica(func(w http.ResponseWriter, r *http.Request) {
		received <- r
		if r.Method == http.MethodPost {
			panic(http.ErrAbortHandler)
		}
		w.Header().Set("Set-Cookie", "a=b")
		w.Header().Set("Location", "/elsewhere")
		w.Header().Set("Content-Type", "text/html")
		w.WriteHeader(http.StatusServiceUnavailable)
	})), nil)

	h := tr.want(503, "Authorization", "Bearer secret", "Cookie", "secret", "X-Nomad-Token", "secret")
	if got := fmt.Sprint((<-received).Header); strings.Contains(got, "secret") {
		t.Errorf("the service got the headers %s", got)
	}
	if got := h.Get("Set-Cookie") + h.Get("Location") + h.Get("Content-Type"); got != "application/octet-stream" {
		t.Errorf("the client got the headers %v", h)
	}

	_, body, _ := post(t, tr.front.URL+"/v1/models/m/http/a%20b?c=d", nil)
	wantText(t, body, `the request may have taken effect, although model \"m\" did not answer: replica alloc-0`)
	wantText(t, (<-received).RequestURI, "/v1/models/m/http/a%20b?c=d")
}

func TestServiceQueryMustBeEncoded(t *testing.T) {
	tr := &trial{T: t, route: route.Named("http")}
	tr.start(routesFor(nil, tr.replica(servesAll)), nil)
	_, body, _ := post(t, tr.front.URL+"/v1/models/m/http/a?q=é", nil)
	wantText(t, body, "the query has characters that need percent-encoding")
}
