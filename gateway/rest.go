package gateway

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

const metricsPath = "/metrics"

// fallbackHandler serves metrics and the requests that http1 hands over to net/http.
func (g *Gateway) fallbackHandler() http.Handler {
	mux := http.NewServeMux()
	var metrics http.Handler = http.HandlerFunc(g.serveMetrics)
	if g.cfg.Origins != nil {
		metrics = g.cfg.Origins.Guard(metrics, func(w http.ResponseWriter, why error) {
			http.Error(w, why.Error(), http.StatusForbidden)
		})
	}
	mux.Handle("GET "+metricsPath, metrics)
	mux.Handle("/", http1.Adapt(g.serve))
	return mux
}

// serveMetrics omits the series that name models, unless the caller has operator:read.
func (g *Gateway) serveMetrics(w http.ResponseWriter, r *http.Request) {
	var visible prometheus.Gatherer = g.cfg.Registry
	if g.cfg.Authorizer != nil {
		if _, err := g.cfg.Authorizer.Authorize(r.Context(), oip.TokenOf(r.Header.Get), "", acl.OperatorRead); err != nil {
			visible = metric.Public(visible)
		}
	}
	promhttp.HandlerFor(visible, promhttp.HandlerOpts{}).ServeHTTP(w, r)
}

// parsePath returns the kind of call, the model and the version reference in a URL path.
func parsePath(path string) (k kind, model, ref string, known bool) {
	switch path {
	case "/v2", "/v2/":
		return kindServer, "", "", true
	case "/", "/v2/health/live":
		return kindLive, "", "", true
	case "/v2/health/ready":
		return kindReady, "", "", true
	case "/v2/models/stats":
		return kindAllStatistics, "", "", true
	case "/v2/repository/index":
		return kindIndex, "", "", true
	case "/v1/models":
		return kindModels, "", "", true
	case feast.CatalogPath:
		return kindFeatureCatalog, "", "", true
	}
	if _, ok := featureProject(path); ok {
		return kindFeatures, "", "", true
	}
	switch settings, ok := oip.ParseSettingsPath(path); {
	case ok && settings.Model == "":
		return kindSettings, "", "", true
	case ok:
		return kindModelSettings, settings.Model, "", true
	}
	rest, isV2 := strings.CutPrefix(path, "/v2/models/")
	predicts := false
	if !isV2 {
		if rest, known = strings.CutPrefix(path, "/v2/repository/models/"); known {
			model, rest, _ = strings.Cut(rest, "/")
			return kindControl, model, "", rest == "load" || rest == "unload"
		}
		if rest, known = strings.CutPrefix(path, "/v1/models/"); !known {
			return 0, "", "", false
		}
		rest, predicts = strings.CutSuffix(rest, oip.PredictSuffix)
	}
	model, rest, _ = strings.Cut(rest, "/")
	if after, ok := strings.CutPrefix(rest, "versions/"); ok {
		if ref, rest, _ = strings.Cut(after, "/"); ref == "" {
			return 0, "", "", false
		}
	}
	switch {
	case model == "":
		return 0, "", "", false
	case isV2 && rest == "infer":
		k = kindInfer
	case isV2 && rest == "":
		k = kindMetadata
	case isV2 && rest == "ready":
		k = kindModelReady
	case isV2 && rest == "config":
		k = kindConfig
	case isV2 && rest == "stats":
		k = kindStatistics
	case predicts && rest == "":
		k = kindPredict
	case predicts:
		return 0, "", "", false
	case rest == "" && !strings.Contains(model, ":"): // KServe V1 model readiness
		k = kindModelReady
	case !isV2 && slices.Contains(vision.Tasks, rest):
		k = kindClassify
	default:
		return 0, "", "", false
	}
	return k, model, ref, true
}

