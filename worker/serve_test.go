package worker

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"

	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func testLog(tb testing.TB) *slog.Logger {
	return slog.New(slog.NewTextHandler(tb.Output(), &slog.HandlerOptions{Level: slog.LevelDebug}))
}

// testWorker is a real worker on its own port.
type testWorker struct {
	*oip.Client
	stop context.CancelFunc
	done chan error
}

// start runs a worker for the duration of the test and checks that it exits cleanly.
func start(tb testing.TB, path string, change func(*Config)) *testWorker {
	tb.Helper()
	library := onnxtest.Library(tb)
	return startWith(tb, path, func(c *Config) {
		c.Library = library
		if change != nil {
			change(c)
		}
	}, open)
}

func startWith(tb testing.TB, path string, change func(*Config), open opener) *testWorker {
	tb.Helper()
	c := Config{
		Models: []Model{{Name: "m", Version: "3", Path: path}}, Listen: "127.0.0.1:0", Library: "library", Release: "1.2.3",
	}
	if change != nil {
		change(&c)
	}
	ctx, cancel := context.WithCancel(context.Background())
	s := &testWorker{stop: cancel, done: make(chan error, 1)}
	addr := make(chan string, 1)
	go func() {
		s.done <- run(ctx, c, testLog(tb), prometheus.NewRegistry(), func(a string) { addr <- a }, open)
	}()
	transport := &http.Transport{MaxIdleConnsPerHost: 64}
	tb.Cleanup(func() {
		cancel()
		if err := <-s.done; err != nil {
			tb.Errorf("worker: %v", err)
		}
		transport.CloseIdleConnections()
	})
	select {
	case a := <-addr:
		s.Client = &oip.Client{BaseURL: "http://" + a, HTTP: &http.Client{Transport: transport}}
	case err := <-s.done:
		s.done <- nil
		tb.Fatalf("worker: %v", err)
	}
	return s
}

// send sends one request and returns the status, headers and body.
func send(tb testing.TB, client *oip.Client, method, path, body string, header ...string) (int, http.Header, string) {
	tb.Helper()
	req, err := http.NewRequest(method, client.BaseURL+path, strings.NewReader(body))
	if err != nil {
		tb.Fatal(err)
	}
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	resp, err := client.HTTP.Do(req)
	if err != nil {
		tb.Fatal(err)
	}
	defer resp.Body.Close()
	response, err := io.ReadAll(resp.Body)
	if err != nil {
		tb.Fatal(err)
	}
	return resp.StatusCode, resp.Header, string(response)
}

func gzipped(s string) string {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	_, _ = io.WriteString(w, s) // cannot fail
	_ = w.Close()
	return b.String()
}

func raw(v any) []byte {
	b, err := binary.Append(nil, binary.LittleEndian, v)
	if err != nil {
		panic(err)
	}
	return b
}

func TestEveryDatatypeOverHTTP(t *testing.T) {
	for _, tc := range []struct {
		elem   uint64
		tensor oip.Tensor
	}{
		{onnxtest.Bool, oip.Tensor{Datatype: oip.BOOL, Data: []byte{1, 0}}},
		{onnxtest.Uint8, oip.Tensor{Datatype: oip.UINT8, Data: []byte{0, 255}}},
		{onnxtest.Uint16, oip.Tensor{Datatype: oip.UINT16, Data: raw([]uint16{1, 65535})}},
		{onnxtest.Uint32, oip.Tensor{Datatype: oip.UINT32, Data: raw([]uint32{1, math.MaxUint32})}},
		{onnxtest.Uint64, oip.Tensor{Datatype: oip.UINT64, Data: raw([]uint64{1, math.MaxUint64})}},
		{onnxtest.Int8, oip.Tensor{Datatype: oip.INT8, Data: raw([]int8{-128, 127})}},
		{onnxtest.Int16, oip.Tensor{Datatype: oip.INT16, Data: raw([]int16{-32768, 32767})}},
		{onnxtest.Int32, oip.Tensor{Datatype: oip.INT32, Data: raw([]int32{math.MinInt32, math.MaxInt32})}},
		{onnxtest.Int64, oip.Tensor{Datatype: oip.INT64, Data: raw([]int64{math.MinInt64, math.MaxInt64})}},
		{onnxtest.Float16, oip.Tensor{Datatype: oip.FP16, Data: raw([]uint16{0x3c00, 0x7e00})}},
		{onnxtest.BFloat, oip.Tensor{Datatype: oip.BF16, Data: raw([]uint16{0x3f80, 0x7fc0})}},
		{onnxtest.Float, oip.Tensor{Datatype: oip.FP32, Data: raw([]float32{-1.5, math.MaxFloat32})}},
		{onnxtest.Double, oip.Tensor{Datatype: oip.FP64, Data: raw([]float64{0.1, math.MaxFloat64})}},
		{onnxtest.String, oip.FromStrings("", nil, "", "a\x00é")},
	} {
		t.Run(string(tc.tensor.Datatype), func(t *testing.T) {
			w := start(t, onnxtest.Identity(tc.elem, []int64{-1, 2}).Write(t), nil)
			x := tc.tensor
			x.Name = "x"
			x.Shape = []int64{1, 2}
			y := x
			y.Name = "y"
			want := &oip.Response{ModelName: "m", ModelVersion: "3", ID: "7", Outputs: []oip.Tensor{y}}
			for _, way := range []struct{ in, out bool }{{true, true}, {true, false}, {false, true}, {false, false}} {
				r := &oip.Request{ID: "7", Inputs: []oip.Tensor{x}, BinaryOutput: way.out}
				got, err := w.Infer(t.Context(), "m", "3", r, way.in)
				if err != nil || !reflect.DeepEqual(got, want) {
					t.Errorf("binary %+v: got %+v, %v\nwant %+v", way, got, err, want)
				}
			}
		})
	}
}

