package worker

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/oiptest"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// dial opens a gRPC connection to a worker.
func dial(t testing.TB, s *testWorker) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(strings.TrimPrefix(s.BaseURL, "http://"),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

// TestGRPC calls a worker with the generated gRPC client, on the port that also serves REST.
func TestGRPC(t *testing.T) {
	w := start(t, onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Write(t), nil)
	conn := dial(t, w)
	client := pb.NewGRPCInferenceServiceClient(conn)
	ctx := t.Context()
	if live, err := client.ServerLive(ctx, &pb.ServerLiveRequest{}); err != nil || !live.Live {
		t.Errorf("live: %v, %v", live, err)
	}
	if ready, err := client.ServerReady(ctx, &pb.ServerReadyRequest{}); err != nil || !ready.Ready {
		t.Errorf("ready: %v, %v", ready, err)
	}
	if m, err := client.ModelMetadata(ctx, &pb.ModelMetadataRequest{Name: "m"}); err != nil ||
		m.Versions[0] != "3" || m.Inputs[0].Shape[0] != -1 || m.Platform != "onnxruntime_onnx" {
		t.Errorf("metadata: %v, %v", m, err)
	}
	if c, err := client.ModelConfig(ctx, &pb.ModelConfigRequest{Name: "m"}); err != nil ||
		c.Config.Input[0].DataType != pb.DataType_TYPE_FP32 {
		t.Errorf("config: %v, %v", c, err)
	}
	request := &pb.ModelInferRequest{
		ModelName: "m", Id: "7", Inputs: []*pb.ModelInferRequest_InferInputTensor{
			{Name: "x", Datatype: "FP32", Shape: []int64{2, 2}},
		},
		RawInputContents: [][]byte{raw([]float32{1, 2, 3, 4})},
	}
	response, err := client.ModelInfer(ctx, request)
	if err != nil || response.Id != "7" || string(response.RawOutputContents[0]) != string(request.RawInputContents[0]) {
		t.Errorf("infer: %v, %v", response, err)
	}
	for name, wrong := range map[string]*pb.ModelInferRequest{
		"NotFound":        {ModelName: "other"},
		"InvalidArgument": {ModelName: "m"},
	} {
		if _, err := client.ModelInfer(ctx, wrong); status.Code(err).String() != name {
			t.Errorf("got %v, want %s", err, name)
		}
	}
	s, err := client.ModelStatistics(ctx, &pb.ModelStatisticsRequest{Name: "m"})
	if err != nil || s.ModelStats[0].InferenceCount != 2 || s.ModelStats[0].InferenceStats.Fail.Count != 1 {
		t.Errorf("statistics: %v, %v", s, err)
	}
	rxtest.Await(t, "the response is sent", func() bool {
		return hasMetric(t, w.Client,
			`rxvision_inference_stage_duration_seconds_count{model="m",stage="output",version="3"} 1`)
	})
	for _, stage := range []string{"input", "output"} {
		if hasMetric(t, w.Client,
			`rxvision_inference_stage_duration_seconds_sum{model="m",stage="`+stage+`",version="3"} 0`) {
			t.Errorf("the time of stage %s is not counted", stage)
		}
	}
	_, err = client.RepositoryModelUnload(ctx, &pb.RepositoryModelUnloadRequest{ModelName: "m"})
	if status.Code(err).String() != "PermissionDenied" {
		t.Errorf("unload: %v", err)
	}
	health := grpc_health_v1.NewHealthClient(conn)
	for _, service := range []string{"", "inference.GRPCInferenceService", "m"} {
		h, err := health.Check(ctx, &grpc_health_v1.HealthCheckRequest{Service: service})
		if err != nil || h.Status != grpc_health_v1.HealthCheckResponse_SERVING {
			t.Errorf("health of %q: %v, %v", service, h, err)
		}
	}
	stream(t, client, request)
}

// TestGatewayRequests sends gRPC messages over REST with various timeouts, including one that expires on arrival.
func TestGatewayRequests(t *testing.T) {
	w := start(t, onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Write(t), nil)
	message, err := proto.Marshal(&pb.ModelInferRequest{
		ModelName: "whatever the path says", Id: "7",
		Inputs:           []*pb.ModelInferRequest_InferInputTensor{{Name: "x", Datatype: "FP32", Shape: []int64{2, 2}}},
		RawInputContents: [][]byte{raw([]float32{1, 2, 3, 4})},
	})
	if err != nil {
		t.Fatal(err)
	}
	for limit, want := range map[string]int{"": 200, "1M": 200, "1n": 504, "soon": 400} {
		q, err := http.NewRequestWithContext(t.Context(), http.MethodPost, w.BaseURL+"/v2/models/m/infer",
			bytes.NewReader(message))
		if err != nil {
			t.Fatal(err)
		}
		q.Header.Set("Content-Type", oip.ContentProtobuf)
		if limit != "" {
			q.Header.Set(oip.HeaderTimeout, limit)
		}
		resp, err := w.HTTP.Do(q)
		if err != nil {
			t.Fatal(err)
		}
		body, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if err != nil || resp.StatusCode != want {
			t.Errorf("timeout %q: got %s %s (%v), want %d", limit, resp.Status, body, err, want)
			continue
		}
		if want != 200 {
			continue
		}
		response, err := oip.DecodeMessage(body)
		if err != nil || response.ID != "7" || !bytes.Equal(response.Outputs[0].Data, raw([]float32{1, 2, 3, 4})) {
			t.Errorf("timeout %q: got %+v, %v", limit, response, err)
		}
	}
}

// TestPythonClient calls a worker with the gRPC library that Triton's Python clients use.
func TestPythonClient(t *testing.T) {
	w := start(t, onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Write(t), nil)
	oiptest.RunPythonClient(t, strings.TrimPrefix(w.BaseURL, "http://"),
		pb.File_internal_inference_oip_pb_inference_proto, "m")
}

// stream sends valid and invalid requests on one stream, and expects a response to each, in order.
func stream(t *testing.T, client pb.GRPCInferenceServiceClient, request *pb.ModelInferRequest) {
	t.Helper()
	s, err := client.ModelStreamInfer(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	const n = 200
	go func() {
		for i := range n {
			r := &pb.ModelInferRequest{
				ModelName: "m", Id: fmt.Sprint(i), Inputs: request.Inputs, RawInputContents: request.RawInputContents,
			}
			if i%10 == 0 {
				r.ModelName = "other"
			}
			if err := s.Send(r); err != nil {
				t.Error(err)
			}
		}
		if err := s.CloseSend(); err != nil {
			t.Error(err)
		}
	}()
	for i := 0; ; i++ {
		a, err := s.Recv()
		if errors.Is(err, io.EOF) {
			if i != n {
				t.Errorf("got %d responses, want %d", i, n)
			}
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		if id := a.InferResponse.GetId(); id != fmt.Sprint(i) || (i%10 == 0) != (a.ErrorMessage != "") {
			t.Errorf("request %d: %q, %q", i, id, a.ErrorMessage)
		}
	}
}

// TestRepository serves a Triton model repository, and loads and unloads models through the API.
func TestRepository(t *testing.T) {
	dir := t.TempDir()
	library := onnxtest.Library(t)
	put := func(path string, b []byte) {
		path = filepath.Join(dir, path)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, b, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	identity := onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Bytes()
	put("a/1/model.onnx", identity)
	put("a/2/model.onnx", identity)
	put("a/10/model.onnx", identity)
	put("a/config.pbtxt",
		[]byte(`version_policy { latest { num_versions: 2 } } output { name: "y" label_filename: `+
			`"labels.txt" } max_batch_size: 4`))
	put("a/labels.txt", []byte("left\nright\n"))
	put("b/1/model.onnx", identity)
	put("bad/1/model.onnx", []byte("no model"))
	put("odd/config.pbtxt", []byte(`model_transaction_policy { decoupled: true }`))
	w := startWith(t, "", func(c *Config) {
		c.Models = nil
		c.Repository = dir
		c.Explicit = true
		c.Load = []string{"a", "bad", "odd"}
		c.Library = library
	}, open)
	check := func(method, path, body, want string) {
		t.Helper()
		if _, _, got := send(t, w.Client, method, path, body); got != want {
			t.Errorf("%s %s:\ngot  %s\nwant %s", method, path, got, want)
		}
	}
	check("POST", "/v2/repository/index", "",
		`[{"name":"a","version":"10","state":"READY"},{"name":"a","version":"2","state":"READY"},`+
			`{"name":"bad","version":"1","state":"UNAVAILABLE","reason":"model.onnx: not an ONNX model: `+
			`byte 0 does not start a valid field"},{"name":"b"},`+
			`{"name":"odd","state":"UNAVAILABLE","reason":"model \"odd\": config.pbtxt: model_transaction_policy.decoupled: `+
			`is not supported: each request has exactly one response"}]`)
	const classes = `{"inputs":[{"name":"x","shape":[2,2],"datatype":"FP32","data":[1,2,4,3]}],` +
		`"outputs":[{"name":"y","parameters":{"classification":1}}]}`
	check("POST", "/v2/models/a/infer", classes,
		`{"model_name":"a","model_version":"10","outputs":[{"name":"y","datatype":"BYTES","shape":[2,1],`+
			`"data":["2:1:right","4:0:left"]}]}`)
	check("POST", "/v2/models/a/versions/1/infer", classes,
		`{"error":"no version \"1\" of model \"a\" here: this server has [\"10\" \"2\"]"}`)
	check("POST", "/v2/models/b/infer", classes, `{"error":"no model \"b\" here: this server has [\"a\" \"bad\"]"}`)
	check("POST", "/v2/repository/models/b/load", `{"parameters":{"config":"{\"max_batch_size\":1}"}}`, `{}`)
	check("POST", "/v2/models/b/infer", classes,
		`{"error":"a request of 2 rows exceeds the limit of 1: send fewer rows, or raise max_batch_size in the model's `+
			`configuration"}`)
	check("POST", "/v2/repository/models/b/load", `{"parameters":{"config":"{\"max_batch_size\":-1}"}}`,
		`{"error":"config: max_batch_size: expected a number from 0 to 65536, got -1"}`)
	check("POST", "/v2/repository/models/%2E%2E/load", ``,
		`{"error":"\"..\" is not a valid model name: expected a directory in the repository"}`)
	check("POST", "/v2/repository/models/odd/load", ``,
		`{"error":"model \"odd\": config.pbtxt: model_transaction_policy.decoupled: is not supported: `+
			`each request has exactly one response"}`)
	check("POST", "/v2/repository/models/b/unload", ``, `{}`)
	check("POST", "/v2/models/b/infer", classes, `{"error":"model \"b\" is not available: unloaded"}`)
	check("POST", "/v2/repository/index", `{"ready":true}`,
		`[{"name":"a","version":"10","state":"READY"},{"name":"a","version":"2","state":"READY"}]`)

	// The server is not ready while a model requested at startup is missing.
	check("GET", "/v2/health/ready", "", `{"ready":false,"error":"model \"bad\" could not be loaded: see the log"}`)
	put("bad/1/model.onnx", identity)
	check("POST", "/v2/repository/models/bad/load", ``, `{}`)
	check("GET", "/v2/health/ready", "", `{"ready":false,"error":"model \"odd\" could not be loaded: see the log"}`)
	put("odd/config.pbtxt", nil)
	put("odd/1/model.onnx", identity)
	check("POST", "/v2/repository/models/odd/load", ``, `{}`)
	check("POST", "/v2/repository/models/odd/unload", ``, `{}`)
	check("GET", "/v2/health/ready", "", `{"ready":true}`)

	// A model keeps serving requests during a reload.
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() {
		for ctx.Err() == nil {
			_, err := w.Infer(t.Context(), "a", "", &oip.Request{
				Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1, 2}, []float32{1, 2})},
			}, true)
			if err != nil {
				done <- err
				return
			}
		}
		done <- nil
	}()
	for range 10 {
		check("POST", "/v2/repository/models/a/load", ``, `{}`)
	}
	cancel()
	if err := <-done; err != nil {
		t.Error(err)
	}
}

// TestPortIsShared sends data that is neither HTTP/1 nor gRPC.
func TestPortIsShared(t *testing.T) {
	w := start(t, onnxtest.Identity(onnxtest.Float, []int64{-1}).Write(t), nil)
	c, err := net.Dial("tcp", strings.TrimPrefix(w.BaseURL, "http://"))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	fmt.Fprint(c, "SSH-2.0-OpenSSH\r\n\r\n")
	if response, err := io.ReadAll(c); err != nil || !strings.HasPrefix(string(response), "HTTP/1.1 400 ") {
		t.Errorf("got %q, %v", response, err)
	}
}
