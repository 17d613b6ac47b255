package driver

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"path"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/api/types/network"
	"github.com/moby/moby/client"

	"github.com/rxvision/rxvision/internal/containerconfig"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// The kernel's bounds and defaults for CPU limits.
const (
	minCPUShares     = 2
	maxCPUShares     = 262144
	minCPUQuota      = 1000   // microseconds
	defaultCPUPeriod = 100000 // microseconds
)

// engineFacts holds the information about the engine and the image that createRequest needs.
type engineFacts struct {
	Podman   bool
	ImageEnv []string          // the image's variables, as NAME=value
	Siblings map[string]string // container names by task; see siblingNames
	Network  string            // the network that replaces the engine's default one, or ""
}

// containerConfig parses the config block, and updates the port variables in c.Env according to port_map.
func (c *Config) containerConfig(ctx context.Context) (*containerconfig.Config, error) {
	evaluate, err := c.Env.evaluator(ctx, c.Task.Config)
	if err != nil {
		return nil, err
	}
	cfg, err := containerconfig.Parse(c.Task.Config, evaluate)
	if err := cmp.Or(c.Env.Err(), err); err != nil {
		return nil, err
	}
	for label, port := range cfg.PortMap {
		if port > 0 {
			c.Env.set("NOMAD_PORT_"+label, strconv.FormatInt(port, 10))
		}
	}
	return cfg, nil
}

// containerBuilder assembles a create request.
type containerBuilder struct {
	task   *Config
	cfg    *containerconfig.Config
	engine engineFacts
	policy *ContainerPolicy

	config    container.Config
	host      container.HostConfig
	endpoints network.NetworkingConfig
	env       map[string]string
	binds     map[string]containerconfig.Volume // by target
	pins      pins
}

// createRequest builds the engine request that creates the task's container. The caller must first validate cfg with
// ContainerPolicy.check. Call the returned release function once the container has started or failed to start.
func (d *Drivers) createRequest(
	c *Config, cfg *containerconfig.Config, e engineFacts,
) (req client.ContainerCreateOptions, release func(), err error) {
	b := &containerBuilder{
		task: c, cfg: cfg, engine: e, env: maps.Clone(c.Env.vars), binds: map[string]containerconfig.Volume{},
		pins: pins{private: c.Private}, policy: &d.opts.Containers,
	}
	b.process()
	b.privileges()
	b.namespaces()
	err = errors.Join(b.limits(d.opts.CoreMHz), b.network(), b.ports(), b.mounts(), b.inlineSeccomp(),
		b.gpus(&d.opts), b.encodeBinds(), b.encodeEnv(), b.checkEngine())
	if err != nil {
		b.pins.release()
		return req, nil, err
	}
	req = client.ContainerCreateOptions{Config: &b.config, HostConfig: &b.host, NetworkingConfig: &b.endpoints}
	return req, b.pins.release, nil
}

func (b *containerBuilder) process() {
	cfg := b.cfg
	b.config = container.Config{
		Image: cfg.Image, Entrypoint: cfg.Entrypoint, Cmd: cfg.Args, User: b.task.Env.Expand(b.task.Task.User),
		Hostname: cfg.Hostname, Tty: cfg.TTY, OpenStdin: cfg.Interactive, Labels: map[string]string{},
	}
	maps.Copy(b.config.Labels, cfg.Labels)
	if cfg.Command != "" {
		b.config.Cmd = append([]string{cfg.Command}, cfg.Args...)
	}
	b.config.Cmd = append(b.config.Cmd, b.task.ExtraArgs...)
	if dir := cmp.Or(cfg.WorkDir, b.task.WorkDir); dir != "" {
		b.config.WorkingDir = path.Join("/", dir)
	}
	if cfg.Healthchecks.Disable {
		b.config.Healthcheck = &container.HealthConfig{Test: []string{"NONE"}}
	}
	if cfg.Init {
		b.host.Init = new(true)
	}
	b.host.LogConfig = engineLog(cfg.Logging)
	b.host.Runtime = cfg.Runtime
}