// execution matches the machine-dependent part of the model metadata.
var execution = regexp.MustCompile(
	`,"execution":\{"provider":"cpu[^}]*"threads":1,"instances":\d+,"batching":"[^"]*"\}`)

func TestCoreEndpoints(t *testing.T) {
	w := start(t, onnxtest.Identity(onnxtest.Float, []int64{-1, 2}, [2]string{"author", "me"}).Write(t), nil)
	infer := `{"id":"1","inputs":[{"name":"x","shape":[1,2],"datatype":"FP32","data":[[1.5,-2]]}],` +
		`"outputs":[{"name":"y"}]}`
	metadata := `{"name":"m","versions":["3"],"platform":"onnxruntime_onnx",` +
		`"inputs":[{"name":"x","datatype":"FP32","shape":[-1,2]}],` +
		`"outputs":[{"name":"y","datatype":"FP32","shape":[-1,2]}],"properties":{"author":"me"}}`
	response := `{"model_name":"m","model_version":"3","id":"1",` +
		`"outputs":[{"name":"y","datatype":"FP32","shape":[1,2],"data":[1.5,-2]}]}`
	for _, tc := range []struct {
		method, path, body string
		status             int
		want               string
	}{
		{
			"GET", "/v2", "", 200,
			`{"name":"rxvision ` +
				`worker","version":"1.2.3","extensions":["classification","model_repository",` +
				`"model_repository(unload_dependents)","schedule_policy","model_configuration","binary_tensor_data",` +
				`"statistics"]}`,
		},
		{"GET", "/", "", 200, `{"status":"alive"}`},
		{"GET", "/v2/health/live", "", 200, `{"live":true}`},
		{"GET", "/v2/health/ready", "", 200, `{"ready":true}`},
		{"GET", "/v2/systemsharedmemory/status", "", 200, `[]`},
		{"PUT", "/v2/logging", "", 405, `{"error":"/v2/logging: expected method GET or POST, got PUT"}`},
		{"HEAD", "/v2/health/ready", "", 200, ``},
		{"GET", "/v2/models/m", "", 200, metadata},
		{"GET", "/v2/models/m/versions/3", "", 200, metadata},
		{"GET", "/v2/models/m/ready", "", 200, `{"name":"m","ready":true}`},
		{"GET", "/v2/models/m/versions/3/ready", "", 200, `{"name":"m","ready":true}`},
		{"POST", "/v2/models/m/infer", infer, 200, response},
		{"POST", "/v2/models/m/versions/3/infer", infer, 200, response},

		{"GET", "/v2/models/other", "", 404, `{"error":"no model \"other\" here: this server has [\"m\"]"}`},
		{
			"GET", "/v2/models/m/versions/4/ready", "", 404,
			`{"error":"no version \"4\" of model \"m\" here: this server has [\"3\"]"}`,
		},
		{"POST", "/v2/models/other/infer", infer, 404, `{"error":"no model \"other\" here: this server has [\"m\"]"}`},
		{"GET", "/v2/models/m/infer", "", 405, `{"error":"/v2/models/m/infer: expected method POST, got GET"}`},
		{"DELETE", "/v2", "", 405, `{"error":"/v2: expected method GET, got DELETE"}`},
		{"GET", "/v3", "", 404, `{"error":"no such path: /v3"}`},
	} {
		status, header, body := send(t, w.Client, tc.method, tc.path, tc.body)
		body = execution.ReplaceAllString(body, "")
		wrongType := tc.want != "" && header.Get("Content-Type") != "application/json"
		if status != tc.status || body != tc.want || wrongType {
			t.Errorf("%s %s: got %d %s\nwant %d %s", tc.method, tc.path, status, body, tc.status, tc.want)
		}
	}
	if err := errors.Join(w.Live(t.Context()), w.Ready(t.Context()), w.ModelReady(t.Context(), "m", "3")); err != nil {
		t.Error(err)
	}
	if m, err := w.Metadata(t.Context(), "m", ""); err != nil || m.Properties["author"] != "me" {
		t.Errorf("got %+v, %v", m, err)
	}
	if err := w.ModelReady(t.Context(), "x", ""); oip.StatusOf(err) != 404 {
		t.Error(err)
	}
}

