package worker

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// retryAfter is the Retry-After value for rejected requests, in seconds.
const retryAfter = "1"

// Inference paths of the Open Inference Protocol and KServe's V1 protocol. All other paths go through net/http.
const (
	modelsPath = "/v2/models/"
	inferPath  = "/infer"
	modelsV1   = "/v1/models/"
)

// isInfer reports whether http1 should pass a request directly to worker.infer.
func isInfer(method, path string) bool {
	if method != http.MethodPost {
		return false
	}
	isV2 := strings.HasPrefix(path, modelsPath) && strings.HasSuffix(path, inferPath)
	return isV2 || isPredict(path) || taskOf(path) != "" || path == embeddingsPath
}

// taskOf returns the task in a path for images, such as /v1/models/m/classify. For other paths it returns "".
func taskOf(path string) string {
	rest, task, _ := vision.CutTask(path)
	if !strings.HasPrefix(rest, modelsV1) {
		return ""
	}
	return task
}

// isPredict reports whether path is a V1 inference path.
func isPredict(path string) bool {
	return strings.HasPrefix(path, modelsV1) && strings.HasSuffix(path, oip.PredictSuffix)
}

// routes returns the handler for everything except plain inference requests.
func (w *worker) routes(reg *prometheus.Registry) http.Handler {
	mux := http.NewServeMux()
	infer := w.onlyHandler(http.MethodPost, http1.Adapt(w.infer))
	w.addServerRoutes(mux)
	w.addModelRoutes(mux, infer)
	w.addV1Routes(mux, infer)
	mux.Handle(embeddingsPath, infer)
	w.addRepositoryRoutes(mux)
	mux.Handle("/metrics", w.onlyHandler(http.MethodGet, promhttp.HandlerFor(reg, promhttp.HandlerOpts{})))
	mux.HandleFunc("/", w.notFound)
	return mux
}

func (w *worker) notFound(rw http.ResponseWriter, r *http.Request) {
	w.only("", func(http.ResponseWriter, *http.Request) error {
		writeJSON(rw, http.StatusNotFound, openai.UnknownRoute(r.URL.Path, "no such path: "+errtext.Clip(r.URL.Path)))
		return nil
	}).ServeHTTP(rw, r)
}

// serveSettings serves the calls of oip.Settings.
func (w *worker) serveSettings(rw http.ResponseWriter, r *http.Request) {
	call, known := oip.ParseSettingsPath(r.URL.Path)
	if !known {
		w.notFound(rw, r)
		return
	}
	w.only(call.Method(r.Method), func(rw http.ResponseWriter, r *http.Request) error {
		if call.Model != "" {
			if err := w.checkModel(r.Context(), call.Model); err != nil {
				return err
			}
		}
		var body json.RawMessage
		if err := readJSON(r, &body); err != nil {
			return err
		}
		response, err := w.settings().Serve(r.Context(), call, body)
		if err == nil {
			writeJSON(rw, http.StatusOK, response)
		}
		return err
	}).ServeHTTP(rw, r)
}

// addServerRoutes registers server metadata, health checks and settings.
func (w *worker) addServerRoutes(mux *http.ServeMux) {
	w.handleJSON(mux, http.MethodGet, "/v2", w.server)
	w.handleJSON(mux, http.MethodGet, "/v2/{$}", w.server)
	w.handleJSON(mux, http.MethodGet, "/{$}", func(*http.Request) (any, error) { return oip.AliveResponse, nil })
	w.handleJSON(mux, http.MethodGet, "/v2/health/live", func(*http.Request) (any, error) {
		return oip.LiveResponse{Live: true}, nil
	})
	mux.Handle("/v2/health/ready", w.only(http.MethodGet, w.ready))
	for _, pattern := range []string{
		"/v2/logging", "/v2/trace/setting", "/v2/models/{model}/trace/setting", "/v2/systemsharedmemory/",
		"/v2/cudasharedmemory/",
	} {
		mux.HandleFunc(pattern, w.serveSettings)
	}
}

