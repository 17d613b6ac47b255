package driver

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"strings"
	"syscall"

	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/client"

	"github.com/rxvision/rxvision/agent/engine"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/containerconfig"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// joinsGroup reports whether a container runs in its group's network namespace. As in Nomad, the network_mode option
// takes precedence.
func (c *Config) joinsGroup(cfg *containerconfig.Config) bool {
	return c.Network.Namespace != "" && cfg.NetworkMode == ""
}

// groupDNS applies the group's dns block to a container that is not in the group's namespace.
func (b *containerBuilder) groupDNS() error {
	d := b.task.Network.DNS
	if d == nil || b.host.NetworkMode.IsContainer() { // such a container shares the other one's settings
		return nil
	}
	merged := overlayDNS(*d, b.ownDNS())
	b.host.DNS = nil
	b.host.DNSSearch = merged.Searches
	b.host.DNSOptions = merged.Options
	for _, server := range merged.Servers {
		ip, err := netip.ParseAddr(server)
		if err != nil {
			return fmt.Errorf("network.dns.servers: %q is not an IP address", server)
		}
		b.host.DNS = append(b.host.DNS, ip)
	}
	return nil
}

// ownDNS returns the DNS settings in the container's config block.
func (b *containerBuilder) ownDNS() *cluster.DNSConfig {
	d := &cluster.DNSConfig{Searches: b.cfg.DNSSearchDomains, Options: b.cfg.DNSOptions}
	for _, ip := range b.cfg.DNSServers {
		d.Servers = append(d.Servers, ip.String())
	}
	return d
}

// joinGroup puts the container into its group's network namespace. The engines manage no files for such a container, so
// the agent writes them.
func (b *containerBuilder) joinGroup() error {
	c, cfg := b.task, b.cfg
	ignoresPortMap := len(cfg.PortMap) > 0 && !c.Network.Team
	if ignoresPortMap || len(cfg.NetworkAliases)+len(cfg.Addresses)+len(cfg.MACAddress) > 0 {
		return errors.New("port_map, network_aliases and fixed addresses cannot be used in the group's network: " +
			"remove them, and map ports with `to` in the network block")
	}
	b.host.NetworkMode = container.NetworkMode("ns:" + c.Network.Namespace) // for Docker, see throughAnchor

	var rankName, teamHosts string
	if c.Network.Team {
		rankName, teamHosts = c.gangHosts()
		teamHosts += c.Network.nodeHosts()
	}
	if !b.host.UTSMode.IsHost() {
		b.config.Hostname = cmp.Or(cfg.Hostname, c.Network.Hostname, rankName, c.Alloc.ID[:min(8, len(c.Alloc.ID))])
	}
	hosts := "127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n"
	if b.config.Hostname != "" && b.config.Hostname != rankName {
		hosts += cmp.Or(c.Network.Address, "127.0.0.1") + " " + b.config.Hostname + "\n"
	}
	for _, entry := range cfg.ExtraHosts {
		name, ip, _ := strings.Cut(entry, ":")
		if _, err := netip.ParseAddr(ip); err != nil {
			return fmt.Errorf("extra_hosts: %q: in the group's network, use NAME:IP", entry)
		}
		hosts += ip + " " + name + "\n"
	}
	hostsErr := c.Dir.alloc.addHosts(hosts + teamHosts)
	resolver, err := c.writeResolver(b.ownDNS())
	b.bind(c.Dir.alloc.Hosts(), hostsFile, "z")
	b.bind(resolver, resolvConf, "ro", "z")
	return errors.Join(hostsErr, err)
}

// maxHostsBytes limits how much of the group's hosts file the agent reads.
const maxHostsBytes = 1 << 20

// addHosts appends those lines to the group's hosts file that it lacks. Tasks can write to the file but cannot replace
// it, and it counts toward their ephemeral_disk.
func (a AllocDir) addHosts(lines string) error {
	root, err := taskfs.Open(string(a))
	if err != nil {
		return err
	}
	defer root.Close()
	old, _ := root.ReadFile(hostsName, maxHostsBytes) // a missing or huge file gets all lines
	missing := ""
	for line := range strings.Lines(lines) {
		if !strings.Contains("\n"+string(old)+"\n"+missing, "\n"+line) {
			missing += line
		}
	}
	if missing == "" {
		return nil
	}
	if len(old) > 0 && !bytes.HasSuffix(old, []byte("\n")) {
		missing = "\n" + missing
	}

	f, err := os.OpenFile(a.Hosts(), os.O_WRONLY|os.O_APPEND|os.O_CREATE|syscall.O_NOFOLLOW, 0o600)
	if err != nil {
		return err
	}
	if len(old) == 0 {
		err = f.Chmod(0o644)
	}
	_, writeErr := f.WriteString(missing)
	return errors.Join(err, writeErr, f.Close())
}