// TestPredict calls a model using KServe's V1 protocol.
func TestPredict(t *testing.T) {
	s := start(t, onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Write(t), nil)
	for _, c := range []struct {
		method, path, body string
		status             int
		want               string
	}{
		{"GET", "/v1/models", "", 200, `{"models":["m"],"object":"list","data":[]}`},
		{"GET", "/v1/models/m", "", 200, `{"name":"m","ready":true}`},
		{"GET", "/v1/models/n", "", 404, `no model`},
		{"POST", "/v1/models/m:predict", `{"instances":[[1,2],[3,4.5]]}`, 200, `{"predictions":[[1,2],[3,4.5]]}`},
		{"POST", "/v1/models/m/versions/3:predict", `{"instances":[{"x":[1,2]}]}`, 200, `{"predictions":[[1,2]]}`},
		{"POST", "/v1/models/m:predict", `{"instances":[[1,2,3]]}`, 400, `shape`},
		{"POST", "/v1/models/n:predict", `{"instances":[[1,2]]}`, 404, `no model`},
		{"GET", "/v1/models/m:predict", "", 405, `expected method POST`},
		{"POST", "/v1/models/m", "", 405, `expected method GET`},
	} {
		status, _, body := send(t, s.Client, c.method, c.path, c.body)
		if status != c.status || !strings.Contains(body, c.want) {
			t.Errorf("%s %s %s: %d %s, want %d and %s", c.method, c.path, c.body, status, body, c.status, c.want)
		}
	}
}

func TestBadRequests(t *testing.T) {
	w := start(t, onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Write(t), func(c *Config) { c.MaxBody = 1000 })
	x := func(rest string) string { return `{"inputs":[{"name":"x",` + rest + `}]}` }
	const setting = "max_body_bytes in the task's config, or --max-body-bytes of rxvision serve"
	for _, tc := range []struct {
		name, body string
		header     []string
		status     int
		want       string
	}{
		{"not JSON", "hello", nil, 400, `expected an inference request (a JSON object), got "hello" at byte 0`},
		{"empty", "", nil, 400, `expected an inference request (a JSON object), got the end of the JSON at byte 0`},
		{"no input", `{"inputs":[]}`, nil, 400, `input "x" is missing: expected FP32 of shape [-1,2]`},
		{
			"wrong name", `{"inputs":[{"name":"z","shape":[1,2],"datatype":"FP32","data":[1,2]}]}`, nil, 400,
			`unknown input "z", the model has "x"; input "x" is missing: expected FP32 of shape [-1,2]`,
		},
		{
			"wrong shape", x(`"shape":[1,3],"datatype":"FP32","data":[1,2,3]`), nil, 400,
			`input "x": expected shape [-1,2], got [1,3]`,
		},
		{
			"wrong type", x(`"shape":[1,2],"datatype":"INT64","data":[1,2]`), nil, 400,
			`input "x": expected datatype FP32, got INT64`,
		},
		{
			"wrong size", x(`"shape":[1,2],"datatype":"FP32","data":[1,2,3]`), nil, 400,
			`input "x": data: expected 2 elements, got 3`,
		},
		{
			"wrong binary size", x(`"shape":[1,2],"datatype":"FP32","parameters":{"binary_data_size":4}`) + "1234",
			[]string{oip.HeaderLength, "93"},
			400,
			`input "x": FP32 of shape [1 2]: expected 2 elements of 4 bytes, got 4 bytes`,
		},
		{
			"wrong output", `{"inputs":[{"name":"x","shape":[1,2],"datatype":"FP32","data":[1,2]}],"outputs":[{"name":"z"}]}`,
			nil, 400, `unknown output "z", the model has "y"`,
		},
		{
			"header length", "{}",
			[]string{oip.HeaderLength, "9"},
			400,
			`Inference-Header-Content-Length is 9, but the body has 2 bytes`,
		},
		{
			"invalid header length", "{}",
			[]string{oip.HeaderLength, "-1"},
			400,
			`Inference-Header-Content-Length: expected a number of bytes, got "-1"`,
		},
		{
			"unknown encoding", "{}",
			[]string{"Content-Encoding", "br"},
			415,
			`Content-Encoding "br": unsupported encoding: use gzip, deflate or identity`,
		},
		{
			"not compressed", "{}, which is longer than the head",
			[]string{"Content-Encoding", "gzip"},
			400,
			`cannot decompress the body: gzip: invalid header`,
		},
		{
			"too large after decompression", gzipped(strings.Repeat(" ", 1001)),
			[]string{"Content-Encoding", "gzip"},
			413,
			"the body exceeds the limit of 1000 bytes: raise " + setting,
		},
		{"JSON bomb, deep", `{"a":` + strings.Repeat("[", 900), nil, 400, `JSON nested deeper than 64`},
		{
			"JSON bomb, large", x(`"shape":[1000000000,1000000],"datatype":"FP32","data":[1]`), nil, 400,
			`input "x": shape [1000000000 1000000]: expected 1000000000000000 elements, got 1`,
		},
		{
			"JSON bomb, overflow", x(`"shape":[4611686014132420609,4],"datatype":"FP32","data":[1]`), nil, 400,
			`input "x": shape [4611686014132420609 4]: the number of elements overflows 63 bits`,
		},
		{
			"too large", strings.Repeat(" ", 1001), nil, 413,
			"a body of 1001 bytes exceeds the limit of 1000: raise " + setting,
		},
	} {
		status, _, body := send(t, w.Client, "POST", "/v2/models/m/infer", tc.body, tc.header...)
		want, _ := json.Marshal(oip.ErrorResponse{Error: tc.want})
		if status != tc.status || body != string(want) {
			t.Errorf("%s: got %d %s\nwant %d %s", tc.name, status, body, tc.status, want)
		}
	}
	status, _, body := send(t, w.Client, "POST", "/v2/models/m/infer",
		gzipped(x(`"shape":[1,2],"datatype":"FP32","data":[1,2]`)), "Content-Encoding", "gzip")
	if status != 200 {
		t.Errorf("valid gzip body: got %d %s, want 200", status, body)
	}
	// Without Content-Length, the limit is enforced while reading.
	resp, err := w.HTTP.Post(w.BaseURL+"/v2/models/m/infer", "application/json",
		io.MultiReader(strings.NewReader(strings.Repeat(" ", 2000))))
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	if resp.StatusCode != 413 {
		t.Errorf("chunked: got %s", resp.Status)
	}
	_, err = w.Infer(t.Context(), "m", "", &oip.Request{
		Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1, 2}, []float32{1, 2})},
	}, true)
	if err != nil {
		t.Errorf("valid request after the bad ones: %v", err)
	}
}

