package network

import (
	"net/netip"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// Admits reports whether the network policy lets a namespace connect to an address. The firewall sees only the packets
// of allocations, so the agent must ask before it connects on behalf of a job. local is true if the address is one of
// this node's own.
func (m *Manager) Admits(namespace string, to netip.AddrPort, local bool) bool {
	isTarget := func(ip string, port int) bool {
		addr, _ := netip.ParseAddr(ip) // an invalid address matches nothing
		sameHost := addr.WithZone("") == to.Addr() || local && addr.IsUnspecified()
		return sameHost && (port == 0 || port == int(to.Port()))
	}
	m.bridge.mu.Lock()
	defer m.bridge.mu.Unlock()
	for _, c := range m.policy.Load().Closed {
		if c.Admits(namespace) {
			continue
		}
		if slices.ContainsFunc(c.Ports, func(p cluster.HostPort) bool { return isTarget(p.IP, p.Port) }) {
			return false
		}
		for _, member := range m.bridge.members {
			mapped := slices.ContainsFunc(member.Ports, func(p cluster.PortMapping) bool { return isTarget(p.HostIP, p.Value) })
			if member.Namespace == c.Name && (mapped || member.addressLike(to.Addr()) == to.Addr()) {
				return false
			}
		}
	}
	return true
}