// addModelRoutes registers the model calls of the Open Inference Protocol.
func (w *worker) addModelRoutes(mux *http.ServeMux, infer http.Handler) {
	for _, prefix := range []string{"/v2/models/{model}", "/v2/models/{model}/versions/{version}"} {
		w.handleJSON(mux, http.MethodGet, prefix, func(r *http.Request) (any, error) {
			return w.describe(r.PathValue("model"), r.PathValue("version"))
		})
		w.handleJSON(mux, http.MethodGet, prefix+"/config", func(r *http.Request) (any, error) {
			c, err := w.modelConfig(r.PathValue("model"), r.PathValue("version"))
			if err != nil {
				return nil, err
			}
			text, err := modelconfig.TritonJSON(c)
			return json.RawMessage(text), err
		})
		w.handleJSON(mux, http.MethodGet, prefix+"/stats", func(r *http.Request) (any, error) {
			return w.statistics(r.PathValue("model"), r.PathValue("version"))
		})
		mux.Handle(prefix+"/ready", w.only(http.MethodGet, w.ready))
		mux.Handle(prefix+"/infer", infer)
	}
	w.handleJSON(mux, http.MethodGet, "/v2/models/stats", func(*http.Request) (any, error) {
		return w.statistics("", "")
	})
}

// addV1Routes registers the calls of KServe's V1 protocol.
func (w *worker) addV1Routes(mux *http.ServeMux, infer http.Handler) {
	w.handleJSON(mux, http.MethodGet, "/v1/models", func(*http.Request) (any, error) {
		list := openai.NewModelList()
		for _, name := range slices.Sorted(maps.Keys(*w.repository.models.Load())) {
			list.Add(name, w.describeForOpenAI(name))
		}
		return list, nil
	})
	for _, pattern := range []string{"/v1/models/{model}", "/v1/models/{model}/versions/{version}"} {
		for _, task := range vision.Tasks {
			mux.Handle(pattern+"/"+task, infer)
		}
		ready := w.only(http.MethodGet, w.ready)
		mux.HandleFunc(pattern, func(rw http.ResponseWriter, r *http.Request) {
			if isPredict(r.URL.Path) { // an unusual request that http1 did not handle itself
				infer.ServeHTTP(rw, r)
			} else {
				ready.ServeHTTP(rw, r)
			}
		})
	}
}

// addRepositoryRoutes registers the calls of Triton's model repository extension.
func (w *worker) addRepositoryRoutes(mux *http.ServeMux) {
	w.handleJSON(mux, http.MethodPost, "/v2/repository/index", func(r *http.Request) (any, error) {
		var req oip.IndexRequest
		if err := readJSON(r, &req); err != nil {
			return nil, err
		}
		return w.repository.index(req.Ready)
	})
	w.handleJSON(mux, http.MethodPost, "/v2/repository/models/{model}/load", func(r *http.Request) (any, error) {
		var req oip.RepositoryRequest
		if err := readJSON(r, &req); err != nil {
			return nil, err
		}
		config, err := loadParameters(req.Parameters)
		if err != nil {
			return nil, err
		}
		return struct{}{}, w.load(r.Context(), r.PathValue("model"), config)
	})
	w.handleJSON(mux, http.MethodPost, "/v2/repository/models/{model}/unload", func(r *http.Request) (any, error) {
		var req oip.RepositoryRequest
		if err := readJSON(r, &req); err != nil {
			return nil, err
		}
		dependents, _ := req.Parameters["unload_dependents"].(bool)
		return struct{}{}, w.unload(r.PathValue("model"), dependents)
	})
}

// handleJSON registers a handler whose result is written as JSON.
func (w *worker) handleJSON(mux *http.ServeMux, method, pattern string, h func(*http.Request) (any, error)) {
	mux.Handle(pattern, w.only(method, func(rw http.ResponseWriter, r *http.Request) error {
		resp, err := h(r)
		if err == nil {
			writeJSON(rw, http.StatusOK, resp)
		}
		return err
	}))
}

// onlyHandler restricts h to one HTTP method. The handler must write its own error responses.
func (w *worker) onlyHandler(method string, h http.Handler) http.Handler {
	return w.only(method, func(rw http.ResponseWriter, r *http.Request) error {
		h.ServeHTTP(rw, r)
		return nil
	})
}

// maxControl limits the body size of requests other than inferences.
const maxControl = 1 << 20

// readJSON reads a small body, which may be empty.
func readJSON(r *http.Request, into any) error {
	b, err := io.ReadAll(http.MaxBytesReader(nil, r.Body, maxControl))
	var tooLarge *http.MaxBytesError
	switch {
	case errors.As(err, &tooLarge):
		return oip.TooLarge(r.ContentLength, tooLarge.Limit, "")
	case err != nil:
		return oip.Errorf(http.StatusBadRequest, "the body ended early, after %d bytes: %v", len(b), err)
	}
	if len(b) == 0 {
		return nil
	}
	if err := json.Unmarshal(b, into); err != nil {
		return oip.Errorf(http.StatusBadRequest, "%s: expected no body or a JSON object, got %s",
			errtext.Clip(r.URL.Path), errtext.Clip(string(b)))
	}
	return nil
}

