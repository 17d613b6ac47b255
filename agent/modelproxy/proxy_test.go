package modelproxy

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/rxtest"
)

const (
	inferPath      = "/v2/models/outer/versions/3/infer"
	headerDeclined = route.HeaderDeclined
)

type fixture struct {
	t      *testing.T
	url    string
	server *httptest.Server
	drain  context.CancelFunc
	done   chan struct{}
}

// start runs a proxy with one slot in front of a handler.
func start(t *testing.T, protocol string, handler http.HandlerFunc, changes ...func(*Config)) *fixture {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	rxtest.Must(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	f := &fixture{t, "http://" + l.Addr().String(), httptest.NewServer(handler), cancel, make(chan struct{})}
	c := Config{
		Backend: f.server.Listener.Addr().String(), Model: "outer", Version: 3, Paths: []string{"GET /items/*"},
		Server: cluster.ModelServer{Protocol: protocol, Slots: 1, Name: "inner", Health: "/health"},
	}
	for _, change := range changes {
		change(&c)
	}
	go func() {
		defer close(f.done)
		if err := Run(ctx, c, l, nil, slog.New(slog.DiscardHandler)); err != nil {
			t.Error(err)
		}
	}()
	t.Cleanup(func() {
		<-f.done
		f.server.Close()
	})
	return f
}

// send returns a response whose body is unread. The header alternates names and values.
func (f *fixture) send(route, body string, header ...string) *http.Response {
	f.t.Helper()
	method, path, _ := strings.Cut(route, " ")
	req, err := http.NewRequestWithContext(f.t.Context(), method, f.url+path, strings.NewReader(body))
	rxtest.Must(f.t, err)
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	rxtest.Must(f.t, err)
	return resp
}

// answer returns the status, the reason for declining, and the body of a response.
func (f *fixture) answer(route, body string, header ...string) string {
	f.t.Helper()
	resp := f.send(route, body, header...)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	rxtest.Must(f.t, err)
	return fmt.Sprintf("%d %s %s", resp.StatusCode, resp.Header.Get(headerDeclined), text)
}

func (f *fixture) expect(want, route, body string, header ...string) {
	f.t.Helper()
	if got := f.answer(route, body, header...); !strings.Contains(got, want) {
		f.t.Errorf("%s: got %s, want %s", route, got, want)
	}
}

func (f *fixture) await(want, route string) {
	f.t.Helper()
	rxtest.Await(f.t, route+" returns "+want, func() bool { return strings.Contains(f.answer(route, ""), want) })
}

func TestSlotsAndDrain(t *testing.T) {
	const route = "POST /v1/chat/completions"
	finish := make(chan struct{})
	var started, canceled atomic.Int64
	f := start(t, cluster.ProtocolOpenAI, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet {
			return
		}
		started.Add(1)
		_, _ = io.Copy(w, r.Body)
		w.(http.Flusher).Flush()
		select {
		case <-finish:
			fmt.Fprint(w, " end")
		case <-r.Context().Done():
			canceled.Add(1)
		}
	})

	first := f.send(route, "a")
	f.expect("503 busy", route, strings.Repeat("b", 1<<20))
	f.expect("200", "GET /v2/health/ready", "")
	first.Body.Close()
	rxtest.Await(t, "the server sees that the client has left", func() bool { return canceled.Load() == 1 })
	f.await(`rxvision_inference_running_request_count{model="outer",version="3"} 0`, "GET /metrics")

	second := f.send(route, "c")
	defer second.Body.Close()
	f.drain()
	f.await("503 draining", "GET /v2/health/ready")
	f.expect("503 draining", route, "d")
	close(finish)
	if text, err := io.ReadAll(second.Body); string(text) != "c end" || err != nil {
		t.Errorf("the open stream got %q (error: %v), want all of it", text, err)
	}
	<-f.done
	if n := started.Load(); n != 2 {
		t.Errorf("the server got %d requests, want 2", n)
	}
}

func TestServerFails(t *testing.T) {
	f := start(t, cluster.ProtocolOpenAI, func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/health":
			http.Error(w, "loading", http.StatusServiceUnavailable)
			return
		case "/v1/completions":
			w.(http.Flusher).Flush()
		}
		panic(http.ErrAbortHandler)
	})
	f.expect(`503  {"error":"GET /health: the model server returned status 503 loading"}`, "GET /v2/health/ready", "")
	f.expect(`502  {"error":"the model server did not respond`, "POST /v1/embeddings", "")

	broken := f.send("POST /v1/completions", "")
	defer broken.Body.Close()
	if _, err := io.ReadAll(broken.Body); err == nil {
		t.Error("a broken stream ends cleanly, want an error")
	}

	f.server.Close()
	f.expect("503 unavailable", "POST /v1/completions", "{}")
}

func TestOnlyInferencePasses(t *testing.T) {
	f := start(t, cluster.ProtocolOpenAI, func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "token=%s trace=%s", r.Header.Get("Authorization"), r.Header.Get("Traceparent"))
	})
	f.expect("token= trace=t", "POST /v1/responses", "", "Authorization", "Bearer secret", "Traceparent", "t")
	f.expect("403", "POST /v1/responses", "", "Origin", "https://example.com")
	for _, route := range []string{"POST /v1/load_lora_adapter", "GET /slots", "POST " + inferPath} {
		f.expect(`400  {"error":"model \"outer\" has another API: use a route of the OpenAI API`, route, "")
	}
}

