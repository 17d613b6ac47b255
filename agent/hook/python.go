package hook

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/egress"
	"github.com/rxvision/rxvision/agent/pyenv"
	"github.com/rxvision/rxvision/cluster"
)

// pythonHook installs the packages of a task's workspace, and sets Python up for the working directory.
type pythonHook struct{ cached }

func newPython(b base) Hook { return &pythonHook{newCached(b)} }

func (h *pythonHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	spec := h.task.Spec()
	if workspaceOf(spec) == nil {
		return nil
	}
	c.Env.AddDefaults(map[string]string{
		"PYTHONUNBUFFERED":        "1", // the output shows at once
		"PYTHONDONTWRITEBYTECODE": "1", // bytecode would count as a result
	})
	if c.Sandbox.Image {
		return nil
	}

	in := h.installer(spec, c)
	defer in.Close()
	isAsked := in.Request.Installs()
	if !isAsked && (!c.Sandbox.Installs || nodeHasPython(c)) {
		return aliasPython(c)
	}
	hasPython, err := in.ReadProject(ctx)
	if err != nil {
		return installFailure(err)
	}
	if !isAsked && !hasPython && !startsPython(c.Task) {
		return nil
	}

	env, err := in.Install(ctx)
	if err != nil {
		return installFailure(err)
	}
	for _, name := range env.Entries {
		h.keep(h.node.Cache.Use(in.Tenant, name))
	}
	if err := h.checkGPU(ctx, c, in, env); err != nil {
		return installFailure(err)
	}
	for name, text := range env.Notes {
		if err := writeNote(c, name, text); err != nil {
			return err
		}
	}
	if err := h.activate(ctx, c, in, env); err != nil {
		return installFailure(err)
	}
	return nil
}

// nodeHasPython reports whether a task without an environment finds python3.
func nodeHasPython(c *driver.Config) bool {
	path, _ := c.Env.Get("PATH")
	return slices.ContainsFunc(append(filepath.SplitList(path), "/usr/bin"), func(dir string) bool {
		_, err := os.Stat(filepath.Join(dir, "python3"))
		return err == nil
	})
}

func startsPython(t *cluster.Task) bool {
	var config struct{ Command string }
	_ = json.Unmarshal(t.Config, &config) // the driver reports an error
	return config.Command == "python" || config.Command == "python3"
}

// checkGPU returns an error if the task holds a real GPU that its PyTorch cannot use.
func (h *pythonHook) checkGPU(
	ctx context.Context, c *driver.Config, in *pyenv.Installer, env *pyenv.Environment,
) error {
	holdsGPU := len(driver.Devices(c.Alloc, c.Task.Name)) > 0 && !h.node.SimulatedGPUs
	if !holdsGPU || c.CPUFallback {
		return nil
	}
	torch, err := in.Torch(ctx, env)
	if err != nil {
		return err
	}
	if err := pyenv.CheckTorch(torch, in.CUDA); err != nil {
		return cluster.Errorf(cluster.CodeInvalid, "%v", err)
	}
	return nil
}

// activate adds a view of the environment, in which the task can install further packages for itself.
func (h *pythonHook) activate(
	ctx context.Context, c *driver.Config, in *pyenv.Installer, env *pyenv.Environment,
) error {
	seen := pyenv.MountEnv
	if in.Isolated {
		if err := c.AddEnvironment(env.Dir, seen); err != nil {
			return err
		}
	} else {
		seen = h.clone()
		h.node.Cache.DiscardTree(seen) // the previous agent may have ended during a start
		if err := in.Clone(ctx, env, seen); err != nil {
			return err
		}
	}

	path, _ := c.Env.Get("PATH")
	c.Env.Override(pyenv.Activation(seen, env.Conda, path))
	c.Env.AddDefaults(env.Variables)
	c.Env.AddDefaults(map[string]string{"UV_LINK_MODE": "copy", "UV_SYSTEM_CERTS": "1"})
	if env.ImportsOwn {
		c.Env.AddDefaults(map[string]string{"PYTHONPATH": c.WorkDir + "/src:" + c.WorkDir})
	}
	return nil
}