// loadParameters parses the parameters of a load request. The only supported parameter is "config", the model
// configuration as JSON.
func loadParameters(parameters map[string]any) (*pb.ModelConfig, error) {
	for key := range parameters {
		if key != "config" {
			return nil, oip.Errorf(http.StatusBadRequest, "unknown parameter %q: use config", errtext.Clip(key))
		}
	}
	text, given := parameters["config"]
	if !given {
		return nil, nil
	}
	s, ok := text.(string)
	if !ok {
		return nil, oip.Errorf(http.StatusBadRequest, "config: expected a string containing JSON, got %.100v", text)
	}
	config, err := modelconfig.ParseJSON([]byte(s))
	if err != nil {
		return nil, oip.Errorf(http.StatusBadRequest, "config: %v", err)
	}
	return config, nil
}

// only wraps h to accept a single HTTP method. It writes any error from h as the response.
func (w *worker) only(method string, h func(http.ResponseWriter, *http.Request) error) http.Handler {
	return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		if w.draining.Load() {
			rw.Header().Set("Connection", "close") // steer the next request to another worker
		}
		err := error(nil)
		headForGet := r.Method == http.MethodHead && method == http.MethodGet
		switch {
		case method == "" || r.Method == method || headForGet:
			err = h(rw, r)
		default:
			rw.Header().Set("Allow", method)
			err = oip.Errorf(http.StatusMethodNotAllowed, "%s: expected method %s, got %s",
				errtext.Clip(r.URL.Path), method, errtext.Clip(r.Method))
		}
		if err == nil {
			return
		}
		status := statusOf(r.Context(), err)
		if status == http.StatusInternalServerError {
			w.log.Error("request failed", "path", r.URL.Path, "error", err)
		}
		if retryable(status) {
			rw.Header().Set("Retry-After", retryAfter)
		}
		writeJSON(rw, status, oip.ErrorResponse{Error: err.Error()})
	})
}

// statusOf returns the HTTP status for the error of a request.
func statusOf(ctx context.Context, err error) int {
	status := oip.StatusOf(err)
	switch {
	case status == 0 && errors.Is(err, context.DeadlineExceeded):
		return http.StatusGatewayTimeout
	case status == 0 && ctx.Err() != nil:
		return http.StatusServiceUnavailable // the client has disconnected
	case status == 0:
		return http.StatusInternalServerError
	}
	return status
}

// retryable reports whether status indicates a temporary condition.
func retryable(status int) bool {
	return status == http.StatusTooManyRequests || status == http.StatusServiceUnavailable
}

func writeJSON(rw http.ResponseWriter, status int, v any) {
	body, err := json.Marshal(v)
	if err != nil {
		status = http.StatusInternalServerError
		body = []byte(`{"error":"the response cannot be encoded"}`)
	}
	rw.Header().Set("Content-Type", "application/json")
	rw.Header().Set("Content-Length", strconv.Itoa(len(body)))
	rw.WriteHeader(status)
	_, _ = rw.Write(body) // fails only if the client has disconnected
}

// rejectOrigin responds to a request from a disallowed origin.
func rejectOrigin(rw http.ResponseWriter, why error) {
	writeJSON(rw, http.StatusForbidden, oip.ErrorResponse{Error: why.Error()})
}

func (w *worker) server(*http.Request) (any, error) { return w.describeServer(), nil }

// ready reports the readiness of the server, or of the model named in the path.
func (w *worker) ready(rw http.ResponseWriter, r *http.Request) error {
	name := r.PathValue("model")
	state := struct {
		oip.ReadyResponse
		*openai.Model
		Error string `json:"error,omitempty"`
	}{ReadyResponse: oip.ReadyResponse{Name: name, Ready: true}}
	if r.URL.Path == modelsV1+name {
		state.Model = w.describeForOpenAI(name)
	}
	status := http.StatusOK
	if err := w.checkReady(name, r.PathValue("version")); err != nil {
		if oip.StatusOf(err) == http.StatusNotFound {
			return err
		}
		state.Ready = false
		state.Error = err.Error()
		status = http.StatusServiceUnavailable
		rw.Header().Set("Retry-After", retryAfter)
	}
	writeJSON(rw, status, state)
	return nil
}

