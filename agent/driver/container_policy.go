package driver

import (
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/agent/grant"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/containerconfig"
)

// Permissions that an operator can list in ContainerPolicy.Allow.
const (
	allowLimits      = "limits"          // use more than the allocated resources
	allowLogging     = "logging"         // make the engine send logs elsewhere
	allowNamespaces  = "namespaces"      // join namespaces of the host or of other allocations
	allowPrivileged  = "privileged"      // run without isolation
	allowSecurityOpt = "security-opt"    // change seccomp, AppArmor and SELinux settings
	allowUnpinned    = "unpinned-mounts" // pass the sources of mounts to the engine by path; see the pins type
	allowVolumes     = "volumes"         // mount host paths and the engine's volumes
)

// ContainerPermissions lists the valid elements of ContainerPolicy.Allow.
var ContainerPermissions = []string{
	allowLimits, allowLogging, allowNamespaces, allowPrivileged, allowSecurityOpt, allowUnpinned, allowVolumes,
}

// ContainerPolicy lists the privileges that a node grants to each namespace's containers, beyond the safe defaults.
type ContainerPolicy struct {
	Allow        grant.List // elements of ContainerPermissions
	Capabilities grant.List // names for cap_add, or "all"
	Devices      grant.List // paths of device nodes
	Runtimes     grant.List // names of OCI runtimes
	Networks     grant.List // names of the engine's networks, including "host", or grant.Any
}

// allows reports whether a task's namespace has one of the ContainerPermissions.
func (p *ContainerPolicy) allows(c *Config, permission string) bool {
	return p.Allow.Allows(c.Alloc.Namespace, permission)
}

// Privileges that every container may use. The capabilities and runtimes match Nomad's defaults.
var (
	defaultCapabilities = []containerconfig.Capability{
		"audit_write", "chown", "dac_override", "fowner", "fsetid", "kill", "mknod", "net_bind_service", "setfcap",
		"setgid", "setpcap", "setuid", "sys_chroot",
	}
	defaultRuntimes = []string{"", "runc", "nvidia"}
	localLogDrivers = []string{"", "json-file", "k8s-file", "local", "journald", "none"}
	// safeLogOptions omits options such as Podman's "path", which would let a job overwrite any host file.
	safeLogOptions = []string{
		"compress", "env", "env-regex", "labels", "labels-regex", "max-buffer-size", "max-file", "max-size", "mode", "tag",
	}
	safeSecurityOpt  = regexp.MustCompile(`^no-new-privileges([:=]true)?$`)
	privateNamespace = regexp.MustCompile(`^(|private|shareable|none|auto(:size=\d+)?|keep-id(:.*)?|nomap)$`)
)

// reservedLabel matches the labels by which agents recognize their containers.
var reservedLabel = regexp.MustCompile(`^\s*io\.rxvision\.`)

// gpuDevicePrefix is the path prefix of all NVIDIA device nodes.
const gpuDevicePrefix = "/dev/nvidia"

// Validate reports all invalid settings.
func (p *ContainerPolicy) Validate() error {
	isPermission := func(name string) bool { return slices.Contains(ContainerPermissions, name) }
	isDevice := func(path string) bool { return strings.HasPrefix(filepath.Clean(path), "/dev/") && !isGPU(path) }
	return errors.Join(
		p.Allow.Check("container-allow", "one of "+strings.Join(ContainerPermissions, ", "), isPermission),
		p.Capabilities.Check("container-allow-cap", `a Linux capability such as sys_admin, or "all"`, isCapability),
		p.Devices.Check("container-allow-device", "a path below /dev that is not a GPU", isDevice),
		p.Runtimes.Check("container-allow-runtime", "a runtime's name", grant.IsName),
		p.Networks.Check("container-allow-network", "a network's name", grant.IsName),
	)
}

// otherCapabilities lists the Linux capabilities that are not among defaultCapabilities; see capabilities(7).
var otherCapabilities = []containerconfig.Capability{
	"audit_control", "audit_read", "block_suspend", "bpf", "checkpoint_restore", "dac_read_search", "ipc_lock",
	"ipc_owner", "lease", "linux_immutable", "mac_admin", "mac_override", "net_admin", "net_broadcast", "net_raw",
	"perfmon", "sys_admin", "sys_boot", "sys_module", "sys_nice", "sys_pacct", "sys_ptrace", "sys_rawio", "sys_resource",
	"sys_time", "sys_tty_config", "syslog", "wake_alarm",
}

