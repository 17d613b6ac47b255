// Package worker implements the worker, a process that serves ONNX models using the Open Inference Protocol. REST and
// gRPC share one port.
//
// A worker listens and reports itself live immediately. It becomes ready after loading and warming up its models.
// Requests wait in fixed-size priority queues and are batched when that helps (see batcher and tuner). The total size
// of request bodies in memory is also limited. Requests beyond these limits get status 429 with Retry-After. When its
// context is canceled, the worker reports not ready, finishes in-flight requests and returns.
//
// Agents start one worker per model, so that each model has its own sandbox and limits. On a laptop or under
// another orchestrator, one worker can serve an entire Triton model repository. Model configurations use Triton's
// field names and semantics.
package worker

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"net/http"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
	"github.com/rxvision/rxvision/worker/ort"
)

// Defaults and limits of a Config.
const (
	DefaultMaxQueue     = 1024
	DefaultMaxBody      = 64 << 20
	DefaultDrainTimeout = 30 * time.Second
	limitProcessors     = 1 << 16
	limitConcurrent     = 1024
	limitQueue          = 1 << 16
	limitGPUs           = 64
	limitBody           = 2 << 30
)

// allModels is the entry of Config.Load that selects the whole repository, as in Triton.
const allModels = "*"

// heldBodies is the default BodyMemory, as a multiple of MaxBody.
const heldBodies = 8

// Timeouts and limits for client connections.
const (
	headerTimeout = 10 * time.Second
	bodyTimeout   = 60 * time.Second
	writeTimeout  = 60 * time.Second
	idleTimeout   = 2 * time.Minute
	maxRequest    = 10 * time.Minute // without progress; applies if there is no shorter timeout
	maxHeader     = 64 << 10
	maxConns      = 16 << 10
)

// Config configures a worker's models and limits. Zero values select the defaults.
type Config struct {
	Models []Model // models to serve; if empty, those in Repository
	// Repository is a directory of models in Triton's layout: NAME/config.pbtxt, NAME/VERSION/model.onnx. By default
	// all of them are served. If Explicit is set, the worker serves only the models listed in Load, plus any that
	// clients load later. If Models is set, Repository is used only to find the models that ensembles refer to.
	Repository string
	Explicit   bool
	Load       []string
	// Prepared holds the directories that Prepare has written on this host, by NAME/VERSION.
	Prepared map[string]string

	Listen    string          // host:port; port 0 chooses a free one
	Library   string          // path of ONNX Runtime's shared library
	TLS       *tls.Config     // for the listener, including client authentication; nil means plain text
	Published string          // the address that a node maps to Listen, if the worker has a private network
	Origins   []string        // allowed browser origins, see [http1.NewOrigins]; default [http1.Local]
	Tokens    []string        // bearer tokens, required except for health checks; if empty, anyone may call
	Release   string          // version of this program, shown by GET /v2
	Tracer    *tracing.Tracer // traces inferences; may be nil

	// Defaults for settings that a model's configuration omits.
	Processors    int            // CPUs available to the worker; default GOMAXPROCS
	Threads       int            // threads per run; default 1
	MaxConcurrent int            // concurrent runs; default 1 on CUDA and TensorRT, else Processors / Threads
	MaxQueue      int            // queued requests; default DefaultMaxQueue; negative disables queuing
	Providers     []ort.Provider // execution providers in order of preference; default CPU
	GPUs          int            // number of GPUs, starting at CUDA device 0; default 1
	MemoryLimit   int64          // bytes per GPU, shared by all models; default no limit
	// Comparison is CompareWarn (the default), CompareFail or CompareDone.
	Comparison string

	Decoders int   // most processes that decode images; default Processors
	MaxBody  int64 // bytes per request body; default DefaultMaxBody
	// BodyMemory limits the total bytes of all request bodies in memory. The default is heldBodies times MaxBody. A
	// value below MaxBody is raised to MaxBody.
	BodyMemory int64

	// DrainDelay is how long the worker keeps accepting requests after it reports not ready; default 0.
	DrainDelay time.Duration
	// DrainTimeout is how long in-flight requests may take after DrainDelay has passed; default DefaultDrainTimeout.
	DrainTimeout time.Duration
}

