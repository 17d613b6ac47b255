package network

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/cluster"
)

const (
	// defaultBridges is the number of default names and subnets, and so of agents that can share a host without
	// configuration. Each subnet is a /22 of 172.25.0.0/16.
	defaultBridges = 64
	maxSlot        = 0xfffe // the highest address in a subnet that is used; its digits end an interface's name
	defaultMTU     = 1500
)

// A lease is the name and the subnets that an agent uses while it has allocations in bridge mode.
type lease struct {
	Name    string
	Subnets []netip.Prefix // IPv4 first
}

// prefix returns the start of the names of all links.
func (l lease) prefix() string { return l.Name + "-" }

// lastSlot returns the position of the highest address that a link can have in all subnets.
func (l lease) lastSlot() int {
	last := maxSlot
	for _, subnet := range l.Subnets {
		last = min(last, 1<<min(subnet.Addr().BitLen()-subnet.Bits(), 16)-2)
	}
	return last
}

// address returns the nth address of a subnet. The gateway is the first.
func address(subnet netip.Prefix, n int) netip.Addr {
	b := subnet.Addr().AsSlice()
	b[len(b)-1] |= byte(n)
	b[len(b)-2] |= byte(n >> 8)
	a, _ := netip.AddrFromSlice(b)
	return a
}

func gateway(subnet netip.Prefix) netip.Addr { return address(subnet, 1) }

// A link is the veth pair that connects a namespace to the node.
type link struct {
	lease
	Slot int // position of its address in each subnet
}

func (l *link) name() string { return l.prefix() + strconv.FormatInt(int64(l.Slot), 16) }

// A member is an allocation in bridge mode.
type member struct {
	Request
	*link
}

// bridge implements bridge mode. The node routes between the links instead of switching, so that each packet passes
// the firewall under the name of the link that it came from. The bridge device has no ports. It holds the gateway's
// address, and its existence keeps other agents on the host from taking the same name and subnet.
type bridge struct {
	opts     Options
	policy   *atomic.Pointer[cluster.NetworkPolicy]
	senders  *senders
	enforced atomic.Pointer[string] // the value of cluster.AttrNetworkPolicy
	changed  chan struct{}          // signals a new value of enforced; capacity 1

	mu       sync.Mutex
	lease    *lease // nil while there are no members
	members  map[string]member
	lastSlot int
	outdated bool // the rules do not yet match the members

	throttled []string // the namespaces that exceed their share of the flows, sorted
}

const policyIdle = "idle: no allocations in bridge mode"

func newBridge(o Options, policy *atomic.Pointer[cluster.NetworkPolicy], s *senders) *bridge {
	b := &bridge{opts: o, policy: policy, senders: s, members: map[string]member{}, changed: make(chan struct{}, 1)}
	b.enforced.Store(new(policyIdle))
	return b
}

func (b *bridge) report(text string) {
	if *b.enforced.Swap(&text) != text {
		select {
		case b.changed <- struct{}{}:
		default:
		}
	}
}

// adopt registers a link that a previous agent created.
func (b *bridge) adopt(req Request, l *link) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.lease = &l.lease
	b.members[req.AllocID] = member{req, l}
}

// hardwareAddr derives a MAC address. The address also marks a device as ours, because the kernel assigns it together
// with the name. A name alone proves nothing: another agent may have taken it after a reboot.
func (b *bridge) hardwareAddr(purpose string) net.HardwareAddr {
	sum := sha256.Sum256([]byte(b.opts.NodeID + "/" + purpose))
	sum[0] = sum[0]&^1 | 2 // unicast, locally administered
	return sum[:6]
}

// dump repeats a netlink query that a concurrent change has interrupted.
func dump[T any](query func() (T, error)) (result T, err error) {
	for range 10 {
		if result, err = query(); !errors.Is(err, netlink.ErrDumpInterrupted) {
			break
		}
	}
	return result, err
}

// findDevice returns the device that has hardwareAddr(purpose), or nil.
func (b *bridge) findDevice(purpose string) (netlink.Link, error) {
	devices, err := dump(netlink.LinkList)
	mac := b.hardwareAddr(purpose)
	for _, d := range devices {
		if bytes.Equal(d.Attrs().HardwareAddr, mac) {
			return d, nil
		}
	}
	return nil, err
}