// infer handles one inference request over HTTP.
func (w *worker) infer(x *http1.Exchange) {
	if w.draining.Load() {
		x.Close() // steer the next request to another worker
	}
	done, err := w.origins.Admit(x)
	if done {
		return
	}
	ids := tracing.IDs{Request: tracing.RequestID(x.Header(tracing.RequestHeader))}
	x.SetHeader(tracing.RequestHeader, ids.Request)
	if err != nil {
		err = oip.Errorf(http.StatusForbidden, "%s", err)
	} else {
		err = w.tokens.admit(x.Header)
	}
	var model string
	embeds := x.Path() == embeddingsPath
	if err == nil && embeds {
		model, err = w.embedHTTP(x, &ids)
	} else if err == nil {
		err = w.inferHTTP(x, &ids)
	}
	if err == nil {
		return
	}
	if !embeds {
		model, _, _ = parseInferPath(x.Path())
	}
	status := w.inferFailed(x.Context(), model, ids, err)
	if retryable(status) {
		x.SetHeader("Retry-After", retryAfter)
	}
	if status == http.StatusUnauthorized {
		x.SetHeader("WWW-Authenticate", "Bearer")
	}
	x.SetHeader("Content-Type", "application/json")
	body, _ := json.Marshal(oip.ErrorResponse{Error: err.Error()}) // cannot fail
	if embeds {
		body = openai.Failure(status, err.Error())
	}
	_ = x.Respond(status, body) // fails only if the client has disconnected
}

// parseInferPath returns the model and version in an inference path, and reports whether it is a V1 path.
func parseInferPath(path string) (name, version string, predicts bool) {
	if task := taskOf(path); task != "" {
		path = strings.TrimSuffix(path, "/"+task)
	}
	path, predicts = strings.CutSuffix(path, oip.PredictSuffix)
	// This also works for V1 paths, because modelsV1 has the same length as modelsPath.
	name, version, _ = strings.Cut(strings.TrimSuffix(path[len(modelsPath):], inferPath), "/versions/")
	return name, version, predicts
}

// inferHTTP reads an inference request, runs it and writes the response. If it returns an error, nothing has been
// written. It stores the request's span in ids.
func (w *worker) inferHTTP(x *http1.Exchange, ids *tracing.IDs) (err error) {
	start := time.Now()
	name, version, predicts := parseInferPath(x.Path())
	s, m, err := w.repository.find(name, version)
	if err != nil {
		return err
	}
	defer m.life.RUnlock()
	span := w.trace(s, start, ids.Request, x.Header(tracing.Parent), x.Header(tracing.State))
	ids.Span = span
	defer func() {
		if err != nil {
			s.stats.failedWith(err, time.Since(start))
		}
		span.End(err)
	}()
	format, err := formatOf(x, predicts)
	if err != nil {
		return err
	}
	// The inputs alias this buffer, so keep it out of the pool until the request is done with them.
	in := bufferFor(x.ContentLength())
	defer putBuffer(in)
	var held int64
	defer func() { w.bodies.release(held) }()
	if err := w.readBody(x, in, &held); err != nil {
		return err
	}
	request, err := format.decode(x, m, in)
	if err != nil {
		return err
	}
	ctx, cancel, err := requestContext(x, start)
	if err != nil {
		return err
	}
	defer cancel()

	t := timings{input: time.Since(start)}
	result, ran, err := w.runModel(span.NewContext(ctx), m, &request)
	if err != nil {
		return err
	}
	defer result.release()
	t.input += ran.input
	t.queue = ran.queue
	t.compute = ran.compute
	executed := time.Now()

	response := &oip.Response{ModelName: s.Name, ModelVersion: s.Version, ID: request.ID, Outputs: result.outputs}
	if err := format.respond(x, &request, response, t.queue); err != nil {
		return err
	}
	t.output = time.Since(executed)
	t.addToSpan(span, start)
	s.stats.succeeded(m.rows(&request), t)
	s.stats.sent(t.output)
	return nil
}

// readBody reads the request body into buf, reserving memory from the budget as it goes. It adds the number of
// reserved bytes to *held. The caller must release those bytes, even after an error.
func (w *worker) readBody(x *http1.Exchange, buf *[]byte, held *int64) (err error) {
	reserve := func(more int64) error {
		err := w.bodies.reserve(more)
		if err == nil {
			*held += more
		}
		return err
	}
	if err := reserve(min(int64(cap(*buf)), max(0, x.ContentLength()))); err != nil {
		return err
	}
	if *buf, err = x.ReadBody((*buf)[:0], w.config.MaxBody, reserve); err != nil {
		return w.bodyError(x, err, len(*buf))
	}
	return nil
}

