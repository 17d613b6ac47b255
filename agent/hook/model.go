package hook

import (
	"context"
	"fmt"

	"github.com/rxvision/rxvision/agent/driver"
)

// modelHook mounts the model of a task that brings its own server, or starts workers.
// The files stay until the task has finished.
type modelHook struct{ base }

func newModel(b base) Hook { return &modelHook{base: b} }

func (h *modelHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	if !c.Task.MountsModel() {
		return nil
	}
	progress := func(text string) { h.task.Emit(driver.MessageEvent(driver.EventDownloading, text)) }
	if err := h.node.Drivers.MountModel(ctx, c, progress); err != nil {
		return retryable(driver.EventDownloadFailed, "download_error",
			fmt.Errorf("model %s version %d: %w", c.Task.Model.Name, c.Task.Model.Version, err))
	}
	if c.Task.StartsWorkers() {
		return h.node.Drivers.MountWorker(c)
	}
	return nil
}

func (h *modelHook) AfterExit() {
	if spec := h.task.Spec(); spec.Task != nil && spec.Task.MountsModel() {
		h.node.Drivers.UnmountModel(spec.Alloc.ID, spec.Task.Name)
	}
}

func (h *modelHook) Close(finished bool) {
	if spec := h.task.Spec(); finished && spec.Task != nil && spec.Task.MountsModel() {
		h.node.Drivers.ReleaseModel(spec.Alloc.ID, spec.Task.Name)
	}
}