// serve handles one HTTP request.
func (g *Gateway) serve(x *http1.Exchange) {
	if g.cfg.Origins != nil {
		switch done, err := g.cfg.Origins.Admit(x); {
		case done:
			return
		case err != nil:
			_ = respondJSON(x, http.StatusForbidden, oip.ErrorResponse{Error: err.Error()}) // the client may be gone
			return
		}
	}
	c := &call{ctx: x.Context(), startedAt: time.Now(), method: x.Method(), path: x.Path()}
	c.client = g.clientAddress(x.RemoteAddr(), x.Header)
	var known bool
	if c.kind, known = parseOpenAIPath(c.path); known {
		g.serveOpenAI(x, c)
		return
	}
	if m := g.retrievedModel(c); m != nil {
		c.kind = kindModelReady
		c.model = m.Name
	} else if c.kind, c.model, c.ref, known = parsePath(c.path); !known {
		message := fmt.Sprintf("unknown endpoint %s %s; GET /v2 describes this server",
			errtext.Clip(c.method), errtext.Clip(c.path))
		_ = respondJSON(x, http.StatusNotFound, openai.UnknownRoute(c.path, message))
		return
	}
	c.route = g.router.Table().Models[c.model]
	method := http.MethodGet
	switch c.kind {
	case kindInfer, kindClassify, kindPredict, kindIndex, kindControl, kindFeatures:
		method = http.MethodPost
	case kindSettings, kindModelSettings:
		settings, _ := oip.ParseSettingsPath(c.path)
		method = settings.Method(c.method)
	}
	if c.method != method && (method != http.MethodGet || c.method != http.MethodHead) {
		x.SetHeader("Allow", method)
		_ = respondJSON(x, http.StatusMethodNotAllowed, oip.ErrorResponse{
			Error: fmt.Sprintf("%s: expected method %s, got %s", errtext.Clip(c.path), method, errtext.Clip(c.method)),
		})
		return
	}
	if c.traced() {
		c.requestID = tracing.RequestID(x.Header(tracing.RequestHeader))
		x.SetHeader(tracing.RequestHeader, c.requestID)
	}
	defer g.free(c)
	cancel, err := c.applyTimeout(x.Header(oip.HeaderTimeout))
	var value any
	if err == nil {
		defer cancel()
		value, err = g.dispatch(x, c)
	}
	g.leave(c) // free the in-flight slot first, because the client may read the response slowly
	status := http.StatusOK
	a, fromReplica := value.(*replicaResponse)
	e, isEncoded := value.(*encoded)
	if c.cache != "" {
		x.SetHeader(cacheHeader, c.cache)
	}
	switch {
	case err != nil:
		delay := retryAfter(err)
		if status, err = g.clientError(c, err); delay != "" {
			x.SetHeader("Retry-After", delay)
		}
		// Ignore a write error, so that the log shows why the request failed.
		_ = respondJSON(x, status, oip.ErrorResponse{Error: err.Error()})
	case fromReplica:
		status = a.Status
		for _, name := range responseHeaders {
			if v := a.Header(name); v != "" {
				x.SetHeader(name, v)
			}
		}
		if status == http.StatusOK {
			err = x.RespondCompressed(a.Body)
		} else if err = x.Respond(status, a.Body); status >= http.StatusBadRequest {
			err = a.asError()
		}
	case isEncoded:
		err = e.write(x)
	default:
		err = respondJSON(x, status, value)
	}
	g.finish(c, status, err)
}

// Headers that are forwarded to workers and back to clients.
var (
	requestHeaders  = []string{"Content-Type", oip.HeaderLength}
	responseHeaders = []string{"Content-Type", oip.HeaderLength, "Retry-After"}
)

// dispatch admits and runs a call. The result has type *replicaResponse or *encoded, or is a value to marshal as
// JSON.
func (g *Gateway) dispatch(x *http1.Exchange, c *call) (any, error) {
	if err := g.admit(c, x.Header); err != nil {
		return nil, err
	}
	switch c.kind {
	case kindServer:
		return g.describeServer(), nil
	case kindLive:
		if c.path == "/" {
			return oip.AliveResponse, nil
		}
		return oip.LiveResponse{Live: true}, nil
	case kindReady:
		return oip.ReadyResponse{Ready: true}, g.checkReady()
	case kindSettings, kindModelSettings:
		return g.serveSettings(x, c)
	case kindMetadata:
		m, v, err := g.metadata(c)
		if err == nil {
			m.Replicas = g.executions(c.ctx, v)
		}
		return m, err
	case kindConfig:
		return g.configuration(c)
	case kindStatistics, kindAllStatistics:
		return g.statistics(c, x.Header)
	case kindIndex:
		models, err := g.visibleModels(c, x.Header, acl.ModelRead, acl.ModelInfer)
		if err != nil {
			return nil, err
		}
		body, err := g.readBody(x, c)
		if err != nil {
			return nil, err
		}
		var request oip.IndexRequest
		if err := json.Unmarshal(body, &request); len(body) > 0 && err != nil {
			return nil, oip.Errorf(400, "expected {\"ready\": true} or no body, got %s", errtext.Clip(string(body)))
		}
		return index(models, request.Ready), nil
	case kindModels:
		models, err := g.visibleModels(c, x.Header, acl.ModelRead, acl.ModelInfer)
		return listModels(models), err
	case kindPredict:
		return g.predict(x, c)
	case kindControl:
		return nil, errControl
	case kindModelReady:
		if g.retrievedModel(c) != nil {
			return g.retrieveModel(c), nil
		}
		return oip.ReadyResponse{Name: c.model, Ready: true}, g.modelReady(c)
	case kindClassify:
		return g.photo(x, c)
	case kindFeatures:
		return g.onlineFeatures(x, c)
	case kindFeatureCatalog:
		return g.featureCatalog(x, c)
	}
	return g.infer(x, c)
}

