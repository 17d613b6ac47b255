package place

import (
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/constraint"
)

// The default dynamic port range, as in Nomad.
const (
	defaultMinDynamicPort = 20000
	defaultMaxDynamicPort = 32000
)

// A portRequest is a port of a group or of one of its tasks.
type portRequest struct {
	cluster.Port
	task string // "" for the group
}

// portRequests lists a group's ports. Static ports come first, so that dynamic ports can avoid them.
func portRequests(g *cluster.TaskGroup) []portRequest {
	var static, dynamic []portRequest
	for task, p := range g.Ports() {
		if p.Value > 0 {
			static = append(static, portRequest{p, task})
		} else {
			dynamic = append(dynamic, portRequest{p, task})
		}
	}
	return append(static, dynamic...)
}

// on returns the port with its address on n, or the reason why n has no address for it.
func (r portRequest) on(n *cluster.Node) (p cluster.PortMapping, problem string) {
	p = cluster.PortMapping{Label: r.Label, Value: r.Value, Task: r.task, IgnoreCollision: r.IgnoreCollision}
	name, found := constraint.Resolve(r.HostNetwork, n)
	network := n.HostNetworks[name]
	switch {
	case !found:
		problem = fmt.Sprintf("missing property %q, which names the host network for port %q", r.HostNetwork, r.Label)
	case r.OnDefaultNetwork() || name == cluster.DefaultHostNetwork:
		p.HostIP, _ = defaultAddress(n)
	case network == nil:
		problem = fmt.Sprintf("missing host network %q for port %q", name, r.Label)
	case network.Address == "":
		problem = fmt.Sprintf("host network %q has no address for port %q", name, r.Label)
	default:
		p.HostIP = network.Address
		p.HostNetwork = name
	}
	return p, problem
}

func defaultAddress(n *cluster.Node) (ip, device string) {
	if networks := n.NodeResources.Networks; len(networks) > 0 {
		return networks[0].IP, networks[0].Device
	}
	return "", ""
}

// dynamicPorts returns the first and the last of a node's dynamic ports.
func dynamicPorts(n *cluster.Node) (low, high int) {
	low, high = n.NodeResources.MinDynamicPort, n.NodeResources.MaxDynamicPort
	if low <= 0 || high < low {
		return defaultMinDynamicPort, defaultMaxDynamicPort
	}
	return low, high
}

// takePorts assigns host ports, or returns the reason it cannot. The search for dynamic ports starts at an offset
// derived from allocID, so concurrent plans rarely conflict.
func (h *host) takePorts(requests []portRequest, allocID string) (ports []cluster.PortMapping, problem string) {
	low, high := dynamicPorts(h.node)
	// Many tasks listen on all addresses, so a dynamic port must be free on all of them.
	free := func(port int) bool {
		mine := slices.ContainsFunc(ports, func(p cluster.PortMapping) bool { return p.Value == port })
		return !mine && !h.usage.Port(port) && !h.reserves(allAddresses, port)
	}
	for _, r := range requests {
		p, problem := r.on(h.node)
		switch {
		case problem != "":
			return nil, "network: " + problem
		case p.Value == 0:
			if p.Value = firstFree(low, high, hash(allocID, r.task+p.Label), free); p.Value == 0 {
				return nil, "network: dynamic port selection failed"
			}
		case h.usage.Collides(p), slices.ContainsFunc(ports, p.Collides), h.reserves(p.HostIP, p.Value):
			return nil, fmt.Sprintf("network: reserved port collision %s=%d", p.Label, p.Value)
		}
		p.To = portInside(r.To, p.Value)
		ports = append(ports, p)
	}
	return ports, ""
}

const allAddresses = "::"

// reservedPorts holds ports that a node keeps for itself on one address.
type reservedPorts struct {
	address string
	ports   cluster.PortRanges
}

// reserves reports whether the node keeps a port on the address for itself.
func (h *host) reserves(address string, port int) bool {
	if !h.parsed {
		h.parsed = true
		add := func(address, list string) {
			if ports, _ := cluster.ParsePortRanges(list); len(ports) > 0 { // the agent reports invalid lists
				h.ports = append(h.ports, reservedPorts{address, ports})
			}
		}
		if r := h.node.ReservedResources; r != nil {
			add(allAddresses, r.Networks.ReservedHostPorts)
		}
		for _, n := range h.node.HostNetworks {
			if n != nil {
				add(n.Address, n.ReservedPorts)
			}
		}
	}
	return slices.ContainsFunc(h.ports, func(r reservedPorts) bool {
		return r.ports.Contains(port) && cluster.AddressesOverlap(r.address, address)
	})
}

// assignedNetworks returns a copy of the network blocks with the assigned ports filled in. The blocks belong to the
// named task, or to the group if the name is "". Nomad's API clients expect to find the ports in these blocks as well
// as in the allocation's port list.
func assignedNetworks(
	node *cluster.Node, blocks []*cluster.NetworkResource, task string, assigned []cluster.PortMapping,
) []*cluster.NetworkResource {
	fill := func(requested []cluster.Port) []cluster.Port {
		ports := slices.Clone(requested)
		for i := range ports {
			for _, p := range assigned {
				if p.Task == task && p.Label == ports[i].Label {
					ports[i].Value = p.Value
					ports[i].To = p.To
				}
			}
		}
		return ports
	}
	out := make([]*cluster.NetworkResource, len(blocks))
	for i, block := range blocks {
		n := *block
		n.CNI = nil // only the job needs the arguments
		n.IP, n.Device = defaultAddress(node)
		n.ReservedPorts = fill(block.ReservedPorts)
		n.DynamicPorts = fill(block.DynamicPorts)
		out[i] = &n
	}
	return out
}

// portInside returns the port that the task listens on. Setting "to = -1" selects the host port.
func portInside(to, value int) int {
	if to == -1 {
		return value
	}
	return to
}

// firstFree scans the range from an offset derived from seed. It returns the first free port, or 0.
func firstFree(low, high int, seed uint64, free func(int) bool) int {
	size := high - low + 1
	start := int(seed % uint64(size))
	for i := range size {
		if port := low + (start+i)%size; free(port) {
			return port
		}
	}
	return 0
}