// engineLog configures the log in which the engine keeps its own copy of the container's output. It adds a size limit,
// because the engine's log files are unlimited by default.
func engineLog(l containerconfig.Logging) container.LogConfig {
	log := container.LogConfig{Type: cmp.Or(l.Type, "json-file"), Config: map[string]string{}}
	if log.Type == "json-file" || log.Type == "k8s-file" {
		log.Config = map[string]string{"max-size": "2m", "max-file": "2"}
	}
	maps.Copy(log.Config, l.Config)
	return log
}

func (b *containerBuilder) privileges() {
	cfg := b.cfg
	b.host.Privileged = cfg.Privileged
	b.host.SecurityOpt = securityOptions(cfg)
	b.host.GroupAdd = slices.Clone(cfg.GroupAdd)
	if b.task.Group > 0 {
		b.host.GroupAdd = append(b.host.GroupAdd, strconv.Itoa(b.task.Group))
	}
	for _, d := range cfg.Devices {
		b.device(d.HostPath, d.ContainerPath, d.Permissions)
	}
	drop := slices.Clone(cfg.CapDrop)
	if !cfg.Privileged && !slices.Contains(cfg.CapAdd, containerconfig.AllCapabilities) {
		drop = append(drop, "net_raw") // Docker grants it by default, but it lets a container spoof its neighbors
	}
	for _, capability := range cfg.CapAdd {
		b.host.CapAdd = append(b.host.CapAdd, strings.ToUpper(string(capability)))
	}
	for _, capability := range drop {
		if !slices.Contains(cfg.CapAdd, capability) {
			b.host.CapDrop = append(b.host.CapDrop, strings.ToUpper(string(capability)))
		}
	}
}

func (b *containerBuilder) device(hostPath, containerPath, permissions string) {
	d := container.DeviceMapping{PathOnHost: hostPath, PathInContainer: containerPath, CgroupPermissions: permissions}
	if !slices.Contains(b.host.Devices, d) {
		b.host.Devices = append(b.host.Devices, d)
	}
}

// securityOptions combines security_opt with the SELinux and AppArmor settings, which are separate options in Nomad's
// podman driver.
func securityOptions(cfg *containerconfig.Config) []string {
	options := slices.Clone(cfg.SecurityOpt)
	for i, option := range options {
		if safeSecurityOpt.MatchString(option) {
			options[i] = "no-new-privileges" // the only spelling that both engines accept
		}
	}
	for _, label := range cfg.SELinuxOpts {
		options = append(options, "label="+label)
	}
	if cfg.ApparmorProfile != "" {
		options = append(options, "apparmor="+cfg.ApparmorProfile)
	}
	return options
}

// seccompFile matches a security option that names a profile on the host.
var seccompFile = regexp.MustCompile(`^seccomp[=:](/.*)$`)

const maxSeccompBytes = 1 << 20

// inlineSeccomp replaces the path of a seccomp profile with the file's contents, as Docker requires. It does nothing
// for Podman, which expects the path.
func (b *containerBuilder) inlineSeccomp() error {
	for i, option := range b.host.SecurityOpt {
		match := seccompFile.FindStringSubmatch(option)
		if match == nil || b.engine.Podman {
			continue
		}
		profile, err := readSeccomp(match[1])
		if err != nil {
			return fmt.Errorf("security_opt %q: %w; name a seccomp profile on the node", option, err)
		}
		b.host.SecurityOpt[i] = "seccomp=" + string(profile)
	}
	return nil
}

// readSeccomp reads a seccomp profile. It uses taskfs because a job could supply the path of a FIFO or a huge file.
func readSeccomp(name string) ([]byte, error) {
	name, err := filepath.EvalSymlinks(name)
	if err != nil {
		return nil, err
	}
	dir, err := taskfs.Open(filepath.Dir(name))
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	profile, err := dir.ReadFile(filepath.Base(name), maxSeccompBytes)
	if err == nil && !json.Valid(profile) {
		return nil, errors.New("the file is not JSON")
	}
	return profile, err
}

