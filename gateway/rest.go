package gateway

import (
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/rxvision/rxvision/gateway/observe"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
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

// A handler serves an admitted call.
type handler func(*Gateway, *http1.Exchange, *call) (answer, error)

// adapters holds the handlers of the routes that run a model. They translate a request and choose its policy.
var adapters = map[route.Codec]handler{
	route.Tensors: (*Gateway).infer,
	route.Predict: (*Gateway).predict,
	route.Photo:   (*Gateway).photo,
	route.JSON:    (*Gateway).openAI,
	route.Form:    (*Gateway).openAI,
	route.Opaque:  (*Gateway).service,
}

// handlers holds the handlers of the other routes, by name.
var handlers = map[string]handler{
	route.Server:         (*Gateway).serveServer,
	route.Live:           (*Gateway).serveLive,
	route.Ready:          (*Gateway).serveReady,
	route.Models:         (*Gateway).serveModels,
	route.Index:          (*Gateway).serveIndex,
	route.AllStatistics:  (*Gateway).serveStatistics,
	route.Statistics:     (*Gateway).serveStatistics,
	route.Metadata:       (*Gateway).serveMetadata,
	route.Config:         (*Gateway).serveConfig,
	route.ModelReady:     (*Gateway).serveModelReady,
	route.Control:        (*Gateway).serveControl,
	route.Settings:       (*Gateway).serveSettings,
	route.ModelSettings:  (*Gateway).serveSettings,
	route.FeatureCatalog: (*Gateway).featureCatalog,
	route.Features:       (*Gateway).onlineFeatures,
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
	m, found := g.find(x)
	if !found {
		return
	}

	c := g.begin(x.Context(), m)
	defer g.free(c)
	c.limit = x
	c.method = x.Method()
	c.path = x.Path()
	c.client = g.clientAddress(x.RemoteAddr(), x.Header)
	if observe.Traced(c.route) {
		c.ids.Request = tracing.RequestID(x.Header(tracing.RequestHeader))
		x.SetHeader(tracing.RequestHeader, c.ids.Request)
	}
	var to responder = x
	if needsStream(c.route) {
		g.streams.Add(1)
		defer g.streams.Add(-1)
		c.stream = newClientStream(x, g.cfg.Timeout)
		c.timeout = 0
		to = c.stream
	}

	var a answer
	cancel, err := c.applyTimeout(x.Header(oip.HeaderTimeout))
	if err == nil {
		defer cancel()
		a, err = g.handle(x, c)
	}
	c.reservation.Leave() // free the in-flight slot first, because the client may read the response slowly
	if err != nil {
		a = g.failure(c, err)
	}
	c.describeAnswer(to)
	status, err := a.deliver(to)
	g.finish(c, status, err)
	if c.route.Codec == route.Opaque && c.stream.streaming && err != nil {
		panic(http.ErrAbortHandler) // only a broken connection tells the client that the answer is incomplete
	}
}

// find returns the route of a request. If there is none, or it has another method, find responds with an error.
func (g *Gateway) find(x *http1.Exchange) (route.Match, bool) {
	method, path := x.Method(), x.Path()
	if m := g.retrievedModel(method, path); m != nil {
		return route.Match{Route: route.Named(route.ModelReady), Model: m.Name}, true
	}
	m, found := route.Find(path)
	switch {
	case !found:
		message := fmt.Sprintf("unknown endpoint %s %s; GET /v2 describes this server",
			errtext.Clip(method), errtext.Clip(path))
		_ = respondJSON(x, http.StatusNotFound, openai.UnknownRoute(path, message)) // the client may be gone
	case !m.Allows(method):
		x.SetHeader("Allow", m.Allow())
		message := fmt.Sprintf("%s: expected method %s, got %s", errtext.Clip(path), m.Allow(), errtext.Clip(method))
		_ = respondJSON(x, http.StatusMethodNotAllowed, errorBody(m.Route, http.StatusMethodNotAllowed, message))
		found = false
	}
	return m, found
}

// handle admits and runs a call.
func (g *Gateway) handle(x *http1.Exchange, c *call) (answer, error) {
	if !c.route.NamesModelInBody() { // otherwise the adapter admits the call
		if err := g.admit(c, x.Header); err != nil {
			return nil, err
		}
	}
	if c.route.Infers() {
		return adapters[c.route.Codec](g, x, c)
	}
	return handlers[c.route.Name](g, x, c)
}

// describeAnswer sets the headers that tell where an answer comes from.
func (c *call) describeAnswer(to responder) {
	if c.result.Cache != "" {
		to.SetHeader(cacheHeader, c.result.Cache)
	}
	if c.result.Version != 0 && c.route.Infers() {
		to.SetHeader(oip.HeaderModelVersion, strconv.FormatUint(c.result.Version, 10))
	}
}

// requestHeaders lists the headers that workers get with a client's tensors.
var requestHeaders = []string{"Content-Type", oip.HeaderLength}

// infer forwards a request unchanged, unless it is cacheable or has options for the gateway.
func (g *Gateway) infer(x *http1.Exchange, c *call) (answer, error) {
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
		if err := c.reservation.ReserveTensors(body, length); err != nil {
			return nil, err
		}
		if outline := g.outlineForServer(c, body, length); outline != nil {
			head := []http1.Field{{Name: "Content-Type", Value: "application/json"}}
			message := wire.Request{Header: head, Body: [][]byte{body}}
			return asTensors(g.forward(c, tensorPolicy(c, outline), unchanged(message)))
		}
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
		return asTensors(g.forward(c, tensorPolicy(c, r), c.binary(r)))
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
	message := wire.Request{Header: head, Body: [][]byte{body}}
	return asTensors(g.forward(c, tensorPolicy(c, &oip.Request{}), unchanged(message)))
}

// outlineForServer returns the options of a request that a job's own server is to get unchanged, or else nil.
func (g *Gateway) outlineForServer(c *call, body []byte, headerLen int) *oip.Request {
	if !g.allServing(c, func(v *routing.Version) bool { return v.Protocol != "" }) {
		return nil
	}
	return oip.Outline(body, headerLen)
}

// predict serves a KServe V1 inference.
func (g *Gateway) predict(x *http1.Exchange, c *call) (answer, error) {
	body, err := g.readBody(x, c)
	if err != nil {
		return nil, err
	}
	m, _, err := g.metadata(c)
	if err != nil {
		return nil, err
	}
	if err := c.reservation.ReserveTensors(body, -1); err != nil {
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
	if err := c.reservation.Reserve(3 * response.PredictionsOverhead()); err != nil { // the text is copied as it grows
		return nil, err
	}
	text, err := response.EncodePredictions()
	return &encoded{head: text}, err
}

// clientAddress returns the address of the client behind a connection from remote. If remote is a trusted proxy, that
// is the last address in X-Forwarded-For. Earlier ones were chosen by the client.
func (g *Gateway) clientAddress(remote string, header func(name string) string) string {
	if len(g.cfg.TrustedProxies) == 0 {
		return remote
	}
	peer, err := netip.ParseAddrPort(remote)
	contains := func(p netip.Prefix) bool { return p.Contains(peer.Addr().Unmap()) }
	if err != nil || !slices.ContainsFunc(g.cfg.TrustedProxies, contains) {
		return remote
	}
	list := header("X-Forwarded-For")
	client, err := netip.ParseAddr(strings.TrimSpace(list[strings.LastIndexByte(list, ',')+1:]))
	if err != nil {
		return remote
	}
	return client.Unmap().WithZone("").String()
}

// readBody is like readInto with a pooled buffer, which the call keeps until it is freed.
func (g *Gateway) readBody(x *http1.Exchange, c *call) ([]byte, error) {
	c.in = wire.GetBuffer()
	return g.readInto(c.in, x, c)
}

// readInto reads the request body. It runs before the request takes an in-flight slot, so that a slow sender cannot
// block other clients. Memory is reserved as bytes arrive, regardless of Content-Length.
func (g *Gateway) readInto(buffer *[]byte, x *http1.Exchange, c *call) ([]byte, error) {
	limit := g.cfg.MaxBody
	if x.ContentLength() > limit {
		return nil, oip.TooLarge(x.ContentLength(), limit, wire.BodySetting)
	}
	if err := c.reservation.Reserve(int64(cap(*buffer))); err != nil {
		return nil, err
	}
	b, err := x.ReadBody(*buffer, limit, c.reservation.Reserve)
	*buffer = b
	var big *http.MaxBytesError
	switch {
	case err == nil, oip.StatusOf(err) != 0:
		return b, err
	case errors.As(err, &big):
		return nil, oip.TooLarge(x.ContentLength(), big.Limit, wire.BodySetting)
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
