// Package egress restricts the connections that the agent makes on behalf of jobs: artifact downloads and service
// checks. A job must not reach the host's own services or a cloud's credentials that way, so each connection is checked
// by its final address, after name resolution, redirects and proxies. The engines pull images themselves, so only the
// registry's address can be checked.
package egress

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"syscall"

	"github.com/rxvision/rxvision/agent/grant"
	"github.com/rxvision/rxvision/cluster"
)

// MetadataServices lists the cloud metadata services whose addresses are not link-local.
var MetadataServices = []netip.Addr{
	netip.MustParseAddr("fd00:ec2::254"),   // AWS
	netip.MustParseAddr("fd20:ce::254"),    // Google
	netip.MustParseAddr("100.100.100.200"), // Alibaba
	netip.MustParseAddr("168.63.129.16"),   // Azure
}

// nat64 is the prefix of IPv6 addresses that embed an IPv4 address in their last four bytes.
var nat64 = netip.MustParsePrefix("64:ff9b::/96")

// guardDialer makes d call allowed(address) before each connection and abort on an error.
func guardDialer(d *net.Dialer, allowed func(netip.AddrPort) error) *net.Dialer {
	d.Control = func(_, address string, _ syscall.RawConn) error {
		to, err := netip.ParseAddrPort(address)
		if err != nil {
			return err
		}
		return allowed(netip.AddrPortFrom(normalizeAddr(to.Addr()), to.Port()))
	}
	return d
}

// normalizeAddr returns the IPv4 address embedded in ip, if any. Otherwise it returns ip without its zone.
func normalizeAddr(ip netip.Addr) netip.Addr {
	ip = ip.Unmap().WithZone("")
	if nat64.Contains(ip) {
		b := ip.As16()
		return netip.AddrFrom4([4]byte(b[12:]))
	}
	return ip
}

// isLinkLocal reports whether ip is a link-local address or a cloud metadata service.
func isLinkLocal(ip netip.Addr) bool {
	return ip.IsLinkLocalUnicast() || slices.Contains(MetadataServices, ip)
}

// Rules decide where the agent may connect for one namespace.
type Rules struct {
	Namespace string
	Allowed   []netip.Prefix // the networks that the operator has allowed
	Policy    Policy         // may be nil
	OwnRelay  netip.AddrPort // the address of the task's relay, which Answer allows; may be zero
}

// A Policy returns an error if an address belongs to another tenant, who does not admit the namespace. local is true
// for an address of this node.
type Policy func(namespace string, to netip.AddrPort, local bool) error

func (r Rules) allows(ip netip.Addr) bool {
	return slices.ContainsFunc(r.Allowed, func(n netip.Prefix) bool { return n.Contains(ip) })
}

// grantFor returns the value of a flag that adds ip to Allowed.
func (r Rules) grantFor(ip netip.Addr) string {
	return grant.Entry(r.Namespace, netip.PrefixFrom(ip, ip.BitLen()).String())
}

func (r Rules) applyPolicy(to netip.AddrPort) error {
	if r.Policy == nil {
		return nil
	}
	local, err := isHost(to.Addr())
	if err != nil {
		return err
	}
	return r.Policy(r.Namespace, to, local)
}

// mayFetchFrom rejects loopback, link-local and multicast addresses that are not allowed, and applies the policy.
func (r Rules) mayFetchFrom(to netip.AddrPort) error {
	ip := to.Addr()
	kind := ""
	switch {
	case r.allows(ip):
		return r.applyPolicy(to)
	case ip.IsLoopback(), ip.IsUnspecified():
		kind = "this node itself"
	case isLinkLocal(ip):
		kind = "a link-local address or a cloud's metadata service"
	case ip.IsMulticast():
		kind = "a multicast address"
	default:
		return r.applyPolicy(to)
	}
	return fmt.Errorf("downloads may not come from %s (%s); to allow it, start the agent with "+
		"--allow-artifact-network %s", ip, kind, r.grantFor(ip))
}

// CheckDialer returns a dialer for service checks. It reaches the allocation's own ports on this node, and any port in
// the allowed networks that the policy admits. If the task has its own IP address, it also reaches any port of that
// address.
func CheckDialer(alloc *cluster.Allocation, host, taskIP string, r Rules) *net.Dialer {
	return guardDialer(&net.Dialer{}, func(to netip.AddrPort) error {
		if isTask(to.Addr(), taskIP) {
			return nil
		}
		switch err := mayCheck(alloc, host, to); {
		case err == nil:
			return nil
		case r.allows(to.Addr()):
			return r.applyPolicy(to)
		default:
			return fmt.Errorf("%w (the agent's --allow-check-network %s allows this target)", err, r.grantFor(to.Addr()))
		}
	})
}

// isTask reports whether ip is the task's own address. A job can choose its task's address, so isTask returns false for
// link-local addresses and for addresses of the host.
func isTask(ip netip.Addr, taskIP string) bool {
	own, err := netip.ParseAddr(taskIP)
	if err != nil || normalizeAddr(own) != ip || isLinkLocal(ip) {
		return false
	}
	local, err := isHost(ip)
	return err == nil && !local
}

// isHost reports whether ip is an address of this node.
func isHost(ip netip.Addr) (bool, error) {
	if ip.IsLoopback() || ip.IsUnspecified() {
		return true, nil
	}
	own, err := net.InterfaceAddrs()
	if err != nil {
		return false, fmt.Errorf("find the addresses of this node: %w", err)
	}
	return slices.ContainsFunc(own, func(a net.Addr) bool {
		prefix, err := netip.ParsePrefix(a.String())
		return err == nil && normalizeAddr(prefix.Addr()) == ip
	}), nil
}

// mayCheck returns an error unless the target is one of the allocation's ports on this node. Ports without a HostIP
// use the host argument as their address.
func mayCheck(alloc *cluster.Allocation, host string, to netip.AddrPort) error {
	ip := to.Addr()
	if isLinkLocal(ip) {
		return fmt.Errorf("checks may not connect to the link-local address %s", ip)
	}
	port := int(to.Port())
	i := -1
	if alloc.AllocatedResources != nil {
		i = slices.IndexFunc(alloc.AllocatedResources.Shared.Ports, func(p cluster.PortMapping) bool {
			return p.Value == port
		})
	}
	if i < 0 {
		return fmt.Errorf("checks may connect to the allocation's own ports only, not to %d: "+
			"reserve it in the group's network block", port)
	}
	for _, own := range []string{host, alloc.AllocatedResources.Shared.Ports[i].HostIP} {
		if addr, err := netip.ParseAddr(own); err == nil && normalizeAddr(addr) == ip {
			return nil
		}
	}
	if local, err := isHost(ip); local || err != nil {
		return err
	}
	return fmt.Errorf("checks may connect to this node only, not to %s", ip)
}
