// Package modelproxy stands between the gateways and a model server that a job has brought, such as vLLM or Triton. It
// runs as a process of its own beside the task, so that open requests outlive the agent. See agent/DESIGN.md.
package modelproxy

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

const (
	// maxRequests limits the requests that run or wait, whatever the number of slots.
	maxRequests = cluster.MaxServerSlots
	// linger is how long a draining proxy still declines requests after the last one has ended. Without it, a request
	// that is on its way would find a closed connection, and the gateway could not tell whether it has run.
	linger = 200 * time.Millisecond

	queryTimeout  = 5 * time.Second         // for metadata
	healthTimeout = 1500 * time.Millisecond // shorter than the agent's, which would take the proxy itself for frozen
	maxQueryBytes = 4 << 20
	headerTimeout = 10 * time.Second
	idleTimeout   = 5 * time.Minute // longer than a gateway's, so that the gateway closes first
	maxHeader     = 64 << 10
)

// Config describes one proxy. The agent passes it to the process as JSON.
type Config struct {
	Listen  string // host:port for gateways
	Backend string // host:port of the server
	Model   string // name in the registry
	Version uint64
	Server  cluster.ModelServer
	Paths   route.ServicePaths // of a plain HTTP service

	StopsAbandoned   bool // see engine.Traits
	HealthIsOptional bool // a server without the health route is healthy
	// Trial must succeed within TrialTimeout before the proxy is ready, unless it is nil. See TrialVariable.
	Trial        *cluster.TrialRequest `json:"-"`
	TrialTimeout time.Duration
}

type proxy struct {
	Config
	log       *slog.Logger
	transport *http.Transport
	slots     *semaphore.Weighted
	memory    *semaphore.Weighted // bytes of buffered requests
	stats     statistics
	stuck     stuckDetector
	trial     trialState

	lacksHealth atomic.Bool  // the server has no health route
	open        atomic.Int64 // requests that run or wait
	draining    atomic.Bool
	binary      atomic.Pointer[bool] // whether the server takes binary tensors; nil until known
}

// Run serves gateways on l until ctx is done. It then declines new requests, and returns once the open ones have
// ended, however long that takes. A nil TLS configuration means plaintext.
func Run(ctx context.Context, c Config, l net.Listener, secure *tls.Config, log *slog.Logger) error {
	p := &proxy{
		Config: c, log: log, stuck: stuckDetector{after: stuckAfter},
		trial:  trialState{begin: make(chan struct{}), ended: make(chan struct{})},
		slots:  semaphore.NewWeighted(int64(cmp.Or(c.Server.Slots, maxRequests))),
		memory: semaphore.NewWeighted(maxBody),
		transport: &http.Transport{
			DisableCompression: true, MaxIdleConnsPerHost: 256, IdleConnTimeout: time.Minute,
			MaxResponseHeaderBytes: maxHeader,
			// llama-server closes connections that it has promised to keep, and a generation must not be sent twice.
			DisableKeepAlives: c.Server.Protocol != cluster.ProtocolOIP,
		},
	}
	defer p.transport.CloseIdleConnections()
	if c.Trial != nil {
		go p.runTrial(ctx)
	}

	handler := p.routes()
	if secure != nil {
		secure = secure.Clone()
		secure.NextProtos = []string{"http/1.1"}
		l = tls.NewListener(l, secure)
	} else {
		origins, err := http1.NewOrigins(l.Addr().String(), "the gateway's address")
		if err != nil {
			return err
		}
		handler = origins.Guard(handler, func(w http.ResponseWriter, why error) {
			p.fail(w, oip.Errorf(http.StatusForbidden, "%s", why))
		})
	}
	server := &http.Server{
		Handler: handler, ReadHeaderTimeout: headerTimeout, IdleTimeout: idleTimeout, MaxHeaderBytes: maxHeader,
		ErrorLog: slog.NewLogLogger(log.Handler(), slog.LevelWarn), Protocols: new(http.Protocols),
	}
	server.Protocols.SetHTTP1(true)
	failed := make(chan error, 1)
	go func() { failed <- server.Serve(l) }()
	select {
	case err := <-failed:
		return err
	case <-ctx.Done():
	}

	p.draining.Store(true)
	log.Info("draining", "requests", p.open.Load())
	for idle := false; !idle; time.Sleep(linger) {
		idle = p.open.Load() == 0
	}
	closing, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second)
	defer cancel()
	_ = server.Shutdown(closing) // at worst, this cuts off a health check
	<-failed
	return server.Close()
}

