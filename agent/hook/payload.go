package hook

import (
	"context"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/rxvision/rxvision/agent/driver"
)

// payloadHook writes the payload of a dispatched job, once.
type payloadHook struct {
	base
	state struct{ Written bool }
}

func newPayload(b base) Hook {
	h := &payloadHook{base: b}
	h.load(&h.state)
	return h
}

func (h *payloadHook) BeforeStart(_ context.Context, c *driver.Config) error {
	if h.state.Written || c.Task.DispatchPayload == nil {
		return nil
	}
	payload := h.task.Spec().Job.Payload
	if len(payload) == 0 {
		return nil
	}
	if err := writePayload(c, c.Env.Expand(c.Task.DispatchPayload.File), payload); err != nil {
		return err
	}
	h.state.Written = true
	h.save(h.state)
	return nil
}

// privateMode returns the strictest mode with which the task can read a file.
func privateMode(s driver.Sandbox) fs.FileMode {
	if s.Image { // the container may run as any user, depending on its image
		return 0o644
	}
	return 0o600
}

// writePayload writes the payload of a dispatched job. The file is relative to local/, unless it is an absolute path
// in one of the task's directories.
func writePayload(c *driver.Config, file string, payload []byte) error {
	if !filepath.IsAbs(file) || !c.Dir.Owns(file) {
		file = "local/" + file
	}
	if err := writeFile(c.Dir, file, payload, privateMode(c.Sandbox), c.Owner); err != nil {
		return fmt.Errorf("dispatch payload: %w", err)
	}
	return nil
}
