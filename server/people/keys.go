package people

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
)

const maxKeyLifetime = 3650 * 24 * time.Hour

// rightsOf compiles a token's policies. If one cannot be parsed, the token has no rights.
func rightsOf(snap *state.Snapshot, t *cluster.ACLToken) *acl.ACL {
	if t.Type == cluster.ACLTokenManagement {
		return acl.All
	}
	var policies []*acl.Policy
	for _, name := range snap.TokenPolicies(t) {
		if p := snap.ACLPolicy(nil, name); p != nil {
			parsed, err := acl.Parse(p.Rules)
			if err != nil {
				return acl.Compile()
			}
			policies = append(policies, parsed)
		}
	}
	return acl.Compile(policies...)
}

// deniedTo returns the models of a key that a token's policies do not let it call, or nil.
func deniedTo(snap *state.Snapshot, t, key *cluster.ACLToken) (denied []string) {
	rights := rightsOf(snap, t)
	for _, model := range key.Key.Models {
		if !rights.Allow(acl.ModelInfer, "", model) {
			denied = append(denied, model)
		}
	}
	return denied
}

// lostModels returns the models of a key that its own policy or those of its creator no longer allow.
func lostModels(snap *state.Snapshot, key *cluster.ACLToken) []string {
	creator := snap.ACLToken(nil, key.Key.Creator)
	if creator == nil { // it was deleted after the key was read
		return key.Key.Models
	}
	lost := append(deniedTo(snap, key, key), deniedTo(snap, creator, key)...)
	slices.Sort(lost)
	return slices.Compact(lost)
}

// KeyRules returns the policy text that applies to an API key now. Use it instead of the key's stored policy, which
// does not shrink with the rights of its creator.
func KeyRules(snap *state.Snapshot, key *cluster.ACLToken) string {
	lost := lostModels(snap, key)
	isLost := func(model string) bool { return slices.Contains(lost, model) }
	return cluster.KeyRules(slices.DeleteFunc(slices.Clone(key.Key.Models), isLost))
}

func liveKeys(keys []*cluster.ACLToken) []*cluster.ACLToken {
	now := time.Now().UnixNano()
	return slices.DeleteFunc(keys, func(key *cluster.ACLToken) bool { return key.Expired(now) })
}

func handOver(keys []*cluster.ACLToken, heir *cluster.ACLToken) (updates []*cluster.ACLToken) {
	for _, key := range keys {
		update := &cluster.ACLToken{AccessorID: key.AccessorID, Key: &cluster.APIKey{Creator: heir.AccessorID}}
		updates = append(updates, update)
	}
	return updates
}

// keysFor returns the keys that a caller may see and revoke. The caller is nil if it has no ACL token.
func keysFor(snap *state.Snapshot, caller *cluster.ACLToken) []*cluster.ACLToken {
	switch {
	case caller == nil:
		return nil
	case caller.Type == cluster.ACLTokenManagement:
		return snap.Keys(nil)
	}
	return snap.KeysOf(nil, caller.AccessorID)
}

func describeKey(key, owner *cluster.ACLToken) apitype.Key {
	return apitype.Key{
		AccessorID: key.AccessorID, Name: key.Name, Owner: owner.Holder(), Models: key.Key.Models,
		PerMinute: key.Key.PerMinute, Expires: cluster.Time(key.ExpirationTime),
	}
}

// Keys returns the caller's valid keys, or everybody's for a management token. They are sorted by owner and name.
func Keys(snap *state.Snapshot, caller *cluster.ACLToken) []apitype.Key {
	list := []apitype.Key{}
	keys := liveKeys(keysFor(snap, caller))
	if len(keys) == 0 {
		return list
	}

	requests := map[string]int64{}
	for _, c := range snap.Costs(nil, time.Now().UTC().Format(cluster.MonthLayout), cluster.AllNamespaces) {
		requests[c.Account.Client] += c.Requests
	}
	for _, key := range keys {
		k := describeKey(key, snap.ACLToken(nil, key.Key.Creator))
		k.Denied = lostModels(snap, key)
		k.Requests = requests[key.AccessorID]
		list = append(list, k)
	}
	slices.SortFunc(list, func(a, b apitype.Key) int {
		return cmp.Or(cmp.Compare(a.Owner, b.Owner), cmp.Compare(a.Name, b.Name))
	})
	return list
}

// CreateKey creates a key for existing models that the caller may call. The error has CodeForbidden for other models,
// and for a caller that is a key or a task.
func (d *Directory) CreateKey(
	ctx context.Context, caller *cluster.ACLToken, r apitype.KeyRequest,
) (apitype.Key, error) {
	if caller == nil || caller.Key != nil {
		return apitype.Key{}, cluster.Errorf(cluster.CodeForbidden,
			"Permission denied: creating a key needs a person's token, not that of a key or a task")
	}
	key := &cluster.ACLToken{Name: r.Name, Type: cluster.ACLTokenClient, Key: &cluster.APIKey{
		Creator: caller.AccessorID, Models: slices.Compact(slices.Sorted(slices.Values(r.Models))), PerMinute: r.PerMinute,
	}}
	if err := checkKey(d.Store.State().Snapshot(), caller, key); err != nil {
		return apitype.Key{}, err
	}

	lifetime := cmp.Or(r.Lifetime, apitype.DefaultKeyLifetime)
	if lifetime < time.Minute || lifetime > maxKeyLifetime {
		return apitype.Key{}, invalid("a key cannot last %s: use one minute to ten years", lifetime)
	}
	key.ExpirationTime = time.Now().Add(lifetime).UnixNano()
	if r.Lifetime == 0 && caller.Expired(key.ExpirationTime) {
		key.ExpirationTime = caller.ExpirationTime
	}

	secret := issue(key)
	key.Policies = []string{cluster.KeyPolicy(key.AccessorID)}
	created := describeKey(key, caller)
	created.Secret = secret
	return created, d.apply(ctx, &state.UpsertACLTokens{Tokens: []*cluster.ACLToken{key}})
}

func checkKey(snap *state.Snapshot, creator, key *cluster.ACLToken) error {
	if err := cmp.Or(cluster.ValidHolderName(key.Name), key.Key.Validate()); err != nil {
		return err
	}
	if denied := deniedTo(snap, creator, key); denied != nil {
		return cluster.Errorf(cluster.CodeForbidden, "Permission denied: this needs %s",
			rightsOf(snap, creator).Lack(acl.ModelInfer, "", denied[0]))
	}
	for _, model := range key.Key.Models {
		if snap.Model(nil, model) == nil {
			return invalid("model %q is not registered: see `rxvision model list`", model)
		}
	}
	return snap.Supports(&state.UpsertACLTokens{Tokens: []*cluster.ACLToken{key}})
}

// RevokeKey deletes a key. The error has CodeNotFound unless Keys would list it for the caller.
func (d *Directory) RevokeKey(ctx context.Context, caller *cluster.ACLToken, accessorID string) error {
	matches := func(key *cluster.ACLToken) bool { return key.AccessorID == accessorID }
	if !slices.ContainsFunc(keysFor(d.Store.State().Snapshot(), caller), matches) {
		return cluster.Errorf(cluster.CodeNotFound, "you have no such key: see `rxvision key list`")
	}
	return d.apply(ctx, &state.DeleteACLTokens{AccessorIDs: []string{accessorID}})
}