// join makes a sandbox a member, and chooses its link.
func (b *bridge) join(ctx context.Context, s *sandbox) (err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.lease == nil {
		if err := b.claim(ctx); err != nil {
			return err
		}
		b.allowForwarding(ctx)
	}

	if s.Link, err = b.nextLink(); err != nil {
		return err
	}
	for _, p := range s.Ports {
		if ip, _ := netip.ParseAddr(p.HostIP); !s.Link.addressLike(ip).IsValid() {
			return fmt.Errorf("port %q is on %q, but the bridge has no subnet of that IP version", p.Label, p.HostIP)
		}
	}
	b.members[s.AllocID] = member{s.Request, s.Link}
	b.outdated = true
	return nil
}

// catchUp writes the rules if they are outdated. Members that join together thus share one run of nft.
func (b *bridge) catchUp(ctx context.Context) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.outdated {
		return nil
	}
	return b.writeRules(ctx)
}

// attach connects a sandbox and maps its ports.
func (b *bridge) attach(ctx context.Context, s *sandbox) (*cluster.NetworkStatus, error) {
	if err := b.join(ctx, s); err != nil {
		return nil, err
	}
	// The rules come first, so that the link never exists without them.
	if err := b.catchUp(ctx); err != nil {
		return nil, err
	}
	if err := b.connect(s); err != nil {
		return nil, fmt.Errorf("create the link %s: %w", s.Link.name(), err)
	}
	forgetFlows(member{s.Request, s.Link})

	status := &cluster.NetworkStatus{InterfaceName: interfaceName}
	status.Address = s.Link.addressLike(netip.IPv4Unspecified()).String()
	if ip := s.Link.addressLike(netip.IPv6Unspecified()); ip.IsValid() {
		status.AddressIPv6 = ip.String()
	}
	return status, nil
}

// addressLike returns the link's address that has the IP version of ip, or the zero value.
func (l *link) addressLike(ip netip.Addr) netip.Addr {
	for _, subnet := range l.Subnets {
		if subnet.Addr().BitLen() == ip.BitLen() {
			return address(subnet, l.Slot)
		}
	}
	return netip.Addr{}
}

// nextLink chooses a free slot. It goes round the subnet, so that an address is reused as late as possible.
func (b *bridge) nextLink() (*link, error) {
	last := b.lease.lastSlot()
	taken := map[int]bool{}
	for _, m := range b.members {
		taken[m.Slot] = true
	}
	for range last {
		if b.lastSlot++; b.lastSlot < 2 || b.lastSlot > last {
			b.lastSlot = 2
		}
		if !taken[b.lastSlot] {
			return &link{*b.lease, b.lastSlot}, nil
		}
	}
	return nil, fmt.Errorf("all addresses of %v are in use: give the agent a larger --bridge-subnet", b.lease.Subnets)
}

// candidate returns the nth combination of configured and default settings.
func (b *bridge) candidate(n int) lease {
	l := lease{Name: cmp.Or(b.opts.Bridge, "rxv"+strconv.Itoa(n)), Subnets: slices.Clone(b.opts.Subnets)}
	if !slices.ContainsFunc(l.Subnets, func(p netip.Prefix) bool { return p.Addr().Is4() }) {
		l.Subnets = append(l.Subnets, netip.PrefixFrom(netip.AddrFrom4([4]byte{172, 25, byte(4 * n), 0}), 22))
	}
	slices.SortFunc(l.Subnets, func(a, b netip.Prefix) int { return a.Addr().Compare(b.Addr()) })
	return l
}

// claim takes a free name and free subnets by creating the bridge device.
func (b *bridge) claim(ctx context.Context) error {
	if err := b.release(ctx); err != nil { // an earlier attempt may have left the device
		return err
	}
	routes, err := dump(func() ([]netlink.Route, error) { return netlink.RouteList(nil, netlink.FAMILY_ALL) })
	if err != nil {
		return fmt.Errorf("list routes: %w", err)
	}

	for n := range defaultBridges {
		l := b.candidate(n)
		if err = checkUnrouted(l.Subnets, routes); err != nil {
			continue
		}
		device := &netlink.Bridge{LinkAttrs: netlink.NewLinkAttrs()}
		device.Name = l.Name
		device.HardwareAddr = b.hardwareAddr("bridge")
		if err = netlink.LinkAdd(device); errors.Is(err, unix.EEXIST) {
			err = fmt.Errorf("the interface %s exists", l.Name)
			continue
		}
		if err == nil {
			err = configureGateway(device, l)
		}
		if err != nil {
			return fmt.Errorf("create the bridge %s: %w", l.Name, err)
		}
		b.lease = &l
		return nil
	}
	return fmt.Errorf("%w: set the agent's --bridge-name and --bridge-subnet to unused values", err)
}

