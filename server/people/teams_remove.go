package people

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// maxNamed limits the names of each kind in a refusal.
const maxNamed = 10

// retiredMark returns the name of a policy that grants nothing. While it exists, no team can have the given name.
func retiredMark(team string) string { return policyOf(team, "removed") }

// RemoveTeam deletes a team with its quota, policies, memberships and API keys. It refuses while the team has work or
// data. Set retireName if other systems hold data under the team's name, which a later team must not get.
func (d *Directory) RemoveTeam(ctx context.Context, name string, retireName bool) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	snap := d.Store.State().Snapshot()
	if snap.ACLPolicy(nil, policyOf(name, apitype.RoleMember)) == nil { // deleted last, so that a removal can be repeated
		return cluster.Errorf(cluster.CodeNotFound, "there is no team %.70q: see `rxvision team list`", name)
	}
	if name == cluster.DefaultNamespace {
		return invalid("team %s cannot be removed, because its namespace always exists: remove its people instead", name)
	}

	var left leftovers
	left.addWorkAndData(snap, name)
	left.addGrants(snap, name)
	if left != nil {
		return invalid("team %s was not removed, because it still has:\n  %s", name, strings.Join(left, "\n  "))
	}
	if err := d.endAccess(ctx, snap, name); err != nil {
		return err
	}

	commands := deleteWebhook(snap, name)
	if retireName {
		commands = append(commands, &state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{{
			Name: retiredMark(name), Description: "Keeps a new team from getting the data of the removed team " + name,
			Rules: fmt.Sprintf(`namespace %q { policy = "deny" }`, name),
		}}})
	}
	if snap.Namespace(nil, name) != nil {
		commands = append(commands, &state.DeleteNamespaces{Names: []string{name}})
	}
	isOther := func(n *cluster.Namespace) bool { return n.Name != name }
	if snap.Quota(nil, name) != nil && !slices.ContainsFunc(snap.QuotaNamespaces(nil, name), isOther) {
		commands = append(commands, &state.DeleteQuotas{Names: []string{name}})
	}
	return d.apply(ctx, append(commands, &state.DeleteACLPolicies{Names: policiesOf(name)})...)
}

func policiesOf(team string) (names []string) {
	for _, role := range roles {
		names = append(names, policyOf(team, role))
	}
	return names
}

// endAccess takes a team's policies from all tokens. It deletes the tokens that have no other rights, and the keys for
// the team's models.
func (d *Directory) endAccess(ctx context.Context, snap *state.Snapshot, team string) error {
	change := new(state.UpsertACLTokens)
	var members, keys []*cluster.ACLToken
	for _, t := range snap.ACLTokens(nil, "") {
		if t.Key != nil && formerModels(snap, t, team) > 0 {
			keys = append(keys, t)
		}
		rest := withoutTeam(t, team)
		if len(rest.Policies) == len(t.Policies) {
			continue
		}

		members = append(members, t)
		if len(rest.Policies)+len(rest.Roles) == 0 {
			change.Delete = append(change.Delete, t.AccessorID)
		} else {
			change.Tokens = append(change.Tokens, rest)
		}
	}
	if err := d.changeTokens(ctx, change, members...); err != nil {
		return err
	}
	return d.revokeRemaining(ctx, keys)
}

// formerModels counts the deleted models of a team that a key names. A later team could reuse their names.
func formerModels(snap *state.Snapshot, key *cluster.ACLToken, team string) (count int) {
	for _, model := range key.Key.Models {
		if strings.HasPrefix(model, team+"-") && snap.Model(nil, model) == nil {
			count++
		}
	}
	return count
}

// leftovers describes what prevents the removal of a team, with one line for each kind.
type leftovers []string

