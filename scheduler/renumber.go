package scheduler

import (
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// scanAddresses migrates the allocations whose ports are on an address that their node no longer has. The argument
// holds the address at which each node was last found to have none. It is updated.
func (d *drain) scanAddresses(checked map[string]string) {
	nodes := d.snap.Nodes(d.ws, "")
	if len(checked) > 2*len(nodes) { // forget deleted nodes
		clear(checked)
	}
	for _, n := range nodes {
		if n.NodeResources == nil || len(n.NodeResources.Networks) == 0 {
			continue
		}
		if address := n.NodeResources.Networks[0].IP; checked[n.ID] != address && !d.leaveOldAddress(n, address) {
			checked[n.ID] = address
		}
	}
}

// leaveOldAddress selects the allocations on n that have a port on another address, and reports whether there are any.
// It skips batch work that would have to start over.
func (d *drain) leaveOldAddress(n *cluster.Node, address string) (found bool) {
	isStale := func(p cluster.PortMapping) bool { return p.HostNetwork == "" && p.HostIP != "" && p.HostIP != address }
	for _, a := range d.snap.AllocsHolding(nil, n.ID) {
		if a.AllocatedResources == nil || !slices.ContainsFunc(a.AllocatedResources.Shared.Ports, isStale) {
			continue
		}
		j := d.snap.Job(nil, a.JobKey())
		if j == nil || !stays(a) {
			continue
		}
		if !j.Finite() || d.resumes(j, a) {
			found = true
			d.snap.Alloc(d.ws, a.ID) // scan again once it is marked
			d.migrate(n, j, a)
		}
	}
	return found
}
