package hook

import (
	"context"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/files"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/engine"
	"github.com/rxvision/rxvision/internal/sleep"
)

const maxStartLog = 1 << 20 // bytes

// programHook starts a task with the command of its model. It follows the hook that chooses the server's address.
type programHook struct{ base }

func newProgram(b base) Hook { return &programHook{b} }

func (h *programHook) BeforeStart(_ context.Context, c *driver.Config) error {
	if !c.Task.RunsProgram() {
		return nil
	}
	h.reader.close() // the packages are installed
	return h.node.Drivers.UseProgram(c)
}

// WhileRunning reports whether an engine with GPUs has left layers on the CPU. Engines reveal that only in their logs.
func (h *programHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	task := h.task.Spec().Task
	isReady := func() bool {
		s := h.task.Serving()
		return s != nil && s.Ready
	}
	if task.Engine() == "" || task.GPUs() == 0 || isReady() { // an earlier agent has seen the start
		return
	}
	for !isReady() {
		if !sleep.For(ctx, 100*time.Millisecond) {
			return
		}
	}

	logs, err := h.task.Dir().Alloc().OpenLogs()
	if err != nil {
		h.log.Warn("cannot learn where the model runs", "error", err)
		return
	}
	defer logs.Close()
	for _, stream := range []string{".stderr", ".stdout"} {
		if text := engine.CPUFallback(task.Engine(), files.Tail(logs, task.Name+stream, maxStartLog)); text != "" {
			h.task.Emit(driver.MessageEvent(cluster.EventCPUFallback, text))
			return
		}
	}
}
