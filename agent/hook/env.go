package hook

import (
	"context"

	"github.com/rxvision/rxvision/agent/driver"
)

// envHook builds the task's environment. Later hooks may add to it.
type envHook struct{ base }

func newEnv(b base) Hook { return &envHook{base: b} }

func (h *envHook) BeforeStart(_ context.Context, c *driver.Config) error {
	c.Env = driver.NewEnv(h.node.Record(), h.node.Region, h.task.Spec().Job, c.Alloc, c.Task, c.Dir)
	if c.WorkDir == driver.MountWorkDir { // a file cannot be renamed from one of its paths to the other
		c.Env.Override(map[string]string{"RX_CHECKPOINT_DIR": c.WorkDir})
	}
	return c.Env.Err()
}
