package hook

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"github.com/rxvision/rxvision/agent/csi"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// Task events about a plugin's health, in Nomad's wording.
const (
	eventPluginHealthy   = "Plugin became healthy"
	eventPluginUnhealthy = "Plugin became unhealthy"
)

const (
	maxSocketPath = 107 // bytes; see unix(7)
	// pluginSweepTimeout limits how long a plugin that is about to stop may take to unmount unused volumes.
	pluginSweepTimeout = 10 * time.Second
)

// csiPluginHook creates the directories of a task with a csi_plugin block, and reports its health.
type csiPluginHook struct{ base }

func newCSIPlugin(b base) Hook { return &csiPluginHook{base: b} }

// plugin describes the task, and reports whether it is a plugin.
func (h *csiPluginHook) plugin() (csi.Task, bool) {
	s := h.task.Spec()
	return csi.Task{
		AllocID: s.Alloc.ID, Name: s.Task.Name, Plugin: s.Task.CSIPluginConfig,
		Isolated: !s.Sandbox().OnHost,
	}, s.Task.CSIPluginConfig != nil
}

func (h *csiPluginHook) BeforeStart(_ context.Context, c *driver.Config) error {
	t, ok := h.plugin()
	if !ok {
		return nil
	}
	if err := h.expose(t, c); err != nil {
		return fmt.Errorf("csi_plugin %q: %w", t.Plugin.ID, err)
	}
	return nil
}

// expose creates the plugin's directories and adds them to c.
func (h *csiPluginHook) expose(t csi.Task, c *driver.Config) error {
	mounts := t.Plugin.Serves(cluster.CSITypeNode)
	if !t.Isolated && c.Owner != driver.AgentUser && c.Owner.UID != 0 {
		return errors.New("a raw_exec plugin must run as the agent's user: remove the user setting")
	}
	socketDir, mountDir, err := h.node.CSI.Prepare(t)
	if err != nil {
		return err
	}
	socket := filepath.Join(socketDir, csi.SocketName)
	if t.Isolated {
		target, err := c.MountTarget(t.Plugin.MountDir)
		if err != nil {
			return fmt.Errorf("mount_dir: %w", err)
		}
		c.Mounts = append(c.Mounts, driver.Mount{Source: socketDir, Target: target, SELinuxLabel: "z"})
		socket = filepath.Join(target, csi.SocketName)
	}
	if t.Isolated && mounts {
		c.Mounts = append(c.Mounts, driver.Mount{Source: "/dev", Target: "/dev"}, driver.Mount{
			Source: mountDir, Target: filepath.Join("/", t.Plugin.StagePublishBaseDir),
			Propagation: cluster.PropagationBidirectional,
		})
	}
	if len(socket) > maxSocketPath {
		return fmt.Errorf("the socket's path %s is longer than %d bytes: shorten the agent's --data-dir, "+
			"or run the plugin in a container", socket, maxSocketPath)
	}
	if _, set := c.Task.Env["CSI_ENDPOINT"]; !set {
		c.Env.Add(map[string]string{"CSI_ENDPOINT": "unix://" + socket})
	}
	return nil
}

func (h *csiPluginHook) WhileRunning(ctx context.Context, _ driver.Handle) {
	t, ok := h.plugin()
	if !ok {
		return
	}
	deadline := time.Now().Add(t.Plugin.HealthTimeout)
	var healthy, settled bool // settled: the plugin has been healthy or has timed out
	h.node.CSI.Watch(ctx, t, func(err error) {
		switch {
		case err == nil && !healthy:
			settled = true
			h.task.Emit(driver.MessageEvent(eventPluginHealthy, "plugin: "+t.Plugin.ID))
		case err != nil && healthy:
			h.task.Emit(driver.MessageEvent(eventPluginUnhealthy, err.Error()))
		case err != nil && !settled && time.Now().After(deadline):
			settled = true
			h.task.RestartUnhealthy(fmt.Sprintf("csi_plugin was not healthy within its health_timeout of %s; "+
				"it must listen on CSI_ENDPOINT, which is %s in mount_dir: %v", t.Plugin.HealthTimeout, csi.SocketName, err))
		}
		healthy = err == nil
	})
}

// BeforeKill unmounts unused volumes while the plugin still runs. A drain stops it right after its last user.
func (h *csiPluginHook) BeforeKill(ctx context.Context) {
	if t, ok := h.plugin(); ok && t.Plugin.Serves(cluster.CSITypeNode) {
		ctx, cancel := context.WithTimeout(ctx, pluginSweepTimeout)
		defer cancel()
		h.node.CSI.Drain(ctx, t.Plugin.ID)
	}
}

func (h *csiPluginHook) AfterExit() {
	if t, ok := h.plugin(); ok {
		if err := h.node.CSI.Cleanup(t); err != nil {
			h.log.Warn("cannot remove the plugin's socket directory", "error", err)
		}
	}
}