// checkRange replaces a zero *v with its default, and records a problem if *v is out of range.
func checkRange[T int | int64 | time.Duration](problems *[]error, name string, v *T, low, high, byDefault T) {
	if *v == 0 {
		*v = byDefault
	}
	if *v < low || *v > high {
		*problems = append(*problems, fmt.Errorf("%s: expected %v to %v, got %v", name, low, high, *v))
	}
}

// check fills in defaults and reports all invalid fields by their flag names.
func (c *Config) check() error {
	var problems []error
	require := func(name, v string) {
		if v == "" {
			problems = append(problems, fmt.Errorf("%s is missing", name))
		}
	}
	for _, m := range c.Models {
		require("model name", m.Name)
		if m.Config.GetEnsembleScheduling() == nil {
			require("model file", m.Path)
		}
	}
	if len(c.Models) == 0 && c.Repository == "" {
		problems = append(problems, errors.New("expected a model file or a model repository (--repository), got neither"))
	}
	if len(c.Load) > 0 && !c.Explicit {
		problems = append(problems,
			fmt.Errorf("--load-model %s: all models of the repository are served, unless --model-control is explicit",
				strings.Join(c.Load, ",")))
	}
	if len(c.Load) > 1 && slices.Contains(c.Load, allModels) {
		problems = append(problems, fmt.Errorf("--load-model %s: %s loads all models, so name no others",
			strings.Join(c.Load, ","), allModels))
	}
	for range slices.DeleteFunc(slices.Clone(c.Tokens), func(t string) bool { return t != "" }) {
		problems = append(problems, errors.New("a token is empty"))
	}
	if !slices.Contains([]string{"", CompareWarn, CompareFail, CompareDone}, c.Comparison) {
		problems = append(problems, fmt.Errorf("--cpu-comparison: expected warn, fail or done, got %q", c.Comparison))
	}
	require("--listen", c.Listen)
	if _, err := c.origins(); err != nil {
		problems = append(problems, err)
	}
	require("--ort-library", c.Library)
	checkRange(&problems, "--processors", &c.Processors, 1, limitProcessors, runtime.GOMAXPROCS(0))
	checkRange(&problems, "--decoders", &c.Decoders, 1, limitProcessors, max(1, min(c.Processors, limitProcessors)))
	// Validate copies of these fields. The originals must stay 0 if unset, so that resolveSettings can choose a value
	// for each model.
	threads := c.Threads
	concurrent := c.MaxConcurrent
	checkRange(&problems, "--threads", &threads, 1, ort.MaxThreads, 1)
	checkRange(&problems, "--max-concurrent", &concurrent, 1, limitConcurrent, 1)
	checkRange(&problems, "--gpus", &c.GPUs, 1, limitGPUs, 1)
	checkRange(&problems, "--max-queue", &c.MaxQueue, -1, limitQueue, DefaultMaxQueue)
	c.MaxQueue = max(0, c.MaxQueue)
	checkRange(&problems, "--gpu-memory", &c.MemoryLimit, 0, math.MaxInt64, 0)
	checkRange(&problems, "--max-body-bytes", &c.MaxBody, 1, limitBody, DefaultMaxBody)
	checkRange(&problems, "--body-memory", &c.BodyMemory, 1, math.MaxInt64, heldBodies*max(1, c.MaxBody))
	c.BodyMemory = max(c.BodyMemory, c.MaxBody)
	checkRange(&problems, "--drain-delay", &c.DrainDelay, 0, time.Hour, 0)
	checkRange(&problems, "drain timeout", &c.DrainTimeout, time.Millisecond, time.Hour, DefaultDrainTimeout)
	return errors.Join(problems...)
}

// origins returns the policy for requests from browsers. If the worker uses tokens or TLS, the policy accepts any Host
// header.
func (c *Config) origins() (*http1.Origins, error) {
	address := cmp.Or(c.Published, c.Listen)
	allowed := c.Origins
	if c.TLS != nil || len(c.Tokens) > 0 {
		address = ""
	}
	if allowed == nil {
		allowed = []string{http1.Local}
	}
	return http1.NewOrigins(address, "--allow-origin", allowed...)
}

// worker is a running worker. The REST and gRPC handlers both call its methods.
type worker struct {
	config     Config
	log        *slog.Logger
	rejections *rate.Limiter // see rejectionsPerSecond
	repository *repository
	loaded     atomic.Bool // initial loading has finished
	missing    []string    // repository models that failed to load at startup
	draining   atomic.Bool
	bodies     *budget
	tokens     tokens
	origins    *http1.Origins
}