// echo is a server of the Open Inference Protocol that returns its inputs once it can receive from proceed.
func echo(t *testing.T, binary bool, proceed chan struct{}) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/v2" && binary {
			fmt.Fprint(w, `{"extensions":["binary_tensor_data"]}`)
			return
		}
		if r.URL.Path != "/v2/models/inner/infer" {
			http.NotFound(w, r)
			return
		}
		body, _ := io.ReadAll(r.Body)
		request, err := decodeRequest(r, body)
		if err != nil || (r.Header.Get(oip.HeaderLength) != "") != binary {
			t.Errorf("the server got the headers %v (error: %v), want binary = %v", r.Header, err, binary)
			return
		}
		<-proceed
		parts, _ := encodeResponse(w.Header(), r, request, &oip.Response{ModelName: "inner", Outputs: request.Inputs})
		_, _ = parts.WriteTo(w)
	}
}

func TestEncodings(t *testing.T) {
	x := oip.FromFloat32("x", []int64{2}, []float32{0.1, 2})
	message, err := proto.Marshal(&pb.ModelInferRequest{
		Inputs:           []*pb.ModelInferRequest_InferInputTensor{{Name: "x", Datatype: "FP32", Shape: x.Shape}},
		RawInputContents: [][]byte{x.Data},
	})
	rxtest.Must(t, err)
	proceed := make(chan struct{})
	close(proceed)

	for _, binary := range []bool{false, true} {
		t.Run(fmt.Sprint("binary=", binary), func(t *testing.T) {
			f := start(t, cluster.ProtocolOIP, echo(t, binary, proceed))
			check := func(got *oip.Response, err error) {
				t.Helper()
				rxtest.Must(t, err)
				if got.ModelName != "outer" || got.ModelVersion != "3" {
					t.Errorf("got %s:%s, want outer:3", got.ModelName, got.ModelVersion)
				}
				if y := got.Outputs[0]; !bytes.Equal(y.Data, x.Data) || !reflect.DeepEqual(y.Shape, x.Shape) {
					t.Errorf("got %+v, want %+v", y, x)
				}
			}
			for _, asBinary := range []bool{false, true} {
				request := &oip.Request{Inputs: []oip.Tensor{x}, BinaryOutput: asBinary}
				check((&oip.Client{BaseURL: f.url}).Infer(t.Context(), "outer", "3", request, asBinary))
			}
			resp := f.send("POST "+inferPath, string(message), "Content-Type", oip.ContentProtobuf)
			defer resp.Body.Close()
			body, _ := io.ReadAll(resp.Body)
			check(oip.DecodeMessage(body))
		})
	}
}

func TestInferencesWaitForSlot(t *testing.T) {
	proceed := make(chan struct{})
	f := start(t, cluster.ProtocolOIP, echo(t, false, proceed))
	request := &oip.Request{Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1}, []float32{1})}}
	results := make(chan error, 2)
	for range 2 {
		go func() {
			_, err := (&oip.Client{BaseURL: f.url}).Infer(t.Context(), "outer", "3", request, false)
			results <- err
		}()
	}
	f.await(`rxvision_inference_running_request_count{model="outer",version="3"} 1`, "GET /metrics")
	f.await(`nv_inference_pending_request_count{model="outer",version="3"} 1`, "GET /metrics")
	f.expect("504", "POST "+inferPath,
		`{"parameters":{"timeout":1000},"inputs":[{"name":"x","datatype":"FP32","shape":[1],"data":[1]}]}`)
	close(proceed)
	for range 2 {
		if err := <-results; err != nil {
			t.Error(err)
		}
	}
}

func TestMissingValuesPass(t *testing.T) {
	t.Parallel()
	const tensors = `[{"name":"x","datatype":"FP32","shape":[-1],"parameters":{"a":[1]},"data":[null,2]}]`
	received := make(chan string, 2)
	f := start(t, cluster.ProtocolOIP, func(w http.ResponseWriter, r *http.Request) {
		if body, _ := io.ReadAll(r.Body); len(body) > 0 {
			received <- string(body)
		}
		fmt.Fprint(w, `{"model_name":"inner","model_version":null,"parameters":null,"outputs":`+tensors+`}`)
	})
	const request = `{"id":null,"parameters":{"b":{}},"inputs":` + tensors + `}`
	f.expect(`{"model_name":"outer","model_version":"3","parameters":null,"outputs":`+tensors, "POST "+inferPath, request)
	if got := <-received; got != request {
		t.Errorf("the server got %s, want %s", got, request)
	}
	f.expect("shared memory", "POST "+inferPath, `{"inputs":[{"parameters":{"shared_memory_region":"a"}}]}`)

	binary := &oip.Request{Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1}, []float32{1})}, BinaryOutput: true}
	response, err := (&oip.Client{BaseURL: f.url}).Infer(t.Context(), "outer", "3", binary, true)
	rxtest.Must(t, err)
	if y := response.Outputs[0]; fmt.Sprint(y.Shape, y.ElementText(0)) != "[2]NaN" {
		t.Errorf("got %+v, want two elements, of which the first is NaN", y)
	}
}

func TestMemoryUsageInStatisticsIsBounded(t *testing.T) {
	for devices, want := range map[int]string{8: `"byte_size":7`, 1000: "more than 16384 bytes"} {
		f := start(t, cluster.ProtocolOIP, func(w http.ResponseWriter, _ *http.Request) {
			usage := slices.Repeat([]oip.MemoryUsage{{Type: "GPU", ByteSize: 7}}, devices)
			respond(w, http.StatusOK, oip.StatisticsResponse{Models: []oip.ModelStatistics{{Name: "inner", Memory: usage}}})
		})
		if got := f.answer("GET /v2/models/stats", ""); !strings.Contains(got, want) {
			t.Errorf("%d devices: got %.200s, want %s", devices, got, want)
		}
	}
}
