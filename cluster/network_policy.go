package cluster

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
)

// Values of MetaNetwork.
const (
	NetworkOpen   = "open"
	NetworkClosed = "closed"
)

// MaxPolicyPorts limits the ports that a NetworkPolicy lists one by one.
const MaxPolicyPorts = 20_000

// A NetworkPolicy lists the namespaces that are closed to the allocations of other namespaces. Each node enforces it on
// the connections that its own allocations open, because only that node knows which tenant sent a packet.
type NetworkPolicy struct {
	Closed []*ClosedNamespace // sorted by name
}

// A ClosedNamespace accepts connections only from its own allocations and from those of the allowed namespaces.
type ClosedNamespace struct {
	Name  string
	Allow []string
	Ports []HostPort // the host ports of its allocations on all nodes, sorted
}

// A HostPort is a port on one of a node's addresses. Port 0 stands for the ports from First to Last, or without them
// for all ports. It does not include the ports that the policy lists one by one.
type HostPort struct {
	IP          string
	Port        int
	First, Last int `json:",omitempty"`
}

// Range returns the first and the last port that p stands for.
func (p HostPort) Range() (first, last int) {
	return cmp.Or(p.Port, p.First), cmp.Or(p.Port, p.Last, math.MaxUint16)
}

// Admits reports whether the allocations of a namespace may connect to those of c.
func (c *ClosedNamespace) Admits(namespace string) bool {
	return namespace == c.Name || slices.Contains(c.Allow, namespace)
}

// Closed reports whether the namespace rejects connections from the allocations of other namespaces.
func (n *Namespace) Closed() bool { return n.Meta[MetaNetwork] == NetworkClosed }

// NetworkAllow returns the namespaces that may connect even if this one is closed.
func (n *Namespace) NetworkAllow() []string { return splitList(n.Meta[MetaNetworkAllow]) }

// HasNetworkSettings reports whether the namespace is closed or restricts network modes.
func (n *Namespace) HasNetworkSettings() bool {
	return n != nil && (n.Closed() || n.PrivateByDefault() || len(n.networkModes()) > 0)
}

// networkModes returns all network modes that the namespace's capabilities name.
func (n *Namespace) networkModes() []string {
	if n.Capabilities == nil {
		return nil
	}
	return slices.Concat(n.Capabilities.EnabledNetworkModes, n.Capabilities.DisabledNetworkModes)
}

// checkNetworkSettings reports the faults in the namespace's network policy and network modes.
func (n *Namespace) checkNetworkSettings(report func(format string, args ...any)) {
	if text, found := n.Meta[MetaNetwork]; found && text != NetworkOpen && text != NetworkClosed {
		report("meta.%s: unknown value %q: use %q or %q", MetaNetwork, text, NetworkOpen, NetworkClosed)
	}
	if _, found := n.Meta[MetaNetworkAllow]; found && !n.Closed() {
		report("meta.%s: requires %s = %q", MetaNetworkAllow, MetaNetwork, NetworkClosed)
	}
	for _, name := range n.NetworkAllow() {
		if !tenantName.MatchString(name) {
			report("meta.%s: %q is not the name of a namespace", MetaNetworkAllow, name)
		}
	}
	if _, err := ParsePortRanges(n.Meta[MetaStaticPorts]); err != nil {
		report("meta.%s: %v", MetaStaticPorts, err)
	}
	modes := n.networkModes()
	if len(modes) > MaxTenantList {
		report("capabilities name more than %d network modes", MaxTenantList)
		return
	}
	for _, mode := range modes {
		if !IsNetworkMode(mode) {
			report("capabilities: unknown network mode %q: use host, bridge, none or cni/NAME", mode)
		}
	}
}

// IsNetworkMode reports whether mode is a valid network mode.
func IsNetworkMode(mode string) bool {
	name, cni := strings.CutPrefix(mode, NetworkCNIPrefix)
	return cni && name != "" || slices.Contains([]string{NetworkHost, NetworkBridge, NetworkNone}, mode)
}

// networkProblems returns a problem for each network mode and port of the group that the namespace forbids. A container
// that leaves its group's network with network_mode counts as host mode.
func (n *Namespace) networkProblems(g *TaskGroup) (problems []string) {
	if !n.HasNetworkSettings() {
		return nil
	}
	g = n.AsPlaced(g)
	if reason := n.ForbidsMode(cmp.Or(g.Network().Mode, NetworkHost)); reason != "" {
		return []string{fmt.Sprintf("group.%s.network.mode: %s", g.Name, reason)}
	}

	reason := n.ForbidsMode(NetworkHost)
	for _, t := range g.Tasks {
		if reason != "" && t.hasOption("network_mode") {
			problems = append(problems, fmt.Sprintf("group.%s.task.%s.config.network_mode: counts as host mode, and %s",
				g.Name, t.Name, reason))
		}
		for _, option := range []string{"network_aliases", "ipv4_address", "ipv6_address", "mac_address"} {
			if n.DeniesHostNetwork() && t.hasOption(option) {
				problems = append(problems, fmt.Sprintf("group.%s.task.%s.config.%s: cannot be used in a team's private "+
					"network: remove it, and reach the group's other tasks on localhost", g.Name, t.Name, option))
			}
		}
	}
	return append(problems, n.staticPortProblems(g)...)
}

// ForbidsMode returns the reason why the namespace's jobs must not use a network mode, or "".
func (n *Namespace) ForbidsMode(mode string) string {
	if mode == NetworkHost && n.DeniesHostNetwork() {
		return "the node's network needs a grant: remove the setting, or " + n.HostNetworkAdvice()
	}
	isGranted := mode == NetworkHost && n.PrivateByDefault()
	isProtected := mode == NetworkBridge || mode == NetworkNone
	if n.Closed() && !isProtected && !isGranted {
		return fmt.Sprintf(`network mode %q cannot be protected in the closed namespace %q: use "bridge" or "none"`,
			mode, n.Name)
	}
	c := cmp.Or(n.Capabilities, &NamespaceCapabilities{})
	enabled := len(c.EnabledNetworkModes) == 0 || slices.Contains(c.EnabledNetworkModes, mode)
	if !enabled || slices.Contains(c.DisabledNetworkModes, mode) {
		return fmt.Sprintf("network mode %q is not allowed in namespace %q by its capabilities", mode, n.Name)
	}
	return ""
}
