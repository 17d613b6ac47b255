package network

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"syscall"

	"github.com/vishvananda/netlink"

	"github.com/rxvision/rxvision/cluster"
)

// MayConnect returns an error if the firewall would keep a namespace from an address. The firewall sees only the
// packets of allocations, so the agent must ask before it connects on behalf of a job. local is true if the address is
// one of this node's own.
func (m *Manager) MayConnect(namespace string, to netip.AddrPort, local bool) error {
	if m.isClosed(namespace, to, local) {
		return fmt.Errorf("%s belongs to a closed namespace: ask its owner to allow this job's namespace", to)
	}
	if m.isUnpublished(namespace, to) {
		return fmt.Errorf("%s is an unpublished port of another namespace: use a published port, or start the agent "+
			"with --allow-bridge-ports %s", to, namespace)
	}
	links, err := m.routes(to.Addr())
	if err != nil {
		return fmt.Errorf("find the route to %s: %w", to, err)
	}
	for _, link := range links {
		if strings.HasPrefix(link, EngineLinkPrefix) && !slices.Contains(m.senders.containers(), endpoint{link, namespace}) {
			return fmt.Errorf("%s is in the container network of another namespace: use a published port of the node", to)
		}
	}
	return nil
}

// routes returns the interfaces through which the node and its container engines send to an address.
func (m *Manager) routes(ip netip.Addr) (links []string, err error) {
	lookUp := func() error {
		routes, err := netlink.RouteGet(ip.AsSlice())
		if errors.Is(err, syscall.ENETUNREACH) || errors.Is(err, syscall.EHOSTUNREACH) {
			return nil // no interface leads there
		}
		if err != nil {
			return err
		}
		for _, r := range routes {
			device, err := netlink.LinkByIndex(r.LinkIndex)
			if err != nil {
				return err
			}
			links = append(links, device.Attrs().Name)
		}
		return nil
	}
	if err := lookUp(); err != nil {
		return nil, err
	}
	m.engines.mu.Lock()
	defer m.engines.mu.Unlock()
	for _, e := range m.engines.byName {
		if err := inside(e.path(), lookUp); err != nil {
			return nil, err
		}
	}
	return links, nil
}

// isUnpublished reports whether an address is a port in bridge mode that only another namespace may use.
func (m *Manager) isUnpublished(namespace string, to netip.AddrPort) bool {
	m.bridge.mu.Lock()
	defer m.bridge.mu.Unlock()
	for _, member := range m.bridge.members {
		if member.Namespace != namespace && member.addressLike(to.Addr()) == to.Addr() {
			return !lists(m.opts.BridgePorts, namespace) && !slices.Contains(member.published(), int(to.Port()))
		}
	}
	return false
}

// isClosed reports whether an address belongs to a closed namespace that does not admit the given one.
func (m *Manager) isClosed(namespace string, to netip.AddrPort, local bool) bool {
	isTarget := func(p cluster.HostPort) bool {
		first, last := p.Range()
		addr, _ := netip.ParseAddr(p.IP) // an invalid address matches nothing
		sameHost := addr.WithZone("") == to.Addr() || local && addr.IsUnspecified()
		return sameHost && first <= int(to.Port()) && int(to.Port()) <= last
	}
	m.bridge.mu.Lock()
	defer m.bridge.mu.Unlock()
	for _, c := range m.policy.Load().Closed {
		if c.Admits(namespace) {
			continue
		}
		if slices.ContainsFunc(c.Ports, isTarget) {
			return true
		}
		for _, member := range m.bridge.members {
			mapped := slices.ContainsFunc(member.Ports, func(p cluster.PortMapping) bool {
				return isTarget(cluster.HostPort{IP: p.HostIP, Port: p.Value})
			})
			if member.Namespace == c.Name && (mapped || member.addressLike(to.Addr()) == to.Addr()) {
				return true
			}
		}
	}
	return false
}
