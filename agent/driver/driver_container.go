package driver

import (
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/registry"
	"github.com/moby/moby/client"

	"github.com/rxvision/rxvision/agent/engine"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/containerconfig"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Labels that identify a container's owner. Jobs cannot set them.
const (
	labelNode  = "io.rxvision.node"
	labelAlloc = "io.rxvision.alloc"
	labelRun   = "io.rxvision.run"
)

const (
	defaultCreateAttempts = 5                // the default of container_exists_attempts
	abortTimeout          = 30 * time.Second // limits the cleanup after a failed start
	sigRTMin              = 34               // as the engines and glibc number it
)

// ContainerState is the part of a State that only containers have.
type ContainerState struct {
	Name      string `json:",omitempty"` // "" in the state of older agents
	ID        string // "" until the container has started
	PID       int    // the first process, as the engine sees it
	Relay     proc.Relay
	CPUs      []int          // the job's cpuset_cpus
	IPv6      bool           // State.IP is the IPv6 address
	Advertise bool           // services use State.IP by default
	PortMap   map[string]int // the job's port_map
}

// runLabel returns the value of the container's labelRun label, which is unique to each start of a task.
func (s State) runLabel() string { return s.AllocID + "/" + filepath.Base(s.Identity.StatusFile) }

// owns reports whether the container with the given run label belongs to this start of a task.
func (s State) owns(label string) bool {
	return label == s.runLabel() || s.Container.ID == "" && label == s.runLabel()+anchorSuffix
}

// containerDriver runs tasks in a Docker or Podman engine.
type containerDriver struct {
	d        *Drivers
	name     string
	engine   *engine.Engine
	networks *tenantNetworks
	disabled error         // why the driver is disabled; nil if it is enabled
	starts   chan struct{} // semaphore that limits concurrent starts
	log      *slog.Logger

	importing sync.Mutex // held while the anchor image is created
}

func (x *containerDriver) Fingerprint() *cluster.DriverInfo {
	if x.disabled != nil {
		return undetected(x.disabled.Error())
	}
	s := x.engine.Status()
	if s.Err != nil {
		info := undetected(x.unreachable(s.Err).Error())
		info.Detected = s.Version != ""
		return info
	}
	if !x.d.opts.Containers.sharesNetwork() {
		if err := x.networks.problem(); err != nil {
			info := undetected(fmt.Sprintf("cannot keep the containers of namespaces apart: %v; to use the engine's shared "+
				"network instead, start the agent with --container-allow-network '*=%s'", err, sharedNetwork))
			info.Detected = true
			return info
		}
	}
	prefix := "driver." + x.name
	attrs := map[string]string{
		prefix:                "true",
		prefix + ".version":   s.Version,
		prefix + ".os_type":   "linux",
		prefix + ".runtimes":  strings.Join(s.Runtimes, ","),
		prefix + ".bridge_ip": s.BridgeIP,
	}
	for _, permission := range x.d.opts.Containers.Allow.Values() {
		attrs[prefix+"."+permission+".enabled"] = "true"
	}
	maps.DeleteFunc(attrs, func(_, value string) bool { return value == "" })
	return &cluster.DriverInfo{Detected: true, Healthy: true, HealthDescription: "Healthy", Attributes: attrs}
}

func (x *containerDriver) unreachable(cause error) error {
	return fmt.Errorf("cannot reach the container engine: %w; start it or set --%s-host", cause, x.name)
}

func (x *containerDriver) Enabled() error { return x.disabled }

func (x *containerDriver) Start(ctx context.Context, c *Config) (_ Handle, err error) {
	if x.disabled != nil {
		return nil, x.disabled
	}
	cfg, err := c.containerConfig(ctx)
	if err != nil {
		return nil, err
	}
	if c.CPUs == nil { // unlike a process, a container does not inherit the agent's affinity
		c.CPUs = x.d.opts.CPUs
	}
	if err := x.d.opts.Containers.check(c, cfg); err != nil {
		return nil, err
	}
	if x.engine.Status().Err != nil {
		if err := x.probe(ctx, probeTimeout); err != nil {
			return nil, transient{x.unreachable(err)}
		}
	}
	image, err := x.image(ctx, c, cfg)
	if err != nil {
		return nil, err
	}
	facts := engineFacts{Podman: x.engine.Status().Podman, ImageEnv: image.Env, Siblings: x.siblingNames(ctx, c, cfg)}
	if x.d.opts.Containers.needsTenantNetwork(c, cfg) {
		if facts.Network, err = x.networks.acquire(ctx, c.Alloc.Namespace); err != nil {
			return nil, transient{err}
		}
		defer func() { x.networks.release(c.Alloc.Namespace, err == nil) }()
	}
	req, release, err := x.d.createRequest(c, cfg, facts)
	if err != nil {
		return nil, err
	}
	defer release()
	s := x.newState(c, cfg, image)
	req.Name = s.Container.Name
	// An engine that uses systemd accepts only a slice as the parent, and systemd would reset that slice's limits.
	if x.d.opts.Budgeted && x.d.host.CgroupParent != "" && x.engine.Status().CgroupDriver == "cgroupfs" {
		req.HostConfig.CgroupParent = filepath.Join("/", x.d.opts.CgroupParent, proc.ContainersCgroup)
	}
	// Refer to the image by ID. A concurrent pull could move the tag to an image that this task is not allowed to use.
	req.Config.Image = image.ID
	x.addNomadLabels(req.Config.Labels, c)
	req.Config.Labels[labelNode] = x.d.opts.NodeID
	req.Config.Labels[labelAlloc] = s.AllocID
	req.Config.Labels[labelRun] = s.runLabel()
	if err := c.Save(s); err != nil {
		return nil, transient{fmt.Errorf("save task state: %w", err)}
	}
	if c.joinsGroup(cfg) && !x.engine.Status().Podman {
		release, err := x.throughAnchor(ctx, req, c.Network.Namespace)
		if err != nil {
			return nil, transient{fmt.Errorf("join the group's network: %w", err)}
		}
		defer release()
	}
	h := x.newHandle(s)
	if err := h.launch(ctx, req, cmp.Or(int(cfg.ContainerExistsAttempts), defaultCreateAttempts)); err != nil {
		h.abort()
		return nil, classify(err)
	}
	h.watch()
	return h, nil
}

// addNomadLabels sets the labels by which tools such as log shippers attribute a container to its job. They replace the
// job's own, which could name another tenant. On a shared host, Nomad would remove a container with its allocation
// label as dangling.
func (x *containerDriver) addNomadLabels(labels map[string]string, c *Config) {
	const prefix = "com.hashicorp.nomad."
	if x.d.opts.SharedHost {
		delete(labels, prefix+"alloc_id")
		return
	}
	job := cmp.Or(c.Job, &cluster.Job{})
	for name, value := range map[string]string{
		"alloc_id": c.Alloc.ID, "namespace": c.Alloc.Namespace, "job_id": c.Alloc.JobID, "job_name": job.Name,
		"parent_job_id": job.ParentID, "task_group_name": c.Alloc.TaskGroup, "task_name": c.Task.Name,
		"node_id": x.d.opts.NodeID, "node_name": x.d.opts.NodeName,
	} {
		if labels[prefix+name] = cluster.Printable(value); value == "" {
			delete(labels, prefix+name)
		}
	}
}

func (x *containerDriver) newState(c *Config, cfg *containerconfig.Config, image *engine.Image) State {
	s := c.state(x.name)
	s.Identity.StatusFile = c.StatusFile
	s.BootID = proc.BootID()
	s.StopSignal = imageSignal(image.StopSignal)
	s.Container = ContainerState{
		Name: containerName(s.AllocID, s.Task, x.d.opts.SharedHost),
		CPUs: cfg.CPUSetCPUs, IPv6: cfg.AdvertiseIPv6Address,
		Advertise: cfg.AdvertiseIPv6Address || !slices.Contains(privateNetworks, cfg.NetworkMode),
		PortMap:   map[string]int{},
		Relay: proc.Relay{
			Path: c.StatusFile + ".relay", Cgroup: x.d.cgroup(s.AllocID, s.Task),
			Stdout: x.d.logFiles(c, "stdout"), Stderr: x.d.logFiles(c, "stderr"), Raw: cfg.TTY,
		},
	}
	for label, port := range cfg.PortMap {
		s.Container.PortMap[label] = int(port)
	}
	return s
}

// privateNetworks lists the engines' own networks, which other nodes cannot reach.
var privateNetworks = []string{"", "default", "bridge", "podman", "slirp4netns", "pasta"}

// imageSignal parses an image's STOPSIGNAL. It returns 0 if there is no valid one.
func imageSignal(name string) syscall.Signal {
	number, realTime := strings.CutPrefix(strings.TrimPrefix(name, "SIG"), "RTMIN+")
	if n, err := strconv.ParseUint(number, 10, 6); err == nil {
		if realTime {
			n += sigRTMin
		}
		return syscall.Signal(n)
	}
	sig, _ := ParseSignal(name, 0)
	return sig
}

// image pulls or loads the task's image.
func (x *containerDriver) image(ctx context.Context, c *Config, cfg *containerconfig.Config) (*engine.Image, error) {
	auth := cfg.Auth
	r := engine.ImageRequest{
		Name: cfg.Image, Namespace: c.Alloc.Namespace, Force: cfg.ForcePull, Timeout: cfg.ImagePullTimeout,
		Platform: engine.Platform{OS: cfg.OS, Arch: cfg.Arch, Variant: cfg.Variant},
		Auth: registry.AuthConfig{
			Username: auth.Username, Password: auth.Password, ServerAddress: auth.ServerAddress,
		},
		AuthSoftFail: cfg.AuthSoftFail, SkipTLSVerify: auth.TLSVerify != nil && !*auth.TLSVerify, Notice: c.notice,
	}
	if cfg.Load == "" {
		image, err := x.engine.Pull(ctx, r)
		return image, classify(err)
	}
	archive, err := c.openArchive(cfg.Load)
	if err != nil {
		return nil, fmt.Errorf("load %q: %w; download the archive to local/ with an artifact block", cfg.Load, err)
	}
	defer archive.Close()
	r.Helpers = x.d.helpers
	image, err := x.engine.Load(ctx, archive, r)
	if err != nil {
		return nil, classify(fmt.Errorf("load %q: %w", cfg.Load, err))
	}
	return image, nil
}

// openArchive opens a file in the task's directories. Relative paths are resolved against local/.
func (c *Config) openArchive(path string) (*os.File, error) {
	if !filepath.IsAbs(path) {
		path = filepath.Join(localName, path)
	}
	path, err := c.Dir.Resolve(path)
	if err != nil {
		return nil, err
	}
	dir, err := c.Dir.Open(filepath.Dir(path))
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	f, _, err := dir.OpenFile(filepath.Base(path))
	return f, err
}

// permanentError matches errors that are caused by a mistake in the job, although the engines report them as internal
// errors.
var permanentError = regexp.MustCompile(`executable file .*not found|command that was not found|unable to find user`)

// classify marks an engine error as transient, so that the start is retried. Errors caused by a mistake in the job are
// returned unchanged.
func classify(err error) error {
	if err == nil || errdefs.IsInvalidArgument(err) || permanentError.MatchString(err.Error()) {
		return err
	}
	return transient{err}
}

var invalidInName = regexp.MustCompile(`^[_.-]|[^a-zA-Z0-9_.-]`)

// containerName returns TASK-ALLOC_ID, as in Nomad. Jobs use this name to refer to their other containers.
//
// On a shared host, the name is TASK_ALLOC_ID. Nomad would take the usual name for one of its own, and remove the
// container as dangling.
func containerName(allocID, task string, sharedHost bool) string {
	if invalidInName.MatchString(task) {
		task = fmt.Sprintf("%08x-%s", crc32.ChecksumIEEE([]byte(task)), invalidInName.ReplaceAllString(task, "_"))
	}
	if sharedHost {
		return task + "_" + allocID
	}
	return task + "-" + allocID
}

// siblingNames returns the container names of the tasks whose namespaces cfg joins, by task. A running sibling keeps
// its name when the agent gains or loses a share of the host.
func (x *containerDriver) siblingNames(ctx context.Context, c *Config, cfg *containerconfig.Config) map[string]string {
	names := map[string]string{}
	for _, mode := range []string{cfg.NetworkMode, cfg.PIDMode, cfg.IPCMode, cfg.UTSMode, cfg.UsernsMode} {
		task := c.sibling(mode)
		if task == "" || names[task] != "" {
			continue
		}
		names[task] = containerName(c.Alloc.ID, task, x.d.opts.SharedHost)
		// If the engine fails here, the start fails too and is retried.
		other := containerName(c.Alloc.ID, task, !x.d.opts.SharedHost)
		info, err := x.inspect(ctx, other)
		if err == nil && info.State.Running && info.Config.Labels[labelNode] == x.d.opts.NodeID {
			names[task] = other
		}
	}
	return names
}

// create creates a container. If an earlier start of the task left a container with the same name, create removes that
// container and tries again.
func (x *containerDriver) create(ctx context.Context, req client.ContainerCreateOptions, attempts int) (string, error) {
	for ; ; attempts-- {
		created, err := x.engine.ContainerCreate(ctx, req)
		if err == nil || attempts <= 0 {
			return created.ID, err
		}
		// Look for an existing container after any error, because Podman has no distinct error for a name conflict.
		old, inspectErr := x.inspect(ctx, req.Name)
		if inspectErr != nil || old.Config.Labels[labelNode] != x.d.opts.NodeID {
			return "", err
		}
		if x.remove(ctx, old.ID) != nil {
			sleep.For(ctx, time.Second) // another removal may be in progress
		}
	}
}

func (x *containerDriver) inspect(ctx context.Context, nameOrID string) (*container.InspectResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, engine.CallTimeout)
	defer cancel()
	result, err := x.engine.ContainerInspect(ctx, nameOrID, client.ContainerInspectOptions{})
	info := &result.Container
	if err == nil && (info.State == nil || info.Config == nil) {
		err = fmt.Errorf("the engine's description of container %s is incomplete", nameOrID)
	}
	return info, err
}