// routes returns the handler. Of the table's routes, only those for this kind of server pass. The server's other routes
// may load models or change settings.
func (p *proxy) routes() http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(collector{p})
	own := map[string]http.Handler{
		"/metrics":         promhttp.HandlerFor(registry, promhttp.HandlerOpts{}),
		"/v2/health/live":  http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}),
		"/v2/health/ready": http.HandlerFunc(p.ready),
	}
	backend := route.BackendOf(p.Server.Protocol)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		handler := own[r.URL.Path]
		if m, found := route.Find(r.URL.Path); found && m.On&backend != 0 && m.Allows(r.Method) && p.serves(m) {
			handler = p.handlerOf(m)
		}
		if handler != nil {
			handler.ServeHTTP(w, r)
			return
		}
		discard(r)
		p.fail(w, oip.Errorf(http.StatusBadRequest, "model %q has another API: use %s", p.Model, backend.Example(p.Model)))
	})
}

// serves reports whether a path names no other model or version.
func (p *proxy) serves(m route.Match) bool {
	return (m.Model == "" || m.Model == p.Model) && (m.Version == "" || m.Version == p.version())
}

// handlerOf returns nil for the routes that a gateway translates.
func (p *proxy) handlerOf(m route.Match) http.Handler {
	switch {
	case m.Codec == route.Tensors:
		return p.counted(p.infer)
	case m.Codec == route.Opaque:
		return p.counted(func(w http.ResponseWriter, r *http.Request) int { return p.service(w, r, m) })
	case m.NamesModelInBody():
		return p.counted(func(w http.ResponseWriter, r *http.Request) int { return p.relay(w, r, m.Route, m.Pattern) })
	case m.Name == route.Metadata:
		return p.describe("")
	case m.Name == route.Config:
		return p.describe("/config")
	case m.Name == route.Statistics, m.Name == route.AllStatistics:
		return http.HandlerFunc(p.statistics)
	}
	return nil
}

// discard reads a request's body. A gateway that is still sending would otherwise see a broken connection instead of
// the response.
func discard(r *http.Request) { _, _ = io.CopyN(io.Discard, r.Body, maxBody) }

// counted makes a drain wait for the handler's requests, and counts the statuses that the handler returns.
func (p *proxy) counted(handler func(http.ResponseWriter, *http.Request) int) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		open := p.open.Add(1) // before the check, so that a drain cannot miss this request
		defer p.open.Add(-1)
		if p.draining.Load() {
			p.decline(w, r, route.DeclinedDraining)
			return
		}

		start := time.Now()
		status := http.StatusBadGateway // if the handler aborts
		defer func() { p.stats.record(r.Context(), status, time.Since(start)) }()
		if open > maxRequests {
			status = p.decline(w, r, route.DeclinedBusy)
			return
		}
		status = handler(w, r)
	}
}

// decline makes the gateway try another replica. It returns the status.
func (p *proxy) decline(w http.ResponseWriter, r *http.Request, why string) int {
	discard(r)
	w.Header().Set(route.HeaderDeclined, why)
	w.Header().Set("Retry-After", "1")
	if why == route.DeclinedDraining {
		w.Header().Set("Connection", "close")
	}
	return p.fail(w, oip.Errorf(http.StatusServiceUnavailable, "the replica is %s", why))
}

// fail responds with an error, and returns the status.
func (p *proxy) fail(w http.ResponseWriter, err error) int {
	status := cmp.Or(oip.StatusOf(err), http.StatusBadGateway)
	respond(w, status, oip.ErrorResponse{Error: err.Error()})
	return status
}

