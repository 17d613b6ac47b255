package hook

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Settings of the readiness probe. Until a worker is ready, the probe interval is an eighth of the time elapsed so
// far, within the limits below. This keeps the added delay small compared with the model's load time.
const (
	probePath     = "/v2/health/ready"
	minProbeDelay = 10 * time.Millisecond  // shortest interval while not ready
	maxProbeDelay = 250 * time.Millisecond // longest interval while not ready
	probeInterval = time.Second            // interval while ready
	probeTimeout  = 2 * time.Second
	probeFailures = 3  // consecutive failures after which a worker is no longer ready
	frozenProbes  = 20 // consecutive timeouts after which a worker that was ready is restarted
	probeBody     = 4 << 10
)

// An idle worker is probed less often, on a connection that stays open. If it freezes, two timeouts without a pause
// then reveal that as soon as the usual three do.
const (
	idleProbeInterval = probeFailures*probeInterval + probeTimeout
	idleConnectionAge = time.Minute // only a new connection tests the listener and the certificate
)

// RouteWait limits the wait for the servers to learn that a worker is about to stop.
const RouteWait = time.Second

// probeHook publishes a model worker's endpoint and readiness, and withdraws the endpoint before the worker stops.
// The endpoint and readiness are persisted in the task's Status.
type probeHook struct {
	base

	mu        sync.Mutex    // serializes h.publish and h.withdraw
	withdrawn bool          // the current process's endpoint must not be published again
	loading   driver.Handle // the current process, until it is ready
}

func newProbe(b base) Hook { return &probeHook{base: b} }

func (h *probeHook) BeforeStart(context.Context, *driver.Config) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.withdrawn = false
	return nil
}

func (h *probeHook) WhileRunning(ctx context.Context, run driver.Handle) {
	spec := h.task.Spec()
	model := spec.Task.Model
	address := run.State().Address
	if model == nil || address == "" {
		return
	}
	serving := cluster.Serving{Task: spec.Task.Name, Model: model.Name, Version: model.Version, Address: address}
	// After an agent restart a model stays ready until it fails probes, so that requests keep flowing.
	if was := h.task.Serving(); was != nil && was.Address == address {
		serving.Ready = was.Ready
	}
	h.publish(serving, false)
	if !serving.Ready {
		h.swapLoading(run)
	}
	defer h.node.keepProbeConnection(spec.Alloc.ID, run.State(), false)

	start := time.Now()
	failures := 0
	shortage := rate.Sometimes{Interval: vision.DecodersBusyInterval}
	idle := false // at the last answer
	frozen := frozenDetector{wasReady: serving.Ready}
	for {
		result, hints := h.node.probe(ctx, spec.Alloc.ID, run.State())
		if ctx.Err() != nil {
			return
		}
		if why := hints.Get(route.HeaderTrialFailed); why != "" { // a restart would only delay the end of a deployment
			h.task.Fail(cluster.CauseExit, driver.MessageEvent(driver.EventDriver,
				fmt.Sprintf("The model's server failed its trial request, %.*s", probeBody, why)))
			return
		}
		if reason := frozen.observe(result); reason != "" {
			h.task.RestartUnhealthy(reason)
		}
		ok := result == probeReady
		failures++
		if ok {
			failures = 0
		}
		if result != probeTimedOut {
			idle = ok && hints.Get(route.HeaderIdle) != ""
		}
		h.node.keepProbeConnection(spec.Alloc.ID, run.State(), ok && idle)
		if ok {
			h.loaded(hints)
		}
		if hints.Get(route.HeaderDecodersBusy) != "" {
			shortage.Do(func() { h.task.Emit(driver.MessageEvent(vision.EventDecodersBusy, vision.DecoderShortage)) })
		}

		conclusive := ok || failures >= probeFailures || (idle && failures >= probeFailures-1)
		if conclusive && serving.Ready != ok {
			if ok && spec.Task.GPUs() > 0 && spec.Task.Server == nil {
				if e, err := h.placementEvent(ctx, run.State()); err != nil {
					h.log.Warn("cannot learn where the model runs", "model", model.Name, "error", err)
				} else {
					h.task.Emit(e)
				}
			}
			serving.Ready = ok
			h.publish(serving, true)
		}
		wait := min(max(minProbeDelay, time.Since(start)/8), maxProbeDelay)
		switch {
		case idle && ok:
			wait = sleep.UntilTick(idleProbeInterval)
		case idle:
			wait = 0
		case serving.Ready:
			wait = probeInterval
		}
		if !sleep.For(ctx, wait) {
			return
		}
	}
}

func (h *probeHook) Drain() time.Time {
	h.withdraw()
	return time.Time{}
}

// BeforeKill withdraws the endpoint and waits briefly so that gateways can route requests elsewhere.
func (h *probeHook) BeforeKill(ctx context.Context) {
	if h.task.Running().State().Address != "" {
		h.withdraw()
		h.task.Flush(ctx, RouteWait)
	}
}

func (h *probeHook) AfterExit() {
	h.withdraw()
	// Go turns a crash in C code into exit code 2. Code 1 is a refusal, such as of the job's settings, and a signal is a
	// kill from outside.
	if run := h.swapLoading(nil); run != nil && run.Exit().Code > 1 && run.Exit().Signal == 0 {
		h.discardPrepared(run.State())
	}
}