func TestRequestMetrics(t *testing.T) {
	w := start(t, onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Write(t), func(c *Config) {
		c.Providers = []ort.Provider{{Name: "cuda"}, {Name: "cpu"}}
	})
	for range 3 {
		_, err := w.Infer(t.Context(), "m", "", &oip.Request{
			Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{5, 2}, make([]float32, 10))},
		}, true)
		if err != nil {
			t.Fatal(err)
		}
	}
	send(t, w.Client, "POST", "/v2/models/m/infer", "{")
	_, _, body := send(t, w.Client, "GET", "/metrics", "")
	for _, line := range []string{
		`nv_inference_request_success{model="m",version="3"} 3`,
		`nv_inference_count{model="m",version="3"} 15`,
		`nv_inference_exec_count{model="m",version="3"} 3`,
		`nv_inference_request_failure{model="m",reason="OTHER",version="3"} 1`,
		`nv_inference_request_failure{model="m",reason="REJECTED",version="3"} 0`,
		`nv_inference_pending_request_count{model="m",version="3"} 0`,
		`rxvision_inference_stage_duration_seconds_count{model="m",stage="compute",version="3"} 3`,
		`rxvision_inference_operations{model="m",provider="cpu",version="3"} 1`,
	} {
		if !strings.Contains(body, line+"\n") {
			t.Errorf("no line %s in\n%s", line, body)
		}
	}
	if !strings.Contains(body,
		"\nrxvision_inference_provider_info{model=\"m\",provider=\"cpu\",reason=\"provider cuda cannot be used: ") {
		t.Errorf("no reason for the CPU fallback in\n%s", body)
	}
}

// TestFashion serves the sample model and classifies the real test images concurrently.
func TestFashion(t *testing.T) {
	const path = "../examples/fashion/fashion.onnx"
	files, _ := filepath.Glob("../examples/fashion/images/*.png")
	if _, err := os.Stat(path); err != nil || len(files) == 0 {
		t.Fatalf("the checked-in sample model or its images are missing: %v, %d images", err, len(files))
	}
	w := start(t, path, nil)
	var wg sync.WaitGroup
	var right atomic.Int64
	work := make(chan string)
	for range 8 {
		wg.Go(func() {
			for file := range work {
				data, err := os.ReadFile(file)
				if err != nil {
					t.Error(err)
					continue
				}
				status, _, body := send(t, w.Client, "POST", "/v1/models/m/classify", string(data))
				var got vision.Response
				if err := json.Unmarshal([]byte(body), &got); err != nil || status != 200 {
					t.Errorf("%s: got %d %s", file, status, body)
					continue
				}
				if strings.HasSuffix(file, fmt.Sprintf("-%d.png", got.Classes[0].Index)) {
					right.Add(1)
				}
			}
		})
	}
	for _, file := range files {
		work <- file
	}
	close(work)
	wg.Wait()
	if share := float64(right.Load()) / float64(len(files)); share < 0.85 {
		t.Errorf("got accuracy %.3f on %d images, want at least 0.85", share, len(files))
	}
}

