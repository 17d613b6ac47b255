package place

import (
	"strconv"

	"github.com/rxvision/rxvision/cluster"
)

// The reasons why a host has no room for the things that cluster.NodeHoldings counts.
const (
	exhaustedAddresses      = "network: private addresses"
	exhaustedAddressShare   = "network: the team's share of private addresses"
	exhaustedPortShare      = "network: the team's share of ports"
	exhaustedCompanionShare = "the team's share of memory for supervisors and proxies"
)

const (
	// defaultAddresses is the size of the default subnet. It applies to agents that do not report theirs.
	defaultAddresses = 1021
	// A team's idle companions may take a quarter of a node's memory, or minCompanionShareMB if that is more.
	companionShareDivisor = 4
	minCompanionShareMB   = 512
)

// exhaustedShare returns one of the reasons above, or "" if the demand fits.
//
// A team must leave as many ports and addresses free as it holds. One team therefore gets half of them, and however
// many teams take all that they can, some remain for the next.
func (d *demand) exhaustedShare(h *host) string {
	if d.holdings == (cluster.NodeHoldings{}) {
		return ""
	}
	all, own := h.usage.Holdings(d.team)
	all = all.Plus(d.holdings, 1)
	own = own.Plus(d.holdings, 1)
	exceedsShare := func(held, free int64) bool { return d.team != "" && held > max(free, 1) }

	if d.holdings.Addresses > 0 {
		free := privateAddresses(h.node) - all.Addresses
		if free < 0 {
			return exhaustedAddresses
		}
		if exceedsShare(own.Addresses, free) {
			return exhaustedAddressShare
		}
	}

	low, high := dynamicPorts(h.node)
	if d.holdings.Ports > 0 && exceedsShare(own.Ports, int64(high-low+1)-all.Ports) {
		return exhaustedPortShare
	}

	_, memory, _ := h.node.Available()
	if d.team != "" && own.CompanionMB > max(memory/companionShareDivisor, minCompanionShareMB) {
		return exhaustedCompanionShare
	}
	return ""
}

// privateAddresses returns how many allocations in bridge mode a node has addresses for.
func privateAddresses(n *cluster.Node) int64 {
	text, reported := n.Attributes[cluster.AttrBridgeAddresses]
	if !reported {
		return defaultAddresses
	}
	count, _ := strconv.ParseInt(text, 10, 32) // a node that reports nonsense has none
	return count
}