func (h *probeHook) swapLoading(run driver.Handle) (previous driver.Handle) {
	h.mu.Lock()
	defer h.mu.Unlock()
	previous, h.loading = h.loading, run
	return previous
}

// loaded takes the headers of a successful probe.
func (h *probeHook) loaded(hints http.Header) {
	if run := h.swapLoading(nil); run != nil && hints.Get(route.HeaderBadPrepared) != "" {
		h.discardPrepared(run.State())
	}
}

func (h *probeHook) discardPrepared(run driver.State) {
	if len(run.Prepared) > 0 {
		h.node.Drivers.DiscardPrepared(run)
		h.task.Emit(driver.MessageEvent(driver.EventDriver,
			"The prepared model did not load; the next start on this node prepares it again"))
	}
}

// publish reports the endpoint unless it has been withdrawn. If readiness changed, it also emits an event.
func (h *probeHook) publish(s cluster.Serving, changed bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	model := fmt.Sprintf("Model %s version %d", s.Model, s.Version)
	switch {
	case h.withdrawn:
		return
	case changed && s.Ready:
		h.log.Info("model is ready", "model", s.Model, "version", s.Version, "address", s.Address)
		h.task.Emit(driver.MessageEvent(driver.EventDriver, model+" is ready at "+s.Address))
	case changed:
		h.log.Warn("model is no longer ready", "model", s.Model, "version", s.Version, "address", s.Address)
		h.task.Emit(driver.MessageEvent(driver.EventDriver, model+" is failing its readiness probe"))
	}
	h.task.SetServing(&s)
}

func (h *probeHook) withdraw() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.withdrawn = true
	h.task.SetServing(nil)
}

// WorkerReady reports whether an allocation's worker passes its readiness probe.
func (s *Services) WorkerReady(ctx context.Context, allocID string, run driver.State) bool {
	result, _ := s.probe(ctx, allocID, run)
	return result == probeReady
}

type probeResult int

const (
	probeFailed probeResult = iota
	probeReady
	probeTimedOut
	probeStuck // the proxy of a model server has found it stuck
)

// A probeConnection is a client that keeps its connection to an idle worker open.
type probeConnection struct {
	*http.Client
	opened time.Time
}

// keepProbeConnection sets whether a worker's probes share a connection. Calls for one worker must not overlap.
func (s *Services) keepProbeConnection(allocID string, run driver.State, keep bool) {
	key := allocID + run.Address
	if old, ok := s.probeConnections.Load(key); ok {
		if keep && time.Since(old.(probeConnection).opened) < idleConnectionAge {
			return
		}
		s.probeConnections.Delete(key)
		old.(probeConnection).CloseIdleConnections()
	}
	if keep {
		client, _ := s.WorkerClient(allocID, run)
		transport := client.Transport.(*http.Transport)
		transport.DisableKeepAlives = false
		transport.IdleConnTimeout = idleConnectionAge
		s.probeConnections.Store(key, probeConnection{client, time.Now()})
	}
}

// probe returns a worker's readiness, and the headers of its answer if it is ready or never will be.
func (s *Services) probe(ctx context.Context, allocID string, run driver.State) (probeResult, http.Header) {
	client, url := s.WorkerClient(allocID, run)
	if kept, ok := s.probeConnections.Load(allocID + run.Address); ok {
		client = kept.(probeConnection).Client
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url+probePath, nil)
	if err != nil {
		return probeFailed, nil
	}
	resp, err := client.Do(req)
	if os.IsTimeout(err) {
		return probeTimedOut, nil
	}
	if err != nil {
		return probeFailed, nil
	}
	defer resp.Body.Close()
	_, _ = io.CopyN(io.Discard, resp.Body, probeBody)
	switch {
	case resp.StatusCode == http.StatusOK:
		return probeReady, resp.Header
	case resp.Header.Get(route.HeaderDeclined) == route.DeclinedStuck:
		return probeStuck, nil
	case resp.Header.Get(route.HeaderTrialFailed) != "":
		return probeFailed, resp.Header
	}
	return probeFailed, nil
}

// A frozenDetector decides when a worker that still runs has to be restarted.
type frozenDetector struct {
	wasReady bool // loading may take any time
	timeouts int
}

// observe returns the reason for a restart, or "".
func (d *frozenDetector) observe(result probeResult) string {
	d.wasReady = d.wasReady || result == probeReady
	d.timeouts++
	if result != probeTimedOut {
		d.timeouts = 0
	}
	switch {
	case result == probeStuck:
		return "The model's server is stuck: it has stopped answering, also when it had no other work"
	case d.wasReady && d.timeouts >= frozenProbes:
		return fmt.Sprintf("The model is frozen: it has ignored %d readiness probes in a row", d.timeouts)
	}
	return ""
}

// WorkerClient returns an HTTP client for an allocation's worker, and the worker's base URL.
func (s *Services) WorkerClient(allocID string, run driver.State) (client *http.Client, url string) {
	transport := &http.Transport{DisableKeepAlives: true}
	scheme := "http"
	if run.TLS && s.Certifier != nil {
		scheme = "https"
		transport.TLSClientConfig = s.Certifier.Holder.Material().Client(pki.Exactly(pki.RoleWorker, allocID))
	}
	// A worker must not be able to redirect the agent.
	noRedirect := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return &http.Client{
		Timeout: probeTimeout, Transport: transport, CheckRedirect: noRedirect,
	}, scheme + "://" + run.Address
}
