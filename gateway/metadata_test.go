package gateway

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/admission"
	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/share"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	oippb "github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// startWorker runs a real worker until stop is called.
func startWorker(t *testing.T, c worker.Config) (addr string, stop func()) {
	return startLoggingWorker(t, slog.New(slog.DiscardHandler), c)
}

func startLoggingWorker(t *testing.T, log *slog.Logger, c worker.Config) (addr string, stop func()) {
	c.Listen = "127.0.0.1:0"
	c.Library = onnxtest.Library(t)
	ctx, cancel := context.WithCancel(context.Background())
	address := make(chan string, 1)
	ended := make(chan error, 1)
	go func() {
		ended <- worker.Run(ctx, c, log, prometheus.NewRegistry(), func(a string) { address <- a })
	}()
	stop = sync.OnceFunc(func() {
		cancel()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	})
	select {
	case addr = <-address:
		t.Cleanup(stop)
	case err := <-ended:
		t.Fatal(err)
	}
	return addr, stop
}

// TestModelQueries requests configurations, statistics and the index from real workers, as Triton and KServe tools
// do. One model has two replicas and a canary; another runs only as an ensemble step. Callers must see only the
// models they have access to.
func TestModelQueries(t *testing.T) {
	one := onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Write(t)
	dir := t.TempDir()
	for name, text := range map[string]string{
		"step/config.pbtxt": "max_batch_size: 7", "step/3/model.onnx": "",
		"graph/config.pbtxt": `max_batch_size: 7
			input { name: "a" data_type: TYPE_FP32 dims: 2 } output { name: "b" data_type: TYPE_FP32 dims: 2 }
			ensemble_scheduling { step { model_name: "step" model_version: -1 input_map { key: "x" value: "a" }
				output_map { key: "y" value: "b" } } }`,
	} {
		file := filepath.Join(dir, name)
		_ = os.MkdirAll(filepath.Dir(file), 0o755)
		content := []byte(text)
		if text == "" {
			content, _ = os.ReadFile(one)
		}
		if err := os.WriteFile(file, content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	graph, err := worker.Find(dir, "graph")
	if err != nil {
		t.Fatal(err)
	}
	var at []string
	for _, version := range []string{"1", "1", "2"} {
		model := worker.Model{
			Name: "m", Version: version, Path: one, Config: &oippb.ModelConfig{MaxBatchSize: int32(3 + len(at))},
		}
		addr, _ := startWorker(t, worker.Config{Models: []worker.Model{model}})
		at = append(at, addr)
	}
	pipeline, _ := startWorker(t, worker.Config{Models: []worker.Model{graph}, Repository: dir})

	r := startRegion(t)
	rules := func(rules string) *pb.ResolveTokenReply {
		return &pb.ResolveTokenReply{Found: true, Rules: []string{rules}}
	}
	r.tokens = map[string]*pb.ResolveTokenReply{
		acl.HashSecret("all"):   {Found: true, Management: true},
		acl.HashSecret("m"):     rules(`model "m" { capabilities = ["read", "infer"] }`),
		acl.HashSecret("infer"): rules(`model "m" { capabilities = ["infer"] }`),
		acl.HashSecret("step"):  rules(`model "step" { capabilities = ["read"] }`),
		acl.HashSecret("other"): rules(`model "x" { capabilities = ["infer"] }`),
	}
	g, front := startGateway(t, r, func(c *Config) {
		c.Authorizer = auth.NewTokenCache(auth.FleetTokens(c.Servers), c.Registry)
	})
	routes := canaryRoutes(&pb.Trial{Id: "t", Version: 2, Incumbent: 1}, at[:2], at[2:])
	record := func(name string, version uint64, steps ...*cluster.ModelRef) []byte {
		return cluster.Marshal(&cluster.ModelVersion{
			Model: name, Version: version, Manifest: &cluster.ModelManifest{Models: steps},
		})
	}
	routes.Models = append(routes.Models,
		&pb.ModelRoute{Name: "step", Versions: []*pb.VersionRoute{{Version: 3, Record: record("step", 3)}}},
		&pb.ModelRoute{Name: "graph", Versions: []*pb.VersionRoute{{
			Version: 1, Record: record("graph", 1, &cluster.ModelRef{Name: "step", Version: 3}),
			Endpoints: []*pb.Endpoint{{AllocId: "graph", Address: pipeline, Ready: true}},
		}}})
	r.send(routes)
	awaitRoutes(t, g, rolloutReady(2, 1))

	send := func(token, method, path, body string) (int, string) {
		t.Helper()
		q, _ := http.NewRequest(method, front.URL+path, strings.NewReader(body))
		q.Header.Set("X-Nomad-Token", token)
		resp, err := http.DefaultClient.Do(q)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		b, _ := io.ReadAll(resp.Body)
		return resp.StatusCode, string(b)
	}
	for range 6 {
		code, body := send("m", "POST", "/v2/models/m/infer",
			`{"inputs":[{"name":"x","datatype":"FP32","shape":[2,2],"data":[1,2,3,4]}]}`)
		if code != 200 {
			t.Fatalf("%d %s", code, body)
		}
	}
	code, body := send("all", "POST", "/v2/models/graph/infer",
		`{"inputs":[{"name":"a","datatype":"FP32","shape":[1,2],"data":[1,2]}]}`)
	if code != 200 {
		t.Fatalf("%d %s", code, body)
	}

	for _, c := range []struct {
		token, method, path, body string
		code                      int
		want                      string
	}{
		{"infer", "GET", "/v2/models/m/config", "", 200, `"name":"m"`},
		{"m", "GET", "/v2/models/m/versions/2/config", "", 200, `"max_batch_size":5`},
		{"all", "GET", "/v2/models/step/config", "", 200, `"max_batch_size":7`},
		{"all", "GET", "/v2/models/graph/config", "", 200, `"ensemble_scheduling"`},
		{"m", "GET", "/v2/models/graph/config", "", 403, "denied"},
		{"m", "GET", "/v2/models/m/versions/9/config", "", 404, "no version"},
		{"infer", "GET", "/v2/models/m/stats", "", 403, "denied"},
		{"other", "GET", "/v2/models/stats", "", 403, "denied"},
		{"nobody", "POST", "/v2/repository/index", "", 403, "not found"},
		{
			"m", "POST", "/v2/repository/index", "", 200,
			`[{"name":"m","version":"2","state":"READY"},{"name":"m","version":"1","state":"READY"}]`,
		},
		{
			"all", "POST", "/v2/repository/index", "{}", 200,
			`{"name":"step","version":"3","state":"UNAVAILABLE","reason":"model \"step\": no job serves version 3; run `,
		},
		{"all", "POST", "/v2/repository/index", "[]", 400, `expected {\"ready\": true} or no body`},
		{"all", "GET", "/v2/repository/index", "", 405, "expected method POST"},
		{"all", "POST", "/v2/repository/models/m/load", "", 403, "rxvision model deploy"},
		{"all", "POST", "/v2/repository/models/m/forget", "", 404, "unknown endpoint"},
		{"m", "POST", "/v1/models/m:predict", `{"instances":[[1,2],[3,4.5]]}`, 200, `{"predictions":[[1,2],[3,4.5]]}`},
		{"m", "POST", "/v1/models/m/versions/production:predict", `{"instances":[{"x":[1]}]}`, 400, "shape"},
		{"m", "POST", "/v1/models/m:predict", `{"instances":[{"y":[1]}]}`, 400, `unknown input \"y\"`},
		{"other", "POST", "/v1/models/m:predict", `{"instances":[[1,2]]}`, 403, "denied"},
		{"m", "GET", "/v1/models", "", 200, `{"models":["m"],"object":"list","data":[]}`},
		{"m", "GET", "/v1/models/m", "", 200, `{"name":"m","ready":true}`},
		{"m", "POST", "/v1/models/m:explain", "{}", 404, "unknown endpoint POST /v1/models/m:explain"},
		{"m", "GET", "/v2/models/m", "", 200, `"replicas":[{"alloc":"alloc-0","execution":{"provider":"cpu"`},
	} {
		if code, body := send(c.token, c.method, c.path, c.body); code != c.code || !strings.Contains(body, c.want) {
			t.Errorf("token %s, %s %s: got %d %s, want %d and %s", c.token, c.method, c.path, code, body, c.code, c.want)
		}
	}
	counts := func(path, token string) (list []string) {
		var s oip.StatisticsResponse
		if _, body := send(token, "GET", path, ""); json.Unmarshal([]byte(body), &s) != nil {
			t.Fatalf("%s: %s", path, body)
		}
		for _, m := range s.Models {
			list = append(list, m.Name+" "+m.Version)
			want := map[string]uint64{"m1": 7, "m2": 0}[m.Name+m.Version]
			if m.Name == "m" && (m.Inference.Success.Count != want || m.InferenceCount != 2*want) {
				t.Errorf("%s: version %s has %+v", path, m.Version, m)
			}
		}
		return list
	}
	for path, want := range map[string][]string{
		"/v2/models/m/stats": {"m 1", "m 2"}, "/v2/models/m/versions/1/stats": {"m 1"}, "/v2/models/step/stats": {"step 3"},
		"/v2/models/stats": {"graph 1", "m 1", "m 2", "step 3"},
	} {
		if got := counts(path, "all"); !slices.Equal(got, want) {
			t.Errorf("%s: got models %v, want %v", path, got, want)
		}
	}
	for token, want := range map[string][]string{"m": {"m 1", "m 2"}, "step": {"step 3"}} {
		if got := counts("/v2/models/stats", token); !slices.Equal(got, want) {
			t.Errorf("token %s: got unexpected models %v", token, got)
		}
	}

	conn, err := grpc.NewClient(front.RPC, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	client := oippb.NewGRPCInferenceServiceClient(conn)
	ctx := metadata.AppendToOutgoingContext(t.Context(), "x-nomad-token", "m")
	c, err := client.ModelConfig(ctx, &oippb.ModelConfigRequest{Name: "m", Version: "2"})
	if err != nil || c.Config.MaxBatchSize != 5 {
		t.Errorf("ModelConfig = %v, %v", c, err)
	}
	s, err := client.ModelStatistics(ctx, &oippb.ModelStatisticsRequest{})
	if err != nil || len(s.ModelStats) != 2 || s.ModelStats[0].InferenceStats.Success.Count != 7 {
		t.Errorf("ModelStatistics = %v, %v", s, err)
	}
	i, err := client.RepositoryIndex(ctx, &oippb.RepositoryIndexRequest{Ready: true})
	if err != nil || len(i.Models) != 2 || i.Models[0].State != "READY" {
		t.Errorf("RepositoryIndex = %v, %v", i, err)
	}
	_, err = client.RepositoryModelUnload(ctx, &oippb.RepositoryModelUnloadRequest{ModelName: "m"})
	if err == nil || !strings.Contains(err.Error(), "rxvision model undeploy") {
		t.Errorf("RepositoryModelUnload: got %v, want errControl", err)
	}
}

// TestConfigurationWakes checks that requesting the configuration wakes a model that is scaled to zero.
func TestConfigurationWakes(t *testing.T) {
	r := startRegion(t)
	g, front := startGateway(t, r, func(c *Config) { c.Hold = time.Minute })
	routes := routesFor(nil)
	routes.Models[0].Versions[0].Wakes = true
	r.send(routes)
	awaitRoutes(t, g, ready(0))
	response := make(chan string)
	go func() {
		resp, err := http.Get(front.URL + "/v2/models/m/config")
		if err != nil {
			response <- err.Error()
			return
		}
		defer resp.Body.Close()
		b, _ := io.ReadAll(resp.Body)
		response <- string(b)
	}()
	for len(g.observer.Waiting(false)) == 0 { // this is how the servers learn of the demand
		time.Sleep(time.Millisecond)
	}
	r.send(routesFor(nil, "127.0.0.1:1")) // a dead replica
	awaitRoutes(t, g, ready(1))
	addr, _ := fakeWorker(t, func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, `{"name":"`+r.URL.Path+`"}`)
	})
	r.send(routesFor(nil, addr))
	if got := <-response; got != `{"name":"/v2/models/m/versions/1/config"}` {
		t.Error(got)
	}
}

func TestMetadataOfOtherServersIsBounded(t *testing.T) {
	for inputs, want := range map[int]string{1024: "<nil>", 1025: "more than 1024 inputs", 100_000: "262144 bytes"} {
		_, err := decodeMetadata([]byte(`{"inputs":[{}` + strings.Repeat(",{}", inputs-1) + "]}"))
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%d inputs: got the error %v, want %s", inputs, err, want)
		}
	}
}

