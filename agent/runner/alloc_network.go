package runner

import (
	"cmp"
	"context"
	"maps"
	"reflect"
	"slices"

	"github.com/rxvision/rxvision/agent/network"
	"github.com/rxvision/rxvision/agent/task"
	"github.com/rxvision/rxvision/cluster"
)

// setUpNetwork returns the network that the allocation's tasks share, and creates it if necessary. Each start of a task
// calls it, so the restart policy applies to failures, and a network that a reboot has destroyed comes back.
func (r *Alloc) setUpNetwork(ctx context.Context) (n task.Network, err error) {
	node := r.env.Node.Record()
	r.mu.Lock()
	g := r.group()
	scope := &cluster.ServiceScope{Node: node, Job: r.job, Alloc: r.alloc}
	r.mu.Unlock()
	block := g.Network()
	if d := block.DNS; d != nil {
		n.DNS = &cluster.DNSConfig{
			Servers: scope.ExpandAll(d.Servers), Searches: scope.ExpandAll(d.Searches), Options: scope.ExpandAll(d.Options),
		}
	}
	if !block.Private() {
		return n, nil
	}
	path, status, err := r.env.Networks.Setup(ctx, networkRequest(g, scope))
	if err != nil {
		return n, err
	}
	status.DNS = cmp.Or(n.DNS, status.DNS)
	r.mu.Lock()
	known := reflect.DeepEqual(r.local.Network, &status)
	r.mu.Unlock()
	if !known {
		r.update(func() { r.local.Network = &status })
	}
	n = task.Network{Namespace: path, Address: status.Address, Hostname: scope.Expand(block.Hostname), DNS: status.DNS}
	return n, nil
}

func networkRequest(g *cluster.TaskGroup, scope *cluster.ServiceScope) network.Request {
	a, block := scope.Alloc, g.Network()
	req := network.Request{AllocID: a.ID, Namespace: a.Namespace, Mode: block.Mode, Forward: g.UsesMesh()}
	if a.AllocatedResources != nil {
		req.Ports = a.AllocatedResources.Shared.Ports
	}
	req.CNIArgs = [][2]string{
		{"NOMAD_REGION", scope.Job.Region}, {"NOMAD_NAMESPACE", a.Namespace},
		{"NOMAD_JOB_ID", cluster.Printable(a.JobID)}, {"NOMAD_GROUP_NAME", a.TaskGroup}, {"NOMAD_ALLOC_ID", a.ID},
	}
	if block.CNI != nil {
		for _, key := range slices.Sorted(maps.Keys(block.CNI.Args)) {
			req.CNIArgs = append(req.CNIArgs, [2]string{key, scope.Expand(block.CNI.Args[key])})
		}
	}
	return req
}

// withNetwork returns the allocation with the status of its network, which the servers' copy may lack. The caller must
// hold mu.
func (r *Alloc) withNetwork() *cluster.Allocation {
	if r.alloc.NetworkStatus == r.local.Network {
		return r.alloc
	}
	a := *r.alloc
	a.NetworkStatus = r.local.Network
	return &a
}