// requestContext returns the request's context, limited by its timeout header if there is one.
func requestContext(x *http1.Exchange, start time.Time) (context.Context, context.CancelFunc, error) {
	limit := x.Header(oip.HeaderTimeout)
	if limit == "" {
		return x.Context(), func() {}, nil
	}
	d, ok := oip.ParseTimeout(limit)
	if !ok {
		return nil, nil, oip.Errorf(http.StatusBadRequest,
			"%s: expected up to 8 digits and one of H, M, S, m, u, n, got %q", oip.HeaderTimeout, errtext.Clip(limit))
	}
	ctx, cancel := context.WithDeadline(x.Context(), start.Add(d))
	return ctx, cancel, nil
}

// wireFormat is the encoding of an inference request and its response.
type wireFormat struct {
	task      string // if set, an image file is sent for this task; see vision.NewRequest
	v1        bool   // JSON of KServe's V1 protocol
	protobuf  bool   // a gRPC message, forwarded by a gateway
	rawJSON   bool   // the client of a raw request asks for a JSON response
	headerLen int    // length of the JSON part for the default format; see oip.ParseHeaderLength
}

// formatOf returns the format declared by the request headers.
func formatOf(x *http1.Exchange, v1 bool) (wireFormat, error) {
	headerLen, err := oip.ParseHeaderLength(x.Header(oip.HeaderLength))
	protobuf := !v1 && x.Header("Content-Type") == oip.ContentProtobuf
	rawJSON := headerLen == 0 && x.Header("Accept") == "application/json"
	return wireFormat{task: taskOf(x.Path()), v1: v1, protobuf: protobuf, rawJSON: rawJSON, headerLen: headerLen}, err
}

// decode parses a request for m. The request's inputs alias the body. Returning the request by value saves an
// allocation for protobuf requests.
func (f wireFormat) decode(x *http1.Exchange, m *model, body *[]byte) (_ oip.Request, err error) {
	var r *oip.Request
	switch {
	case f.task != "":
		r, err = vision.NewRequest(f.task, x.Query(), x.Header("Content-Type"), body)
	case f.protobuf:
		c, err := oip.DecodeCall(*body)
		return c.Request, err
	case f.v1:
		r, err = oip.DecodePredict(*body, m.metadata.Inputs)
	case f.headerLen == 0:
		if r, err = m.raw(body); err == nil {
			r.BinaryOutput = !f.rawJSON // as in Triton, the response is binary by default
		}
	default:
		r, err = oip.DecodeRequest(*body, f.headerLen)
	}
	if err != nil {
		return oip.Request{}, err
	}
	return *r, nil
}

// respond encodes and writes the response. If it returns an error, nothing has been written.
func (f wireFormat) respond(x *http1.Exchange, r *oip.Request, response *oip.Response, queued time.Duration) error {
	var parts [][]byte
	switch {
	case f.task != "":
		result, err := vision.NewResponse(response)
		if err != nil {
			return err
		}
		text, _ := json.Marshal(result) // cannot fail: all numbers are finite
		x.SetHeader("Content-Type", "application/json")
		parts = [][]byte{text}
	case f.protobuf:
		var err error
		if parts, err = response.EncodeMessage(); err != nil {
			return err
		}
		x.SetHeader("Content-Type", oip.ContentProtobuf)
	case f.v1:
		text, err := response.EncodePredictions()
		if err != nil {
			return err
		}
		x.SetHeader("Content-Type", "application/json")
		parts = [][]byte{text}
	default:
		out := buffers.Get().(*[]byte)
		defer putBuffer(out)
		head, tail, err := response.Encode((*out)[:0], r)
		if err != nil {
			return err
		}
		*out = head
		x.SetHeader("Content-Type", "application/json")
		if tail != nil {
			x.SetHeader("Content-Type", "application/octet-stream")
			x.SetHeader(oip.HeaderLength, strconv.Itoa(len(head)))
		}
		parts = append([][]byte{head}, tail...)
	}
	x.SetHeader(oip.HeaderQueueTime, strconv.FormatInt(queued.Microseconds(), 10))
	// Ignore write errors: the inference counts as successful even if the client has disconnected.
	_ = x.RespondCompressed(parts...)
	return nil
}

