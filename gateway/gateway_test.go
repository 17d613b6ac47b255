package gateway

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/fleet/dial"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// region is a real gRPC server that streams whatever routes the test sets.
type region struct {
	pb.UnimplementedFleetServer
	addr string
	stop func()

	tokens  map[string]*pb.ResolveTokenReply // by hash
	reports chan *pb.Samples                 // if nil, reports are rejected

	mu      sync.Mutex
	updates []*pb.RoutesUpdate
	more    chan struct{}
}

func startRegion(t testing.TB) *region {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	r := &region{addr: l.Addr().String(), more: make(chan struct{})}
	s := grpc.NewServer()
	pb.RegisterFleetServer(s, r)
	done := make(chan struct{})
	go func() { defer close(done); _ = s.Serve(l) }()
	r.stop = sync.OnceFunc(func() { s.Stop(); <-done })
	t.Cleanup(r.stop)
	return r
}

func (r *region) Routes(_ *pb.RoutesRequest, stream pb.Fleet_RoutesServer) error {
	for i := 0; ; {
		r.mu.Lock()
		rest := r.updates[i:]
		more := r.more
		r.mu.Unlock()
		for _, u := range rest {
			if err := stream.Send(u); err != nil {
				return err
			}
			i++
		}
		select {
		case <-more:
		case <-stream.Context().Done():
			return nil
		}
	}
}

func (r *region) send(u *pb.RoutesUpdate) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.updates = append(r.updates, u)
	close(r.more)
	r.more = make(chan struct{})
}

// routesFor returns routes for version 1 of model m with replicas at the given addresses. A leading "-" marks a
// replica as not ready.
func routesFor(properties map[string]string, addrs ...string) *pb.RoutesUpdate {
	v := &pb.VersionRoute{Version: 1, Record: cluster.Marshal(&cluster.ModelVersion{
		Model: "m", Version: 1, Platform: "onnxruntime_onnx", Properties: properties,
		Inputs:  []cluster.TensorSpec{{Name: "x", Datatype: "FP32", Shape: []int64{-1, 1, 2, 2}}},
		Outputs: []cluster.TensorSpec{{Name: "y", Datatype: "FP32", Shape: []int64{-1, 2}}},
	})}
	for i, a := range addrs {
		address, notReady := strings.CutPrefix(a, "-")
		v.Endpoints = append(v.Endpoints, &pb.Endpoint{
			AllocId: fmt.Sprintf("alloc-%d", i), Address: address, Ready: !notReady,
		})
	}
	return &pb.RoutesUpdate{
		Full: true, Models: []*pb.ModelRoute{
			{Name: "m", Aliases: map[string]uint64{"production": 1}, Versions: []*pb.VersionRoute{v}},
		},
	}
}

// testGateway holds the addresses of a running gateway.
type testGateway struct {
	URL, Addr string
	RPC       string // address of the gRPC listener
	stop      func()
}

var plaintext = dial.Options(grpc.WithTransportCredentials(insecure.NewCredentials()))

func startGateway(t testing.TB, r *region, change func(*Config)) (*Gateway, *testGateway) {
	t.Helper()
	pool := dial.NewPool(func() []string { return []string{r.addr} }, plaintext)
	cfg := Config{
		Name: "g", Servers: routing.NewLink(pool, new(dial.Epoch)), Logger: slog.New(slog.DiscardHandler),
		Registry: prometheus.NewRegistry(),
	}
	if change != nil {
		change(&cfg)
	}
	g, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	var at [2]net.Listener
	for i := range at {
		if at[i], err = net.Listen("tcp", "127.0.0.1:0"); err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- g.Run(ctx, at[0], at[1]) }()
	f := &testGateway{URL: "http://" + at[0].Addr().String(), Addr: at[0].Addr().String(), RPC: at[1].Addr().String()}
	f.stop = sync.OnceFunc(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("Run: %v", err)
		}
		pool.Close()
		http.DefaultTransport.(*http.Transport).CloseIdleConnections()
	})
	t.Cleanup(f.stop)
	return g, f
}

// awaitRoutes waits for the gateway's routes to satisfy ok.
func awaitRoutes(t testing.TB, g *Gateway, ok func(*routing.Table) bool) {
	t.Helper()
	deadline := time.After(20 * time.Second)
	for {
		tb := g.router.Table()
		if ok(tb) {
			return
		}
		select {
		case <-tb.Changed():
		case <-deadline:
			t.Fatal("timed out waiting for routes")
		}
	}
}

