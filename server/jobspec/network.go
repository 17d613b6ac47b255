package jobspec

import (
	"cmp"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
)

// withDefaultMode returns a copy of the group in bridge mode, if it names no mode and its namespace is private by
// default. It also refuses host mode without a grant, because the stored job no longer shows that the mode was named.
func (c *checker) withDefaultMode(in *api.TaskGroup, path string) *api.TaskGroup {
	namespace := c.options.Namespace
	if !namespace.PrivateByDefault() {
		return in
	}

	named := slices.ContainsFunc(nonNil(in.Tasks), func(t *api.Task) bool { return t.Config["network_mode"] != nil })
	blocks := slices.Clone(nonNil(in.Networks))
	for _, block := range blocks {
		named = named || block.Mode != ""
		if block.Mode == cluster.NetworkHost && namespace.DeniesHostNetwork() {
			c.errorf(join(path, "network.mode"), `is "host", but %s`, namespace.ForbidsMode(block.Mode))
		}
	}
	if named {
		return in
	}

	if len(blocks) == 0 {
		blocks = []*api.NetworkResource{{}}
	}
	blocks[0] = new(*blocks[0])
	blocks[0].Mode = cluster.NetworkBridge
	out := *in
	out.Networks = blocks
	return &out
}

// networks merges the network blocks of a group, or of a task's resources, into one.
func (c *checker) networks(in []*api.NetworkResource, path string, owner cluster.Level) []*cluster.NetworkResource {
	list := nonNil(in)
	if len(list) == 0 {
		return nil
	}
	out := &cluster.NetworkResource{Mode: cluster.NetworkHost}
	for i, n := range list {
		at := element(join(path, "network"), i, len(list))
		if owner == cluster.LevelTask {
			c.warnf(at, "is deprecated; move the ports to the group's network block")
		}
		c.networkSettings(out, n, at, owner)
		c.deprecated(or(n.MBits, 0) != 0, join(at, "mbits"))
		ports := slices.Concat(n.ReservedPorts, n.DynamicPorts)
		if len(out.ReservedPorts)+len(out.DynamicPorts)+len(ports) > MaxPorts {
			c.errorf(at, "has more than %d ports", MaxPorts)
			return nil
		}
		for _, p := range ports {
			port := c.port(p, join(at, join("port", p.Label)))
			if port.Value > 0 {
				out.ReservedPorts = append(out.ReservedPorts, port)
			} else {
				out.DynamicPorts = append(out.DynamicPorts, port)
			}
		}
	}
	if owner == cluster.LevelTask && len(out.ReservedPorts)+len(out.DynamicPorts) == 0 {
		return nil
	}
	return []*cluster.NetworkResource{out}
}

// networkSettings merges all fields but the ports into out.
func (c *checker) networkSettings(
	out *cluster.NetworkResource, in *api.NetworkResource, path string, owner cluster.Level,
) {
	c.warnUnused(path, "in a job, as in Nomad",
		map[string]bool{"device": in.Device != "", "cidr": in.CIDR != "", "ip": in.IP != ""})
	private := in.Mode != "" && in.Mode != cluster.NetworkHost
	if owner == cluster.LevelTask {
		c.warnUnused(path, "in a task, as in Nomad",
			map[string]bool{"mode": private, "hostname": in.Hostname != "", "dns": in.DNS != nil, "cni": in.CNI != nil})
		return
	}
	switch at := join(path, "mode"); {
	case !private:
	case !cluster.IsNetworkMode(in.Mode) || len(in.Mode) > maxName || hasControl(in.Mode):
		c.errorf(at, "unknown network mode %s; known: host, bridge, none, cni/NAME", quote(in.Mode))
	case out.Private() && out.Mode != in.Mode:
		c.errorf(at, "is %s, but another network block of the group has %s: use one mode", quote(in.Mode), quote(out.Mode))
	default:
		out.Mode = in.Mode
	}
	if in.Hostname != "" {
		out.Hostname = in.Hostname
		sample := cluster.Expand(in.Hostname, func(string) (string, bool) { return "x", true })
		if !hostname.MatchString(sample) {
			c.errorf(join(path, "hostname"), "%s is not a valid host name", quote(in.Hostname))
		}
	}
	if d := in.DNS; d != nil && len(d.Servers)+len(d.Searches)+len(d.Options) > 0 {
		out.DNS = &cluster.DNSConfig{Servers: d.Servers, Searches: d.Searches, Options: d.Options}
		if text := strings.Join(slices.Concat(d.Servers, d.Searches, d.Options), " "); len(text) > maxDNSBytes {
			c.errorf(join(path, "dns"), "has %d bytes; at most %d are allowed", len(text), maxDNSBytes)
		}
	}
	if in.CNI != nil && len(in.CNI.Args) > 0 {
		out.CNI = &cluster.CNIConfig{Args: in.CNI.Args}
		for _, key := range sortedKeys(in.CNI.Args) {
			if slices.Contains(agentCNIArgs, key) {
				c.errorf(join(path, "cni.args"), "the agent sets the argument %s: remove it", quote(key))
			} else if strings.Contains(key+in.CNI.Args[key], ";") {
				c.errorf(join(path, "cni.args"), "argument %s must not contain a semicolon", quote(key))
			}
		}
	}
}

