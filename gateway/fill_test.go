package gateway

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/gateway/feast/feasttest"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// transferFeatures describes the service "transfer" of the project in feast/testdata. The rate of entity i is i + 0.5.
// Entity 3 has expired, and is the last.
func transferFeatures() *cluster.TaskFeatures {
	return &cluster.TaskFeatures{
		Project: "shop", Service: "transfer",
		Keys: []cluster.FeatureField{
			{Name: "from_id", Type: "Int64", Datatype: "INT64"}, {Name: "to_id", Type: "Int64", Datatype: "INT64"},
		},
		Features: []cluster.FeatureField{
			{Name: "sender:rate", View: "stats", Type: "Float64", Datatype: "FP64"},
			{Name: "receiver:rate", View: "stats", Type: "Float64", Datatype: "FP64"},
		},
	}
}

// openShop opens the project of package feasttest, with the Redis at an address.
func openShop(t *testing.T, redis string) *feast.Projects {
	dir := feasttest.Repository(t, fmt.Sprintf("{type: redis, connection_string: %q}", redis))
	projects, err := feast.Open(feast.Config{Files: []string{dir}, Timeout: time.Hour})
	rxtest.Must(t, err)
	return projects
}

// giveFeatures makes a version take features in the input x, which has the given width.
func giveFeatures(v *pb.VersionRoute, f *cluster.TaskFeatures, width int64, order ...string) {
	text, _ := json.Marshal(map[string][]string{"x": order})
	v.Record = cluster.Marshal(&cluster.ModelVersion{
		Model: "m", Version: v.Version, Properties: map[string]string{cluster.FeaturesProperty: string(text)},
		Inputs: []cluster.TensorSpec{{Name: "x", Datatype: "FP32", Shape: []int64{-1, width}}},
	})
	v.Features = [][]byte{cluster.Marshal(f)}
	for _, e := range v.Endpoints {
		e.Features = 1
	}
}

// returnsInputs is a worker whose outputs are its inputs.
func returnsInputs(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	request, err := oip.DecodeRequestAs(body, (&wire.Response{Fields: r.Header}).Encoding())
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	text, _, _ := (&oip.Response{ModelName: "m", Outputs: request.Inputs}).Encode(nil, new(oip.Request))
	_, _ = w.Write(text)
}

func keysRequest(tensors ...string) []byte {
	return []byte(`{"inputs": [` + strings.Join(tensors, ",") + `]}`)
}

func intKey(name string, values ...int) string {
	data, _ := json.Marshal(values)
	return fmt.Sprintf(`{"name": %q, "datatype": "INT64", "shape": [%d], "data": %s}`, name, len(values), data)
}

func transfer(from, to int) []byte { return keysRequest(intKey("from_id", from), intKey("to_id", to)) }

