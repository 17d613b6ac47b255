package hook

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	proxyStartTimeout = time.Minute
	// proxyGrace is how long a proxy may take to pass on the last responses of a server that has exited.
	proxyGrace = 2 * time.Second
)

// proxyHook runs the proxy in front of a task's own model server. Each run of the task gets a new proxy, which starts
// before the task and drains before the task gets its kill signal.
type proxyHook struct {
	base
	unwatched bool // this agent has started a proxy, but no task behind it

	mu    sync.Mutex // guards what follows while WhileRunning and BeforeKill overlap
	state struct {
		Run      *driver.State
		Draining cluster.Time // when the drain began, or 0
	}
}

func newProxy(b base) Hook {
	h := &proxyHook{base: b}
	h.load(&h.state)
	return h
}

func (h *proxyHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	if c.Task.Server == nil {
		return nil
	}
	h.stop() // the previous agent may have died before it started the task
	h.unwatched = true
	proxy, err := h.node.Drivers.StartProxy(ctx, c, func(s driver.State) error {
		h.state.Run = &s
		h.state.Draining = 0
		h.save(h.state)
		return nil
	})
	if err != nil && !driver.Transient(err) {
		return err
	}
	if err == nil {
		defer proxy.Detach()
		err = h.awaitListening(ctx, proxy)
	}
	if err != nil {
		return retryable(driver.EventSetupFailure, "setup_error", err)
	}
	return nil
}

// awaitListening waits until the proxy holds its port, which keeps the server from listening on all addresses.
func (h *proxyHook) awaitListening(ctx context.Context, proxy driver.Handle) error {
	ctx, cancel := context.WithTimeout(ctx, proxyStartTimeout)
	defer cancel()
	client, url := h.node.WorkerClient(proxy.State().AllocID, proxy.State())
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/v2/health/live", nil)
	if err != nil {
		return err
	}
	for {
		resp, err := client.Do(req)
		if err == nil {
			return resp.Body.Close()
		}
		select {
		case <-proxy.Done():
			return errors.New(h.exitMessage(proxy))
		case <-ctx.Done():
			return fmt.Errorf("the model server's proxy did not answer within %s: %w", proxyStartTimeout, err)
		case <-time.After(minProbeDelay):
		}
	}
}

func (h *proxyHook) exitMessage(proxy driver.Handle) string {
	return fmt.Sprintf("the model server's proxy has ended (%s): see alloc/logs/%s.proxy.0",
		proxy.Exit(), proxy.State().Task)
}

// attach returns the current proxy, which may have exited. The caller must detach from it.
func (h *proxyHook) attach() (driver.Handle, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.state.Run == nil {
		return nil, driver.ErrNotStarted
	}
	return driver.RecoverProxy(*h.state.Run)
}

// WhileRunning restarts a task that has lost its proxy, because nobody can reach it any more.
func (h *proxyHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	if h.task.Spec().Task.Server == nil {
		return
	}
	h.unwatched = false
	proxy, err := h.attach()
	reason := fmt.Sprintf("cannot find the model server's proxy: %v", err)
	if err == nil {
		defer proxy.Detach()
		reason = h.watch(ctx, proxy)
		if ctx.Err() != nil {
			return
		}
	}
	for { // the runner ignores requests that come very early or during a stop
		h.mu.Lock()
		drained := h.state.Draining != 0
		h.mu.Unlock()
		if drained {
			h.task.Restart("The agent restarted while the model server was draining")
		} else {
			h.task.RestartUnhealthy(reason)
		}
		if !sleep.For(ctx, time.Second) {
			return
		}
	}
}

// watch counts a proxy's memory until ctx is canceled or the proxy ends. In the latter case, it returns the reason.
func (h *proxyHook) watch(ctx context.Context, proxy driver.Handle) (reason string) {
	var counting sync.WaitGroup
	defer counting.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	pid := proxy.State().Identity.TaskPID
	measure := func() int64 { return proc.PrivateMemory(pid) }
	counted := make(chan error, 1)
	counting.Go(func() { counted <- h.node.Drivers.Helpers().Count(ctx, h.task.Spec().Alloc.Namespace, measure) })

	select {
	case <-proxy.Done():
		return h.exitMessage(proxy)
	case err := <-counted:
		if err == nil {
			return ""
		}
		_ = proxy.Signal(syscall.SIGKILL) // fails if it has exited
		return fmt.Sprintf("the model server's proxy was killed, because %v: use smaller requests and responses", err)
	}
}

// BeforeKill makes the proxy decline new requests, and waits for the open ones. A later agent waits only for the rest
// of the limit.
func (h *proxyHook) BeforeKill(ctx context.Context) {
	proxy, err := h.attach()
	if err != nil {
		return
	}
	defer proxy.Detach()

	h.mu.Lock()
	first := h.state.Draining == 0
	if first {
		h.state.Draining = cluster.TimeOf(time.Now())
	}
	began := h.state.Draining.Std()
	_ = proxy.Signal(syscall.SIGTERM) // fails if it has exited
	h.save(h.state)
	h.mu.Unlock()

	// The limit can shrink, for example when the node gets a notice of its interruption.
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for announced := !first; ; announced = true {
		select {
		case <-proxy.Done():
			return
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		limit := drainLimit(h.task.Spec(), began)
		if time.Since(began) >= limit {
			h.task.Emit(driver.MessageEvent(driver.EventDriver,
				fmt.Sprintf("Requests were still open after %s, and may be cut off", limit.Round(time.Second))))
			return
		}
		if !announced {
			h.task.Emit(driver.MessageEvent(driver.EventDriver,
				fmt.Sprintf("Waiting up to %s for open requests (rx_model_drain)", limit.Round(time.Second))))
		}
	}
}

// drainLimit returns how long a drain may take that began at the given time.
func drainLimit(s Spec, began time.Time) time.Duration {
	if s.Urgent || s.NoDelay {
		return 0
	}
	limit := s.Task.Server.Drain
	if s.Alloc.DesiredStatus == cluster.AllocDesiredEvict {
		limit = min(limit, s.Group.PreemptGrace())
	}
	if by := s.SignalBy; by != 0 {
		limit = min(limit, max(by.Std().Sub(began), MinNotice))
	}
	return limit
}

func (h *proxyHook) AfterExit() { h.stop() }

func (h *proxyHook) Close(finished bool) {
	if finished || h.unwatched {
		h.stop()
	}
}

// stop ends the proxy, if there is one.
func (h *proxyHook) stop() {
	if h.state.Run == nil {
		return
	}
	proxy, err := h.attach()
	if err == nil {
		err = proxy.Stop(context.Background(), syscall.SIGTERM, proxyGrace)
		proxy.Detach()
	}
	if err != nil && !errors.Is(err, driver.ErrNotStarted) {
		h.log.Error("cannot stop the model server's proxy", "error", err)
		return
	}
	_ = os.Remove(h.state.Run.Identity.StatusFile) // a lost proxy has none
	h.state.Run = nil
	h.state.Draining = 0
	h.save(h.state)
}