// agentCNIArgs lists the arguments by which CNI plugins know the tenant. A job must not replace them.
var agentCNIArgs = []string{"NOMAD_REGION", "NOMAD_NAMESPACE", "NOMAD_JOB_ID", "NOMAD_GROUP_NAME", "NOMAD_ALLOC_ID"}

// maxDNSBytes limits the total size of a dns block.
const maxDNSBytes = 4 << 10

var hostname = regexp.MustCompile(`^[^\s\x00-\x1f]{1,253}$`)

// checkNetworkUsers checks the group's network block against its tasks.
func (c *checker) checkNetworkUsers(g *cluster.TaskGroup, path string) {
	n := g.Network()
	at := join(path, "network")
	c.warnUnused(at, "in network mode "+n.Mode, map[string]bool{
		"hostname": n.Hostname != "" && !n.Private(),
		"cni":      n.CNI != nil && !strings.HasPrefix(n.Mode, cluster.NetworkCNIPrefix),
	})
	for _, p := range n.ReservedPorts {
		if p.IgnoreCollision && n.Private() {
			c.errorf(join(at, "port."+p.Label+".ignore_collision"),
				"cannot be used in network mode %s, which maps a port to one allocation: use host mode", quote(n.Mode))
		}
	}
	for _, t := range g.Tasks {
		if t.Model != nil && n.Mode == cluster.NetworkNone {
			c.errorf(join(at, "mode"), `is "none", so gateways could not reach the model of task %s: use "bridge"`,
				quote(t.Name))
		}
		if t.Driver == DriverRawExec && n.DNS != nil {
			c.warnf(join(at, "dns"), "has no effect on the raw_exec task %s, which reads the node's files", quote(t.Name))
		}
	}
}

func (c *checker) port(in api.Port, path string) cluster.Port {
	p := cluster.Port{
		Label: in.Label, Value: in.Value, To: in.To, IgnoreCollision: in.IgnoreCollision,
		HostNetwork: cmp.Or(in.HostNetwork, cluster.DefaultHostNetwork),
	}
	switch {
	case p.Label == "":
		c.errorf(path, "has no label")
	case len(p.Label) > maxName || hasControl(p.Label):
		c.errorf(path, "a port label must be at most %d bytes long, without control characters", maxName)
	}
	if p.Value < 0 || p.Value > math.MaxUint16 {
		c.errorf(join(path, "static"), "is %d; a port must be between 1 and 65535", p.Value)
	}
	if p.To < -1 || p.To > math.MaxUint16 {
		c.errorf(join(path, "to"), "is %d; use a port between 1 and 65535, or -1 for the host port", p.To)
	}
	if p.IgnoreCollision && p.Value == 0 {
		c.warnf(join(path, "ignore_collision"), "has no effect without static")
		p.IgnoreCollision = false
	}
	if at := join(path, "host_network"); len(p.HostNetwork) > maxName || hasControl(p.HostNetwork) {
		c.errorf(at, "must be at most %d bytes long, without control characters", maxName)
	} else {
		c.target(p.HostNetwork, at, cluster.LevelGroup)
	}
	return p
}

// checkPorts checks the ports of a group and its tasks against each other. Two tasks may use the same label, but a
// task cannot reuse one of the group's labels.
func (c *checker) checkPorts(g *cluster.TaskGroup, path string) {
	type name struct{ task, label string }
	type number struct {
		network string
		port    int
	}
	seen := map[name]bool{}
	static := map[number]cluster.Port{}
	for task, p := range g.Ports() {
		if len(seen) == MaxPorts {
			c.errorf(path, "has more than %d ports, including those of its tasks", MaxPorts)
			return
		}
		at := path
		if task != "" {
			at = join(path, "task."+task+".resources")
		}
		at = join(at, join("network.port", p.Label))
		if seen[name{task, p.Label}] || seen[name{"", p.Label}] {
			c.errorf(at, "is defined twice; port labels must be unique within a group")
		}
		seen[name{task, p.Label}] = true
		if p.Value <= 0 {
			continue
		}
		other, taken := static[number{p.HostNetwork, p.Value}]
		if shared := p.IgnoreCollision && other.IgnoreCollision; taken && !shared {
			c.errorf(join(at, "static"), "%d is already used by port %s", p.Value, quote(other.Label))
		}
		static[number{p.HostNetwork, p.Value}] = p
	}
}