// checkUnrouted returns an error if the host already has a route to a part of a subnet. It ignores default routes, and
// the halves of the address space with which VPNs override them.
func checkUnrouted(subnets []netip.Prefix, routes []netlink.Route) error {
	for _, r := range routes {
		to, err := netip.ParsePrefix(r.Dst.String())
		if err == nil && to.Bits() > 1 && slices.ContainsFunc(subnets, to.Overlaps) {
			return fmt.Errorf("the host's route to %s overlaps with %v", to, subnets)
		}
	}
	return nil
}

func configureGateway(device netlink.Link, l lease) error {
	errs := []error{netlink.LinkSetUp(device)}
	for _, subnet := range l.Subnets {
		errs = append(errs, addAddress(device, gateway(subnet), subnet.Bits()))
		if subnet.Addr().Is4() {
			errs = append(errs, sysctl("ipv4/ip_forward", "1"))
		} else {
			errs = append(errs, sysctl("ipv6/conf/all/forwarding", "1"))
		}
	}
	return errors.Join(errs...)
}

// release removes the firewall rules and the bridge device. The device goes last, because it reserves their names.
func (b *bridge) release(ctx context.Context) error {
	device, err := b.findDevice("bridge")
	if device != nil {
		if err = removeRules(ctx, lease{Name: device.Attrs().Name}); err == nil {
			err = netlink.LinkDel(device)
		}
	}
	if err == nil {
		b.lease = nil
		b.report(policyIdle)
	}
	return err
}

// uplinkMTU returns the MTU of the interface that has the default route.
func uplinkMTU() int {
	// The list is good enough even if other links have changed meanwhile.
	routes, _ := netlink.RouteList(nil, netlink.FAMILY_V4)
	for _, r := range routes {
		if r.Dst.String() != "0.0.0.0/0" {
			continue
		}
		if device, err := netlink.LinkByIndex(r.LinkIndex); err == nil {
			return device.Attrs().MTU
		}
	}
	return defaultMTU
}

// connect creates a sandbox's link. Each end gets a route to the other and a permanent neighbor entry, so the link does
// not depend on the host's ARP settings.
func (b *bridge) connect(s *sandbox) error {
	ns, err := os.Open(s.path())
	if err != nil {
		return err
	}
	defer ns.Close()
	outer := netlink.NewVeth(netlink.NewLinkAttrs())
	outer.Name = s.Link.name()
	outer.MTU = uplinkMTU()
	outer.HardwareAddr = b.hardwareAddr(s.AllocID)
	outer.PeerName = interfaceName
	outer.PeerHardwareAddr = b.hardwareAddr(s.AllocID + "/inner")
	outer.PeerNamespace = netlink.NsFd(ns.Fd())
	if err := netlink.LinkAdd(outer); err != nil {
		return err
	}
	// Ports on a loopback address need route_localnet. The guard chain keeps tasks from using it.
	errs := []error{sysctl("ipv4/conf/"+outer.Name+"/route_localnet", "1")}
	_ = sysctl("ipv6/conf/"+outer.Name+"/accept_ra", "0") // the kernel may lack IPv6; the guard chain drops them too
	errs = append(errs, netlink.LinkSetUp(outer), inside(s.path(), func() error {
		inner, err := netlink.LinkByName(interfaceName)
		if err != nil {
			return err
		}
		errs := []error{netlink.LinkSetUp(inner)}
		for _, subnet := range s.Link.Subnets {
			own := address(subnet, s.Link.Slot)
			errs = append(errs, addAddress(inner, own, own.BitLen()),
				addNeighbor(inner, gateway(subnet), outer.HardwareAddr, own),
				netlink.RouteAdd(&netlink.Route{LinkIndex: inner.Attrs().Index, Gw: gateway(subnet).AsSlice()}))
		}
		return errors.Join(errs...)
	}))
	for _, subnet := range s.Link.Subnets {
		errs = append(errs, addNeighbor(outer, address(subnet, s.Link.Slot), outer.PeerHardwareAddr, gateway(subnet)))
	}
	return errors.Join(errs...)
}

func ipNet(ip netip.Addr, bits int) *net.IPNet {
	return &net.IPNet{IP: ip.AsSlice(), Mask: net.CIDRMask(bits, ip.BitLen())}
}

func addAddress(device netlink.Link, ip netip.Addr, bits int) error {
	return netlink.AddrAdd(device, &netlink.Addr{IPNet: ipNet(ip, bits), Flags: unix.IFA_F_NODAD})
}

