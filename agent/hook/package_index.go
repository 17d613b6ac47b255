package hook

import (
	"context"
	"fmt"
	"net/http"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/helper"
)

// packageIndexHook lets a task with a Python environment use the operator's index, for `pip install` in a script.
type packageIndexHook struct {
	base
	proxy loopback // the persisted state
}

func newPackageIndex(b base) Hook {
	h := &packageIndexHook{base: b}
	h.load(&h.proxy)
	return h
}

func (h *packageIndexHook) BeforeStart(_ context.Context, c *driver.Config) error {
	spec := h.task.Spec()
	if workspaceOf(spec) == nil || !spec.Group.PythonRequest().Installs() || spec.Job.Trusted() {
		return nil
	}
	if h.node.Python.NeedsProxy() {
		if err := h.proxy.open(h.node, c); err != nil {
			return installFailure(fmt.Errorf("listen for calls to the package index: %w", err))
		}
		h.save(h.proxy)
		c.Env.Hide(h.proxy.Secret)
	}
	c.Env.AddDefaults(h.node.Python.IndexVariables(h.proxy.address().String(), h.proxy.Secret))
	return nil
}

func (h *packageIndexHook) WhileRunning(ctx context.Context, run driver.Handle) {
	if h.proxy.Port == 0 || !h.node.Python.NeedsProxy() {
		return
	}
	report := func(err error) {
		if ctx.Err() == nil {
			h.task.Emit(driver.MessageEvent(driver.EventSetup, "The task cannot use the package index: "+err.Error()))
		}
	}
	listener := h.proxy.await(ctx, h.node, run, report)
	if listener == nil {
		return
	}
	proxy, err := h.node.Python.ServeIndex(ctx, listener, h.proxy.Secret, h.startIndexHelper)
	if err != nil {
		report(err)
		return
	}
	defer proxy.Close()
	<-ctx.Done()
}

func (h *packageIndexHook) AfterExit() { h.proxy.close() }

// startIndexHelper is a pyenv.HelperStarter.
func (b base) startIndexHelper(network *http.Transport) (*helper.Helper, error) {
	return b.node.Helpers.Start(helper.Options{Namespace: b.task.Spec().Alloc.Namespace, Network: network})
}