func respond(w http.ResponseWriter, status int, v any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(v) // fails only if the gateway has left
}

// acquire waits for a slot. The function that frees it may be called more than once, but not concurrently.
func (p *proxy) acquire(ctx context.Context) (release func(), err error) {
	if !p.slots.TryAcquire(1) {
		if err := p.slots.Acquire(ctx, 1); err != nil {
			return nil, err
		}
	}
	p.stats.running.Add(1)
	held := true
	return func() {
		if held {
			held = false
			p.stats.running.Add(-1)
			p.slots.Release(1)
		}
	}, nil
}

func (p *proxy) ready(w http.ResponseWriter, r *http.Request) {
	if p.draining.Load() {
		p.decline(w, r, route.DeclinedDraining)
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), healthTimeout)
	defer cancel()
	if p.trial.begun.Load() && !p.awaitTrial(ctx, w) { // a server that loads its model may ignore health checks
		return
	}

	err := p.query(ctx, p.Server.Health, nil)
	status := oip.StatusOf(err)
	if p.HealthIsOptional && (status == http.StatusNotFound || status == http.StatusMethodNotAllowed) {
		p.lacksHealth.Store(true)
		err = nil
	}
	switch {
	case p.stuck.checked(err == nil, errors.Is(err, context.DeadlineExceeded), p.stats.running.Load() > 0):
		p.decline(w, r, route.DeclinedStuck)
	case err != nil:
		p.fail(w, oip.Errorf(http.StatusServiceUnavailable, "GET %s: %v", p.Server.Health, err))
	case p.Trial != nil:
		if !p.trial.begun.Swap(true) {
			close(p.trial.begin)
		}
		p.awaitTrial(ctx, w)
	}
}

// request returns a request to the server. No path can redirect it to another host.
func (p *proxy) request(ctx context.Context, method, path string, body io.Reader) (*http.Request, error) {
	return http.NewRequestWithContext(ctx, method, "http://"+p.Backend+"/"+strings.TrimPrefix(path, "/"), body)
}

// query sends a GET request to the server, and decodes the JSON response unless into is nil.
func (p *proxy) query(ctx context.Context, path string, into any) error {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	req, err := p.request(ctx, http.MethodGet, path, nil)
	if err != nil {
		return err
	}
	resp, err := p.transport.RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxQueryBytes))
	switch {
	case err != nil:
		return err
	case resp.StatusCode != http.StatusOK:
		return serverError(resp.StatusCode, body)
	case into == nil:
		return nil
	}
	if err := json.Unmarshal(body, into); err != nil {
		return fmt.Errorf("decode the model server's response to GET %s: %w", path, err)
	}
	return nil
}

// serverError converts a failed response, whose body may have any format.
func serverError(status int, body []byte) error {
	const maxMessage = 4 << 10
	var e oip.ErrorResponse
	if json.Unmarshal(body, &e) != nil || e.Error == "" {
		e.Error = strings.TrimSpace(fmt.Sprintf("the model server returned status %d %s", status, body))
	}
	if status < http.StatusBadRequest {
		status = http.StatusBadGateway
	}
	return oip.Errorf(status, "%.*s", maxMessage, e.Error)
}

// post returns a request to the server on behalf of r. It carries the IDs for tracing, but no credentials.
func (p *proxy) post(r *http.Request, path string, body io.Reader, length int64) (*http.Request, error) {
	req, err := p.request(r.Context(), http.MethodPost, path, body)
	if err != nil {
		return nil, err
	}
	req.ContentLength = length
	copyHeaders(req.Header, r.Header, tracing.RequestHeader, tracing.Parent, tracing.State)
	return req, nil
}

func copyHeaders(to, from http.Header, names ...string) {
	for _, name := range names {
		if value := from.Get(name); value != "" {
			to.Set(name, value)
		}
	}
}

// notSent reports whether an error of the transport means that the server never got the request.
func notSent(err error) bool {
	var op *net.OpError
	return errors.As(err, &op) && op.Op == "dial"
}