// errDrained cancels requests that outlast the drain timeout.
var errDrained = oip.Errorf(http.StatusServiceUnavailable,
	"the worker is stopping and could not wait for this request any longer")

// Run serves until ctx is done, then drains and returns nil. It returns an error if it cannot serve. Once the models
// are warmed up, Run passes the listen address to the ready callback.
func Run(ctx context.Context, c Config, log *slog.Logger, reg *prometheus.Registry, ready func(addr string)) error {
	return run(ctx, c, log, reg, ready, open)
}

// run is like Run, but takes the function that opens models.
func run(
	ctx context.Context, c Config, log *slog.Logger, reg *prometheus.Registry, ready func(addr string), open opener,
) error {
	if err := c.check(); err != nil {
		return fmt.Errorf("worker: %w", err)
	}
	w, err := newWorker(c, log, reg, open)
	if err != nil {
		return fmt.Errorf("worker: %w", err)
	}
	defer w.repository.closeAll() // runs after stop(), when no requests remain
	names, err := w.announce()
	if err != nil {
		return fmt.Errorf("worker: %w", err)
	}
	listener, err := net.Listen("tcp", c.Listen)
	if err != nil {
		return fmt.Errorf("worker: --listen: %w", err)
	}
	server := w.httpServer(reg)
	rpc := w.rpcServer()
	served := make(chan error, 2)
	streams := server.HTTP2()
	go func() {
		err := rpc.Serve(streams)
		if errors.Is(err, net.ErrClosed) { // the HTTP server stopped first
			err = nil
		}
		served <- err
	}()
	go func() { served <- server.Serve(listener) }()
	stop := func() error {
		ctx, cancel := context.WithTimeoutCause(context.Background(), c.DrainTimeout, errDrained)
		defer cancel()
		defer context.AfterFunc(ctx, rpc.Stop)()
		var calls sync.WaitGroup
		// Drain gRPC and HTTP in parallel. Otherwise an open gRPC stream could use up the timeout that they share.
		calls.Go(rpc.GracefulStop)
		err := server.Shutdown(ctx)
		calls.Wait()
		if errors.Is(err, errDrained) {
			w.log.Warn("drain timed out; canceled the remaining requests", "timeout", c.DrainTimeout.String())
			err = nil
		}
		return errors.Join(err, <-served, <-served)
	}

	if err := w.loadAll(ctx, names); err != nil {
		if ctx.Err() != nil { // canceled while loading
			return stop()
		}
		return errors.Join(fmt.Errorf("worker: %w", err), stop())
	}
	w.loaded.Store(true)
	defer w.repository.restWhenIdle(ctx)()
	w.log.Info("worker is ready", "address", listener.Addr().String(), "onnxruntime", ort.Version(),
		"processors", runtime.NumCPU())
	ready(listener.Addr().String())

	select {
	case err := <-served:
		served <- err
		return stop()
	case err := <-w.repository.broken: // exit, so that the supervisor starts a new worker
		w.draining.Store(true)
		return errors.Join(fmt.Errorf("worker: %w", err), stop())
	case <-ctx.Done():
	}
	w.draining.Store(true)
	w.log.Info("worker is draining", "delay", c.DrainDelay.String(), "timeout", c.DrainTimeout.String())
	delay := time.NewTimer(c.DrainDelay)
	defer delay.Stop()
	select {
	case <-delay.C:
	case err := <-served:
		served <- err
	}
	return stop()
}

func newWorker(c Config, log *slog.Logger, reg *prometheus.Registry, open opener) (*worker, error) {
	w := &worker{config: c, log: log, tokens: newTokens(c.Tokens)}
	w.rejections = rate.NewLimiter(rejectionsPerSecond, rejectionBurst)
	var err error
	if w.origins, err = c.origins(); err != nil {
		return nil, err
	}
	metrics := new(collector)
	w.repository = newRepository(&w.config, w.log, metrics, open)
	w.bodies = w.repository.bodies
	return w, reg.Register(metrics)
}

// httpServer returns a server that handles plain inference requests itself and passes the rest to net/http and gRPC.
func (w *worker) httpServer(reg *prometheus.Registry) *http1.Server {
	return &http1.Server{
		Match: isInfer, Handler: w.infer, Fallback: w.origins.Guard(w.tokens.middleware(w.routes(reg)), rejectOrigin),
		TLS: w.config.TLS, ErrorLog: w.log,
		HeaderTimeout: headerTimeout, BodyTimeout: bodyTimeout, IdleTimeout: idleTimeout, WriteTimeout: writeTimeout,
		RequestTimeout: maxRequest,
		MaxHeader:      maxHeader, MaxConns: maxConns,
	}
}