// raw builds a request from a body that holds only the data of the model's single input. Clients select this format
// by setting Inference-Header-Content-Length to 0. A variable dimension is derived from the body size. For a BYTES
// input the body becomes the only element, so a file can be sent as is.
//
// Source: Triton's binary tensor data extension, "Raw Binary Request".
func (m *model) raw(body *[]byte) (*oip.Request, error) {
	if n := len(m.metadata.Inputs); n != 1 {
		return nil, oip.Errorf(http.StatusBadRequest,
			"%s is 0, but the model has %d inputs: a raw request needs exactly one", oip.HeaderLength, n)
	}
	in := m.metadata.Inputs[0]
	t := oip.Tensor{Name: in.Name, Datatype: in.Datatype, Shape: slices.Clone(in.Shape)}
	if m.batched && slices.Contains(t.Shape[1:], -1) {
		t.Shape[0] = 1 // as in Triton, the body is one row
	}
	// Find the last variable dimension. The stride is the number of bytes per unit of that dimension.
	variable, stride := -1, int64(max(1, t.Datatype.Size()))
	for i, d := range t.Shape {
		if d >= 0 {
			stride *= d
			continue
		}
		if variable >= 0 && t.Datatype != oip.BYTES {
			return nil, oip.Errorf(http.StatusBadRequest,
				"%s is 0, but input %q has shape %v: a raw request allows only one variable dimension",
				oip.HeaderLength, in.Name, in.Shape)
		}
		variable = i
		t.Shape[i] = 1
	}
	switch {
	case t.Datatype == oip.BYTES:
		*body = slices.Insert(*body, 0, binary.LittleEndian.AppendUint32(nil, uint32(len(*body)))...)
	case variable >= 0 && stride > 0:
		t.Shape[variable] = int64(len(*body)) / stride
	}
	t.Data = *body
	return &oip.Request{Inputs: []oip.Tensor{t}}, nil // Bind validates the size
}

func (w *worker) bodyError(x *http1.Exchange, err error, got int) error {
	var tooLarge *http.MaxBytesError
	switch {
	case errors.Is(err, errNoMemory):
		return err
	case errors.As(err, &tooLarge):
		return oip.TooLarge(x.ContentLength(), tooLarge.Limit, bodySetting)
	case errors.Is(err, http1.ErrUnsupportedEncoding):
		return oip.Errorf(http.StatusUnsupportedMediaType, "%s", err)
	case errors.Is(err, http1.ErrDecompress):
		return oip.Errorf(http.StatusBadRequest, "%s", err)
	case errors.Is(err, os.ErrDeadlineExceeded):
		return oip.Errorf(http.StatusRequestTimeout, "the body did not arrive within %s: got %d bytes", bodyTimeout, got)
	}
	return oip.Errorf(http.StatusBadRequest, "the body ended early, after %d bytes: %s", got, fmt.Sprint(err))
}

// bodySetting names the settings that limit the request size, for error messages.
const bodySetting = "max_body_bytes in the task's config, or --max-body-bytes of rxvision serve"

var errNoMemory = oip.Errorf(http.StatusTooManyRequests, "request memory limit reached")

// budget limits the total size of the request bodies in memory.
type budget struct {
	used  atomic.Int64
	limit int64
}

// reserve reserves bytes. A negative count releases them.
func (b *budget) reserve(more int64) error {
	if used := b.used.Add(more); more > 0 && used > b.limit {
		b.used.Add(-more)
		return fmt.Errorf("%w: request bodies would total %d bytes and the limit is %d: try again later, or raise %s",
			errNoMemory, used, b.limit, "the task's memory or --body-memory of rxvision serve")
	}
	return nil
}

func (b *budget) release(n int64) { b.used.Add(-n) }

// Size limits of pooled buffers.
const (
	minPooled = 64 << 10
	maxPooled = 16 << 20
)

var buffers = sync.Pool{New: func() any {
	b := make([]byte, 0, minPooled)
	return &b
}}

// bufferFor returns a buffer for a body of the given length (-1 if unknown). It avoids tying up a large buffer for a
// small body.
func bufferFor(length int64) *[]byte {
	b := buffers.Get().(*[]byte)
	if cap(*b) > 16*minPooled && length < minPooled {
		buffers.Put(b)
		small := make([]byte, 0, minPooled)
		return &small
	}
	return b
}

func putBuffer(b *[]byte) {
	if cap(*b) <= maxPooled {
		buffers.Put(b)
	}
}
