package cluster

import (
	"cmp"
	"strings"
)

// Network modes of a group. In every mode but NetworkHost, the group's tasks share a network namespace of their own.
const (
	NetworkHost      = "host"
	NetworkBridge    = "bridge"
	NetworkNone      = "none"
	NetworkCNIPrefix = "cni/" // followed by the name of a CNI network
)

// Node attributes that describe the network modes.
const (
	// AttrNetworkMode, followed by a mode, is "true" if the node supports that mode.
	AttrNetworkMode = "rx.network.mode."
	// AttrNetworkProblem, followed by "bridge" or "none", explains why the node does not support that mode.
	AttrNetworkProblem = "rx.network.problem."
	// AttrBridgeIPv6 is "true" if allocations in bridge mode get an IPv6 address too.
	AttrBridgeIPv6 = "rx.network.bridge_ipv6"
	// AttrBridgeAddresses is the number of allocations in bridge mode that the node has addresses for.
	AttrBridgeAddresses = "rx.network.bridge_addresses"
	// AttrInfiniBand is "true" if the node has a device for InfiniBand, or for another kind of RDMA.
	AttrInfiniBand = "rx.network.infiniband"
	// AttrNetworkPolicy describes the NetworkPolicy that the node enforces.
	AttrNetworkPolicy = "rx.network.policy"
)

// DNSConfig holds the resolver settings of a group's tasks (Nomad: dns block). An empty list keeps the node's setting.
type DNSConfig struct{ Servers, Searches, Options []string }

// CNIConfig holds the arguments for the plugins of a CNI network (Nomad: cni block).
type CNIConfig struct{ Args map[string]string }

// NetworkStatus describes an allocation's network namespace, as its node reports it.
type NetworkStatus struct {
	InterfaceName string
	Address       string // the IPv4 address, or the IPv6 address if there is no other
	AddressIPv6   string
	DNS           *DNSConfig
}

// Network returns the group's network block. A group without one gets an empty block in host mode.
func (g *TaskGroup) Network() *NetworkResource { return firstNetwork(g.Networks) }

// NetworkMode returns the network mode of the allocation's group.
func (a *Allocation) NetworkMode() string {
	if a.AllocatedResources == nil {
		return NetworkHost
	}
	return firstNetwork(a.AllocatedResources.Shared.Networks).Mode
}

var hostNetwork = &NetworkResource{Mode: NetworkHost}

func firstNetwork(list []*NetworkResource) *NetworkResource {
	if len(list) == 0 || list[0] == nil {
		return hostNetwork
	}
	return list[0]
}

// Private reports whether the tasks get a network namespace of their own.
func (n *NetworkResource) Private() bool { return n.Mode != "" && n.Mode != NetworkHost }

// Addressable reports whether the tasks get an IP address of their own.
func (n *NetworkResource) Addressable() bool { return n.Private() && n.Mode != NetworkNone }

// NetworkProblem returns the reason why the node does not support a private network mode, or "" if it does.
func (n *Node) NetworkProblem(mode string) string {
	if n.Attributes[AttrNetworkMode+mode] == "true" {
		return ""
	}
	reason := n.Attributes[AttrNetworkProblem+mode]
	if strings.HasPrefix(mode, NetworkCNIPrefix) {
		reason = cmp.Or(n.Attributes[AttrNetworkProblem+NetworkNone], "no such network in the agent's --cni-config-dir")
	}
	return "network mode " + mode + " is unavailable: " + cmp.Or(reason, "the agent has disabled it")
}
