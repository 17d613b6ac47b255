package hook

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/egress"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/agent/pyenv"
	"github.com/rxvision/rxvision/cluster"
)

// pythonHook installs the packages of a task's workspace, and sets Python up for the working directory.
type pythonHook struct{ cached }

func newPython(b base) Hook { return &pythonHook{newCached(b)} }

func (h *pythonHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	spec := h.task.Spec()
	w := workspaceOf(spec)
	if w == nil {
		return nil
	}
	c.Env.AddDefaults(map[string]string{
		"PYTHONUNBUFFERED":        "1", // the output shows at once
		"PYTHONDONTWRITEBYTECODE": "1", // bytecode would count as a result
	})
	if c.Sandbox.Image {
		return nil
	}
	if w.Python == "" {
		return aliasPython(c)
	}

	project, err := ask(ctx, h.reader, helper.ReadProject, w.Python)
	if errors.Is(err, helper.ErrEnded) {
		return retryable(driver.EventSetupFailure, "setup_error", err)
	} else if err != nil {
		return err
	}
	in := h.installer(spec, c)
	in.File = w.Python
	in.Project = project

	isGang := spec.Group.Gang != nil && spec.Group.Count > 1
	pins, err := in.Pins(ctx, isGang)
	if err != nil {
		return installFailure(err)
	}
	if err := writeNote(c, helper.PinsNote, pins); err != nil {
		return err
	}
	env, err := in.Environment(ctx, pins)
	if err != nil {
		return installFailure(err)
	}
	h.keep(env)

	seen := env.Dir()
	if in.Isolated {
		seen = pyenv.MountEnv
		c.Mounts = append(c.Mounts, driver.Mount{Source: env.Dir(), Target: seen, ReadOnly: true})
	}
	path, _ := c.Env.Get("PATH")
	c.Env.Override(map[string]string{"VIRTUAL_ENV": seen, "PATH": seen + "/bin:" + path})
	if in.Project.IsPackage {
		c.Env.AddDefaults(map[string]string{"PYTHONPATH": c.WorkDir + "/src:" + c.WorkDir})
	}
	return nil
}

// installFailure converts the error of an installation for BeforeStart.
func installFailure(err error) *Failure {
	failure := retryable(driver.EventSetupFailure, "setup_error", err)
	switch step, _ := errors.AsType[driver.SetupError](err); {
	case step.Exit.Code == pyenv.ExitUnsatisfiable:
		failure.Cause = cluster.CauseInvalid
	case step.Exit.OOMKilled && !step.Exit.HostOOM:
		failure.Cause = cluster.CauseLimit
	}
	return failure
}

func (h *pythonHook) installer(spec Spec, c *driver.Config) *pyenv.Installer {
	isolated := !c.Sandbox.OnHost
	uid, gid := c.Owner.IDs()
	return &pyenv.Installer{
		Cache: h.node.Cache, Tenant: tenantOf(spec), Index: h.node.PythonIndex, Scratch: filepath.Join(c.Private, "python"),
		Isolated: isolated, UID: uid, GID: gid, Reader: h.reader.get,
		StartHelper: func(network *http.Transport) (*helper.Helper, error) {
			return h.node.Helpers.Start(helper.Options{Namespace: c.Alloc.Namespace, Network: network})
		},
		Listen: func(address string) (net.Listener, error) { return h.node.ListenIn(c.Network.Namespace, address) },
		Notice: func(text string) { h.task.Emit(driver.MessageEvent(driver.EventSetup, text)) },
		Run: func(ctx context.Context, s pyenv.Step) error {
			setup := driver.Setup{Args: s.Args, Dir: s.Dir, Env: append(installerVariables(isolated), s.Env...)}
			for target, source := range s.Mounts {
				setup.Mounts = append(setup.Mounts, driver.Mount{Source: source, Target: target})
			}
			return h.runSetup(ctx, c, setup)
		},
	}
}

// runSetup runs a step of an installation. It may run the tenant's code, so it reaches the agent's proxy by a relay.
func (h *pythonHook) runSetup(ctx context.Context, c *driver.Config, setup driver.Setup) error {
	if !hasProxy(c.Alloc) {
		return h.node.Drivers.RunSetup(ctx, c, setup)
	}
	var relay loopback
	if err := relay.open(h.node, c); err != nil {
		return fmt.Errorf("listen for the installation's downloads: %w", err)
	}
	for name, value := range egress.RelayVariables(relay.listener.Addr(), relay.Secret) {
		setup.Env = append(setup.Env, name+"="+value)
	}

	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	wg.Go(func() { h.node.Egress(c.Alloc.Namespace).Relay(ctx, relay.listener, relay.Secret) })
	return h.node.Drivers.RunSetup(ctx, c, setup)
}

// installerVariables returns the agent's variables that an installation needs. Without isolation, it can read them all
// anyway, and gets the settings of the agent's user. Otherwise, it gets none that holds a password.
func installerVariables(isolated bool) (env []string) {
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		switch strings.ToUpper(name) {
		case "PATH", "LANG", "SSL_CERT_FILE", "SSL_CERT_DIR", "PIP_CERT":
			env = append(env, variable)
		default:
			if !isolated && (name == "HOME" || strings.HasPrefix(name, "UV_") || strings.HasPrefix(name, "PIP_")) {
				env = append(env, variable)
			}
		}
	}
	if isolated {
		env = append(env, "HOME=/tmp")
	}
	return env
}

// aliasPython adds the command python for hosts that have only python3. It comes last on the PATH.
func aliasPython(c *driver.Config) error {
	const system = "/usr/bin/python3"
	if _, err := os.Stat(system); err != nil {
		return nil
	}
	bin, name, err := c.Dir.OpenParent(filepath.Join(c.Dir.Local(), ".rx-bin", "python"), c.Owner)
	if err != nil {
		return fmt.Errorf("add the command python: %w", err)
	}
	defer bin.Close()
	if err := bin.Symlink(system, name, -1, -1); err != nil && !errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("add the command python: %w", err)
	}
	path, _ := c.Env.Get("PATH")
	c.Env.Override(map[string]string{"PATH": path + ":" + filepath.Join(c.Dir.Local(), ".rx-bin")})
	return nil
}
