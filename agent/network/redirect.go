package network

import (
	"context"
	"fmt"
	"net/netip"
)

// A Redirect sends the TCP connections of a network namespace to a transparent proxy in that namespace. It is not a
// security boundary: any process that runs as one of the excluded users bypasses it.
type Redirect struct {
	Inbound, Outbound int // the proxy's ports

	ExcludeInbound, ExcludeOutbound []int // destination ports
	ExcludeNetworks                 []netip.Prefix
	ExcludeUsers                    []int // must include the proxy's user

	// DNS receives the queries for port 53 of its address, because resolv.conf cannot name a port. It may be invalid.
	DNS netip.AddrPort
}

// rules returns the nft script for the namespace.
func (r *Redirect) rules() string {
	t := table{}
	t.add("inbound", "type nat hook prerouting priority dstnat")
	for _, port := range r.ExcludeInbound {
		t.add("inbound", "tcp dport %d accept", port)
	}
	t.add("inbound", "meta l4proto tcp redirect to :%d", r.Inbound)

	t.add("outbound", "type nat hook output priority -100")
	if ip := r.DNS.Addr(); ip.IsValid() {
		t.add("outbound", "%s daddr %s meta l4proto { tcp, udp } th dport 53 dnat %[1]s to %[3]s", family(ip), ip, r.DNS)
	}
	t.add("outbound", "fib daddr type local accept")
	for _, port := range r.ExcludeOutbound {
		t.add("outbound", "tcp dport %d accept", port)
	}
	for _, network := range r.ExcludeNetworks {
		t.add("outbound", "%s daddr %s accept", family(network.Addr()), network.Masked())
	}
	for _, uid := range r.ExcludeUsers {
		t.add("outbound", "meta skuid %d accept", uid)
	}
	t.add("outbound", "meta l4proto tcp redirect to :%d", r.Outbound)
	return t.script("inet rxvision-proxy")
}

// redirect loads the rules of a sandbox's transparent proxy, if it has one. They vanish with the namespace.
func (s *sandbox) redirect(ctx context.Context) error {
	if s.Redirect == nil {
		return nil
	}
	if err := load(ctx, s.path(), s.Redirect.rules()); err != nil {
		return fmt.Errorf("transparent_proxy: load the rules with nft: %w", err)
	}
	return nil
}
