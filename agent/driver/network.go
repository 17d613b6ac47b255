package driver

import (
	"cmp"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
)

const (
	hostsFile  = "/etc/hosts"
	resolvConf = "/etc/resolv.conf"
	// upstreamResolvConf lists the servers behind systemd's resolver, which listens on a loopback address.
	upstreamResolvConf = "/run/systemd/resolve/resolv.conf"
)

// Network describes the network that a task shares with its group. The zero value is the node's network.
type Network struct {
	Namespace string             // path of the group's network namespace, or ""
	Address   string             // the IP address in that namespace, or ""
	Hostname  string             // from the job, or ""
	DNS       *cluster.DNSConfig // nil: the node's settings

	// Team is set for bridge mode in a closed namespace. Its jobs may have been written for the node's network.
	Team        bool
	Resolver    netip.Addr // the LoopbackResolver, if it answers in the namespace too
	NodeAddress string     // at which the tasks reach their node
}

// LoopbackResolver returns the node's first DNS server if that is on a loopback address, and otherwise the zero value.
func LoopbackResolver() netip.Addr {
	servers := append(readResolver(resolvConf).Servers, "127.0.0.1") // the C library's default
	if ip, err := netip.ParseAddr(servers[0]); err == nil && ip.IsLoopback() {
		return ip
	}
	return netip.Addr{}
}

// readResolver parses a file in the format of resolv.conf. A missing file has no settings.
func readResolver(path string) (d cluster.DNSConfig) {
	text, _ := os.ReadFile(path)
	for line := range strings.Lines(string(text)) {
		switch f := strings.Fields(line); {
		case len(f) < 2:
		case f[0] == "nameserver":
			d.Servers = append(d.Servers, f[1])
		case f[0] == "search", f[0] == "domain":
			d.Searches = f[1:]
		case f[0] == "options":
			d.Options = append(d.Options, f[1:]...)
		}
	}
	return d
}

// nodeResolver returns the node's DNS settings. For a task in another network namespace, it leaves out the servers on
// loopback addresses that the task cannot reach.
func (n Network) nodeResolver() cluster.DNSConfig {
	d := readResolver(resolvConf)
	if n.Namespace == "" {
		return d
	}
	loopback := func(server string) bool {
		ip, err := netip.ParseAddr(server)
		return err == nil && ip.IsLoopback()
	}
	if d.Servers = slices.DeleteFunc(d.Servers, loopback); len(d.Servers) == 0 {
		d.Servers = slices.DeleteFunc(readResolver(upstreamResolvConf).Servers, loopback)
	}
	if n.Resolver.IsValid() {
		d.Servers = slices.Insert(d.Servers, 0, n.Resolver.String())
	}
	return d
}

// overlayDNS returns base with each list replaced by that of top, unless the latter is empty. Top may be nil.
func overlayDNS(base cluster.DNSConfig, top *cluster.DNSConfig) cluster.DNSConfig {
	top = cmp.Or(top, &cluster.DNSConfig{})
	pick := func(base, top []string) []string {
		if len(top) > 0 {
			return top
		}
		return base
	}
	return cluster.DNSConfig{
		Servers: pick(base.Servers, top.Servers), Searches: pick(base.Searches, top.Searches),
		Options: pick(base.Options, top.Options),
	}
}

// writeResolver writes the task's resolv.conf and returns its path. The task's own settings, which may be nil, take
// precedence over the group's, and those over the node's.
func (c *Config) writeResolver(own *cluster.DNSConfig) (string, error) {
	d := overlayDNS(overlayDNS(c.Network.nodeResolver(), c.Network.DNS), own)
	var text strings.Builder
	for _, server := range d.Servers {
		fmt.Fprintln(&text, "nameserver", server)
	}
	if len(d.Searches) > 0 {
		fmt.Fprintln(&text, "search", strings.Join(d.Searches, " "))
	}
	if len(d.Options) > 0 {
		fmt.Fprintln(&text, "options", strings.Join(d.Options, " "))
	}
	return c.writePrivate("resolv.conf", text.String())
}

