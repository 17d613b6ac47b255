package network

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// lendHostAddresses lets a sandbox's tasks listen on the node's IPv4 address of each port, as a job that was written
// for host mode does with NOMAD_ADDR. Connections that the tasks open to that address still lead to the node.
func (s *sandbox) lendHostAddresses(ctx context.Context) error {
	t := table{}
	t.add("inbound", "type nat hook prerouting priority dstnat")
	t.add("inbound", "socket wildcard <= 1 accept") // a task listens on its own address, or on all
	addresses := map[netip.Addr]bool{}
	for _, p := range s.Ports {
		if ip, _ := netip.ParseAddr(p.HostIP); ip.Is4() && ip.IsGlobalUnicast() {
			addresses[ip] = true
			t.add("inbound", "tcp dport %d dnat to %s", p.Inside(), ip)
		}
	}
	if len(addresses) == 0 {
		return nil
	}

	if err := load(ctx, s.path(), t.script("ip rxvision-host")); err != nil {
		return err
	}
	return inside(s.path(), func() error {
		// The table "local" must come after the rules of addLocalRoute.
		if err := netlink.RuleAdd(routingRule(2, unix.RT_TABLE_LOCAL)); err != nil {
			return fmt.Errorf("add a routing rule: %w", err)
		}
		if err := netlink.RuleDel(routingRule(0, unix.RT_TABLE_LOCAL)); err != nil {
			return fmt.Errorf("remove a routing rule: %w", err)
		}

		var errs []error
		for ip := range addresses {
			errs = append(errs, addLocalRoute(ip))
		}
		return errors.Join(errs...)
	})
}

func routingRule(priority, table int) *netlink.Rule {
	rule := netlink.NewRule()
	rule.Priority = priority
	rule.Table = table
	return rule
}

// addLocalRoute makes an address local to the current namespace, except for the packets that start there.
func addLocalRoute(ip netip.Addr) error {
	outgoing := routingRule(1, unix.RT_TABLE_MAIN)
	outgoing.IifName = "lo"
	outgoing.Dst = ipNet(ip, ip.BitLen())
	if err := netlink.RuleAdd(outgoing); err != nil {
		return err
	}

	const loopbackIndex = 1
	return netlink.RouteAdd(&netlink.Route{
		Table: unix.RT_TABLE_LOCAL, Type: unix.RTN_LOCAL, Scope: netlink.SCOPE_HOST,
		Dst: outgoing.Dst, LinkIndex: loopbackIndex,
	})
}
