package jobspec

import (
	"cmp"
	"encoding/json"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
)

// maxTopology is the maximum number of levels in rx_topology.
const maxTopology = 8

// topologyNode is the rx_topology level for a single node.
const topologyNode = "node"

// gang parses the gang settings in a group's meta block. It returns nil if the group is not a gang.
func (c *checker) gang(job *cluster.Job, g *cluster.TaskGroup, path string) *cluster.Gang {
	enabled := metaBool(g.Meta, cluster.MetaGang)
	required := metaBool(g.Meta, cluster.MetaTopologyRequired)
	topology, has := g.Meta[cluster.MetaTopology]
	if !enabled {
		for _, key := range []string{cluster.MetaTopology, cluster.MetaTopologyRequired} {
			if _, has := g.Meta[key]; has {
				c.errorf(join(path, key), "has no effect without rx_gang = \"true\"")
			}
		}
		return nil
	}
	gang := &cluster.Gang{Required: required}
	if has {
		gang.Topology = c.topology(topology, join(path, cluster.MetaTopology))
	} else if required {
		c.errorf(join(path, cluster.MetaTopologyRequired),
			"requires rx_topology, which lists the node attributes that members must share")
	}

	at := join(path, cluster.MetaGang)
	if g.Count > cluster.MaxGang {
		c.errorf(at, "the group has %d allocations; a gang can have at most %d",
			g.Count, cluster.MaxGang)
	}
	if job.PerNode() {
		c.errorf(at, "jobs of type %s cannot have gangs: they run once on every eligible node", job.Type)
	}
	if g.Disconnect != nil {
		c.errorf(at, "a gang cannot have a disconnect block: all members restart when a node is lost")
	}
	if g.Update != nil && g.Update.Canary > 0 {
		c.errorf(at, "a gang cannot have canaries: its members are replaced together")
	}
	if job.AllAtOnce {
		c.errorf(at, "a job with a gang cannot set all_at_once: gangs are already placed atomically")
	}
	return gang
}

// gangAttempts is how often a batch gang is restarted after a failure by default. It equals the default number of
// restarts of other batch tasks.
const gangAttempts = 3

// restartAsGang changes the default policies of a gang: a failed member is not restarted alone, but rescheduled with
// all others. It returns the group's restart block with these defaults.
func (c *checker) restartAsGang(
	job *api.Job, jobType string, g *cluster.TaskGroup, in *api.TaskGroup, path string,
) *api.RestartPolicy {
	restart := or(in.RestartPolicy, api.RestartPolicy{})
	if restart.Attempts == nil && or(restart.Mode, "") != "delay" {
		restart.Attempts = new(0)
		g.RestartPolicy.Attempts = 0
	}
	if g.RestartPolicy.Attempts > 0 && g.Count > 1 {
		c.warnf(join(path, "restart"), "restarts one member alone, which its peers rarely survive: remove the block")
	}
	if jobType == cluster.JobTypeBatch && job.Reschedule == nil && in.ReschedulePolicy == nil {
		g.ReschedulePolicy.Attempts = gangAttempts
	}
	return &restart
}

// gangNetwork adds the port at which a gang's members meet. A container's default network does not lead to other
// nodes, so a gang of containers defaults to bridge mode.
func (c *checker) gangNetwork(g *cluster.TaskGroup, in *api.TaskGroup, path string) {
	if g.Gang == nil {
		return
	}
	if len(g.Networks) == 0 {
		g.Networks = []*cluster.NetworkResource{{Mode: cluster.NetworkHost}}
	}
	n := g.Networks[0]
	if n.Mode != cluster.NetworkNone && !g.HasPort(nil, cluster.GangPort) {
		n.DynamicPorts = append(n.DynamicPorts,
			cluster.Port{Label: cluster.GangPort, HostNetwork: cluster.DefaultHostNetwork})
	}

	if n.Private() || g.Count < 2 || !slices.ContainsFunc(g.Tasks, inEngineNetwork) {
		return
	}
	var mode string
	for _, block := range nonNil(in.Networks) {
		mode = cmp.Or(mode, block.Mode)
	}
	if mode == "" {
		n.Mode = cluster.NetworkBridge
		return
	}
	c.warnf(join(path, "network.mode"), `is "host", where the gang's containers cannot reach each other: `+
		`use "bridge", or set network_mode = "host" in the task`)
}

// inEngineNetwork reports whether a main task is a container that would use its engine's default network.
func inEngineNetwork(t *cluster.Task) bool {
	var config map[string]json.RawMessage
	valid := json.Unmarshal(t.Config, &config) == nil
	return valid && isContainerDriver(t.Driver) && t.Lifecycle == nil && config["network_mode"] == nil
}

// topology parses a comma-separated list of node attributes.
func (c *checker) topology(list, path string) (out []string) {
	parts := strings.Split(list, ",")
	if len(parts) > maxTopology {
		c.errorf(path, "has %d levels; at most %d are allowed", len(parts), maxTopology)
		return nil
	}
	for _, part := range parts {
		part = strings.TrimSpace(part)
		name, closed := strings.CutSuffix(strings.TrimPrefix(part, "${"), "}")
		switch {
		case part == topologyNode:
			out = append(out, "${node.unique.id}")
		case strings.HasPrefix(part, "${") && closed && isTarget(name):
			out = append(out, part)
		default:
			c.errorf(path, "%s is not a node attribute: use node or an attribute such as ${meta.rack}", quote(part))
		}
	}
	return out
}

// matchesTarget reports whether an attribute name matches a target. A target that ends in a dot matches as a prefix;
// any other target must match exactly.
func matchesTarget(name, target string) bool {
	return name == target || strings.HasSuffix(target, ".") && strings.HasPrefix(name, target)
}

// isTarget reports whether name is a node attribute that constraints may use.
func isTarget(name string) bool {
	for _, t := range targets {
		if matchesTarget(name, t) {
			return true
		}
	}
	return false
}

// preempt parses the preemption settings in a group's meta block. It returns nil if there are none.
func (c *checker) preempt(meta map[string]string, path string) *cluster.PreemptPolicy {
	var p cluster.PreemptPolicy
	if preemptible, err := strconv.ParseBool(meta[cluster.MetaPreemptible]); err == nil {
		p.Never = !preemptible
		p.Reclaim = preemptible
	}
	p.Move = metaBool(meta, cluster.MetaMovable)
	if p.Move && p.Never {
		c.errorf(join(path, cluster.MetaMovable),
			"contradicts rx_preemptible = \"false\": non-preemptible allocations are never moved")
	}
	p.MinRuntime = metaDuration(meta, cluster.MetaMinRuntime)
	p.Grace = metaDuration(meta, cluster.MetaPreemptGrace)
	if s, has := meta[cluster.MetaPreemptSignal]; has {
		if s == "" {
			c.errorf(join(path, cluster.MetaPreemptSignal), "is empty; use a signal such as SIGUSR1")
		}
		p.Signal = c.signal(s, join(path, cluster.MetaPreemptSignal))
	}
	if p == (cluster.PreemptPolicy{}) {
		return nil
	}
	return &p
}