func TestAnswersOfReplicasHaveFewObjects(t *testing.T) {
	r := startRegion(t)
	g, front := startGateway(t, r, func(*Config) {})
	addr, _ := fakeWorker(t, func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"input":[{}`+strings.Repeat(",{}", maxQueryObjects)+"]}")
	})
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))

	resp, err := http.Get(front.URL + "/v2/models/m/config")
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	if body, _ := io.ReadAll(resp.Body); !strings.Contains(string(body), "more than 10000 objects") {
		t.Errorf("got %d %.200s, want a refusal", resp.StatusCode, body)
	}
}

func TestMetadataAnswersTakeMemory(t *testing.T) {
	for size, want := range map[int]struct {
		rest int
		grpc codes.Code
	}{
		20 << 10: {http.StatusOK, codes.OK},
		2 << 20:  {http.StatusTooManyRequests, codes.ResourceExhausted},
	} {
		r := startRegion(t)
		g, front := startGateway(t, r, func(c *Config) { c.MaxBodies = 1 << 20 })
		addr, _ := fakeWorker(t, func(w http.ResponseWriter, _ *http.Request) {
			_, _ = fmt.Fprintf(w, `{"name":%q}`, strings.Repeat("m", size))
		})
		r.send(routesFor(nil, addr))
		awaitRoutes(t, g, ready(1))

		resp, err := http.Get(front.URL + "/v2/models/m/config")
		rxtest.Must(t, err)
		resp.Body.Close()
		if resp.StatusCode != want.rest {
			t.Errorf("%d bytes over REST: got status %d", size, resp.StatusCode)
		}

		conn, err := grpc.NewClient(front.RPC, grpc.WithTransportCredentials(insecure.NewCredentials()))
		rxtest.Must(t, err)
		t.Cleanup(func() { conn.Close() })
		_, err = oippb.NewGRPCInferenceServiceClient(conn).ModelConfig(t.Context(), &oippb.ModelConfigRequest{Name: "m"})
		if status.Code(err) != want.grpc {
			t.Errorf("%d bytes over gRPC: got the error %v, want %s", size, err, want.grpc)
		}
		rxtest.Await(t, "all memory to be free", func() bool { return g.capacity.MemoryUsed() == 0 })
	}
}

func TestExecutionOfOtherServersIsIgnored(t *testing.T) {
	r := startRegion(t)
	g, _ := startGateway(t, r, func(*Config) {})
	addr, _ := fakeWorker(t, func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"execution":{"provider":"cpu"}}`)
	})
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))

	ours := g.router.Table().Models["m"].All[0]
	if g.executions(t.Context(), ours)[0].Execution == nil {
		t.Error("got no details of a worker")
	}
	other := &routing.Version{Ready: ours.Ready, Described: new(atomic.Pointer[oip.ModelMetadata])}
	if got := g.executions(t.Context(), other)[0].Execution; got != nil {
		t.Errorf("got the details %+v of another server", got)
	}
}

func TestListingsAreChargedToTheCaller(t *testing.T) {
	table := &routing.Table{Shared: true, Models: map[string]*routing.Model{"m": {Tenant: "team"}}}
	g := &Gateway{admitter: admission.New(admission.Config{Table: func() *routing.Table { return table }})}
	for busy, wantRefusal := range map[string]bool{"caller 10.0.0.1": true, "caller 10.0.0.2": false, "team": false} {
		capacity := admission.NewCapacity(1, 1<<20)
		held := capacity.For(share.Tenant{Name: busy})
		rxtest.Must(t, held.Reserve(768<<10)) // a whole share

		c := &call{ctx: t.Context(), client: "10.0.0.1:1234", reservation: capacity.For(share.Tenant{})}
		_, err := g.visibleModels(c, func(string) string { return "" }, acl.ModelRead)
		rxtest.Must(t, err)
		if err := c.reserveAnswer(32 << 10); (err != nil) != wantRefusal {
			t.Errorf("%s has used its share: got the error %v, want a refusal: %v", busy, err, wantRefusal)
		}
	}
}
