package gateway

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/oiptest"
	oippb "github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/loadtest"
)

// TestRPC checks unary calls, streaming and token metadata over gRPC on the REST address.
func TestRPC(t *testing.T) {
	r := startRegion(t)
	r.tokens = map[string]*pb.ResolveTokenReply{
		acl.HashSecret("good"): {Found: true, Management: true}, "": {Found: true},
	}
	g, front := startGateway(t, r, func(c *Config) {
		c.Authorizer = auth.NewTokenCache(auth.FleetTokens(c.Servers), c.Registry)
	})
	conn, err := grpc.NewClient(front.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx := metadata.AppendToOutgoingContext(t.Context(), "authorization", "Bearer good")
	health := func(want grpc_health_v1.HealthCheckResponse_ServingStatus) {
		t.Helper()
		h, err := grpc_health_v1.NewHealthClient(conn).Check(ctx, &grpc_health_v1.HealthCheckRequest{})
		if err != nil || h.Status != want {
			t.Errorf("health: %v %v, want %v", h, err, want)
		}
	}
	health(grpc_health_v1.HealthCheckResponse_NOT_SERVING)
	addr, _ := fakeWorker(t, brightness)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	health(grpc_health_v1.HealthCheckResponse_SERVING)

	client := &oip.GRPCClient{Conn: conn}
	request := &oip.Request{
		ID: "7", Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1, 1, 2, 2}, []float32{1, 2, 3, 6})},
	}
	for token, want := range map[string]int{"good": 200, "bad": 403} {
		ctx := metadata.AppendToOutgoingContext(t.Context(), "x-nomad-token", token)
		response, err := client.Infer(ctx, "m", "", request)
		if want != 200 {
			if oip.StatusOf(err) != want {
				t.Errorf("token %s: %v, want status %d", token, err, want)
			}
			continue
		}
		if err != nil {
			t.Fatal(err)
		}
		if y, err := response.Outputs[0].Floats(); err != nil || !slices.Equal(y, []float64{100, 3}) {
			t.Errorf("got output %v (%v), want [100 3]", y, err)
		}
	}
	if _, err := client.Infer(ctx, "m", "9", request); oip.StatusOf(err) != http.StatusNotFound {
		t.Errorf("unknown version: got %v, want 404", err)
	}
	if m, err := client.Metadata(ctx, "m", ""); err != nil || m.Inputs[0].Name != "x" {
		t.Errorf("metadata: %+v, %v", m, err)
	}
	if err := client.ModelReady(ctx, "m", ""); err != nil {
		t.Errorf("the model is not ready: %v", err)
	}

	stream, err := oippb.NewGRPCInferenceServiceClient(conn).ModelStreamInfer(ctx)
	if err != nil {
		t.Fatal(err)
	}
	const calls = 100
	go func() {
		for i := range calls {
			in := &oippb.ModelInferRequest{ModelName: "m", Inputs: []*oippb.ModelInferRequest_InferInputTensor{{
				Name: "x", Datatype: "FP32", Shape: []int64{1, 1, 1, 1},
				Contents: &oippb.InferTensorContents{Fp32Contents: []float32{float32(i)}},
			}}}
			if i == calls-1 {
				in.ModelName = "unknown"
			}
			_ = stream.Send(in) // Recv reports any error
		}
		_ = stream.CloseSend()
	}()
	good := 0
	bad := 0
	for {
		response, err := stream.Recv()
		if err == io.EOF { //nolint:errorlint // io.EOF is returned unwrapped
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		if response.ErrorMessage != "" {
			bad++
		} else {
			good++
		}
	}
	if good != calls-1 || bad != 1 {
		t.Errorf("got %d responses and %d errors, want 99 and 1", good, bad)
	}
	if code, body, _ := post(t, front.URL+"/v2/models/m/infer", []byte("x")); code != 403 { // HTTP on the same address
		t.Errorf("REST on the same address: got %d %s, want 403", code, body)
	}
}

// identityModel is a worker handler that returns its inputs as outputs.
func identityModel(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	call, err := oip.DecodeCall(body)
	if err != nil {
		http.Error(w, err.Error(), 400)
		return
	}
	w.Header().Set("Content-Type", oip.ContentProtobuf)
	parts, _ := (&oip.Response{ModelName: "m", ModelVersion: "1", ID: call.ID, Outputs: call.Inputs}).EncodeMessage()
	for _, part := range parts {
		_, _ = w.Write(part)
	}
}