// announce marks the initial models as loading before any request arrives. It returns the names of the repository
// models to load.
func (w *worker) announce() (names []string, err error) {
	if len(w.config.Models) > 0 {
		w.repository.announce(w.config.Models)
		return nil, nil
	}
	names, others, err := modelsIn(w.config.Repository)
	if err != nil {
		return nil, fmt.Errorf("--repository: %w", err)
	}
	if w.config.Explicit && !slices.Contains(w.config.Load, allModels) {
		names = w.config.Load
	} else {
		for _, name := range others {
			//nolint:sloglint // the message is a constant expression
			w.log.Warn("skipping a directory in the model repository: it has neither "+modelconfig.Filename+
				" nor a version directory", "folder", name)
		}
		if len(names) == 0 && !w.config.Explicit {
			return nil, fmt.Errorf("model repository %s has no model: expected one directory per model, such as NAME/1/%s",
				w.config.Repository, defaultFile)
		}
	}
	for _, name := range names {
		if models, err := versionsIn(w.config.Repository, name, nil); err == nil { // errors are reported on load
			w.repository.announce(models)
		}
	}
	return names, nil
}

// loadAll loads the initial models: Config.Models if set, otherwise the named repository models. A repository model
// that fails to load is reported in the log and the index, and the others are still served.
func (w *worker) loadAll(ctx context.Context, names []string) error {
	if len(w.config.Models) > 0 {
		return w.repository.serve(ctx, w.config.Models)
	}
	for _, name := range names {
		if s, err := w.repository.lookup(name, ""); err == nil && s.model.Load() != nil {
			continue // already loaded as an ensemble step
		}
		if err := w.repository.load(ctx, name, nil); err != nil {
			if ctx.Err() != nil {
				return err
			}
			w.log.Error("model is not served", "model", name, "error", err)
			w.missing = append(w.missing, name)
		}
	}
	return nil
}

// The methods below are shared by REST and gRPC.

// settings returns the server of Triton's calls for log settings, trace settings and shared memory.
func (w *worker) settings() *oip.Settings {
	return &oip.Settings{Log: w.log, TraceShare: w.config.Tracer.Share(), CheckModel: w.checkModel}
}

func (w *worker) checkModel(_ context.Context, name string) error {
	_, err := w.repository.lookup(name, "")
	return err
}

func (w *worker) describeServer() oip.ServerMetadata {
	return oip.ServerMetadata{Name: "rxvision worker", Version: w.config.Release, Extensions: extensions}
}

// extensions lists the Triton extensions that the worker supports.
var extensions = []string{
	"classification", "model_repository", "model_repository(unload_dependents)", "schedule_policy", "model_configuration",
	"binary_tensor_data", "statistics",
}

// checkReady returns an error if the named model cannot serve inferences. If name is empty, it checks the worker.
func (w *worker) checkReady(name, version string) error {
	switch {
	case w.draining.Load():
		if name != "" {
			if _, err := w.repository.lookup(name, version); err != nil {
				return err
			}
		}
		return oip.Errorf(http.StatusServiceUnavailable, "the worker is stopping")
	case name == "" && !w.loaded.Load():
		return oip.Errorf(http.StatusServiceUnavailable, "the worker is still loading")
	case name == "":
		// As in Triton, a model that failed to load keeps the worker from becoming ready. An orchestrator that sees the
		// unready worker halts its rollout.
		for _, m := range w.missing {
			s, err := w.repository.lookup(m, "")
			if err != nil || s.model.Load() == nil && s.condition.Load().reason != unloaded {
				return oip.Errorf(http.StatusServiceUnavailable, "model %q could not be loaded: see the log", m)
			}
		}
		return nil
	}
	s, err := w.repository.lookup(name, version)
	if err != nil {
		return err
	}
	m := s.model.Load()
	if m == nil {
		return s.unavailableError()
	}
	if err := m.batcher.health.broken.Load(); err != nil {
		return oip.Errorf(http.StatusServiceUnavailable, "%s", *err)
	}
	return nil
}

