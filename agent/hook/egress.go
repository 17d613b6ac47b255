package hook

import (
	"context"
	"fmt"
	"net"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/internal/inference/batch"
)

// egressHook applies the node's rules for downloads to the buckets of a batch worker. While no agent answers, the
// worker opens no new connection, and waits as in an outage.
type egressHook struct {
	base
	listener net.Listener // nil between runs
}

func newEgress(b base) Hook { return &egressHook{base: b} }

func (h *egressHook) BeforeStart(context.Context, *driver.Config) error { return h.listen() }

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

func (h *egressHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	if err := h.listen(); err != nil {
		h.task.RestartUnhealthy(err.Error())
	}
	if h.listener != nil {
		h.node.Egress(h.task.Spec().Alloc.Namespace).Answer(ctx, h.listener)
	}
}

func (h *egressHook) AfterExit() {
	if h.listener != nil {
		h.listener.Close()
		h.listener = nil
	}
}