// TestPythonClient calls a gateway with the library underlying Triton's Python client.
func TestPythonClient(t *testing.T) {
	r := startRegion(t)
	g, front := startGateway(t, r, nil)
	addr, _ := fakeWorker(t, identityModel)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	oiptest.RunPythonClient(t, front.Addr, oippb.File_internal_inference_oip_pb_inference_proto, "m")
}

// TestRPCRejectsEarly checks that a large message from an unauthorized or rate-limited client is rejected before it
// has fully arrived.
func TestRPCRejectsEarly(t *testing.T) {
	r := startRegion(t)
	r.tokens = map[string]*pb.ResolveTokenReply{
		acl.HashSecret("good"): {Found: true, Accessor: "a", Rules: []string{`model "m" { capabilities = ["infer"] }`}},
		acl.HashSecret("other"): {
			Found: true, Accessor: "b", Rules: []string{`model "other" { capabilities = ["infer"] }`},
		},
	}
	g, front := startGateway(t, r, func(c *Config) {
		c.Authorizer = auth.NewTokenCache(auth.FleetTokens(c.Servers), c.Registry)
		c.ClientRate = 1e-9
		c.ClientBurst = 1
	})
	addr, _ := fakeWorker(t, identityModel)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	message, err := proto.Marshal(&oippb.ModelInferRequest{
		ModelName: "m", Inputs: []*oippb.ModelInferRequest_InferInputTensor{
			{Name: "x", Datatype: "FP32", Shape: []int64{1 << 18, 1}},
		}, RawInputContents: [][]byte{make([]byte, 1<<20)},
	})
	if err != nil {
		t.Fatal(err)
	}
	// sendPartial sends only the start of the message and returns the gRPC status.
	sendPartial := func(token string) (code string) {
		c, err := net.Dial("tcp", front.Addr)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		var block bytes.Buffer
		fields := hpack.NewEncoder(&block)
		for _, f := range [][2]string{
			{":method", "POST"},
			{":scheme", "http"},
			{":authority", front.Addr},
			{":path", oippb.GRPCInferenceService_ModelInfer_FullMethodName},
			{"content-type", "application/grpc"},
			{"x-nomad-token", token},
		} {
			_ = fields.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]})
		}
		frames := http2.NewFramer(c, c)
		frames.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
		_, _ = io.WriteString(c, http2.ClientPreface) // ReadFrame reports any error
		_ = frames.WriteSettings()
		_ = frames.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block.Bytes(), EndHeaders: true})
		_ = frames.WriteData(1, false,
			append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message[:10_000]...))
		for {
			f, err := frames.ReadFrame()
			if err != nil {
				t.Fatalf("token %s: %v", token, err)
			}
			if h, ok := f.(*http2.MetaHeadersFrame); ok {
				for _, f := range h.Fields {
					if f.Name == "grpc-status" {
						return f.Value
					}
				}
			}
		}
	}
	for _, token := range []string{"other", "nobody's"} {
		if code := sendPartial(token); code != "7" {
			t.Errorf("token %s: status %s, want 7 (permission denied)", token, code)
		}
	}
	conn, err := grpc.NewClient(front.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx := metadata.AppendToOutgoingContext(t.Context(), "x-nomad-token", "good")
	out := new(oippb.ModelInferResponse)
	err = conn.Invoke(ctx, oippb.GRPCInferenceService_ModelInfer_FullMethodName,
		mem.BufferSlice{mem.SliceBuffer(message)}, out, grpc.ForceCodecV2(oip.Codec()))
	if err != nil || len(out.RawOutputContents[0]) != 1<<20 {
		t.Errorf("authorized client: %v", err)
	}
	if code := sendPartial("good"); code != "8" {
		t.Errorf("over the rate limit: status %s, want 8 (resource exhausted)", code)
	}
}