func isCapability(name string) bool {
	c := containerconfig.NewCapability(name)
	return c == containerconfig.AllCapabilities || slices.Contains(defaultCapabilities, c) ||
		slices.Contains(otherCapabilities, c)
}

// isGPU reports whether device is the path or the CDI name of a GPU.
func isGPU(device string) bool {
	return strings.HasPrefix(filepath.Clean(device), gpuDevicePrefix) || strings.HasPrefix(device, cdiKind)
}

// check reports every option that the node does not allow, along with the flag that would allow it.
func (p *ContainerPolicy) check(c *Config, cfg *containerconfig.Config) error {
	var errs []error
	namespace := c.Alloc.Namespace
	deny := func(option, flag, value string) {
		errs = append(errs, fmt.Errorf("%s is not allowed on this node: start the agent with --container-%s %s",
			option, flag, grant.Entry(namespace, value)))
	}
	need := func(permission, format string, args ...any) {
		if !p.allows(c, permission) {
			deny(fmt.Sprintf(format, args...), "allow", permission)
		}
	}
	c.checkIsolation(cfg, need)
	c.checkMounts(cfg, need)
	c.checkLimits(cfg, need)
	if c.Task.CSIPluginConfig.Serves(cluster.CSITypeNode) { // it gets /dev, and decides what other tasks mount
		need(allowPrivileged, "a csi_plugin of type %s", c.Task.CSIPluginConfig.Type)
	}
	for _, capability := range cfg.CapAdd {
		switch {
		case cfg.Privileged || p.allowsCapability(namespace, capability):
		case isCapability(string(capability)):
			deny(fmt.Sprintf("cap_add %q", capability), "allow-cap", string(capability))
		default:
			errs = append(errs, fmt.Errorf("cap_add %q is not a Linux capability: see capabilities(7)", capability))
		}
	}
	if !slices.Contains(defaultRuntimes, cfg.Runtime) && !p.Runtimes.Allows(namespace, cfg.Runtime) {
		deny(fmt.Sprintf("runtime %q", cfg.Runtime), "allow-runtime", cfg.Runtime)
	}
	if mode := cfg.NetworkMode; namesNetwork(mode) && !p.Networks.Allows(namespace, mode) {
		deny(fmt.Sprintf("network_mode %q", mode), "allow-network", mode)
	}
	for _, d := range cfg.Devices {
		if isGPU(d.HostPath) {
			errs = append(errs, fmt.Errorf(`device %q is a GPU: request it with resources { device "nvidia/gpu" {} }`,
				d.HostPath))
		} else if !cfg.Privileged && !p.Devices.Allows(namespace, d.HostPath) {
			deny(fmt.Sprintf("device %q", d.HostPath), "allow-device", d.HostPath)
		}
	}
	for _, label := range slices.Sorted(maps.Keys(cfg.Labels)) {
		if reservedLabel.MatchString(label) {
			errs = append(errs, fmt.Errorf("label %q is reserved for the agent: use another prefix", label))
		}
	}
	return errors.Join(errs...)
}

func (p *ContainerPolicy) allowsCapability(namespace string, wanted containerconfig.Capability) bool {
	granted := p.Capabilities.For(namespace)
	return slices.Contains(defaultCapabilities, wanted) || slices.ContainsFunc(granted, func(name string) bool {
		allowed := containerconfig.NewCapability(name)
		return allowed == wanted || allowed == containerconfig.AllCapabilities
	})
}

// defaultNetworks lists the values of network_mode that mean the engine's default network.
var defaultNetworks = []string{"", "default", "bridge", "podman"}

// namesNetwork reports whether a network_mode selects a network by name or ID. That may be the host's network, another
// tenant's, or one such as slirp4netns, whose packets come from a process of the host.
func namesNetwork(mode string) bool {
	return mode != "none" && !slices.Contains(defaultNetworks, mode) && !strings.Contains(mode, ":")
}