func ready(n int) func(*routing.Table) bool {
	return func(tb *routing.Table) bool {
		return tb.Models["m"] != nil && len(tb.Models["m"].Versions[0].Ready) == n
	}
}

// fakeWorker starts a fake worker that handles requests with f and counts them.
func fakeWorker(t *testing.T, f http.HandlerFunc) (addr string, calls *atomic.Int64) {
	calls = new(atomic.Int64)
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		calls.Add(1)
		f(w, r)
	}))
	t.Cleanup(s.Close)
	return strings.TrimPrefix(s.URL, "http://"), calls
}

func echo(w http.ResponseWriter, r *http.Request) {
	b, _ := io.ReadAll(r.Body)
	w.Header().Set("Content-Type", "application/json")
	fmt.Fprintf(w, "%s %s", r.URL.Path, b)
}

func post(t *testing.T, url string, body []byte) (int, string, http.Header) {
	t.Helper()
	resp, err := http.Post(url, "application/json", bytes.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	return resp.StatusCode, string(b), resp.Header
}

func TestInferReachesAReplicaByVersionAndAlias(t *testing.T) {
	r := startRegion(t)
	g, srv := startGateway(t, r, nil)
	code, body, _ := post(t, srv.URL+"/v2/models/m/infer", nil)
	if code != 503 ||
		body != `{"error":"the gateway has not received routes from a server yet: check its --server flag"}` {
		t.Errorf("before any route: %d %s", code, body)
	}
	addr, _ := fakeWorker(t, echo)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	for _, path := range []string{
		"/v2/models/m/infer", "/v2/models/m/versions/1/infer", "/v2/models/m/versions/production/infer",
	} {
		code, body, _ := post(t, srv.URL+path, []byte("hello"))
		if code != 200 || body != "/v2/models/m/versions/1/infer hello" {
			t.Errorf("%s: %d %s", path, code, body)
		}
	}
	for path, want := range map[string]string{
		"/v2/models/nope/infer":            `unknown model`,
		"/v2/models/m/versions/2/infer":    `has no version`,
		"/v2/models/m/versions/beta/infer": `has no version or alias`,
		"/v2/nonsense":                     `unknown endpoint POST /v2/nonsense`,
	} {
		if code, body, _ := post(t, srv.URL+path, []byte("{}")); code != 404 || !strings.Contains(body, want) {
			t.Errorf("%s: %d %s, want 404 and %q", path, code, body, want)
		}
	}
}

func TestRequestWaitsForAReplica(t *testing.T) {
	r := startRegion(t)
	// The Config.Hold timeout does not apply while a replica is starting.
	g, srv := startGateway(t, r, func(c *Config) { c.MaxHeld = 1; c.Hold = 1 })
	addr, _ := fakeWorker(t, echo)
	r.send(routesFor(nil, "-"+addr))
	awaitRoutes(t, g, func(tb *routing.Table) bool { return tb.Models["m"] != nil })
	first := make(chan string, 1)
	go func() {
		resp, err := http.Post(srv.URL+"/v2/models/m/infer", "application/json", strings.NewReader("x"))
		if err != nil {
			first <- err.Error()
			return
		}
		resp.Body.Close()
		first <- resp.Status
	}()
	for g.queue.Len() == 0 {
		time.Sleep(time.Millisecond)
	}
	if code, body, h := post(t, srv.URL+"/v2/models/m/infer", []byte("x")); code != 503 ||
		!strings.Contains(body, "limit of 1 requests waiting") || h.Get("Retry-After") == "" {
		t.Errorf("over the limit of waiting requests: %d %s", code, body)
	}
	r.send(routesFor(nil, addr))
	if got := <-first; got != "200 OK" {
		t.Errorf("the waiting request got %s", got)
	}
	r.send(routesFor(nil, "-"+addr))
	awaitRoutes(t, g, ready(0))
	q, _ := http.NewRequest(http.MethodPost, srv.URL+"/v2/models/m/infer", strings.NewReader("x"))
	q.Header.Set(oip.HeaderTimeout, "20m")
	resp, err := http.DefaultClient.Do(q)
	if err != nil {
		t.Fatal(err)
	}
	body, _ := io.ReadAll(resp.Body)
	resp.Body.Close()
	if resp.StatusCode != 504 || !strings.Contains(string(body), "1 replicas are starting") {
		t.Errorf("timeout while waiting: got %d %s, want 504", resp.StatusCode, body)
	}
	stuck := routesFor(nil)
	stuck.Models[0].Versions[0].Obstacle = "no node has room"
	r.send(stuck)
	awaitRoutes(t, g, func(tb *routing.Table) bool { return tb.Models["m"].Versions[0].Obstacle != "" })
	if code, body, _ := post(t, srv.URL+"/v2/models/m/infer", nil); code != 503 ||
		!strings.Contains(body, "no node has room") {
		t.Errorf("no replica expected: got %d %s, want 503", code, body)
	}
	r.send(routesFor(nil))
	awaitRoutes(t, g, func(tb *routing.Table) bool { return tb.Models["m"].Versions[0].Obstacle == "" })
	if code, body, _ := post(t, srv.URL+"/v2/models/m/infer", nil); code != 503 ||
		!strings.Contains(body, "no job serves it") {
		t.Errorf("registered but not served: %d %s", code, body)
	}
}

func TestLimits(t *testing.T) {
	r := startRegion(t)
	release := make(chan struct{})
	busy, calls := fakeWorker(t, func(w http.ResponseWriter, _ *http.Request) { <-release; fmt.Fprint(w, "{}") })
	g, srv := startGateway(t, r, func(c *Config) { c.MaxInFlight = 1; c.MaxBody = 1000 })
	r.send(routesFor(nil, busy))
	awaitRoutes(t, g, ready(1))
	code, body, _ := post(t, srv.URL+"/v2/models/m/infer", make([]byte, 1001))
	if code != 413 || !strings.Contains(body, "of 1001 bytes exceeds the limit of 1000: raise --max-body-bytes") {
		t.Errorf("large body: %d %s", code, body)
	}
	done := make(chan int, 1)
	go func() {
		resp, err := http.Post(srv.URL+"/v2/models/m/infer", "", strings.NewReader("x"))
		if err != nil {
			done <- 0
			return
		}
		resp.Body.Close()
		done <- resp.StatusCode
	}()
	for calls.Load() == 0 {
		time.Sleep(time.Millisecond)
	}
	if code, body, h := post(t, srv.URL+"/v2/models/m/infer", []byte("x")); code != 429 || h.Get("Retry-After") == "" {
		t.Errorf("second request in flight: %d %s", code, body)
	}
	resp, err := http.Get(srv.URL + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	metrics, _ := io.ReadAll(resp.Body)
	if !strings.Contains(string(metrics), `rxvision_gateway_model_in_flight{model="m"} 1`) {
		t.Errorf("metrics do not show the in-flight request: %s", metrics)
	}
	resp.Body.Close()
	close(release)
	if code := <-done; code != 200 {
		t.Errorf("first request: %d", code)
	}
	full, _ := fakeWorker(t, func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "queue is full", 429) })
	r.send(routesFor(nil, full))
	awaitRoutes(t, g, func(tb *routing.Table) bool {
		return ready(1)(tb) && tb.Models["m"].Versions[0].Ready[0].Address == full
	})
	code, body, _ = post(t, srv.URL+"/v2/models/m/infer", []byte("x"))
	if code != 429 || body != `{"error":"all replicas of model \"m\" are busy: queue is full"}` {
		t.Errorf("replica with a full queue: got %d %s, want 429", code, body)
	}
}