// TestListenersOverTLS checks that, over TLS, HTTP/2 carries REST on the first address and gRPC on the second.
func TestListenersOverTLS(t *testing.T) {
	certified := httptest.NewTLSServer(nil)
	certified.Close()
	trusted := x509.NewCertPool()
	trusted.AddCert(certified.Certificate())
	client := &tls.Config{RootCAs: trusted, ServerName: "example.com"}
	r := startRegion(t)
	g, front := startGateway(t, r, func(c *Config) {
		c.TLS = &tls.Config{Certificates: certified.TLS.Certificates, NextProtos: []string{"h2", "http/1.1"}}
	})
	addr, _ := fakeWorker(t, brightness)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	for _, useHTTP2 := range []bool{false, true} {
		web := &http.Transport{TLSClientConfig: client.Clone(), ForceAttemptHTTP2: useHTTP2}
		for _, at := range []string{front.Addr, front.RPC} {
			if useHTTP2 && at == front.RPC {
				continue
			}
			resp, err := (&http.Client{Transport: web}).Get("https://" + at + "/v2/models/m/ready")
			if err != nil {
				t.Fatal(err)
			}
			resp.Body.Close()
			if resp.StatusCode != 200 || useHTTP2 != (resp.ProtoMajor == 2) {
				t.Errorf("%s %s", resp.Proto, resp.Status)
			}
		}
		web.CloseIdleConnections()
	}
	conn, err := grpc.NewClient(front.RPC, grpc.WithTransportCredentials(credentials.NewTLS(client)))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_, err = (&oip.GRPCClient{Conn: conn}).Infer(t.Context(), "m", "", &oip.Request{
		Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1}, []float32{1})},
	})
	if err != nil {
		t.Errorf("gRPC: %v", err)
	}
}

// TestRPCCancellation checks that canceling a call cancels the request to the worker.
func TestRPCCancellation(t *testing.T) {
	r := startRegion(t)
	requests := make(chan struct{})
	canceled := make(chan struct{})
	addr, _ := fakeWorker(t, func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		close(requests)
		<-r.Context().Done()
		close(canceled)
	})
	g, front := startGateway(t, r, nil)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	conn, err := grpc.NewClient(front.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithCancel(t.Context())
	go func() { <-requests; cancel() }()
	_, err = (&oip.GRPCClient{Conn: conn}).Infer(ctx, "m", "", &oip.Request{
		Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1}, []float32{1})},
	})
	if err == nil || !strings.Contains(err.Error(), "cancel") {
		t.Errorf("got %v, want a cancellation error", err)
	}
	<-canceled
}

// TestHostileClients checks that the gateway keeps serving while under every kind of attack, and releases all memory
// afterwards.
func TestHostileClients(t *testing.T) {
	r := startRegion(t)
	g, front := startGateway(t, r, nil)
	addr, _ := fakeWorker(t, identityModel)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	message, err := proto.Marshal(&oippb.ModelInferRequest{
		ModelName: "m", Inputs: []*oippb.ModelInferRequest_InferInputTensor{
			{Name: "x", Datatype: "FP32", Shape: []int64{1, 1}},
		}, RawInputContents: [][]byte{make([]byte, 4)},
	})
	if err != nil {
		t.Fatal(err)
	}
	conn, err := grpc.NewClient(front.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	const hostile = 200
	ctx, end := context.WithCancel(t.Context())
	var p loadtest.AttackStats
	done := make(chan struct{})
	go func() {
		defer close(done)
		loadtest.Attack(ctx, loadtest.Victim{
			Address: front.Addr, Path: "/v2/models/m/infer", Method: oippb.GRPCInferenceService_ModelInfer_FullMethodName,
			Message: message,
		}, hostile, &p)
	}()
	client := &oip.GRPCClient{Conn: conn}
	for requests := 0; requests < 200 || p.Made.Load() < hostile; requests++ {
		_, err := client.Infer(t.Context(), "m", "", &oip.Request{
			Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1}, []float32{1})},
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	end()
	<-done
	for g.capacity.MemoryUsed() != 0 { // wait for the gateway to notice the disconnects
		time.Sleep(time.Millisecond)
	}
}

// brokenCache panics in Put.
type brokenCache struct{}

func (brokenCache) Get(context.Context, string) ([]byte, error) { return nil, nil }
func (brokenCache) Put(context.Context, string, []byte) error   { panic("broken") }

// TestRPCPanics checks that a call that panics releases its in-flight slot.
func TestRPCPanics(t *testing.T) {
	r := startRegion(t)
	g, front := startGateway(t, r, func(c *Config) {
		c.Cache = brokenCache{}
		c.MaxInFlight = 1
	})
	addr, _ := fakeWorker(t, outputs(1))
	u := routesFor(nil, addr)
	u.Models[0].Versions[0].Config = []byte(`{"response_cache":{"enable":true}}`)
	r.send(u)
	awaitRoutes(t, g, ready(1))
	conn, err := grpc.NewClient(front.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for range 2 {
		_, err := (&oip.GRPCClient{Conn: conn}).Infer(t.Context(), "m", "", &oip.Request{
			Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1}, []float32{1})},
		})
		if oip.StatusOf(err) != http.StatusInternalServerError {
			t.Errorf("got %v, want status 500", err)
		}
	}
}