// A needFunc records an error unless the node grants the permission. The format and args describe the option that
// requires the permission.
type needFunc func(permission, format string, args ...any)

func (c *Config) checkIsolation(cfg *containerconfig.Config, need needFunc) {
	if cfg.Privileged {
		need(allowPrivileged, "privileged")
	}
	for _, n := range []struct{ option, mode string }{
		{"pid_mode", cfg.PIDMode},
		{"ipc_mode", cfg.IPCMode},
		{"uts_mode", cfg.UTSMode},
		{"userns_mode", cfg.UsernsMode},
		{"cgroupns", cfg.CgroupnsMode},
	} {
		if c.sibling(n.mode) == "" && !privateNamespace.MatchString(n.mode) {
			need(allowNamespaces, "%s %q", n.option, n.mode)
		}
	}
	// Joining another network namespace, as with container:ID or ns:PATH, requires a permission.
	if c.sibling(cfg.NetworkMode) == "" && strings.Contains(cfg.NetworkMode, ":") {
		need(allowNamespaces, "network_mode %q", cfg.NetworkMode)
	}
	for _, option := range securityOptions(cfg) {
		if !safeSecurityOpt.MatchString(option) {
			need(allowSecurityOpt, "security option %.60q", option)
		}
	}
	if !slices.Contains(localLogDrivers, cfg.Logging.Type) {
		need(allowLogging, "logging type %q", cfg.Logging.Type)
		return
	}
	for _, option := range slices.Sorted(maps.Keys(cfg.Logging.Config)) {
		if !slices.Contains(safeLogOptions, option) {
			need(allowLogging, "logging option %q", option)
		}
	}
}

func (c *Config) checkMounts(cfg *containerconfig.Config, need needFunc) {
	if cfg.VolumeDriver != "" {
		need(allowVolumes, "volume_driver %q", cfg.VolumeDriver)
	}
	for _, b := range jobBinds(cfg) {
		if !c.Dir.Owns(b.Source) {
			need(allowVolumes, "mounting the host path %q", b.Source)
		} else if slices.Contains(b.Options, "shared") || slices.Contains(b.Options, "rshared") {
			// With shared propagation, the container's mounts also appear on the host. A job could then mount something
			// over a path that the agent has checked and is about to pass to the engine.
			need(allowVolumes, "shared propagation of %q", b.Source)
		}
	}
	for _, m := range cfg.Mounts {
		if m.Type == containerconfig.MountVolume {
			need(allowVolumes, "mounting an engine volume at %q", m.Target)
		}
	}
}

func (c *Config) checkLimits(cfg *containerconfig.Config, need needFunc) {
	if cfg.MemoryHardLimit<<20 > c.Memory() {
		need(allowLimits, "memory_hard_limit above the task's %d MiB", c.Memory()>>20)
	}
	if cfg.MemorySwap < 0 || int64(cfg.MemorySwap) > c.Memory() {
		need(allowLimits, "memory_swap above the task's %d MiB", c.Memory()>>20)
	}
	if cfg.PIDsLimit < 0 || cfg.PIDsLimit > maxProcesses {
		need(allowLimits, "pids_limit above %d", maxProcesses)
	}
	if cfg.OOMScoreAdj < 0 {
		need(allowLimits, "a negative oom_score_adj")
	}
	foreign := func(cpu int) bool { return c.CPUs != nil && !slices.Contains(c.CPUs, cpu) }
	if slices.ContainsFunc(cfg.CPUSetCPUs, foreign) {
		need(allowLimits, "cpuset_cpus outside the task's CPUs (%s)", CPUList(c.CPUs))
	}
	for _, name := range slices.Sorted(maps.Keys(cfg.Ulimit)) {
		if priorityLimit.MatchString(name) {
			need(allowLimits, "ulimit %q", name)
		}
	}
}

// priorityLimit matches the ulimits that let a process take the CPU from other tasks. The pattern is loose so that it
// matches every spelling that an engine accepts.
var priorityLimit = regexp.MustCompile(`(?i)rtprio|nice`)