// writePrivate writes a file that can be mounted into the task, and returns its path.
func (c *Config) writePrivate(name, text string) (string, error) {
	if err := os.MkdirAll(c.Private, 0o700); err != nil {
		return "", err
	}
	path := filepath.Join(c.Private, name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		return "", err
	}
	return path, os.Chmod(path, 0o644) //nolint:gosec // any user in the task must be able to read it
}

// mountNetworkFiles gives an isolated task its own resolv.conf, host name and hosts file, as far as the node's do not
// suit it. The isolation may be nil.
func (c *Config) mountNetworkFiles(i *proc.Isolation) error {
	if i == nil || c.Network.Namespace == "" && c.Network.DNS == nil {
		return nil
	}
	path, err := c.writeResolver(nil)
	if err != nil {
		return fmt.Errorf("network.dns: %w", err)
	}
	i.Mounts = append(i.Mounts, proc.Mount{Source: path, Target: resolvConf})
	if !c.Network.Team {
		return nil
	}

	// The node's name must keep its meaning, because a gateway may have it.
	nodeName, _ := os.Hostname() // it only makes the name easier to recognize
	var hosts string
	i.Hostname, hosts = c.ownHosts(nodeName)
	hosts += c.Network.nodeHosts()
	if path, err = c.writePrivate("hosts", hosts); err != nil {
		return fmt.Errorf("write the hosts file: %w", err)
	}
	i.Mounts = append(i.Mounts, proc.Mount{Source: path, Target: hostsFile})
	return nil
}

// nodeHosts returns the node's hosts file, adapted to a team's private network.
func (n Network) nodeHosts() string {
	name, _ := os.Hostname()           // without it, no line is adapted
	hosts, _ := os.ReadFile(hostsFile) // a host may lack it
	return withNodeAddress(string(hosts), name, n.NodeAddress)
}

// gangHosts returns a member's host name, and a hosts file with all members of its gang, because launchers pass those
// names around. Both are empty outside a gang.
func (c *Config) gangHosts() (name, lines string) {
	gang := c.Alloc.GangMembers
	if gang == nil {
		return "", ""
	}
	for rank := range gang.Addresses {
		lines += fmt.Sprintf("%s rank-%d\n", cluster.GangAddress(rank), rank)
	}
	return fmt.Sprint("rank-", cluster.IndexOf(c.Alloc.Name)), lines
}

// ownHosts returns the host name of a task in a private network, and the lines of a hosts file that explain it.
func (c *Config) ownHosts(nodeName string) (name, lines string) {
	name, lines = c.gangHosts()
	if name != "" && c.Network.Hostname == "" {
		return name, lines
	}

	short, _, _ := strings.Cut(nodeName, ".")
	name = fmt.Sprintf("%.64s", cmp.Or(c.Network.Hostname, fmt.Sprintf("%.54s-%.8s", short, c.Alloc.ID)))
	return name, lines + c.Network.Address + " " + name + "\n"
}

// withNodeAddress returns a hosts file in which the node's name stands for the given address instead of a loopback
// address, as it does on Debian. The result always has localhost.
func withNodeAddress(hosts, nodeName, address string) string {
	short, _, _ := strings.Cut(nodeName, ".")
	var out strings.Builder
	out.WriteString("127.0.0.1 localhost\n")
	for line := range strings.Lines(hosts) {
		line, _, _ = strings.Cut(line, "#")
		fields := strings.Fields(line)
		if len(fields) < 2 {
			continue
		}
		if ip, err := netip.ParseAddr(fields[0]); err != nil || !ip.IsLoopback() {
			fmt.Fprintln(&out, strings.Join(fields, " "))
			continue
		}

		for _, name := range fields[1:] {
			isNode := strings.HasPrefix(name+".", short+".") && short != "localhost"
			switch {
			case isNode:
				fmt.Fprintln(&out, address, name)
			case fields[0] != "127.0.0.1" || name != "localhost":
				fmt.Fprintln(&out, fields[0], name)
			}
		}
	}
	return out.String()
}