// describe returns the metadata of a model.
func (w *worker) describe(name, version string) (oip.ModelMetadata, error) {
	_, m, err := w.repository.find(name, version)
	if err != nil {
		return oip.ModelMetadata{}, err
	}
	defer m.life.RUnlock()
	d := m.metadata
	if chosen := strings.Trim(m.threads+"; "+m.batchingSummary(), "; "); chosen != "" {
		run := *d.Execution
		run.Batching = chosen
		d.Execution = &run
	}
	if m.record != nil && d.Execution != nil && w.repository.shortage.active(time.Now()) {
		run := *d.Execution
		run.Notices = append(slices.Clip(run.Notices), vision.DecoderShortage)
		d.Execution = &run
	}
	if m.record != nil {
		d.Properties = m.record.Describe(d.Properties)
	}
	if version == "" {
		d.Versions = w.repository.versions(name)
	}
	return d, nil
}

func (w *worker) modelConfig(name, version string) (*pb.ModelConfig, error) {
	_, m, err := w.repository.find(name, version)
	if err != nil {
		return nil, err
	}
	defer m.life.RUnlock()
	return m.config, nil
}

// statistics returns the statistics of one version, all versions of a model, or all models.
func (w *worker) statistics(name, version string) (s oip.StatisticsResponse, err error) {
	if name != "" {
		if _, err := w.repository.lookup(name, version); err != nil {
			return s, err
		}
	}
	s.Models = w.repository.statistics(name, version)
	return s, nil
}

// checkModelControl returns an error unless clients may load and unload models.
func (w *worker) checkModelControl() error {
	if w.config.Repository == "" || !w.config.Explicit {
		return oip.Errorf(http.StatusForbidden,
			"loading and unloading models is disabled: start with --repository and --model-control explicit")
	}
	return nil
}

func (w *worker) load(ctx context.Context, name string, config *pb.ModelConfig) error {
	if err := w.checkModelControl(); err != nil {
		return err
	}
	return w.repository.load(ctx, name, config)
}

func (w *worker) unload(name string, dependents bool) error {
	if err := w.checkModelControl(); err != nil {
		return err
	}
	return w.repository.unload(name, dependents)
}

// trace starts the span of an inference.
func (w *worker) trace(s *served, start time.Time, id, traceparent, tracestate string) *tracing.Span {
	span := w.config.Tracer.Start("infer", start, traceparent, tracestate, slog.String("rxvision.model", s.Name),
		slog.String("rxvision.version", s.Version))
	span.SetRequest(id)
	return span
}

// Limits of the log lines about inferences that fail for reasons other than an internal error. Without them, bad
// requests or an overload would slow the worker down.
const (
	rejectionsPerSecond = 10
	rejectionBurst      = 100
)

// inferFailed logs a failed inference and returns its HTTP status.
func (w *worker) inferFailed(ctx context.Context, model string, ids tracing.IDs, err error) int {
	status := statusOf(ctx, err)
	level := slog.LevelError
	if status != http.StatusInternalServerError {
		if !w.rejections.Allow() {
			return status
		}
		level = slog.LevelWarn
	}
	w.log.LogAttrs(ctx, level, "inference failed", slog.String("model", errtext.Clip(model)), slog.Int("status", status),
		slog.String("error", err.Error()), ids.Attr())
	return status
}

// runModel runs a request with tensors or a photo on m, unless it would wait too long. The caller must release the
// reply.
func (w *worker) runModel(ctx context.Context, m *model, r *oip.Request) (a reply, t timings, err error) {
	// With priorities or sequences, the requests ahead of this one do not determine its wait.
	if len(m.batcher.policy.levels) == 1 && m.sequences == nil {
		// The cap keeps a shape that is not checked yet from distorting the backlog.
		const maxRows = 1 << 20
		rows := min(max(1, m.rows(r)), maxRows)
		ticket, refusal := m.batcher.requests.admit(ctx, rows)
		if refusal != nil {
			return a, t, refusal
		}
		defer func() {
			if err == nil {
				ticket.advance(rows)
			}
			ticket.leave(ctx)
		}()
	}
	if m.hasImage(r) {
		return w.runImage(ctx, m, r)
	}

	j, err := m.job(r)
	if err != nil {
		return a, t, err
	}
	if a, t, err = m.infer(ctx, j); err != nil {
		return a, t, err
	}
	if err = m.classify(r, a.outputs); err != nil {
		a.release()
	}
	return a, t, err
}