// clone returns the environment of a task without mounts.
func (h *pythonHook) clone() string { return filepath.Join(h.task.PrivateDir(), "python") }

func (h *pythonHook) AfterExit() {
	if len(h.entries) > 0 {
		h.node.Cache.DiscardTree(h.clone())
	}
	h.release()
}

// installFailure converts the error of an installation for BeforeStart.
func installFailure(err error) *Failure {
	failure := retryable(driver.EventSetupFailure, "setup_error", err)
	switch step, _ := errors.AsType[driver.SetupError](err); {
	case step.Exit.OOMKilled && !step.Exit.HostOOM:
		failure.Cause = cluster.CauseLimit
	case cluster.CodeOf(err) == cluster.CodeInvalid:
		failure.Cause = cluster.CauseInvalid
	}
	return failure
}

func (h *pythonHook) installer(spec Spec, c *driver.Config) *pyenv.Installer {
	isolated := !c.Sandbox.OnHost
	uid, gid := c.Owner.IDs()
	return &pyenv.Installer{
		Sources: h.node.Python, Cache: h.node.Cache, Tenant: tenantOf(spec), Request: spec.Group.PythonRequest(),
		Fresh:    spec.Group.Gang != nil && spec.Group.Count > 1,
		Lock:     spec.Group.LocksPython(),
		Isolated: isolated, UID: uid, GID: gid, WorkDir: c.WorkDir, Workers: installWorkers(c),
		CUDA: h.node.Record().Attributes["nvidia.cuda_version"], OwnNetwork: ownNetwork(spec, c),
		Reader: h.reader.get, StartHelper: h.startIndexHelper, Charge: h.account().Include,
		Listen: func(address string) (net.Listener, error) { return h.node.ListenIn(c.Network.Namespace, address) },
		Notice: func(text string) { h.task.Emit(driver.MessageEvent(driver.EventSetup, text)) },
		Run: func(ctx context.Context, s pyenv.Step) (int, error) {
			err := h.runSetup(ctx, c, setupOf(s, isolated))
			if step, _ := errors.AsType[driver.SetupError](err); !step.Exit.OOMKilled {
				return step.Exit.Code, err
			}
			return 0, err
		},
	}
}

// ownNetwork returns pyenv.Installer.OwnNetwork. A job can name DNS servers, or have another task listen on loopback.
func ownNetwork(spec Spec, c *driver.Config) string {
	switch {
	case c.Network.Namespace != "" && len(spec.Group.Tasks) > 1:
		return fmt.Sprint("job ", spec.Job.JobModifyIndex)
	case c.Network.DNS != nil:
		return fmt.Sprintf("%q", *c.Network.DNS)
	}
	return ""
}

// installWorkers returns how many packages are downloaded at a time. Each needs processes within the task's memory.
func installWorkers(c *driver.Config) int {
	const most, bytesForEach = 16, 512 << 20
	return max(min(most, 2*runtime.NumCPU(), int(c.Memory()/bytesForEach)), 1)
}

func setupOf(s pyenv.Step, isolated bool) driver.Setup {
	setup := driver.Setup{Args: s.Args, Dir: s.Dir}
	vars := installerVariables(isolated)
	maps.Copy(vars, s.Env)
	for name, value := range vars {
		setup.Env = append(setup.Env, name+"="+value)
	}
	for target, source := range s.Mounts {
		setup.Mounts = append(setup.Mounts, driver.Mount{Source: source, Target: target})
	}
	return setup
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
func installerVariables(isolated bool) map[string]string {
	env := map[string]string{}
	for _, variable := range os.Environ() {
		name, value, _ := strings.Cut(variable, "=")
		switch strings.ToUpper(name) {
		case "PATH", "LANG", "SSL_CERT_FILE", "SSL_CERT_DIR", "PIP_CERT":
			env[name] = value
		default:
			if !isolated && (name == "HOME" || strings.HasPrefix(name, "UV_") || strings.HasPrefix(name, "PIP_")) {
				env[name] = value
			}
		}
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
