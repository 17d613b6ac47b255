// Package people manages teams, people and API keys. It has no records of its own: a team is a namespace with a quota
// and two policies, and people and keys are ACL tokens. See internal/acl/DESIGN.md.
//
// Each change is checked in full before its first command. Its commands are ordered so that it can be repeated after a
// failure.
package people

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/server/identity"
)

// Store is the part of the replicated store that a Directory uses.
type Store interface {
	Apply(ctx context.Context, cmd state.Command) (state.Result, error)
	State() *state.State
}

// A Directory changes teams, people and keys. Callers must catch up with the leader first.
type Directory struct {
	Store      Store
	Keyring    *identity.Keyring // encrypts webhooks; may be nil
	Region     string
	SingleUser bool // the region is `rxvision dev`

	mu sync.Mutex // serializes the changes to teams and people on this server
}

func (d *Directory) apply(ctx context.Context, commands ...state.Command) error {
	for _, cmd := range commands {
		if _, err := d.Store.Apply(ctx, cmd); err != nil {
			return err
		}
	}
	return nil
}

func invalid(format string, args ...any) error {
	return cluster.Errorf(cluster.CodeInvalid, format, args...)
}

const (
	gpuDevice   = "nvidia/gpu"
	maxPriority = "50" // that of a job by default, so that a new team cannot preempt the ordinary jobs of another
	maxTeamName = 64   // leaves room in the names of policies and models
)

// teamDefaults holds the settings of a namespace that keep a team from harming the others.
var teamDefaults = map[string]string{
	cluster.MetaMaxStopTime: "10m",
}

var roles = []string{apitype.RoleViewer, apitype.RoleMember}

// roleRules holds the policy of each role, with TEAM in place of the team's name.
var roleRules = map[string]string{
	apitype.RoleViewer: `namespace "TEAM" {
  policy       = "read"
  capabilities = ["read-logs", "read-fs"]
}
model "TEAM-*" { policy = "read" }
node { policy = "read" }
`,
	apitype.RoleMember: `namespace "TEAM" {
  policy = "write"
  variables {
    path "*" { capabilities = ["read", "write", "destroy"] }
  }
}
model "TEAM-*" { policy = "write" }
node { policy = "read" }
`,
}

func policyOf(team, role string) string { return state.TeamPolicy(team, role) }

// Teams returns the teams, by name.
func Teams(snap *state.Snapshot) []apitype.Team {
	teams := []apitype.Team{}
	for _, n := range snap.Namespaces(nil, "") {
		if snap.IsTeam(n.Name) {
			team := describeTeam(n, snap.Quota(nil, n.Quota))
			team.HasWebhook = hasWebhook(snap, n.Name)
			teams = append(teams, team)
		}
	}
	return teams
}

func limitsGPUs(d *cluster.QuotaDevice) bool { return d.Name == gpuDevice }

func describeTeam(n *cluster.Namespace, quota *cluster.Quota) apitype.Team {
	team := apitype.Team{
		Name: n.Name, ClosedNetwork: n.Closed(), HostNetwork: n.ForbidsMode(cluster.NetworkHost) == "",
		StaticPorts: n.Meta[cluster.MetaStaticPorts], TeamLimits: limitsOf(n),
	}
	if len(missingDefaults(n)) > 0 {
		team.Warnings = []string{fmt.Sprintf("team %s lacks the settings that keep teams safe from each other: "+
			"run `rxvision team add %[1]s --closed-network`", n.Name)}
	}
	if quota == nil || len(quota.Limits) == 0 {
		return team
	}
	team.CPU = quota.Limits[0].CPU
	team.MemoryMiB = quota.Limits[0].MemoryMB
	devices := quota.Limits[0].Devices
	if i := slices.IndexFunc(devices, limitsGPUs); i >= 0 {
		team.GPUs = new(devices[i].Count)
	}
	return team
}