func TestFill(t *testing.T) {
	server, _ := feasttest.Redis(t)
	r := startRegion(t)
	g, front := startGateway(t, r, func(c *Config) { c.Features = openShop(t, server.Addr) })
	addr, _ := fakeWorker(t, returnsInputs)
	for _, tc := range []struct {
		change func(*cluster.TaskFeatures, *pb.VersionRoute)
		path   string
		body   []byte
		status int
		want   string
	}{
		{
			body: keysRequest(intKey("from_id", 0, 1), intKey("to_id", 2, 0)), status: 200,
			want: `"outputs":[{"name":"x","datatype":"FP32","shape":[2,2],"data":[2.5,0.5,0.5,1.5]}]`,
		},
		{
			change: func(f *cluster.TaskFeatures, _ *pb.VersionRoute) {
				f.NaN = true
				f.Defaults = map[string]string{"sender:rate": "-1"}
			},
			body: transfer(3, 9), status: 200, want: `"data":[NaN,-1`,
		},
		{
			body: transfer(0, 3), status: 422,
			want: `feature "receiver:rate" is missing for row 0, from_id "0", to_id "3": its value is older than the ` +
				`view's ttl (OUTSIDE_MAX_AGE); to serve such requests, set on_missing or defaults in the job's features block`,
		},
		{body: transfer(9, 0), status: 422, want: "the store has no value for this entity (NOT_FOUND)"},
		{
			body: keysRequest(intKey("from_id", 0)), status: 400,
			want: `input "to_id" is missing: the model's features need it; send: ["from_id" "to_id"]`,
		},
		{
			body: keysRequest(intKey("from_id", 0), intKey("to_id", 0), intKey("x", 7)), status: 400,
			want: `input "x" comes from the feature store and cannot be sent; send: ["from_id" "to_id"]`,
		},
		{body: keysRequest(intKey("from_id", 0, 1), intKey("to_id", 0)), status: 400, want: "the columns differ in length"},
		{
			body:   keysRequest(intKey("to_id", 0), `{"name": "from_id", "datatype": "FP32", "shape": [1], "data": [1.9]}`),
			status: 400, want: `input "from_id": expected INT64, got FP32`,
		},
		{
			body: keysRequest(intKey("to_id", 0),
				`{"name": "from_id", "datatype": "INT64", "shape": [1, 2], "data": [0, 1]}`),
			status: 400, want: fmt.Sprintf(`input "from_id": expected the shape [rows] with 1 to %d rows, got [1 2]`,
				feast.MaxEntities),
		},
		{
			path: "/v1/models/m/classify?from_id=1&to_id=one", body: []byte("a photo"), status: 400,
			want: `the model's features need the query parameter "to_id" once, as Int64`,
		},
		{
			change: func(f *cluster.TaskFeatures, _ *pb.VersionRoute) { f.Features[1].View = "another" },
			body:   transfer(0, 0), status: 500,
			want: `feature service "transfer" no longer has the model's feature "receiver:rate" of type Float64: ` +
				`restore it, or run the model's job again`,
		},
		{ // the service has since gained a view with another key
			change: func(f *cluster.TaskFeatures, v *pb.VersionRoute) {
				f.Keys, f.Features = f.Keys[:1], f.Features[:1]
				giveFeatures(v, f, 1, "sender:rate")
			},
			body: keysRequest(intKey("from_id", 1)), status: 200, want: `"data":[1.5]`,
		},
		{ // the service has since gained an on-demand view, and the gateway has no Feast server
			change: func(f *cluster.TaskFeatures, v *pb.VersionRoute) {
				f.Service = "checkout"
				f.Keys = []cluster.FeatureField{{Name: "id", Type: "Int64", Datatype: "INT64"}}
				f.Features = []cluster.FeatureField{{Name: "forever:rate", View: "forever", Type: "Float64", Datatype: "FP64"}}
				giveFeatures(v, f, 1, "rate")
			},
			body: keysRequest(intKey("id", 1)), status: 200, want: `"data":[1.25]`,
		},
		{
			change: func(f *cluster.TaskFeatures, _ *pb.VersionRoute) { f.Keys[1].Name = "former_id" },
			body:   keysRequest(intKey("from_id", 0), intKey("former_id", 0)), status: 500,
			want: `the keys of feature service "transfer" have changed: restore them, or run the model's job again`,
		},
		{
			change: func(f *cluster.TaskFeatures, _ *pb.VersionRoute) { f.Service = "gone" },
			body:   transfer(0, 0), status: 500,
			want: `the model's feature service "gone" of project "shop" is unavailable on this gateway: ` +
				"check its --feature-store, and `rxvision feature list`",
		},
		{
			change: func(f *cluster.TaskFeatures, _ *pb.VersionRoute) { f.Features = f.Features[:1] },
			body:   transfer(0, 0), status: 500, want: `the features of the model's job do not fit it: input "x": `,
		},
		{
			change: func(f *cluster.TaskFeatures, v *pb.VersionRoute) {
				f.Service = "types"
				f.Keys = []cluster.FeatureField{{Name: "id", Type: "Int64", Datatype: "INT64"}}
				f.Features = []cluster.FeatureField{
					{Name: "lists:int32_list", View: "lists", Type: "Array(Int32)", Datatype: "INT32", List: true},
				}
				giveFeatures(v, f, 9, "int32_list")
			},
			body: keysRequest(intKey("id", 0)), status: 422,
			want: `feature "lists:int32_list" has 1 elements for row 0, id "0", but input "x" takes 9`,
		},
	} {
		t.Run(tc.want, func(t *testing.T) {
			routes := routesFor(nil, addr)
			v := routes.Models[0].Versions[0]
			f := transferFeatures()
			giveFeatures(v, f, 2, "receiver:rate", "sender:rate")
			if tc.change != nil {
				tc.change(f, v)
				v.Features[0] = cluster.Marshal(f)
			}
			before := g.router.Table()
			r.send(routes)
			awaitRoutes(t, g, func(now *routing.Table) bool { return now != before })

			status, text, _ := post(t, front.URL+cmp.Or(tc.path, "/v2/models/m/infer"), tc.body)
			if status != tc.status || !strings.Contains(strings.ReplaceAll(text, `\"`, `"`), tc.want) {
				t.Errorf("got %d %s, want %d %s", status, text, tc.status, tc.want)
			}
		})
	}

	t.Run("raw body", func(t *testing.T) {
		_, err := wire.Request{Header: []http1.Field{{Name: oip.HeaderLength, Value: "0"}}}.Decode()
		const want = "the model takes entity keys, so it needs named inputs: remove the header " +
			"Inference-Header-Content-Length: 0"
		if err == nil || err.Error() != want {
			t.Errorf("got %v, want %s", err, want)
		}
	})
}

// TestFillOnlyForItsJob checks that a replica of another job gets no features, although it serves the same version.
func TestFillOnlyForItsJob(t *testing.T) {
	server, _ := feasttest.Redis(t)
	r := startRegion(t)
	g, front := startGateway(t, r, func(c *Config) { c.Features = openShop(t, server.Addr) })
	own, ownCalls := fakeWorker(t, returnsInputs)
	other, otherCalls := fakeWorker(t, func(w http.ResponseWriter, r *http.Request) {
		if body, _ := io.ReadAll(r.Body); string(body) != string(transfer(0, 1)) {
			t.Errorf("the other job got %q, want the caller's request", body)
		}
		fmt.Fprint(w, `{"model_name": "m", "outputs": []}`)
	})
	routes := routesFor(nil, own, other)
	v := routes.Models[0].Versions[0]
	giveFeatures(v, transferFeatures(), 2, "sender:rate", "receiver:rate")
	v.Endpoints[1].Features = 0
	r.send(routes)
	awaitRoutes(t, g, ready(2))
	for ownCalls.Load() == 0 || otherCalls.Load() == 0 {
		if status, text, _ := post(t, front.URL+"/v2/models/m/infer", transfer(0, 1)); status != 200 {
			t.Fatalf("got %d %s", status, text)
		}
	}
}