func (b *containerBuilder) limits(coreMHz int64) error {
	cfg := b.cfg
	h := &b.host
	h.PidsLimit = new(cmp.Or(cfg.PIDsLimit, maxProcesses))
	h.OomScoreAdj = int(cfg.OOMScoreAdj)
	h.Sysctls = cfg.Sysctl
	for name, limit := range cfg.Ulimit {
		h.Ulimits = append(h.Ulimits, &container.Ulimit{Name: name, Soft: limit.Soft, Hard: limit.Hard})
	}
	h.CpusetCpus = cmp.Or(CPUList(cfg.CPUSetCPUs), CPUList(b.task.CPUs))
	h.Memory = cmp.Or(cfg.MemoryHardLimit<<20, b.task.Memory())
	h.MemorySwap = cmp.Or(int64(cfg.MemorySwap), h.Memory) // no swap by default
	h.MemorySwappiness = cfg.MemorySwappiness
	h.MemoryReservation = int64(cfg.MemoryReservation)

	all := b.task.Alloc.AllocatedResources
	if all == nil || all.Tasks[b.task.Task.Name] == nil {
		return nil
	}
	own := all.Tasks[b.task.Task.Name]
	if reserved := own.Memory.MemoryMB << 20; reserved < h.Memory {
		h.MemoryReservation = cmp.Or(h.MemoryReservation, reserved)
	}
	h.CPUShares = min(max(own.Cpu.CpuShares, minCPUShares), maxCPUShares)
	if cfg.CPUHardLimit {
		if coreMHz == 0 {
			return errors.New("cpu_hard_limit: this node's CPU speed is unknown; reserve cores instead")
		}
		h.CPUPeriod = cmp.Or(cfg.CPUCFSPeriod, defaultCPUPeriod)
		h.CPUQuota = max(h.CPUPeriod*own.Cpu.CpuShares/coreMHz, minCPUQuota)
	}
	return nil
}

// sibling returns the name of the task that a setting such as pid_mode or network_mode refers to. The setting may have
// the form task:NAME or, as in Nomad, container:NAME-${NOMAD_ALLOC_ID}. For any other value, sibling returns "".
func (c *Config) sibling(mode string) string {
	kind, name, _ := strings.Cut(mode, ":")
	if kind == "task" {
		return name
	}
	if task, ok := strings.CutSuffix(name, "-"+c.Alloc.ID); ok && kind == "container" {
		return task
	}
	return ""
}

func (b *containerBuilder) namespaces() {
	resolve := func(mode string) string {
		if task := b.task.sibling(mode); task != "" {
			return "container:" + b.engine.Siblings[task]
		}
		return mode
	}
	b.host.NetworkMode = container.NetworkMode(cmp.Or(b.engine.Network, resolve(b.cfg.NetworkMode)))
	b.host.PidMode = container.PidMode(resolve(b.cfg.PIDMode))
	b.host.IpcMode = container.IpcMode(resolve(b.cfg.IPCMode))
	b.host.UTSMode = container.UTSMode(resolve(b.cfg.UTSMode))
	b.host.UsernsMode = container.UsernsMode(resolve(b.cfg.UsernsMode))
	b.host.CgroupnsMode = container.CgroupnsMode(b.cfg.CgroupnsMode)
}

