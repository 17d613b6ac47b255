package people

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
)

// FirstTokenName is the name of a token from an ACL bootstrap.
const FirstTokenName = "Bootstrap Token"

// tokensByHolder returns the valid tokens that are not keys.
func tokensByHolder(snap *state.Snapshot) map[string][]*cluster.ACLToken {
	now := time.Now().UnixNano()
	all := map[string][]*cluster.ACLToken{}
	for _, t := range snap.ACLTokens(nil, "") {
		if t.Key == nil && !t.Expired(now) {
			all[t.Holder()] = append(all[t.Holder()], t)
		}
	}
	return all
}

// rolesOf returns the highest role that any of the tokens has in each team.
func rolesOf(snap *state.Snapshot, tokens ...*cluster.ACLToken) map[string]string {
	held := map[string]string{}
	for _, role := range roles {
		for _, t := range tokens {
			for _, policy := range snap.TokenPolicies(t) {
				team := strings.TrimSuffix(strings.TrimPrefix(policy, "team-"), "-"+role)
				if policy == policyOf(team, role) {
					held[team] = role
				}
			}
		}
	}
	return held
}

// People returns the holders of tokens for teams, of management tokens and of logins, by name.
func People(snap *state.Snapshot) []apitype.Person {
	people := []apitype.Person{}
	tokens := tokensByHolder(snap)
	for _, name := range slices.Sorted(maps.Keys(tokens)) {
		p := apitype.Person{Name: name, Roles: rolesOf(snap, tokens[name]...)}
		for _, t := range tokens[name] {
			p.Management = p.Management || t.Type == cluster.ACLTokenManagement
			p.AuthMethod = cmp.Or(p.AuthMethod, t.AuthMethod)
			p.Keys += len(snap.KeysOf(nil, t.AccessorID))
		}
		if len(p.Roles) > 0 || p.Management || p.AuthMethod != "" {
			people = append(people, p)
		}
	}
	return people
}

// ownToken returns a person's token that is not from a login, or nil if there is none.
func ownToken(snap *state.Snapshot, name string) (*cluster.ACLToken, error) {
	tokens := slices.DeleteFunc(tokensByHolder(snap)[name], func(t *cluster.ACLToken) bool { return t.AuthMethod != "" })
	switch len(tokens) {
	case 0:
		return nil, nil
	case 1:
		return tokens[0], nil
	}
	return nil, invalid("%d tokens are named %s: use another name, or remove that person first", len(tokens), name)
}

// withoutTeam returns an update that removes a team's policies from a token.
func withoutTeam(t *cluster.ACLToken, team string) *cluster.ACLToken {
	update := cluster.Clone(t)
	update.SecretHash = ""
	update.Policies = slices.DeleteFunc(update.Policies, func(policy string) bool {
		return policy == policyOf(team, apitype.RoleViewer) || policy == policyOf(team, apitype.RoleMember)
	})
	return update
}

// issue assigns new IDs to a token, and returns its secret.
func issue(t *cluster.ACLToken) (secret string) {
	secret = uuid.NewString()
	t.AccessorID = uuid.NewString()
	t.SecretHash = acl.HashSecret(secret)
	t.CreateTime = 0
	return secret
}