const (
	// anchorImage is an empty image. No registry can have this name, and the agent renames the images that jobs load.
	anchorImage = "rxvision.invalid/empty:1"
	// anchorSuffix is appended to the name and the run label of a container to form those of its anchor.
	anchorSuffix = ".network"
	anchorReady  = "in-the-namespace"
)

// throughAnchor makes a request to Docker use the network namespace at path. Docker can only join the namespace of
// another container. The agent therefore starts an anchor: a container that runs the host's nsenter to move itself into
// the namespace. Call release once the task's container has started, which then no longer needs the anchor.
func (x *containerDriver) throughAnchor(
	ctx context.Context, req client.ContainerCreateOptions, path string,
) (release func(), err error) {
	ctx, cancel := context.WithTimeout(ctx, engine.CallTimeout)
	defer cancel()
	if err := x.importAnchorImage(ctx); err != nil {
		return nil, fmt.Errorf("create the image %s: %w", anchorImage, err)
	}
	binds := []string{path + ":/netns"}
	for _, dir := range []string{"/bin", "/lib", "/lib64", "/usr"} {
		if _, err := os.Stat(dir); err == nil {
			binds = append(binds, dir+":"+dir+":ro")
		}
	}
	id, err := x.create(ctx, client.ContainerCreateOptions{
		Name: req.Name + anchorSuffix,
		Config: &container.Config{
			Image: anchorImage, Hostname: req.Config.Hostname, Env: []string{"PATH=/usr/bin:/bin"},
			Entrypoint: []string{
				"nsenter", "--net=/netns", "--setuid=65534", "--setgid=65534",
				"sh", "-c", "echo " + anchorReady + "; exec sleep 600",
			},
			Labels: map[string]string{
				labelNode: x.d.opts.NodeID, labelAlloc: req.Config.Labels[labelAlloc],
				labelRun: req.Config.Labels[labelRun] + anchorSuffix,
			},
		},
		HostConfig: &container.HostConfig{
			NetworkMode: "none", Binds: binds, UsernsMode: "host", LogConfig: container.LogConfig{Type: "none"},
			CapDrop: []string{"ALL"}, CapAdd: []string{"SYS_ADMIN", "SETUID", "SETGID"},
			SecurityOpt: []string{"label=disable", "no-new-privileges"},
		},
	}, defaultCreateAttempts)
	if err != nil {
		return nil, err
	}
	release = func() {
		ctx, cancel := context.WithTimeout(context.Background(), abortTimeout)
		defer cancel()
		if err := x.remove(ctx, id); err != nil {
			x.log.Warn("cannot remove a container; the next cleanup will retry", "container", id, "error", err)
		}
	}
	if err := x.startAnchor(ctx, id); err != nil {
		release()
		return nil, err
	}
	req.HostConfig.NetworkMode = container.NetworkMode("container:" + id)
	req.Config.Hostname = "" // Docker copies the anchor's
	return release, nil
}

func (x *containerDriver) importAnchorImage(ctx context.Context) error {
	x.importing.Lock()
	defer x.importing.Unlock()
	if _, err := x.engine.ImageInspect(ctx, anchorImage); err == nil {
		return nil
	}
	emptyTar := client.ImageImportSource{Source: bytes.NewReader(make([]byte, 1024)), SourceName: "-"}
	progress, err := x.engine.ImageImport(ctx, emptyTar, anchorImage, client.ImageImportOptions{})
	if err != nil {
		return err
	}
	defer progress.Close()
	_, err = io.Copy(io.Discard, progress)
	return err
}

// startAnchor starts an anchor and waits until it is in the namespace.
func (x *containerDriver) startAnchor(ctx context.Context, id string) error {
	streams := client.ContainerAttachOptions{Stream: true, Stdout: true, Stderr: true}
	output, err := x.engine.ContainerAttach(ctx, id, streams)
	if err != nil {
		return err
	}
	defer output.Close()
	defer context.AfterFunc(ctx, output.Close)()
	if _, err := x.engine.ContainerStart(ctx, id, client.ContainerStartOptions{}); err != nil {
		return err
	}
	const frameHeader = 8
	_, _ = output.Reader.Discard(frameHeader) // an error shows in the next read
	line, err := bufio.NewReader(io.LimitReader(output.Reader, 1<<10)).ReadString('\n')
	if line = strings.TrimSpace(line); line != anchorReady {
		return errors.Join(fmt.Errorf("%q: the engine must see the mounts in the agent's data directory", line), err)
	}
	return nil
}
