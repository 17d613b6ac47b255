package gateway

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	oippb "github.com/rxvision/rxvision/internal/inference/oip/pb"
)

// TestRequestErrors checks the status and exact message of each request error.
func TestRequestErrors(t *testing.T) {
	const infer, classify = "/v2/models/m/infer", "/v1/models/m/classify"
	hangs := func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body) // otherwise the server does not notice a disconnect
		<-r.Context().Done()
	}
	responds := func(text string) http.HandlerFunc {
		return func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, text) }
	}
	limited := func(c *Config) { c.MaxBody = 1000 }
	shortTimeout := func(c *Config) { c.Timeout = 200 * time.Millisecond }
	for _, tc := range []struct {
		change func(*Config)
		routes *pb.RoutesUpdate // for model m; nil means a model without image metadata
		worker http.HandlerFunc
		method string // defaults to POST
		path   string
		body   string
		header string // the value of oip.HeaderTimeout
		status int
		want   string
	}{
		{
			path: infer, header: "soon", status: 400,
			want: `Grpc-Timeout: expected up to 8 digits and one of H, M, S, m, u, n, got "soon"`,
		},
		{
			path: "/v2/models/m/versions/2/infer", status: 404,
			want: `model "m" has no version "2"; available: version 1 and alias production`,
		},
		{
			path: "/v2/models/m/versions/beta/infer", status: 404,
			want: `model "m" has no version or alias "beta"; available: version 1 and alias production`,
		},
		{path: "/v2/repository/index", body: "[]", status: 400, want: `expected {"ready": true} or no body, got []`},
		{
			path: "/v2/repository/models/m/load", status: 403,
			want: "this API cannot load or unload models: use `rxvision model deploy` and `rxvision model undeploy`",
		},
		{path: classify + "?top_k=0", status: 400, want: `top_k is "0"; want a positive integer`},
		{
			path: classify, body: "x", worker: responds("x"), status: 502,
			want: `cannot decode the replica's response: expected an inference response (a JSON object), got "x" at byte 0`,
		},
		{
			path: infer, change: limited, worker: responds(strings.Repeat("x", 1001)), status: 502,
			want: "the model's response exceeds the limit of 1000 bytes: raise --max-body-bytes on the gateway",
		},
		{
			method: http.MethodGet, path: "/v2/models/m/stats", worker: responds("x"), status: 502,
			want: "replica alloc-0 could not be queried: invalid character 'x' looking for beginning of value",
		},
		{
			path: infer, change: shortTimeout, worker: hangs, status: 504,
			want: "no response within 200ms (the gateway's --timeout)",
		},
		{
			path: infer, header: "100m", worker: hangs, status: 504,
			want: "no response within 100ms (the request's Grpc-Timeout)",
		},
	} {
		r := startRegion(t)
		g, front := startGateway(t, r, tc.change)
		if tc.worker == nil {
			tc.worker = echo
		}
		if tc.routes == nil {
			tc.routes = routesFor(nil)
		}
		addr, _ := fakeWorker(t, tc.worker)
		tc.routes.Models[0].Versions[0].Endpoints = routesFor(nil, addr).Models[0].Versions[0].Endpoints
		r.send(tc.routes)
		awaitRoutes(t, g, ready(1))
		request, err := http.NewRequest(cmp.Or(tc.method, http.MethodPost), front.URL+tc.path, strings.NewReader(tc.body))
		if err != nil {
			t.Fatal(err)
		}
		if tc.header != "" {
			request.Header.Set(oip.HeaderTimeout, tc.header)
		}
		resp, err := http.DefaultClient.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		var got oip.ErrorResponse
		err = json.NewDecoder(resp.Body).Decode(&got)
		resp.Body.Close()
		matches := got.Error == tc.want || strings.HasSuffix(tc.want, ": ") && strings.HasPrefix(got.Error, tc.want)
		if err != nil || resp.StatusCode != tc.status || !matches {
			t.Errorf("%s %.40q: got %d %s, %v\nwant %d %s",
				tc.path, tc.body, resp.StatusCode, got.Error, err, tc.status, tc.want)
		}
		front.stop()
	}
}

