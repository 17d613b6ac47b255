package runner

import (
	"cmp"
	"context"
	"maps"
	"net"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"strconv"

	"github.com/rxvision/rxvision/agent/discovery"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/network"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/containerconfig"
)

// setUpNetwork returns the network that the allocation's tasks share, and creates it if necessary. Each start of a task
// calls it, so the restart policy applies to failures, and a network that a reboot has destroyed comes back.
func (r *Alloc) setUpNetwork(ctx context.Context) (n driver.Network, err error) {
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
		return n, r.env.Networks.GuardUsers(ctx, r.id, r.hostUsers())
	}

	req := networkRequest(g, scope)
	isTeam := block.Mode == cluster.NetworkBridge && r.env.Networks.Closes(req.Namespace)
	if isTeam {
		adaptToTeam(&req, g)
	}
	path, status, err := r.env.Networks.Setup(ctx, req)
	if err != nil {
		return n, err
	}
	status.DNS = cmp.Or(n.DNS, status.DNS)
	r.mu.Lock()
	known := reflect.DeepEqual(r.local.Network, &status)
	r.mu.Unlock()
	if !known {
		r.update(func() {
			if old := r.local.Network; old != nil && old.Address != status.Address {
				_ = os.Remove(r.dir.Hosts()) // it names the old address; only containers have one
			}
			r.local.Network = &status
		})
	}
	return driver.Network{
		Namespace: path, Address: status.Address, Hostname: scope.Expand(block.Hostname), DNS: status.DNS,
		Team: isTeam, Resolver: req.Resolver, NodeAddress: node.Attributes["unique.network.ip-address"],
	}, nil
}

// adaptToTeam adds what a job needs that was written for the node's network, and has got a private one by default.
func adaptToTeam(req *network.Request, g *cluster.TaskGroup) {
	req.Ports = slices.Clone(req.Ports)
	mayListen := false
	for _, t := range g.Tasks {
		if t.Driver != driver.DriverDocker && t.Driver != driver.DriverPodman {
			mayListen = mayListen || t.Model == nil
			continue
		}
		config, _ := containerconfig.Check(t.Config) // the driver reports any problem
		for i, p := range req.Ports {
			isVisible := p.Task == "" || p.Task == t.Name
			if to := config.PortMap[p.Label]; to > 0 && isVisible {
				req.Ports[i].To = int(to)
			}
		}
	}
	if req.Redirect != nil {
		return // the mesh takes all connections and queries
	}

	isDeclared := func(p cluster.PortMapping) bool { return p.Label != cluster.GangPort }
	req.HostAddresses = mayListen && slices.ContainsFunc(req.Ports, isDeclared)
	servesDNS := func(p cluster.PortMapping) bool { return p.Inside() == network.DNSPort }
	if !slices.ContainsFunc(req.Ports, servesDNS) {
		req.Resolver = driver.LoopbackResolver()
	}
}

// hostUsers returns the users of the allocation's exec and java tasks, if they use the node's network.
func (r *Alloc) hostUsers() network.HostUsers {
	r.mu.Lock()
	g := r.group()
	u := network.HostUsers{Namespace: r.alloc.Namespace}
	r.mu.Unlock()
	if g != nil && !g.Network().Private() {
		u.IDs = r.env.Drivers.CommandUsers(u.Namespace, g, r.User())
	}
	return u
}

func networkRequest(g *cluster.TaskGroup, scope *cluster.ServiceScope) network.Request {
	a, block := scope.Alloc, g.Network()
	req := network.Request{AllocID: a.ID, Namespace: a.Namespace, Mode: block.Mode, Forward: g.UsesMesh()}
	if a.AllocatedResources != nil {
		req.Ports = a.AllocatedResources.Shared.Ports
	}
	if a.GangMembers != nil {
		req.Gang = &network.Gang{GangMembers: *a.GangMembers, Rank: cluster.IndexOf(a.Name)}
	}
	req.CNIArgs = [][2]string{
		{"NOMAD_REGION", scope.Job.Region},
		{"NOMAD_NAMESPACE", a.Namespace},
		{"NOMAD_JOB_ID", cluster.Printable(a.JobID)},
		{"NOMAD_GROUP_NAME", a.TaskGroup},
		{"NOMAD_ALLOC_ID", a.ID},
	}
	if block.CNI != nil {
		for _, key := range slices.Sorted(maps.Keys(block.CNI.Args)) {
			req.CNIArgs = append(req.CNIArgs, [2]string{key, scope.Expand(block.CNI.Args[key])})
		}
	}
	if s := g.TransparentService(); s != nil {
		req.Redirect = redirectFor(s, g, scope)
	}
	return req
}

// redirectFor returns the redirection to the transparent proxy of s. The servers have checked all values. As in Nomad,
// static ports and exposed paths bypass the proxy.
func redirectFor(s *cluster.Service, g *cluster.TaskGroup, scope *cluster.ServiceScope) *network.Redirect {
	inside := func(label string) int {
		if p, ok := scope.Alloc.LookupPort("", label); ok {
			return p.Inside()
		}
		port, _ := strconv.ParseUint(label, 10, 16)
		return int(port)
	}
	in := s.Sidecar().Proxy.TransparentProxy
	out := &network.Redirect{
		Inbound: inside(s.Sidecar().Port), Outbound: in.OutboundPort, ExcludeOutbound: in.ExcludeOutboundPorts,
	}
	direct := slices.Clone(in.ExcludeInboundPorts)
	for _, p := range g.Network().ReservedPorts {
		direct = append(direct, p.Label)
	}
	for _, other := range g.Services {
		if other.Sidecar() == nil {
			continue
		}
		direct = append(direct, other.Sidecar().Port)
		for _, p := range discovery.ExposedPaths(other, 0) {
			direct = append(direct, p.ListenerPort)
		}
	}
	for _, label := range direct {
		out.ExcludeInbound = append(out.ExcludeInbound, inside(label))
	}
	for _, text := range in.ExcludeOutboundCIDRs {
		if prefix, err := netip.ParsePrefix(text); err == nil {
			out.ExcludeNetworks = append(out.ExcludeNetworks, prefix)
		}
	}
	for _, text := range append([]string{in.UID}, in.ExcludeUIDs...) {
		if uid, err := strconv.Atoi(text); err == nil {
			out.ExcludeUsers = append(out.ExcludeUsers, uid)
		}
	}
	if attributes := scope.Node.Attributes; !in.NoDNS {
		address := net.JoinHostPort(attributes[cluster.AttrConsulDNSAddr], attributes[cluster.AttrConsulDNSPort])
		out.DNS, _ = netip.ParseAddrPort(address) // without Consul's DNS, the group keeps the node's settings
	}
	return out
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
