package state

import (
	"cmp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// NetworkPolicy returns the region's network policy. If the closed namespaces hold more than MaxPolicyPorts ports,
// those with the most ports get one range for each address.
func (s *Snapshot) NetworkPolicy(ws WatchSet) *cluster.NetworkPolicy {
	policy := &cluster.NetworkPolicy{}
	for _, n := range s.Namespaces(ws, "") {
		if !n.Closed() {
			continue
		}
		ports := s.hostPorts(ws, n.Name)
		slices.SortFunc(ports, func(a, b cluster.HostPort) int { return cmp.Or(strings.Compare(a.IP, b.IP), a.Port-b.Port) })
		ports = slices.Compact(ports)
		policy.Closed = append(policy.Closed, &cluster.ClosedNamespace{Name: n.Name, Allow: n.NetworkAllow(), Ports: ports})
	}

	room := cluster.MaxPolicyPorts
	bySize := func(a, b *cluster.ClosedNamespace) int { return len(a.Ports) - len(b.Ports) }
	for _, c := range slices.SortedStableFunc(slices.Values(policy.Closed), bySize) {
		if len(c.Ports) > room {
			c.Ports = asRanges(c.Ports)
		}
		room -= len(c.Ports)
	}
	return policy
}

// asRanges returns one range for each address in a sorted list of ports.
func asRanges(ports []cluster.HostPort) (ranges []cluster.HostPort) {
	for i, p := range ports {
		if i == 0 || p.IP != ports[i-1].IP {
			ranges = append(ranges, cluster.HostPort{IP: p.IP, First: p.Port})
		}
		ranges[len(ranges)-1].Last = p.Port
	}
	return ranges
}

// SubjectToNetworkPolicy reports whether an allocation's node needs the policy. The node filters the packets of bridge
// mode and of containers, and the downloads of artifacts and images in every mode.
func (s *Snapshot) SubjectToNetworkPolicy(a *cluster.Allocation) bool {
	if !a.Occupies() {
		return false
	}
	if a.NetworkMode() == cluster.NetworkBridge {
		return true
	}
	g := s.groupOf(a)
	return g != nil && slices.ContainsFunc(g.Tasks, func(t *cluster.Task) bool {
		return len(t.Artifacts) > 0 || t.Driver == "docker" || t.Driver == "podman"
	})
}

// hostPorts returns the ports that a namespace's allocations hold.
func (s *Snapshot) hostPorts(ws WatchSet, namespace string) (ports []cluster.HostPort) {
	for _, a := range list[cluster.Allocation](s.txn, ws, TableAllocs, "job_prefix", namespace, "") {
		if !a.Occupies() || a.AllocatedResources == nil {
			continue
		}
		for _, p := range a.AllocatedResources.Shared.Ports {
			ports = append(ports, cluster.HostPort{IP: p.HostIP, Port: p.Value})
		}
	}
	return ports
}