// AddPerson sets a person's role in a team. A person has one token for all teams.
func (d *Directory) AddPerson(ctx context.Context, name string, r apitype.PersonRequest) (*apitype.PersonAdded, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	snap := d.Store.State().Snapshot()
	if err := cluster.ValidHolderName(name); err != nil {
		return nil, err
	}
	old, err := ownToken(snap, name)
	switch {
	case err != nil:
		return nil, err
	case !snap.IsTeam(r.Team):
		return nil, invalid("there is no team %.70q: create it with `rxvision team add`", r.Team)
	case r.Role != "" && !slices.Contains(roles, r.Role):
		return nil, invalid(`unknown role %.40q: use "viewer" or "member"`, r.Role)
	case old != nil && len(rolesOf(snap, old)) == 0: // it could be anybody's
		return nil, invalid("a token that is in no team is already named %s: use another name, or remove that person", name)
	}

	for other := range tokensByHolder(snap) {
		if old == nil && differOnlyInCase(other, name) {
			return nil, invalid("there is already a person %s: use that spelling, or choose another name", other)
		}
	}

	current := cmp.Or(old, &cluster.ACLToken{Name: name, Type: cluster.ACLTokenClient})
	added := &apitype.PersonAdded{Role: cmp.Or(r.Role, rolesOf(snap, current)[r.Team], apitype.RoleMember)}
	token := withoutTeam(current, r.Team)
	token.Policies = append(token.Policies, policyOf(r.Team, added.Role))
	if rolesOf(snap, token)[r.Team] != added.Role {
		return nil, errThroughRole(name, r.Team)
	}

	if old == nil || r.NewToken {
		added.Secret = issue(token)
	}
	change := &state.UpsertACLTokens{Tokens: []*cluster.ACLToken{token}}
	if old == nil {
		return added, d.apply(ctx, change)
	}
	if r.NewToken {
		change.Tokens = append(change.Tokens, handOver(liveKeys(snap.KeysOf(nil, old.AccessorID)), token)...)
		change.Delete = []string{old.AccessorID}
	}
	return added, d.changeTokens(ctx, change, old)
}

// changeTokens applies a change in one step. It fails if the tokens that it is based on have changed meanwhile.
func (d *Directory) changeTokens(ctx context.Context, change *state.UpsertACLTokens, basis ...*cluster.ACLToken) error {
	change.Unchanged = map[string]uint64{}
	for _, t := range basis {
		change.Unchanged[t.AccessorID] = t.ModifyIndex
	}
	if d.Store.State().Snapshot().Supports(change) != nil { // revoking access cannot wait for the end of an upgrade
		return d.apply(ctx, &state.UpsertACLTokens{Tokens: change.Tokens}, &state.DeleteACLTokens{AccessorIDs: change.Delete})
	}
	return d.apply(ctx, change)
}

func errThroughRole(name, team string) error {
	return invalid("%s is in team %s through an ACL role: change that role, or remove the person entirely", name, team)
}

// RetireFirstTokens deletes the tokens of earlier ACL bootstraps. The new one gets their keys.
func (d *Directory) RetireFirstTokens(ctx context.Context, successor *cluster.ACLToken) error {
	for _, t := range tokensByHolder(d.Store.State().Snapshot())[FirstTokenName] {
		if t.Type != cluster.ACLTokenManagement || t.AccessorID == successor.AccessorID {
			continue
		}
		keys := liveKeys(d.Store.State().Snapshot().KeysOf(nil, t.AccessorID))
		change := &state.UpsertACLTokens{Tokens: handOver(keys, successor), Delete: []string{t.AccessorID}}
		if err := d.changeTokens(ctx, change); err != nil {
			return err
		}
	}
	return nil
}

// A Removal names the access that RemovePerson ends.
type Removal struct {
	Person string
	Team   string // "" for all access
	KeysTo string // the person who takes over the affected keys; "" revokes them
	Caller string // accessor ID
}