func TestModelsThatCannotBeServed(t *testing.T) {
	library := onnxtest.Library(t)
	good := onnxtest.Identity(onnxtest.Float, []int64{1}).Bytes()
	foreign := onnxtest.Identity(onnxtest.Float, []int64{1})
	foreign.Nodes[0].Op = "Sorcery"
	foreign.Nodes[0].Domain = "rx"
	labels := onnxtest.Identity(onnxtest.Float, []int64{1}, [2]string{vision.KeyLabels, `[""]`})
	for _, tc := range []struct {
		name  string
		bytes []byte
		want  string
	}{
		{"no model", []byte("hello, world"), "model.onnx: not an ONNX model: byte 2 does not start a valid field"},
		{
			"truncated", good[:len(good)/2],
			"model.onnx: truncated ONNX model: the field at byte 17 needs 67 bytes, 27 are left",
		},
		{
			"operator", foreign.Bytes(),
			"model.onnx: operator rx:Sorcery: ONNX Runtime has no such operator (version 1.31.1)",
		},
		{
			"metadata", labels.Bytes(),
			`model.onnx: image settings: rxvision.preprocess: required when other image keys are set: ` +
				`add the --mean and --std that were used in training`,
		},
	} {
		path := onnxtest.WriteBytes(t, tc.bytes)
		_, err := Check(t.Context(), Model{Name: "m", Path: path}, "", library)
		t.Logf("%s: %v", tc.name, err)
		if err == nil || err.Error() != tc.want {
			t.Errorf("%s: got %v\nwant %s", tc.name, err, tc.want)
		}
		c := Config{Models: []Model{{Name: "m", Path: path}}, Listen: "127.0.0.1:0", Library: library}
		ctx, cancel := context.WithCancel(t.Context())
		runErr := Run(ctx, c, testLog(t), prometheus.NewRegistry(), func(string) { cancel() })
		cancel()
		if runErr == nil || runErr.Error() != "worker: "+err.Error() {
			t.Errorf("%s: run: got %v\nwant worker: %v", tc.name, runErr, err)
		}
	}
	m, err := Check(t.Context(), Model{Name: "model", Path: onnxtest.WriteBytes(t, good)}, "", library)
	if want := (oip.ModelMetadata{
		Name: "model", Platform: "onnxruntime_onnx", Properties: map[string]string{"rxvision_trial": "passed"},
		Inputs:  []oip.TensorMetadata{{Name: "x", Datatype: oip.FP32, Shape: []int64{1}}},
		Outputs: []oip.TensorMetadata{{Name: "y", Datatype: oip.FP32, Shape: []int64{1}}},
	}); err != nil || !reflect.DeepEqual(m, want) {
		t.Errorf("got %+v, %v", m, err)
	}
}

// TestCheckSymlinkedRepository checks an ensemble in the layout that agents create: symlinks to cached files with
// different names. The step model has its weights in a separate file.
func TestCheckSymlinkedRepository(t *testing.T) {
	library := onnxtest.Library(t)
	dir := t.TempDir()
	cache := t.TempDir()
	sum := onnxtest.Model{
		Nodes: []onnxtest.Node{{Op: "Add", Inputs: []string{"x", "w"}, Outputs: []string{"y"}}},
		Initializers: []onnxtest.Tensor{
			{Name: "w", Elem: onnxtest.Float, Dims: []int64{2}, External: "weights.bin", Raw: make([]byte, 8)},
		},
		Inputs:  []onnxtest.Value{{Name: "x", Elem: onnxtest.Float, Dims: []int64{-1, 2}}},
		Outputs: []onnxtest.Value{{Name: "y", Elem: onnxtest.Float, Dims: []int64{-1, 2}}},
	}
	put := func(name, content string) {
		t.Helper()
		at := filepath.Join(cache, strings.ReplaceAll(name, "/", "-"))
		link := filepath.Join(dir, name)
		err := errors.Join(os.WriteFile(at, []byte(content), 0o600), os.MkdirAll(filepath.Dir(link), 0o755),
			os.Symlink(at, link))
		if err != nil {
			t.Fatal(err)
		}
	}
	put("sum/3/model.onnx", string(sum.Bytes()))
	put("sum/3/weights.bin", string(make([]byte, 8)))
	graph := `input { name: "a" data_type: TYPE_FP32 dims: [ -1, %d ] }
		output { name: "b" data_type: TYPE_FP32 dims: [ -1, 2 ] }
		ensemble_scheduling { step { model_name: "sum" input_map { key: "x" value: "a" }
			output_map { key: "y" value: "b" } } }`
	put("good/config.pbtxt", fmt.Sprintf(graph, 2))
	put("bad/config.pbtxt", fmt.Sprintf(graph, 3))
	check := func(name string) (oip.ModelMetadata, error) {
		m, err := Find(dir, name)
		if err != nil {
			t.Fatal(err)
		}
		return Check(t.Context(), m, dir, library)
	}
	if m, err := check("good"); err != nil || m.Platform != "ensemble" ||
		len(m.Inputs) != 1 || m.Inputs[0].Name != "a" {
		t.Errorf("got %+v, %v", m, err)
	}
	if m, err := check("sum"); err != nil || m.Platform != "onnxruntime_onnx" {
		t.Errorf("got %+v, %v", m, err)
	}
	_, err := check("bad")
	if err == nil || !strings.Contains(err.Error(),
		"step 1, sum: input x: expected FP32 of shape [-1 2], but the request provides FP32 of shape [-1 3]") {
		t.Errorf("mismatched tensors: %v", err)
	}
}