// TestUnfinishedBodies sends part of a body and then either stalls or closes the connection.
func TestUnfinishedBodies(t *testing.T) {
	r := startRegion(t)
	g, front := startGateway(t, r, func(c *Config) { c.Timeout = 200 * time.Millisecond })
	addr, _ := fakeWorker(t, echo)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	for want, ends := range map[string]bool{
		"the body ended early, after 2 bytes":                                           true,
		"the body was not received within 200ms (the gateway's --timeout): got 2 bytes": false,
	} {
		c, err := net.Dial("tcp", front.Addr)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		fmt.Fprint(c, "POST /v2/models/m/infer HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\n{}")
		if ends {
			if err := c.(*net.TCPConn).CloseWrite(); err != nil {
				t.Fatal(err)
			}
		}
		if response, err := io.ReadAll(c); err != nil || !strings.Contains(string(response), want) {
			t.Errorf("got %s, %v, want %s", response, err, want)
		}
	}
}

// TestRPCErrors checks the errors that are specific to gRPC.
func TestRPCErrors(t *testing.T) {
	r := startRegion(t)
	g, front := startGateway(t, r, nil)
	addr, _ := fakeWorker(t, identityModel)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	conn, err := grpc.NewClient(front.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	wants := func(err error, want string) {
		t.Helper()
		if err == nil || !strings.HasSuffix(err.Error(), " desc = "+want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
	_, err = grpc_health_v1.NewHealthClient(conn).Check(t.Context(), &grpc_health_v1.HealthCheckRequest{Service: "m"})
	wants(err, `unknown service "m"; use ModelReady to check a model`)
	_, err = oippb.NewGRPCInferenceServiceClient(conn).ModelReady(t.Context(),
		&oippb.ModelReadyRequest{Name: strings.Repeat("m", maxMetadataBytes)})
	wants(err, "messages for this method are limited to 65536 bytes, got 65540")
	message, err := proto.Marshal(&oippb.ModelInferRequest{Id: strings.Repeat("1", 1<<20)})
	if err != nil {
		t.Fatal(err)
	}
	err = conn.Invoke(t.Context(), oippb.GRPCInferenceService_ModelInfer_FullMethodName,
		mem.BufferSlice{mem.SliceBuffer(message)}, new(oippb.ModelInferResponse), grpc.ForceCodecV2(oip.Codec()))
	if err == nil || !strings.Contains(err.Error(),
		"expected model_name as the first field of a message of 1048580 bytes: it is not among the first ") {
		t.Error(err)
	}
}

func TestUnavailabilityIsExplained(t *testing.T) {
	conn, err := grpc.NewClient("127.0.0.1:1", grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	conn.Close()
	tokens := auth.NewTokenCache(auth.FleetTokens(conn), prometheus.NewRegistry())
	missing := func(v routing.Version) error {
		err, _ := routing.Unavailable("m", "", []*routing.Version{&v})
		return err
	}
	unserved, _ := routing.Unavailable("m", "3", []*routing.Version{{Number: 3}})
	for _, tc := range []struct {
		err  error
		want string
	}{
		{
			missing(routing.Version{Ready: make([]*routing.Replica, 2)}),
			`model "m": none of its 2 replicas is responding; retry later`,
		},
		{missing(routing.Version{Starting: 2}), `model "m": 2 replicas are starting, none is ready yet`},
		{missing(routing.Version{Wakes: true}), `model "m": a replica has been requested but has not started yet`},
		{
			missing(routing.Version{}),
			"model \"m\" is registered, but no job serves it; run `rxvision model deploy m`",
		},
		{unserved, "model \"m\": no job serves version 3; run `rxvision model deploy m:3`"},
		{
			second(tokens.Authorize(t.Context(), "secret", "m", acl.ModelInfer)),
			"the token cannot be checked: no server is reachable; retry later",
		},
		{
			second((&auth.JWTs{}).Authorize(t.Context(), "secret", "m", acl.ModelInfer)),
			"a signed token is required: send it as Authorization: Bearer TOKEN",
		},
	} {
		if tc.err == nil || tc.err.Error() != tc.want {
			t.Errorf("got %v\nwant %s", tc.err, tc.want)
		}
	}
}

func second[T any](_ T, err error) error { return err }

func TestLargeSettings(t *testing.T) {
	_, front := startGateway(t, startRegion(t), nil)
	const want = `{"error":"expected settings of at most 65536 bytes: http: request body too large"}`
	if code, got, _ := post(t, front.URL+"/v2/logging", make([]byte, maxMetadataBytes+1)); code != 400 || got != want {
		t.Errorf("got %d %s, want 400 %s", code, got, want)
	}
}