// RemovePerson ends a person's access. The person's jobs keep running.
func (d *Directory) RemovePerson(ctx context.Context, r Removal) (*apitype.PersonRemoved, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	snap := d.Store.State().Snapshot()
	tokens, err := r.tokens(snap)
	if err != nil {
		return nil, err
	}

	removed := &apitype.PersonRemoved{Jobs: r.jobs(snap)}
	change := new(state.UpsertACLTokens)
	var keys []*cluster.ACLToken
	for _, t := range tokens {
		removed.AuthMethod = cmp.Or(removed.AuthMethod, t.AuthMethod)
		own := liveKeys(snap.KeysOf(nil, t.AccessorID))
		rest := withoutTeam(t, r.Team)
		switch {
		case r.Team == "", t.AuthMethod != "", len(rest.Policies)+len(rest.Roles) == 0:
			change.Delete = append(change.Delete, t.AccessorID)
		case rolesOf(snap, rest)[r.Team] != "":
			return nil, errThroughRole(r.Person, r.Team)
		default:
			change.Tokens = append(change.Tokens, rest)
			own = slices.DeleteFunc(own, func(key *cluster.ACLToken) bool { return deniedTo(snap, rest, key) == nil })
		}
		keys = append(keys, own...)
	}

	var names []string
	for _, key := range keys {
		names = append(names, key.Name)
	}
	slices.Sort(names)

	if r.KeysTo != "" {
		heir, err := r.heir(snap, keys)
		if err != nil {
			return nil, err
		}
		removed.HandedKeys = names
		change.Tokens = append(change.Tokens, handOver(keys, heir)...)
		return removed, d.changeTokens(ctx, change, tokens...)
	}

	if err := d.changeTokens(ctx, change, tokens...); err != nil {
		return nil, err
	}
	removed.RevokedKeys = names
	return removed, d.revokeRemaining(ctx, keys)
}

// revokeRemaining deletes those of the keys that still exist.
func (d *Directory) revokeRemaining(ctx context.Context, keys []*cluster.ACLToken) error {
	for _, key := range keys {
		if d.Store.State().Snapshot().ACLToken(nil, key.AccessorID) == nil {
			continue
		}
		err := d.apply(ctx, &state.DeleteACLTokens{AccessorIDs: []string{key.AccessorID}})
		if err != nil && cluster.CodeOf(err) != cluster.CodeInvalid { // its owner may have been faster
			return err
		}
	}
	return nil
}

// tokens returns the tokens that the removal affects.
func (r Removal) tokens(snap *state.Snapshot) ([]*cluster.ACLToken, error) {
	tokens := tokensByHolder(snap)[r.Person]
	if len(tokens) == 0 {
		return nil, cluster.Errorf(cluster.CodeNotFound, "nobody is named %.130q: see `rxvision user list`", r.Person)
	}
	if r.Team != "" {
		tokens = slices.DeleteFunc(tokens, func(t *cluster.ACLToken) bool { return rolesOf(snap, t)[r.Team] == "" })
	}
	switch {
	case len(tokens) == 0:
		return nil, cluster.Errorf(cluster.CodeNotFound, "%s is not in team %.70q", r.Person, r.Team)
	case slices.ContainsFunc(tokens, func(t *cluster.ACLToken) bool { return t.AccessorID == r.Caller }):
		return nil, invalid("you are logged in as %s: use another management token to remove that one", r.Person)
	}
	return tokens, nil
}

// heir returns the token that takes over the keys.
func (r Removal) heir(snap *state.Snapshot, keys []*cluster.ACLToken) (*cluster.ACLToken, error) {
	heir, err := ownToken(snap, r.KeysTo)
	if err != nil {
		return nil, err
	}
	if heir == nil || r.KeysTo == r.Person {
		return nil, invalid("%.130q cannot take over the keys: name another person who has a token of their own", r.KeysTo)
	}
	for _, key := range keys {
		if denied := deniedTo(snap, heir, key); denied != nil {
			return nil, invalid("%s may not call model %s, and so cannot take over key %s: name another person, "+
				"revoke that key first, or omit --keys-to", r.KeysTo, denied[0], key.Name)
		}
	}
	return heir, nil
}

// jobs returns the person's jobs that have not ended, including stopped and purged jobs whose tasks still run.
func (r Removal) jobs(snap *state.Snapshot) (keys []cluster.JobKey) {
	runsTheirVersion := func(a *cluster.Allocation) bool {
		version := snap.JobOf(a)
		return !a.ClientTerminal() && version != nil && version.Submitter == r.Person
	}
	for _, j := range snap.JobsWithStopping(cmp.Or(r.Team, cluster.AllNamespaces)) {
		if j.Status == cluster.JobStatusDead {
			continue
		}
		if j.Submitter == r.Person || slices.ContainsFunc(snap.AllocsByJob(nil, j.Key()), runsTheirVersion) {
			keys = append(keys, j.Key())
		}
	}
	return keys
}