// TestResponseAccounting checks that responses count toward the memory limit, and that a request timeout does not
// count as a replica failure.
func TestResponseAccounting(t *testing.T) {
	r := startRegion(t)
	g, srv := startGateway(t, r, func(c *Config) { c.MaxBodies = 1 << 20 })
	addr, _ := fakeWorker(t, func(w http.ResponseWriter, r *http.Request) {
		if b, _ := io.ReadAll(r.Body); string(b) == "late" {
			w.WriteHeader(http.StatusGatewayTimeout)
			return
		}
		_, _ = w.Write(make([]byte, 2<<20))
	})
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	if code, body, _ := post(t, srv.URL+"/v2/models/m/infer", []byte("late")); code != 504 {
		t.Errorf("timeout at the worker: got %d %s, want 504", code, body)
	}
	if n := g.router.Table().Models["m"].Versions[0].Ready[0].Failures(); n != 0 {
		t.Errorf("the replica has %d failures", n)
	}
	code, body, _ := post(t, srv.URL+"/v2/models/m/infer", []byte("x"))
	if code != 429 || !strings.Contains(body, "limit of 1 MiB") {
		t.Errorf("large response: got %d %.200s, want 429", code, body)
	}
}

// brightness is a worker handler that returns two scores: 100 and the mean pixel value.
func brightness(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	n, err := oip.ParseHeaderLength(r.Header.Get(oip.HeaderLength))
	if err != nil {
		http.Error(w, err.Error(), 400)
		return
	}
	var req *oip.Request
	inMessages := r.Header.Get("Content-Type") == oip.ContentProtobuf
	if inMessages {
		var call *oip.InferCall
		call, err = oip.DecodeCall(body)
		req = &call.Request
	} else {
		req, err = oip.DecodeRequest(body, n)
	}
	if err != nil || len(req.Inputs) != 1 || req.Inputs[0].Name != "x" {
		http.Error(w, fmt.Sprint("bad request ", err), 400)
		return
	}
	values, _ := req.Inputs[0].Floats()
	mean := 0.0
	for _, v := range values {
		mean += v / float64(len(values))
	}
	resp := oip.Response{
		ModelName: "m", ModelVersion: "1",
		Outputs: []oip.Tensor{oip.FromFloat32("y", []int64{1, 2}, []float32{100, float32(mean)})},
	}
	head, parts, err := resp.Encode(nil, req)
	if inMessages {
		w.Header().Set("Content-Type", oip.ContentProtobuf)
		parts, err = resp.EncodeMessage()
	} else {
		w.Header().Set(oip.HeaderLength, strconv.Itoa(len(head)))
		parts = append([][]byte{head}, parts...)
	}
	if err != nil {
		http.Error(w, err.Error(), 500)
		return
	}
	for _, part := range parts {
		_, _ = w.Write(part)
	}
}