// note adds a line about the records that describe selects, if there are any.
func note[T any](l *leftovers, kind, remedy string, records []T, describe func(T) (name string, selected bool)) {
	var names []string
	for _, record := range records {
		if name, selected := describe(record); selected {
			names = append(names, cluster.Printable(name))
		}
	}
	names = slices.Compact(names)
	if more := len(names) - maxNamed; more > 0 {
		names = append(names[:maxNamed], fmt.Sprintf("and %d more", more))
	}
	if len(names) > 0 {
		*l = append(*l, fmt.Sprintf("%s: %s (%s)", kind, strings.Join(names, ", "), remedy))
	}
}

func (l *leftovers) addWorkAndData(snap *state.Snapshot, team string) {
	// Without the namespace, a command would destroy whatever has the same name in the operator's own.
	use := func(command string) string { return "use `" + fmt.Sprintf(command, "--namespace "+team) + "`" }

	note(l, "unfinished jobs", use("rxvision job stop %s NAME")+", and wait until they end", snap.JobsWithStopping(team),
		func(j *cluster.Job) (string, bool) { return j.ID, j.Status != cluster.JobStatusDead })
	note(l, "models", "use `rxvision model delete NAME --all`, or `rxvision model share --owner`", snap.Models(nil),
		func(m *cluster.Model) (string, bool) { return m.Name, m.Owner() == team })
	note(l, "stored files", use("rxvision checkpoint delete %s NAME --all"), snap.CheckpointSets(nil, team),
		func(set *cluster.CheckpointSet) (string, bool) { return set.Key.JobID, len(set.Stored) > 0 })
	note(l, "secrets under the paths",
		use("rxvision secret list %s --path PATH")+", then `secret delete` with the same flags",
		snap.Variables(nil, team, ""),
		func(v *cluster.Variable) (string, bool) { return v.Path, true })
	note(l, "host volumes", use("nomad volume delete %s -type host ID"), snap.HostVolumes(nil, team),
		func(v *cluster.HostVolume) (string, bool) { return v.ID, true })
	note(l, "CSI volumes", use("nomad volume deregister %s ID"), snap.CSIVolumes(nil, team),
		func(v *cluster.CSIVolume) (string, bool) { return v.ID, true })
}

// addGrants adds the operator's settings that name a team, and so would apply to a later team of the same name.
func (l *leftovers) addGrants(snap *state.Snapshot, team string) {
	isOwn := func(policy string) bool { return slices.Contains(policiesOf(team), policy) }
	note(l, "ACL roles", "use `nomad acl role update`", snap.ACLRoles(nil, ""),
		func(r *cluster.ACLRole) (string, bool) { return r.Name, slices.ContainsFunc(r.Policies, isOwn) })
	note(l, "binding rules", "use `nomad acl binding-rule delete`", snap.BindingRules(nil, ""),
		func(r *cluster.BindingRule) (string, bool) { return r.ID, isOwn(r.BindName) })
	note(l, "other ACL policies", "edit or delete them with `nomad acl policy`", snap.ACLPolicies(nil, ""),
		func(p *cluster.ACLPolicy) (string, bool) {
			generated := isOwn(p.Name) || p.Name == retiredMark(team)
			attached := p.JobACL != nil && p.JobACL.Namespace == team
			named := strings.Contains(p.Rules, "namespace "+strconv.Quote(team))
			return p.Name, !generated && (attached || named)
		})
	note(l, "API keys that also call other models", "use `rxvision key revoke`", liveKeys(snap.Keys(nil)),
		func(key *cluster.ACLToken) (string, bool) {
			former := formerModels(snap, key, team)
			return key.Name, former > 0 && former < len(key.Key.Models)
		})
	note(l, "access to the networks of", "edit their "+cluster.MetaNetworkAllow, snap.Namespaces(nil, ""),
		func(n *cluster.Namespace) (string, bool) {
			allowed := strings.Fields(strings.ReplaceAll(n.Meta[cluster.MetaNetworkAllow], ",", " "))
			return n.Name, n.Name != team && slices.Contains(allowed, team)
		})
}