// TestObjectiveFindsThreads checks that a latency objective triggers thread tuning when Threads is unset, as it is by
// default in the CLI.
func TestObjectiveFindsThreads(t *testing.T) {
	w := start(t, "../examples/fashion/fashion.onnx", func(c *Config) {
		c.Models[0].Config = &pb.ModelConfig{
			Parameters: map[string]*pb.ModelParameter{modelconfig.Objective: {StringValue: "1"}},
		}
	})
	m, err := w.Metadata(t.Context(), "m", "")
	if err != nil || !strings.Contains(m.Execution.Batching, "threads per run") {
		t.Errorf("the thread count was not tuned: %+v, %v", m.Execution, err)
	}
}

func TestConfigReportsAllErrors(t *testing.T) {
	err := Run(t.Context(), Config{
		Processors: -1, Threads: -1, MaxConcurrent: 5000, MaxQueue: 1 << 20, MemoryLimit: -1, MaxBody: -1, DrainTimeout: -1,
	}, testLog(t), prometheus.NewRegistry(), nil)
	want := `worker: expected a model file or a model repository (--repository), got neither
--listen is missing
--ort-library is missing
--processors: expected 1 to 65536, got -1
--threads: expected 1 to 1024, got -1
--max-concurrent: expected 1 to 1024, got 5000
--max-queue: expected -1 to 65536, got 1048576
--gpu-memory: expected 0 to 9223372036854775807, got -1
--max-body-bytes: expected 1 to 2147483648, got -1
drain timeout: expected 1ms to 1h0m0s, got -1ns`
	if err == nil || err.Error() != want {
		t.Errorf("got\n%v\nwant\n%s", err, want)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	err = Run(t.Context(), Config{Models: []Model{{Name: "m", Path: "p"}}, Library: "l", Listen: l.Addr().String()},
		testLog(t), prometheus.NewRegistry(), nil)
	if err == nil || !strings.Contains(err.Error(), "address already in use") {
		t.Errorf("port in use: %v", err)
	}
}

// blockingModel is a fake model whose runs block until they are released.
type blockingModel struct {
	running chan struct{}
	release chan struct{}
}

func (s *blockingModel) Bind(inputs []oip.Tensor, _ []string) ([]oip.Tensor, error) {
	return inputs, nil
}

func (s *blockingModel) Run(ctx context.Context, inputs []oip.Tensor, _ []string) (*ort.Result, error) {
	s.running <- struct{}{}
	select {
	case <-s.release:
		return &ort.Result{Outputs: slices.Clone(inputs)}, nil
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
}

func (s *blockingModel) Close() {}

// signaling wraps a real model and signals the start of each run.
type signaling struct {
	runner
	running chan struct{}
}

func (s *signaling) Run(ctx context.Context, inputs []oip.Tensor, outputs []string) (*ort.Result, error) {
	s.running <- struct{}{}
	return s.runner.Run(ctx, inputs, outputs)
}

// startBlocking starts a worker that serves s.
func startBlocking(t *testing.T, s *blockingModel, change func(*Config)) *testWorker {
	t.Helper()
	return startWith(t, "path", change, s.open)
}

func (s *blockingModel) open(
	_ context.Context, _ Model, w *Config, stats *statistics, log *slog.Logger,
) (*model, error) {
	return &model{runner: s, batcher: newBatcher(s, resolveSettings(new(pb.ModelConfig), w).policy, nil, stats, log)}, nil
}

func TestNotReadyWhileLoading(t *testing.T) {
	addr := rxtest.FreeAddr(t)
	loaded := make(chan struct{})
	client := &oip.Client{BaseURL: "http://" + addr, HTTP: &http.Client{Transport: new(http.Transport)}}
	defer client.HTTP.CloseIdleConnections()
	done := make(chan *testWorker)
	go func() {
		done <- startWith(t, "path", func(c *Config) { c.Listen = addr },
			func(context.Context, Model, *Config, *statistics, *slog.Logger) (*model, error) {
				<-loaded
				return &model{
					runner:  new(blockingModel),
					batcher: newBatcher(new(blockingModel), policy{}, nil, new(statistics), testLog(t)),
				}, nil
			})
	}()
	rxtest.Await(t, "the worker listens", func() bool { return client.Live(t.Context()) == nil })
	for path, why := range map[string]string{
		"/v2/health/ready": "the worker is still loading", "/v2/models/m/ready": `model \"m\" is still loading`,
	} {
		status, header, body := send(t, client, "GET", path, "")
		if status != 503 || header.Get("Retry-After") != "1" ||
			!strings.Contains(body, `"ready":false,"error":"`+why+`"}`) {
			t.Errorf("%s: got %d %s", path, status, body)
		}
	}
	status, header, body := send(t, client, "POST", "/v2/models/m/infer", "{}")
	if status != 503 || header.Get("Retry-After") != "1" || body != `{"error":"model \"m\" is still loading"}` {
		t.Errorf("got %d %s", status, body)
	}
	close(loaded)
	<-done
	if err := client.Ready(t.Context()); err != nil {
		t.Error(err)
	}
}

// TestServesDuringDrainDelay checks that a draining worker reports not ready but still serves requests.
func TestServesDuringDrainDelay(t *testing.T) {
	s := &blockingModel{running: make(chan struct{}, 1), release: make(chan struct{})}
	close(s.release)
	reg := prometheus.NewRegistry()
	w, err := newWorker(Config{MaxBody: 1000, BodyMemory: 8000, MaxQueue: 1}, testLog(t), reg, s.open)
	if err != nil {
		t.Fatal(err)
	}
	if err := w.repository.add(t.Context(), Model{Name: "m"}); err != nil {
		t.Fatal(err)
	}
	w.draining.Store(true)
	server := httptest.NewServer(w.routes(reg))
	defer server.Close()
	client := &oip.Client{BaseURL: server.URL, HTTP: server.Client()}
	for _, path := range []string{"/v2/health/ready", "/v2/models/m/ready"} {
		status, _, body := send(t, client, "GET", path, "")
		if status != 503 || !strings.Contains(body, "the worker is stopping") {
			t.Errorf("%s: got %d %s", path, status, body)
		}
	}
	// The response closes the connection, so that the client reconnects to another worker.
	resp, err := client.HTTP.Post(client.BaseURL+"/v2/models/m/infer", "application/json",
		strings.NewReader(smallRequest))
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	if resp.StatusCode != 200 || !resp.Close {
		t.Errorf("got %s, close %t", resp.Status, resp.Close)
	}
}

const smallRequest = `{"inputs":[{"name":"x","shape":[1],"datatype":"FP32","data":[1]}]}`

// sendConcurrently sends n concurrent requests and returns a channel of their statuses.
func sendConcurrently(t *testing.T, client *oip.Client, n int) chan int {
	t.Helper()
	statuses := make(chan int, n)
	for range n {
		go func() {
			status, _, _ := send(t, client, "POST", "/v2/models/m/infer", smallRequest)
			statuses <- status
		}()
	}
	return statuses
}

// hasMetric reports whether the metrics contain line.
func hasMetric(t *testing.T, client *oip.Client, line string) bool {
	t.Helper()
	_, _, body := send(t, client, "GET", "/metrics", "")
	return strings.Contains(body, line+"\n")
}

func TestQueueFull(t *testing.T) {
	s := &blockingModel{running: make(chan struct{}, 10), release: make(chan struct{})}
	w := startBlocking(t, s, func(c *Config) {
		c.MaxConcurrent = 2
		c.MaxQueue = 3
	})
	statuses := sendConcurrently(t, w.Client, 5)
	rxtest.Await(t, "two requests are running and three are queued", func() bool {
		return len(s.running) == 2 &&
			hasMetric(t, w.Client, `nv_inference_pending_request_count{model="m",version="3"} 3`) &&
			hasMetric(t, w.Client, `rxvision_inference_running_request_count{model="m",version="3"} 2`)
	})
	status, header, body := send(t, w.Client, "POST", "/v2/models/m/infer", smallRequest)
	if header.Get(oip.HeaderQueueTime) != "" {
		t.Error("a rejected request has a queue time header")
	}
	if status != 429 || header.Get("Retry-After") != "1" ||
		body != `{"error":"the model's queue is full: 3 requests are already waiting: try again later, `+
			`or raise max_queue_size in the model's configuration (if unset, --max-queue of rxvision serve)"}` {
		t.Errorf("got %d %s", status, body)
	}
	close(s.release)
	for range 5 {
		if status := <-statuses; status != 200 {
			t.Errorf("got %d", status)
		}
	}
	if !hasMetric(t, w.Client, `nv_inference_request_failure{model="m",reason="REJECTED",version="3"} 1`) {
		t.Error("the metrics do not count the rejected request")
	}
	_, header, _ = send(t, w.Client, "POST", "/v2/models/m/infer", smallRequest)
	if us, err := strconv.ParseInt(header.Get(oip.HeaderQueueTime), 10, 64); err != nil || us < 0 {
		t.Errorf("missing or invalid queue time header: %v", header)
	}
}

func TestBodyMemoryLimit(t *testing.T) {
	s := &blockingModel{running: make(chan struct{}, 20), release: make(chan struct{})}
	w := startBlocking(t, s, func(c *Config) {
		c.MaxConcurrent = 20
		c.MaxBody = int64(len(smallRequest))
	})
	for range 2 { // the second round checks that the memory was released
		statuses := sendConcurrently(t, w.Client, heldBodies)
		rxtest.Await(t, "all requests are running", func() bool { return len(s.running) == heldBodies })
		status, _, body := send(t, w.Client, "POST", "/v2/models/m/infer", smallRequest)
		if status != 429 ||
			body != `{"error":"request memory limit reached: request bodies would total 594 bytes and the limit is 528: `+
				`try again later, or raise the task's memory or --body-memory of rxvision serve"}` {
			t.Errorf("got %d %s", status, body)
		}
		for range heldBodies {
			s.release <- struct{}{}
			<-s.running
		}
		for range heldBodies {
			if status := <-statuses; status != 200 {
				t.Errorf("got %d", status)
			}
		}
	}
}

func TestDisconnectCancelsRun(t *testing.T) {
	s := &blockingModel{running: make(chan struct{}, 1), release: make(chan struct{})}
	w := startBlocking(t, s, nil)
	client := w.Client
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error)
	go func() {
		_, err := client.Infer(ctx, "m", "", &oip.Request{
			Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1}, []float32{1})},
		}, true)
		done <- err
	}()
	<-s.running
	cancel()
	if err := <-done; !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
	rxtest.Await(t, "the run is canceled", func() bool {
		return hasMetric(t, client, `nv_inference_request_failure{model="m",reason="CANCELED",version="3"} 1`)
	})
}