// TestImagesPassThrough checks that a replica receives a file as it was sent, even one that is no image.
func TestImagesPassThrough(t *testing.T) {
	r := startRegion(t)
	g, srv := startGateway(t, r, nil)
	addr, _ := fakeWorker(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		n, _ := oip.ParseHeaderLength(r.Header.Get(oip.HeaderLength))
		request, _ := oip.DecodeRequest(body, n)
		asked, query, _ := vision.ParseParameters(request.Parameters)
		label := fmt.Sprint(asked, " ", request.Inputs[0].Name, " ", string(request.Inputs[0].Data[4:]))
		result := vision.Result{Classes: []vision.Class{{Label: label, Probability: 1, Index: query.TopK}}}
		response := oip.Response{ModelName: "m", ModelVersion: "1", Outputs: result.Tensors()}
		text, _, _ := response.Encode(nil, &oip.Request{})
		_, _ = w.Write(text)
	})
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	for _, task := range vision.Tasks {
		code, body, _ := post(t, srv.URL+"/v1/models/m/"+task+"?top_k=7", []byte("hello"))
		want := `{"model":"m","version":1,"classes":[{"label":"` + task +
			` rxvision.image hello","probability":1,"index":7}]}`
		if code != 200 || body != want {
			t.Errorf("got %d %s, want %s", code, body, want)
		}
	}
}

func TestStartsFromSavedRoutesWithAllServersDown(t *testing.T) {
	file := filepath.Join(t.TempDir(), "routes")
	r := startRegion(t)
	g, _ := startGateway(t, r, func(c *Config) { c.RoutesFile = file })
	addr, _ := fakeWorker(t, echo)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	for { // routes are saved shortly after they are applied
		if again, err := routing.NewRouter(file, newModelState); err == nil && ready(1)(again.Table()) {
			break
		}
		time.Sleep(time.Millisecond)
	}
	r.stop()
	_, srv := startGateway(t, r, func(c *Config) { c.RoutesFile = file })
	if code, body, _ := post(t, srv.URL+"/v2/models/m/infer", []byte("x")); code != 200 {
		t.Errorf("with all servers down: %d %s", code, body)
	}
}

func TestUnknownModelsMakeNoMetrics(t *testing.T) {
	r := startRegion(t)
	g, srv := startGateway(t, r, nil)
	r.send(routesFor(nil))
	awaitRoutes(t, g, func(tb *routing.Table) bool { return tb.Loaded })
	for i := range 5 {
		post(t, fmt.Sprintf("%s/v2/models/x%d/infer", srv.URL, i), nil)
	}
	families, err := g.cfg.Registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	for _, f := range families {
		if f.GetName() == "rxvision_gateway_requests_total" && len(f.Metric) != 1 {
			t.Errorf("%d label sets, want one for all unknown models", len(f.Metric))
		}
	}
}