// AddTeam creates whatever a team lacks, and applies the request. It keeps all other settings of an existing
// namespace, quota or policy.
func (d *Directory) AddTeam(ctx context.Context, name string, r apitype.TeamRequest) (apitype.Team, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	snap := d.Store.State().Snapshot()
	if err := checkTeamName(snap, name); err != nil {
		return apitype.Team{}, err
	}

	var commands []state.Command
	namespace := cluster.Clone(cmp.Or(snap.Namespace(nil, name), &cluster.Namespace{Name: name}))
	if err := d.configure(snap, namespace, r); err != nil {
		return apitype.Team{}, err
	}
	quota := snap.Quota(nil, namespace.Quota)
	if r.MaxGPUs != nil && describeTeam(namespace, quota).GPUs == nil {
		r.GPUs = cmp.Or(r.GPUs, r.MaxGPUs) // a cap works only with a quota
	}
	if cmp.Or(r.GPUs, r.CPU, r.MemoryMiB) != nil || (quota != nil && unsetsQuota(r)) {
		var err error
		if quota, err = d.quotaWith(snap, namespace, r); err != nil {
			return apitype.Team{}, err
		}
		namespace.Quota = quota.Name
		commands = append(commands, &state.UpsertQuotas{Quotas: []*cluster.Quota{quota}})
	}
	commands = append(commands, &state.UpsertNamespaces{Namespaces: []*cluster.Namespace{namespace}})

	missing := new(state.UpsertACLPolicies)
	for _, role := range roles {
		if snap.ACLPolicy(nil, policyOf(name, role)) == nil {
			missing.Policies = append(missing.Policies, &cluster.ACLPolicy{
				Name: policyOf(name, role), Description: fmt.Sprintf("A %s of team %s", role, name),
				Rules: strings.ReplaceAll(roleRules[role], "TEAM", name),
			})
		}
	}

	webhook, err := d.setWebhook(ctx, snap, name, r.Webhook)
	if err != nil {
		return apitype.Team{}, err
	}
	if err := d.apply(ctx, slices.Concat(commands, []state.Command{missing}, webhook)...); err != nil {
		return apitype.Team{}, err
	}

	team := describeTeam(namespace, quota)
	team.HasWebhook = hasWebhook(d.Store.State().Snapshot(), name)
	if cmp.Or(r.GPUs, r.MaxGPUs) != nil || slices.Contains(r.Unset, "max-gpus") {
		team.Warnings = slices.Concat(team.Warnings, capWarning(team), overbookingWarning(d.Store.State().Snapshot()))
	}
	team.Warnings = append(team.Warnings, networkWarnings(snap, namespace)...)
	return team, nil
}

// checkTeamName refuses a new team whose rule for models would cover those of another namespace.
func checkTeamName(snap *state.Snapshot, name string) error {
	if !cluster.ValidACLName(name) || len(name) > maxTeamName || name[0] == '-' {
		return invalid("invalid team name %.70q: use up to %d letters, digits and hyphens, and no leading hyphen",
			name, maxTeamName)
	}
	if strings.HasPrefix(name+"-", "rxvision-") {
		return invalid("the name %s is reserved for the platform's own jobs: choose another name", name)
	}
	if snap.IsTeam(name) {
		return nil
	}

	if snap.ACLPolicy(nil, retiredMark(name)) != nil {
		return invalid("MLflow or the log store may hold data of an earlier team %s: choose another name, "+
			"or delete that data and then the ACL policy %s", name, retiredMark(name))
	}

	prefix := name + "-"
	for _, n := range snap.Namespaces(nil, "") {
		if differOnlyInCase(n.Name, name) {
			return invalid("there is already a namespace %s: use that spelling, or choose another name", n.Name)
		}
		insideTeam := strings.HasPrefix(name, n.Name+"-") && snap.IsTeam(n.Name)
		if insideTeam || strings.HasPrefix(n.Name, prefix) {
			return invalid("the models of team %s are named %s*, which overlaps with %s-*: choose another name",
				name, prefix, n.Name)
		}
	}
	for _, m := range snap.Models(nil) {
		if strings.HasPrefix(m.Name, prefix) && m.Owner() != name {
			return invalid("team %s would get the models named %s*, but %s belongs to namespace %s: choose another name",
				name, prefix, m.Name, m.Owner())
		}
	}
	return nil
}

func differOnlyInCase(a, b string) bool { return a != b && strings.EqualFold(a, b) }

// quotaWith returns the quota of a namespace with the changes in a request.
func (d *Directory) quotaWith(
	snap *state.Snapshot, n *cluster.Namespace, r apitype.TeamRequest,
) (*cluster.Quota, error) {
	name := cmp.Or(n.Quota, n.Name)
	for _, other := range snap.QuotaNamespaces(nil, name) {
		if other.Name != n.Name {
			return nil, invalid("quota %s also limits namespace %s: change it with `nomad quota apply`", name, other.Name)
		}
	}

	quota := cluster.Clone(cmp.Or(snap.Quota(nil, name), &cluster.Quota{Name: name}))
	if len(quota.Limits) == 0 {
		quota.Limits = []*cluster.QuotaLimit{{Region: d.Region}}
	}
	setQuota(quota.Limits[0], r)
	return quota, nil
}