func TestDrainFinishesInFlightRequests(t *testing.T) {
	s := &blockingModel{running: make(chan struct{}, 3), release: make(chan struct{})}
	w := startBlocking(t, s, func(c *Config) { c.MaxConcurrent = 1 })
	statuses := sendConcurrently(t, w.Client, 3)
	rxtest.Await(t, "one request is running and two are queued", func() bool {
		return len(s.running) == 1 && hasMetric(t, w.Client, `nv_inference_pending_request_count{model="m",version="3"} 2`)
	})
	w.stop()
	rxtest.Await(t, "new connections are refused", func() bool {
		c, err := net.Dial("tcp", strings.TrimPrefix(w.BaseURL, "http://"))
		if err == nil {
			c.Close()
		}
		return err != nil
	})
	close(s.release)
	for range 3 {
		if status := <-statuses; status != 200 {
			t.Errorf("in-flight request: got %d, want 200", status)
		}
	}
}

func TestStopWhileTheModelLoads(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	c := Config{Models: []Model{{Name: "m", Path: "p"}}, Listen: "127.0.0.1:0", Library: "l"}
	err := run(ctx, c, testLog(t), prometheus.NewRegistry(), func(string) { t.Error("ready") },
		func(ctx context.Context, _ Model, _ *Config, _ *statistics, _ *slog.Logger) (*model, error) {
			cancel()
			return nil, ctx.Err()
		})
	if err != nil {
		t.Error(err)
	}
}