// TestCanaryWithoutItsFeatures checks that a canary fails if it lacks features for a request that the incumbent serves.
func TestCanaryWithoutItsFeatures(t *testing.T) {
	server, _ := feasttest.Redis(t)
	r := startRegion(t)
	g, front := startGateway(t, r, func(c *Config) { c.Features = openShop(t, server.Addr) })
	addr, _ := fakeWorker(t, returnsInputs)
	routes := canaryRoutes(&pb.Trial{Id: "a", Version: 2, Incumbent: 1, Share: 1000}, []string{addr}, []string{addr})
	giveFeatures(routes.Models[0].Versions[0], transferFeatures(), 1, "receiver:rate")
	giveFeatures(routes.Models[0].Versions[1], transferFeatures(), 1, "sender:rate")
	r.send(routes)
	awaitRoutes(t, g, rolloutReady(1, 1))

	for _, body := range [][]byte{transfer(0, 9), transfer(9, 9)} {
		if status, text, _ := post(t, front.URL+"/v2/models/m/infer", body); status != 422 {
			t.Fatalf("got %d %s, want 422", status, text)
		}
	}
	var got map[string]float64
	rxtest.Await(t, "both requests to be judged", func() bool {
		got = outcomesOf(t, g, "rxvision_gateway_canary_requests_total")
		return got["failed"]+got["answered"] == 2
	})
	if got["failed"] != 1 {
		t.Errorf("got the outcomes %v, want one failure", got)
	}
}

// TestCanaryWithAnAddedFeature checks that a copy for a canary gets a feature that the incumbent's job does not know.
func TestCanaryWithAnAddedFeature(t *testing.T) {
	server, _ := feasttest.Redis(t)
	r := startRegion(t)
	g, front := startGateway(t, r, func(c *Config) { c.Features = openShop(t, server.Addr) })
	addr, _ := fakeWorker(t, returnsInputs)
	routes := canaryRoutes(&pb.Trial{Id: "a", Version: 2, Incumbent: 1, Shadow: 1000}, []string{addr}, []string{addr})
	older := transferFeatures()
	older.Features = older.Features[:1]
	giveFeatures(routes.Models[0].Versions[0], older, 1, "sender:rate")
	giveFeatures(routes.Models[0].Versions[1], transferFeatures(), 1, "receiver:rate")
	r.send(routes)
	awaitRoutes(t, g, rolloutReady(1, 1))

	if status, text, _ := post(t, front.URL+"/v2/models/m/infer", transfer(1, 1)); status != 200 {
		t.Fatalf("got %d %s, want 200", status, text)
	}
	var got map[string]float64
	rxtest.Await(t, "the copy to be judged", func() bool {
		got = outcomesOf(t, g, "rxvision_gateway_shadow_requests_total")
		return got["same"]+got["different"]+got["failed"] > 0
	})
	if got["same"] != 1 {
		t.Errorf("got the outcomes %v, want the same response", got)
	}
}

// TestSlowFeatureStore checks that requests which wait for features leave the slots to other models.
func TestSlowFeatureStore(t *testing.T) {
	store, err := net.Listen("tcp", "127.0.0.1:0") // never answers
	rxtest.Must(t, err)
	defer store.Close()

	r := startRegion(t)
	g, front := startGateway(t, r, func(c *Config) {
		c.Features = openShop(t, store.Addr().String())
		c.MaxInFlight = 1
	})
	addr, _ := fakeWorker(t, echo)
	routes := routesFor(nil, addr)
	giveFeatures(routes.Models[0].Versions[0], transferFeatures(), 1, "sender:rate")
	plain := routesFor(nil, addr).Models[0]
	plain.Name = "plain"
	routes.Models = append(routes.Models, plain)
	r.send(routes)
	awaitRoutes(t, g, ready(1))

	var waiting sync.WaitGroup
	waiting.Go(func() {
		response, err := http.Post(front.URL+"/v2/models/m/infer", "application/json", bytes.NewReader(transfer(0, 0)))
		if err != nil || response.Body.Close() != nil || response.StatusCode != http.StatusServiceUnavailable {
			t.Errorf("after the store has failed: got %v, %v, want 503", response, err)
		}
	})
	conn, err := store.Accept()
	rxtest.Must(t, err)

	if status, text, _ := post(t, front.URL+"/v2/models/plain/infer", []byte("{}")); status != 200 {
		t.Errorf("another model: got %d %s, want 200", status, text)
	}
	store.Close()
	conn.Close()
	waiting.Wait()
}
