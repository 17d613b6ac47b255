package hook

import (
	"context"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/egress"
	"github.com/rxvision/rxvision/agent/grant"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/batch"
)

// egressHook applies the node's rules for downloads to the buckets of a batch worker. While no agent answers, the
// worker opens no new connection, and waits as in an outage. The hook also relays a task's downloads to the agent's
// proxy, if its namespace has that grant.
type egressHook struct {
	base
	listener net.Listener // nil between runs
	relay    loopback     // the persisted state
}

func newEgress(b base) Hook {
	h := &egressHook{base: b}
	h.load(&h.relay)
	return h
}

func (h *egressHook) BeforeStart(_ context.Context, c *driver.Config) error {
	if err := h.openRelay(c); err != nil {
		return retryable(driver.EventSetupFailure, "setup_error", err)
	}
	return h.listen()
}

// mayUseProxy reports whether the agent has a proxy, and the operator has granted it to the task.
func (h *egressHook) mayUseProxy() bool {
	alloc := h.task.Spec().Alloc
	granted := slices.Contains(h.node.ProxyUsers, alloc.Namespace) || slices.Contains(h.node.ProxyUsers, grant.Any)
	return granted && hasProxy(alloc)
}

// hasProxy reports whether the agent has a proxy, and the allocation has a network.
func hasProxy(alloc *cluster.Allocation) bool {
	return egress.HasUpstream() && alloc.NetworkMode() != cluster.NetworkNone
}

// openRelay passes the relay's address to a task that may use it.
func (h *egressHook) openRelay(c *driver.Config) error {
	downloads := c.Sandbox.Commands || c.Task.RunsBatch()
	if !downloads || !h.mayUseProxy() {
		return nil
	}
	if err := h.relay.open(h.node, c); err != nil {
		return fmt.Errorf("listen for the task's downloads: %w", err)
	}
	h.save(h.relay)

	c.Proxy = egress.RelayVariables(h.relay.listener.Addr(), h.relay.Secret)
	c.Env.Hide(h.relay.Secret)

	// Programs differ in the spelling that they prefer, so a job's own variable replaces both.
	vars := maps.Clone(c.Proxy)
	maps.DeleteFunc(vars, func(name, _ string) bool {
		_, lower := c.Env.Get(strings.ToLower(name))
		_, upper := c.Env.Get(strings.ToUpper(name))
		return lower || upper
	})
	c.Env.AddDefaults(vars)
	return nil
}

func (h *egressHook) serveRelay(ctx context.Context, run driver.Handle) {
	l := h.relay.await(ctx, h.node, run, func(err error) {
		h.task.Emit(driver.MessageEvent(driver.EventSetup, "Cannot listen for the task's downloads; retrying: "+err.Error()))
	})
	if l != nil {
		h.node.Egress(h.task.Spec().Alloc.Namespace).Relay(ctx, l, h.relay.Secret)
	}
}

// listen creates the socket, if the task needs and lacks it.
func (h *egressHook) listen() error {
	if h.listener != nil || !h.task.Spec().Task.RunsBatch() {
		return nil
	}
	dir := h.task.Dir()
	secrets, err := dir.Open(dir.Secrets())
	if err != nil {
		return err
	}
	defer secrets.Close()

	if h.listener, err = secrets.Listen(batch.EgressSocket, 0o666); err != nil { // the directory restricts access
		return fmt.Errorf("create secrets/%s: %w", batch.EgressSocket, err)
	}
	return nil
}

func (h *egressHook) WhileRunning(ctx context.Context, run driver.Handle) {
	var relay netip.AddrPort
	if h.relay.Port != 0 && h.mayUseProxy() {
		relay = h.relay.address()
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { h.serveRelay(ctx, run) })
	}

	if err := h.listen(); err != nil {
		h.task.RestartUnhealthy(err.Error())
	}
	if h.listener != nil {
		rules := h.node.Egress(h.task.Spec().Alloc.Namespace)
		rules.OwnRelay = relay
		rules.Answer(ctx, h.listener)
	}
}

func (h *egressHook) AfterExit() {
	h.relay.close()
	if h.listener != nil {
		h.listener.Close()
		h.listener = nil
	}
}
