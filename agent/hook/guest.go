package hook

import (
	"context"

	"github.com/rxvision/rxvision/agent/driver"
)

// guestHook shows a run the node's program, for SFTP and interactive commands; see package agent/guest.
type guestHook struct{ base }

func newGuest(b base) Hook { return &guestHook{b} }

func (h *guestHook) BeforeStart(_ context.Context, c *driver.Config) error {
	if !runsProject(h.task.Spec()) {
		return nil
	}
	if err := h.node.Drivers.MountGuest(c); err != nil { // most runs never need it
		h.task.Emit(driver.MessageEvent(driver.EventSetup, "scp, sftp and run -it will not work: "+err.Error()))
	}
	return nil
}