// remove kills a container and removes it with its anonymous volumes. A missing container is not an error.
func (x *containerDriver) remove(ctx context.Context, id string) error {
	ctx, cancel := context.WithTimeout(ctx, engine.CallTimeout)
	defer cancel()
	_, err := x.engine.ContainerRemove(ctx, id, client.ContainerRemoveOptions{Force: true, RemoveVolumes: true})
	if errdefs.IsNotFound(err) {
		return nil
	}
	return err
}

// Recover reattaches to a container. If the previous agent died while starting the container, Recover must ask the
// engine whether the start succeeded. It waits until the engine responds, because a wrong guess could run the task
// twice. In all other cases, Recover does not wait for the engine.
func (x *containerDriver) Recover(ctx context.Context, s State) (Handle, error) {
	if x.disabled != nil {
		return nil, x.disabled
	}
	h := x.newHandle(s)
	if _, exited := h.storedExit(); !exited && s.Container.ID == "" {
		if err := h.findStarted(ctx); err != nil {
			return nil, err
		}
	}
	h.watch()
	return h, nil
}

// containerIP returns the container's IP address. If it has addresses on several networks, the network whose name sorts
// first is used.
func containerIP(info *container.InspectResponse, ipv6 bool) string {
	if info.NetworkSettings == nil {
		return ""
	}
	networks := info.NetworkSettings.Networks
	for _, name := range slices.Sorted(maps.Keys(networks)) {
		switch n := networks[name]; {
		case n == nil:
		case ipv6 && n.GlobalIPv6Address.IsValid():
			return n.GlobalIPv6Address.String()
		case !ipv6 && n.IPAddress.IsValid():
			return n.IPAddress.String()
		}
	}
	return ""
}
