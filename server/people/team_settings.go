package people

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/errtext"
)

// missingDefaults returns the settings of a new team that a namespace lacks. An open network counts as a choice only if
// the namespace states it.
func missingDefaults(n *cluster.Namespace) map[string]string {
	missing := maps.Clone(teamDefaults)
	if n.Meta[cluster.MetaNetwork] != cluster.NetworkOpen {
		missing[cluster.MetaNetwork] = cluster.NetworkClosed
		missing[cluster.MetaHostNetwork] = cluster.HostNetworkDenied
	}
	maps.DeleteFunc(missing, func(key, _ string) bool { return n.Meta[key] != "" })
	return missing
}

// configure changes n as the request asks, apart from its quota. It returns an error if the result cannot be stored.
func (d *Directory) configure(snap *state.Snapshot, n *cluster.Namespace, r apitype.TeamRequest) error {
	if n.Meta == nil {
		n.Meta = map[string]string{}
	}
	isNew := !snap.IsTeam(n.Name)
	hasBridge := func(node *cluster.Node) bool { return node.NetworkProblem(cluster.NetworkBridge) == "" }
	isRootlessDev := d.SingleUser && !slices.ContainsFunc(snap.Nodes(nil, ""), hasBridge)

	switch {
	case r.ClosedNetwork != nil && *r.ClosedNetwork:
		n.Meta[cluster.MetaNetwork] = cluster.NetworkClosed
	case r.ClosedNetwork != nil, isNew && isRootlessDev && !n.Closed():
		n.Meta[cluster.MetaNetwork] = cluster.NetworkOpen
		for _, key := range []string{cluster.MetaNetworkAllow, cluster.MetaHostNetwork, cluster.MetaStaticPorts} {
			delete(n.Meta, key)
		}
	}
	if isNew || r.ClosedNetwork != nil {
		maps.Copy(n.Meta, missingDefaults(n))
	}

	if isNew && n.Meta[cluster.MetaMaxPriority] == "" {
		n.Meta[cluster.MetaMaxPriority] = maxPriority
	}

	if err := checkLimits(r); err != nil {
		return err
	}
	if err := setLimits(n, r); err != nil {
		return err
	}
	if err := setGrants(n, r); err != nil {
		return err
	}
	if problems := n.Problems(); problems != nil {
		return invalid("team %s: %s", n.Name, strings.Join(problems, "\n"))
	}
	return snap.Supports(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{n}})
}

// setGrants changes which parts of the node's network a team may use.
func setGrants(n *cluster.Namespace, r apitype.TeamRequest) error {
	if r.HostNetwork == nil && r.StaticPorts == nil {
		return nil
	}
	if !n.PrivateByDefault() {
		return invalid("grants apply only to private networks, which team %s lacks: add --closed-network", n.Name)
	}

	if r.HostNetwork != nil {
		n.Meta[cluster.MetaHostNetwork] = cluster.HostNetworkDenied
		if *r.HostNetwork {
			n.Meta[cluster.MetaHostNetwork] = cluster.HostNetworkGranted
		}
	}
	if r.StaticPorts != nil {
		if _, err := cluster.ParsePortRanges(*r.StaticPorts); err != nil {
			return invalid("--static-ports: %v", err)
		}
		n.Meta[cluster.MetaStaticPorts] = strings.ReplaceAll(*r.StaticPorts, " ", "")
		if *r.StaticPorts == "" {
			delete(n.Meta, cluster.MetaStaticPorts)
		}
	}
	return nil
}

// networkWarnings describes the nodes and the jobs that do not suit a team's private networks.
func networkWarnings(snap *state.Snapshot, n *cluster.Namespace) []string {
	if !n.PrivateByDefault() {
		return nil
	}

	var nodes, exposed, stranded []string
	for _, node := range snap.Nodes(nil, "") {
		if problem := node.NetworkProblem(cluster.NetworkBridge); problem != "" {
			nodes = append(nodes, fmt.Sprintf("node %q cannot run the team's jobs: %s", node.Name, problem))
		} else if !node.Supports(cluster.FeatureAssignedNetwork) {
			nodes = append(nodes, fmt.Sprintf("node %q cannot run the team's earlier jobs: upgrade its agent", node.Name))
		}
		for _, a := range snap.AllocsHolding(nil, node.ID) {
			isOnHost := a.Namespace == n.Name && a.NetworkMode() == cluster.NetworkHost
			if isOnHost && n.DeniesHostNetwork() {
				exposed = append(exposed, fmt.Sprintf("job %q stays on the node's network until its tasks are replaced: "+
					"deploy it again, or drain its nodes", a.JobID))
			}
		}
	}
	for _, j := range snap.Jobs(nil, n.Name, "") {
		if j.Status == cluster.JobStatusDead {
			continue
		}
		if problems := n.JobProblems(j); problems != nil {
			stranded = append(stranded, fmt.Sprintf("job %q cannot start any more tasks: %s", j.ID, problems[0]))
		}
	}

	warnings := slices.Concat(firstFew(nodes), firstFew(stranded), firstFew(exposed))
	if !n.DeniesHostNetwork() {
		warnings = append(warnings, "a job on the node's network can reach the node's own services and the published "+
			"ports of all teams, and all teams can reach it")
	}
	return warnings
}

// firstFew sorts warnings of one kind, and bounds their number and length.
func firstFew(warnings []string) (few []string) {
	const maxWarnings, maxBytes = 20, 600

	warnings = slices.Compact(slices.Sorted(slices.Values(warnings)))
	for i, text := range warnings {
		if i == maxWarnings {
			return append(few, fmt.Sprintf("the same holds for %d more", len(warnings)-i))
		}
		few = append(few, cluster.Printable(errtext.ClipTo(text, maxBytes)))
	}
	return few
}
