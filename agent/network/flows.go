package network

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/sleep"
)

// Linux tracks all of a node's connections, or flows, in one table, and drops new ones when that is full. A namespace
// may therefore hold only as many flows as are left free. The agent counts them itself, because each replacement of its
// rules would reset nftables' "ct count".
const (
	// flowCheckInterval is how often the size of the table is read, which is cheap.
	flowCheckInterval = 250 * time.Millisecond
	// Counting by namespace reads the whole table. It is repeated after recountInterval, or as soon as the table has
	// grown by recountPercent of its capacity.
	recountInterval = 5 * time.Second
	recountPercent  = 3
)

// shareFlows keeps each namespace to its share of the flows until ctx is canceled.
func (b *bridge) shareFlows(ctx context.Context) {
	var countedAt time.Time
	var usedThen int
	for sleep.For(ctx, flowCheckInterval) {
		used, capacity := conntrackValue("count"), conntrackValue("max")
		free := capacity - used
		if capacity == 0 || used <= free {
			b.throttle(ctx, nil)
			continue
		}
		hasGrown := used-usedThen > capacity*recountPercent/100
		if !hasGrown && time.Since(countedAt) < recountInterval {
			continue
		}

		held, err := countFlows(b.namespacesByAddress())
		countedAt, usedThen = time.Now(), used
		if err != nil {
			b.opts.Log.Warn("cannot count the connections of each namespace; retrying", "error", err)
			continue
		}
		maps.DeleteFunc(held, func(_ string, flows int) bool { return flows <= free })
		b.throttle(ctx, slices.Sorted(maps.Keys(held)))
	}
}

// conntrackValue returns a number that the kernel reports about its table, or 0 if there is no table yet.
func conntrackValue(name string) int {
	text, _ := os.ReadFile("/proc/sys/net/netfilter/nf_conntrack_" + name)
	value, _ := strconv.Atoi(strings.TrimSpace(string(text)))
	return value
}

func (b *bridge) namespacesByAddress() map[netip.Addr]string {
	b.mu.Lock()
	defer b.mu.Unlock()
	namespaces := map[netip.Addr]string{}
	for _, m := range b.members {
		for _, subnet := range m.Subnets {
			namespaces[address(subnet, m.Slot)] = m.Namespace
		}
	}
	return namespaces
}

// countFlows returns the number of flows that each namespace has opened. It does not hold the table in memory.
func countFlows(namespaces map[netip.Addr]string) (map[string]int, error) {
	held := map[string]int{}
	if len(namespaces) == 0 {
		return held, nil
	}

	req := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_CTNETLINK<<8|nl.IPCTNL_MSG_CT_GET, unix.NLM_F_DUMP)
	req.AddData(&nl.Nfgenmsg{NfgenFamily: unix.AF_UNSPEC, Version: nl.NFNETLINK_V0})
	err := req.ExecuteIter(unix.NETLINK_NETFILTER, 0, func(flow []byte) bool {
		if namespace, found := namespaces[flowSource(flow)]; found {
			held[namespace]++
		}
		return true
	})
	if errors.Is(err, netlink.ErrDumpInterrupted) {
		return held, nil // an estimate is enough
	}
	return held, err
}

// flowSource returns the address that has opened the flow in a netlink message.
func flowSource(message []byte) netip.Addr {
	tuple := attribute(message[min(len(message), nl.SizeofNfgenmsg):], nl.CTA_TUPLE_ORIG)
	addresses := attribute(tuple, nl.CTA_TUPLE_IP)
	source, _ := netip.AddrFromSlice(attribute(addresses, nl.CTA_IP_V4_SRC, nl.CTA_IP_V6_SRC))
	return source
}

// attribute returns the value of the first netlink attribute that has one of the types, or nil.
func attribute(data []byte, types ...uint16) []byte {
	attributes, _ := nl.ParseRouteAttr(data) // nil if they are malformed
	for _, a := range attributes {
		if slices.Contains(types, a.Attr.Type&nl.NLA_TYPE_MASK) {
			return a.Value
		}
	}
	return nil
}

// throttle refuses the new connections of exactly the given namespaces.
func (b *bridge) throttle(ctx context.Context, namespaces []string) {
	b.mu.Lock()
	changed := !slices.Equal(b.throttled, namespaces)
	b.throttled = namespaces
	b.mu.Unlock()
	if !changed {
		return
	}

	b.repair(ctx)
	if len(namespaces) > 0 {
		b.opts.Log.Warn("refusing new connections of namespaces that hold too many; to allow more, raise "+
			"net.netfilter.nf_conntrack_max", "namespaces", namespaces)
	}
}

// refuseNewFlows refuses the new connections of some namespaces before they enter the table.
func (t table) refuseNewFlows(endpoints []endpoint, namespaces []string) {
	var links []string
	for _, namespace := range namespaces {
		links = append(links, linksByNamespace(endpoints)[namespace]...)
	}
	if links != nil {
		t.add("flows", "type filter hook prerouting priority mangle; iifname %s ct state new goto refuse", set(links))
	}
}