// infer forwards a request unchanged, unless it is cacheable or has options for the gateway.
func (g *Gateway) infer(x *http1.Exchange, c *call) (any, error) {
	body, err := g.readBody(x, c)
	if err != nil {
		return nil, err
	}
	length, err := oip.ParseHeaderLength(x.Header(oip.HeaderLength))
	if err != nil {
		return nil, err
	}
	// A length of 0 means that the body is raw tensor data. Only the worker can decode such a request, so it bypasses
	// the cache.
	cached := g.cachedVersion(c) != nil && length != 0
	if cached || mayHaveOptions(body, length) {
		r, err := oip.DecodeRequest(body, length)
		if err != nil {
			return nil, err
		}
		if cached {
			response, err := g.respond(c, r)
			if err != nil {
				return nil, err
			}
			head, tail, err := response.Encode(nil, r)
			return &encoded{head, tail}, err
		}
		c.readOptions(r)
		if err := g.enter(c); err != nil {
			return nil, err
		}
		return g.forward(c, c.binary(r))
	}
	if err := g.enter(c); err != nil {
		return nil, err
	}
	var fields [4]http1.Field
	head := fields[:0]
	for _, name := range requestHeaders {
		if v := x.Header(name); v != "" {
			head = append(head, http1.Field{Name: name, Value: v})
		}
	}
	if length == 0 { // the header selects the format of the response to a raw request
		head = append(head, http1.Field{Name: "Accept", Value: x.Header("Accept")})
	}
	return g.forward(c, func(*routing.Version) ([]http1.Field, [][]byte, error) { return head, [][]byte{body}, nil })
}

// predict serves a KServe V1 inference.
func (g *Gateway) predict(x *http1.Exchange, c *call) (any, error) {
	body, err := g.readBody(x, c)
	if err != nil {
		return nil, err
	}
	m, _, err := g.metadata(c)
	if err != nil {
		return nil, err
	}
	r, err := oip.DecodePredict(body, m.Inputs)
	if err != nil {
		return nil, err
	}
	response, err := g.respond(c, r)
	if err != nil {
		return nil, err
	}
	text, err := response.EncodePredictions()
	return &encoded{head: text}, err
}

// encoded is a response that the gateway has encoded in the requested format.
type encoded struct {
	head []byte
	tail [][]byte
}

func (e *encoded) write(x *http1.Exchange) error {
	x.SetHeader("Content-Type", "application/json")
	if e.tail != nil {
		x.SetHeader("Content-Type", "application/octet-stream")
		x.SetHeader(oip.HeaderLength, strconv.Itoa(len(e.head)))
	}
	return x.RespondCompressed(append([][]byte{e.head}, e.tail...)...)
}

func respondJSON(x *http1.Exchange, status int, v any) error {
	b, err := json.Marshal(v)
	if err != nil {
		status = http.StatusInternalServerError
		b = []byte(`{"error":"cannot encode the response as JSON"}`)
	}
	x.SetHeader("Content-Type", "application/json")
	return x.Respond(status, b)
}

// readBody reads the request body. It runs before the request takes an in-flight slot, so that a slow sender cannot
// block other clients. Memory is reserved as bytes arrive, regardless of Content-Length, and is released by g.free.
func (g *Gateway) readBody(x *http1.Exchange, c *call) ([]byte, error) {
	if x.ContentLength() > g.cfg.MaxBody {
		return nil, oip.TooLarge(x.ContentLength(), g.cfg.MaxBody, bodySetting)
	}
	c.in = buffers.Get().(*[]byte)
	reserve := func(more int64) error { return g.reserve(c, more) }
	if err := reserve(int64(cap(*c.in))); err != nil {
		return nil, err
	}
	b, err := x.ReadBody(*c.in, g.cfg.MaxBody, reserve)
	*c.in = b
	var big *http.MaxBytesError
	switch {
	case err == nil, oip.StatusOf(err) != 0:
		return b, err
	case errors.As(err, &big):
		return nil, oip.TooLarge(x.ContentLength(), big.Limit, bodySetting)
	case errors.Is(err, http1.ErrUnsupportedEncoding):
		return nil, oip.Errorf(415, "%s", err)
	case errors.Is(err, http1.ErrDecompress):
		return nil, oip.Errorf(400, "%s", err)
	case errors.Is(err, os.ErrDeadlineExceeded):
		return nil, oip.Errorf(408, "the body was not received within %s (the gateway's --timeout): got %d bytes",
			g.cfg.Timeout, len(b))
	}
	return nil, oip.Errorf(400, "the body ended early, after %d bytes", len(b))
}