func (b *containerBuilder) network() error {
	cfg := b.cfg
	if b.task.joinsGroup(cfg) {
		return b.joinGroup()
	}
	b.host.DNS = cfg.DNSServers
	b.host.DNSSearch = cfg.DNSSearchDomains
	b.host.DNSOptions = cfg.DNSOptions
	b.host.ExtraHosts = cfg.ExtraHosts
	if err := b.groupDNS(); err != nil {
		return err
	}
	if b.engine.Network != "" && len(b.host.DNS) > 0 {
		// Outside its default network, Docker would put its own resolver in front of the job's servers.
		resolver, err := b.task.writeResolver(b.ownDNS())
		if err != nil {
			return err
		}
		b.bind(resolver, resolvConf, "ro", "z")
	}
	if len(cfg.NetworkAliases)+len(cfg.Addresses)+len(cfg.MACAddress) == 0 {
		return nil
	}
	ipam := &network.EndpointIPAMConfig{}
	for _, addr := range cfg.Addresses {
		slot := &ipam.IPv6Address
		if addr.Is4() {
			slot = &ipam.IPv4Address
		}
		if slot.IsValid() {
			return fmt.Errorf("cannot assign both %s and %s: use at most one IPv4 and one IPv6 address", slot, addr)
		}
		*slot = addr
	}
	b.endpoints.EndpointsConfig = map[string]*network.EndpointSettings{
		cmp.Or(b.engine.Network, cfg.NetworkMode, network.NetworkDefault): {
			IPAMConfig: ipam, Aliases: cfg.NetworkAliases, MacAddress: network.HardwareAddr(cfg.MACAddress),
		},
	}
	return nil
}

// ports publishes the container's ports on the host. A port is published if it appears in the "ports" option, the
// "port_map" option or the task's own network block. As in Nomad, each port is published for both TCP and UDP.
func (b *containerBuilder) ports() error {
	c := b.task
	mode := b.host.NetworkMode
	ownsNetwork := !mode.IsHost() && !mode.IsContainer() && !mode.IsNone()
	if !ownsNetwork || c.Network.Namespace != "" { // the ports of a group with its own network lead there
		return nil
	}
	var errs []error
	for _, label := range b.cfg.Ports {
		if _, ok := c.Alloc.LookupPort(c.Task.Name, label); !ok {
			errs = append(errs, fmt.Errorf("ports: unknown port %q: declare it in the group's network block", label))
		}
	}
	b.config.ExposedPorts = network.PortSet{}
	b.host.PortBindings = network.PortMap{}
	for _, p := range c.Alloc.Ports(c.Task.Name) {
		mapped, isMapped := b.cfg.PortMap[p.Label]
		if named := isMapped || slices.Contains(b.cfg.Ports, p.Label); !named && p.Task == "" {
			continue
		}
		ip, err := netip.ParseAddr(p.HostIP)
		if err != nil {
			errs = append(errs, fmt.Errorf("port %q: %w", p.Label, err))
		}
		binding := network.PortBinding{HostIP: ip, HostPort: strconv.Itoa(p.Value)}
		for _, protocol := range []network.IPProtocol{network.TCP, network.UDP} {
			inside, _ := network.PortFrom(uint16(cmp.Or(int(mapped), p.Inside())), protocol)
			b.config.ExposedPorts[inside] = struct{}{}
			b.host.PortBindings[inside] = append(b.host.PortBindings[inside], binding)
		}
	}
	return errors.Join(errs...)
}

func (b *containerBuilder) encodeEnv() error {
	for _, name := range slices.Sorted(maps.Keys(b.env)) {
		// Reject malformed names, because a job could use one to override a variable that assigns GPUs.
		if strings.Contains(name, "=") || strings.TrimSpace(name) != name {
			return fmt.Errorf("invalid variable name %q: remove equals signs and surrounding spaces", name)
		}
		b.config.Env = append(b.config.Env, name+"="+b.env[name])
	}
	return nil
}

// checkEngine rejects options that the engine would silently ignore.
func (b *containerBuilder) checkEngine() error {
	if !b.engine.Podman {
		return nil
	}
	var errs []error
	reject := func(option string, used bool) {
		if used {
			errs = append(errs, fmt.Errorf("%s cannot be set through Podman's Docker API: remove it or use Docker", option))
		}
	}
	reject("runtime", b.cfg.Runtime != "")
	reject("cgroupns", b.cfg.CgroupnsMode != "")
	reject("volume_driver", cmp.Or(b.cfg.VolumeDriver, "local") != "local")
	reject("volume_options", slices.ContainsFunc(b.cfg.Mounts, func(m containerconfig.Mount) bool {
		return !reflect.ValueOf(m.VolumeOptions).IsZero()
	}))
	return errors.Join(errs...)
}