// addNeighbor makes an address reachable through a device. IPv4 connections to it come from the source address.
func addNeighbor(device netlink.Link, ip netip.Addr, mac net.HardwareAddr, source netip.Addr) error {
	index := device.Attrs().Index
	route := &netlink.Route{LinkIndex: index, Dst: ipNet(ip, ip.BitLen()), Scope: netlink.SCOPE_LINK}
	if source.Is4() {
		route.Src = source.AsSlice()
	}
	return errors.Join(netlink.RouteAdd(route),
		netlink.NeighSet(&netlink.Neigh{LinkIndex: index, State: netlink.NUD_PERMANENT, IP: ip.AsSlice(), HardwareAddr: mac}))
}

// detach removes an allocation's link and rules. The last allocation takes the bridge with it.
func (b *bridge) detach(ctx context.Context, s *sandbox) error {
	if err := b.disconnect(s); err != nil {
		return err
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	m, isMember := b.members[s.AllocID]
	delete(b.members, s.AllocID)
	if isMember && len(m.Ports) > 0 {
		defer forgetFlows(m)
	}
	switch {
	case len(b.members) == 0:
		return b.release(ctx)
	case len(s.Ports) == 0:
		return nil // its rules match nothing, and are replaced before another link gets the name
	}
	return b.writeRules(ctx)
}

// disconnect deletes a sandbox's link, if it has one. The kernel takes its time, so no lock should be held.
func (b *bridge) disconnect(s *sandbox) error {
	var device netlink.Link
	var err error
	if s.Link != nil {
		device, _ = netlink.LinkByName(s.Link.name()) // only a shortcut
	}
	if device == nil || !bytes.Equal(device.Attrs().HardwareAddr, b.hardwareAddr(s.AllocID)) {
		device, err = b.findDevice(s.AllocID)
	}

	if device != nil {
		err = netlink.LinkDel(device)
	}
	if errors.Is(err, unix.ENODEV) {
		return nil
	}
	return err
}

// refresh writes the rules again, if there are any.
func (b *bridge) refresh(ctx context.Context) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.members) == 0 {
		return nil
	}
	return b.writeRules(ctx)
}

// repair writes the rules again, with the latest policy.
func (b *bridge) repair(ctx context.Context) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.members) == 0 {
		return
	}
	if err := b.writeRules(ctx); err != nil && ctx.Err() == nil {
		b.opts.Log.Error("cannot update the firewall rules; retrying", "error", err)
	}
	b.allowForwarding(ctx)
}

// forgetFlows deletes the tracked connections that involve a member's addresses or UDP ports. A steady UDP client would
// otherwise keep its old destination, and a new tenant of an address would inherit the connections of the last one.
func forgetFlows(m member) {
	flows := flowFilter{member: m}
	addresses, _ := net.InterfaceAddrs() // the entries also expire
	for _, a := range addresses {
		if prefix, ok := a.(*net.IPNet); ok {
			flows.local = append(flows.local, prefix.IP)
		}
	}
	for _, subnet := range m.Subnets {
		family := netlink.InetFamily(unix.AF_INET)
		if subnet.Addr().Is6() {
			family = unix.AF_INET6
		}
		_, _ = netlink.ConntrackDeleteFilters(netlink.ConntrackTable, family, flows) // the entries also expire
	}
}

// A flowFilter selects the tracked connections of a member.
type flowFilter struct {
	member
	local []net.IP // the node's addresses
}

// MatchConntrackFlow implements netlink.CustomConntrackFilter.
func (m flowFilter) MatchConntrackFlow(f *netlink.ConntrackFlow) bool {
	for _, subnet := range m.Subnets {
		if own := net.IP(address(subnet, m.Slot).AsSlice()); own.Equal(f.Forward.SrcIP) || own.Equal(f.Reverse.SrcIP) {
			return true
		}
	}
	return f.Forward.Protocol == unix.IPPROTO_UDP && slices.ContainsFunc(m.Ports, func(p cluster.PortMapping) bool {
		// A flow that is mapped to another member keeps its destination.
		unmapped := f.Reverse.SrcIP.Equal(f.Forward.DstIP) && slices.ContainsFunc(m.local, f.Forward.DstIP.Equal)
		toGateway := p.Label == cluster.GangPort && f.Reverse.SrcIP.Equal(f.Forward.DstIP) // see addPorts
		return p.Value == int(f.Forward.DstPort) && (p.HostIP == f.Forward.DstIP.String() || unmapped || toGateway)
	})
}
