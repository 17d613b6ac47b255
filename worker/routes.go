package worker

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// retryAfter is the Retry-After value for rejected requests, in seconds.
const retryAfter = "1"

// metricsRoute is the only route of a worker that is not in route.Table.
var metricsRoute = &route.Route{Method: http.MethodGet, Pattern: "/metrics"}

// findRoute returns the route for a path, if a worker serves it.
func findRoute(path string) (route.Match, bool) {
	if path == metricsRoute.Pattern {
		return route.Match{Route: metricsRoute}, true
	}
	at, found := route.Find(path)
	return at, found && at.On&route.Worker != 0
}

// A describer answers a route that runs no model. Its result is written as JSON.
type describer func(w *worker, r *http.Request, at route.Match) (any, error)

// describers holds the answers by route name.
var describers = map[string]describer{
	route.Server: func(w *worker, _ *http.Request, _ route.Match) (any, error) { return w.describeServer(), nil },
	route.Metadata: func(w *worker, _ *http.Request, at route.Match) (any, error) {
		return w.describe(at.Model, at.Version)
	},
	route.Live:          (*worker).serveLive,
	route.Ready:         (*worker).serveReady,
	route.ModelReady:    (*worker).serveReady,
	route.Models:        (*worker).serveModels,
	route.Index:         (*worker).serveIndex,
	route.Statistics:    (*worker).serveStatistics,
	route.AllStatistics: (*worker).serveStatistics,
	route.Config:        (*worker).serveConfig,
	route.Control:       (*worker).serveControl,
	route.Settings:      (*worker).serveSettings,
	route.ModelSettings: (*worker).serveSettings,
}

// routes returns the handler for everything except plain inference requests.
func (w *worker) routes(reg *prometheus.Registry) http.Handler {
	infer := http1.Adapt(w.infer)
	metrics := promhttp.HandlerFor(reg, promhttp.HandlerOpts{})
	return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		if w.draining.Load() {
			rw.Header().Set("Connection", "close") // steer the next request to another worker
		}
		path := r.URL.Path
		switch at, found := findRoute(path); {
		case !found:
			writeJSON(rw, http.StatusNotFound, openai.UnknownRoute(path, "no such path: "+errtext.Clip(path)))
		case !at.Allows(r.Method):
			rw.Header().Set("Allow", at.Allow())
			w.respond(rw, r, nil, oip.Errorf(http.StatusMethodNotAllowed, "%s: expected method %s, got %s",
				errtext.Clip(path), strings.ReplaceAll(at.Method, " ", " or "), errtext.Clip(r.Method)))
		case at.Route == metricsRoute:
			metrics.ServeHTTP(rw, r)
		case at.Infers():
			infer.ServeHTTP(rw, r)
		default:
			if at.Name == route.Ready {
				w.repository.addHints(rw.Header())
			}
			result, err := describers[at.Name](w, r, at)
			w.respond(rw, r, result, err)
		}
	})
}

// respond writes the result of a describer.
func (w *worker) respond(rw http.ResponseWriter, r *http.Request, result any, err error) {
	status := http.StatusOK
	if state, ok := result.(*readiness); ok && !state.Ready {
		status = http.StatusServiceUnavailable
	}
	if err != nil {
		status = statusOf(r.Context(), err)
		result = oip.ErrorResponse{Error: err.Error()}
	}

	if status == http.StatusInternalServerError {
		w.log.Error("request failed", "path", r.URL.Path, "error", err)
	}
	if retryable(status) {
		rw.Header().Set("Retry-After", retryAfter)
	}
	writeJSON(rw, status, result)
}

func (*worker) serveLive(r *http.Request, _ route.Match) (any, error) {
	if r.URL.Path == "/" {
		return oip.AliveResponse, nil
	}
	return oip.LiveResponse{Live: true}, nil
}

// readiness is the answer to a readiness check. On the path of OpenAI's API, it also describes a text model.
type readiness struct {
	oip.ReadyResponse
	*openai.Model
	Error string `json:"error,omitempty"`
}

// serveReady reports the readiness of the server, or of the model named in the path.
func (w *worker) serveReady(r *http.Request, at route.Match) (any, error) {
	err := w.checkReady(at.Model, at.Version)
	if oip.StatusOf(err) == http.StatusNotFound {
		return nil, err
	}
	state := &readiness{ReadyResponse: oip.ReadyResponse{Name: at.Model, Ready: err == nil}}
	if err != nil {
		state.Error = err.Error()
	}
	if r.URL.Path == "/v1/models/"+at.Model {
		state.Model = w.describeForOpenAI(at.Model)
	}
	return state, nil
}

func (w *worker) serveModels(*http.Request, route.Match) (any, error) {
	list := openai.NewModelList()
	for _, name := range slices.Sorted(maps.Keys(*w.repository.models.Load())) {
		list.Add(name, w.describeForOpenAI(name))
	}
	return list, nil
}

// describeForOpenAI returns nil unless the model is loaded and takes texts.
func (w *worker) describeForOpenAI(name string) *openai.Model {
	_, m, err := w.repository.find(name, "")
	if err != nil {
		return nil
	}
	defer m.life.RUnlock()
	if m.tasks.Text == nil {
		return nil
	}
	return openai.NewModel(name, 0)
}

func (w *worker) serveStatistics(_ *http.Request, at route.Match) (any, error) {
	return w.statistics(at.Model, at.Version)
}

func (w *worker) serveConfig(_ *http.Request, at route.Match) (any, error) {
	c, err := w.modelConfig(at.Model, at.Version)
	if err != nil {
		return nil, err
	}
	text, err := modelconfig.TritonJSON(c)
	return json.RawMessage(text), err
}

func (w *worker) serveIndex(r *http.Request, _ route.Match) (any, error) {
	var req oip.IndexRequest
	if err := readJSON(r, &req); err != nil {
		return nil, err
	}
	return w.repository.index(req.Ready)
}

// serveControl loads or unloads a model.
func (w *worker) serveControl(r *http.Request, at route.Match) (any, error) {
	var req oip.RepositoryRequest
	if err := readJSON(r, &req); err != nil {
		return nil, err
	}
	if strings.HasSuffix(at.Pattern, "/unload") {
		dependents, _ := req.Parameters["unload_dependents"].(bool)
		return struct{}{}, w.unload(at.Model, dependents)
	}
	config, err := loadParameters(req.Parameters)
	if err != nil {
		return nil, err
	}
	return struct{}{}, w.load(r.Context(), at.Model, config)
}

// serveSettings serves the calls of oip.Settings.
func (w *worker) serveSettings(r *http.Request, at route.Match) (any, error) {
	if at.Model != "" {
		if err := w.checkModel(r.Context(), at.Model); err != nil {
			return nil, err
		}
	}
	var body json.RawMessage
	if err := readJSON(r, &body); err != nil {
		return nil, err
	}
	call, _ := oip.ParseSettingsPath(r.URL.Path) // the route has matched
	return w.settings().Serve(r.Context(), call, body)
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