func TestDrainTimeoutCancelsRequests(t *testing.T) {
	running := make(chan struct{}, 1)
	library := onnxtest.Library(t)
	w := startWith(t, onnxtest.Slow(5000).Write(t), func(c *Config) {
		c.Library = library
		c.DrainTimeout = time.Millisecond
	},
		func(ctx context.Context, source Model, c *Config, stats *statistics, log *slog.Logger) (*model, error) {
			m, err := open(ctx, source, c, stats, log)
			if err == nil {
				m.batcher.runner = &signaling{m.runner, running}
			}
			return m, err
		})
	x := oip.FromFloat32("x", []int64{700, 700}, make([]float32, 700*700)) // takes minutes unless canceled
	done := make(chan error)
	go func() {
		_, err := w.Infer(t.Context(), "m", "", &oip.Request{Inputs: []oip.Tensor{x}, BinaryOutput: true}, true)
		done <- err
	}()
	<-running
	w.stop()
	err := <-done
	if oip.StatusOf(err) != 503 ||
		err.Error() != "the worker is stopping and could not wait for this request any longer" {
		t.Errorf("got %v", err)
	}
}

func BenchmarkFashion(b *testing.B) {
	for _, binary := range []bool{true, false} {
		b.Run(map[bool]string{true: "binary", false: "json"}[binary], func(b *testing.B) {
			w := start(b, "../examples/fashion/fashion.onnx", nil)
			r := &oip.Request{
				Inputs:       []oip.Tensor{oip.FromFloat32("images", []int64{1, 1, 28, 28}, make([]float32, 784))},
				BinaryOutput: binary,
			}
			b.ReportAllocs()
			b.SetParallelism(16)
			b.RunParallel(func(pb *testing.PB) {
				for pb.Next() {
					if _, err := w.Infer(context.Background(), "m", "", r, binary); err != nil {
						b.Fatal(err)
					}
				}
			})
		})
	}
}
