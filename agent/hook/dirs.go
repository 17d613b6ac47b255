package hook

import (
	"context"
	"fmt"

	"github.com/rxvision/rxvision/agent/driver"
)

// dirsHook creates the task's directories, and recreates missing ones before a restart.
type dirsHook struct {
	base
	state struct{ Built bool }
}

func newDirs(b base) Hook {
	h := &dirsHook{base: b}
	h.load(&h.state)
	return h
}

func (h *dirsHook) BeforeStart(_ context.Context, c *driver.Config) error {
	if h.state.Built {
		if err := c.Dir.Build(c.Owner); err != nil { // the driver rejects directories that it cannot use
			h.log.Debug("the task has changed its directories", "error", err)
		}
		h.mountSecrets(c) // the tmpfs does not survive a reboot
		return nil
	}
	h.task.Emit(driver.MessageEvent(driver.EventSetup, "Building Task Directory"))
	if err := c.Dir.Build(c.Owner); err != nil {
		return fmt.Errorf("failed to build task directory: %w", err)
	}
	h.mountSecrets(c)
	h.state.Built = true
	h.save(h.state)
	return nil
}

// mountSecrets moves the secrets directory into memory where that is possible. A replica of a model reads no secrets.
func (h *dirsHook) mountSecrets(c *driver.Config) {
	sized := c.Task.Resources != nil && c.Task.Resources.SecretsMB > 0
	if !c.Sandbox.Commands && !c.Task.RunsBatch() && !sized {
		return
	}
	switch err := c.MountSecrets(); {
	case err == nil:
	case sized:
		h.task.Emit(driver.MessageEvent(driver.EventSetup,
			fmt.Sprintf("resources.secrets is not enforced, and the secrets directory is on disk: %v", err)))
	default:
		h.log.Debug("the secrets directory is on disk", "reason", err)
	}
}
