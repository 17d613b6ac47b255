package state

import (
	"cmp"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// Keys returns all API keys.
func (s *Snapshot) Keys(ws WatchSet) []*cluster.ACLToken {
	return list[cluster.ACLToken](s.txn, ws, TableACLTokens, "creator_prefix", "")
}

// KeysOf returns the API keys that belong to the token with the given accessor ID.
func (s *Snapshot) KeysOf(ws WatchSet, creator string) []*cluster.ACLToken {
	return list[cluster.ACLToken](s.txn, ws, TableACLTokens, "creator", creator)
}

// putKey stores a key that is new or has a new creator.
func (t *tx) putKey(key *cluster.ACLToken) *cluster.Error {
	creator := t.ACLToken(nil, key.Key.Creator)
	if creator == nil || creator.Key != nil {
		return cluster.Errorf(cluster.CodeInvalid, "key %q needs an existing owner that is not itself a key", key.Name)
	}
	if creator.ExpirationTime != 0 && !key.Expired(creator.ExpirationTime) {
		return cluster.Errorf(cluster.CodeInvalid, "key %q cannot outlive the token of %s, which expires at %s: "+
			"choose an earlier expiry, or ask an operator for the key",
			key.Name, creator.Holder(), cluster.Time(creator.ExpirationTime).Std().UTC().Format("2006-01-02 15:04 MST"))
	}

	t.put(TableACLTokens, key)
	return nil
}

// checkNewKey rejects a new key if its creator has one of that name, or has too many.
func (t *tx) checkNewKey(key *cluster.ACLToken) *cluster.Error {
	others := t.KeysOf(nil, key.Key.Creator)
	for _, other := range others {
		if other.Name == key.Name && !other.Expired(t.stamp.Time) {
			return cluster.Errorf(cluster.CodeConflict,
				"your token already has a key named %q: revoke it, or use another name", key.Name)
		}
	}

	if creator := t.ACLToken(nil, key.Key.Creator); creator != nil && creator.Person != "" { // a token for each login
		others = slices.DeleteFunc(t.Keys(nil), func(other *cluster.ACLToken) bool {
			return t.ACLToken(nil, other.Key.Creator).Person != creator.Person
		})
	}
	if len(others) >= cluster.MaxKeys {
		return cluster.Errorf(cluster.CodeTooLarge, "you have %d keys, and may create no more: revoke one", len(others))
	}
	return nil
}

// createKey stores a new key and its policy.
func (t *tx) createKey(key *cluster.ACLToken) *cluster.Error {
	if err := cmp.Or(cluster.ValidHolderName(key.Name), key.Key.Validate()); err != nil {
		return cluster.Errorf(cluster.CodeInvalid, "%s", err)
	}
	if rejected := t.checkNewKey(key); rejected != nil {
		return rejected
	}
	if rejected := t.putKey(key); rejected != nil {
		return rejected
	}
	return t.upsertACLPolicies(&UpsertACLPolicies{Policies: []*cluster.ACLPolicy{{
		Name: cluster.KeyPolicy(key.AccessorID), Description: "API key " + key.Name, Rules: cluster.KeyRules(key.Key.Models),
	}}})
}

// handOverKey moves a key to another creator. Nothing else about a key can change. It skips checkNewKey, because a
// person who is being removed must not be able to make it fail.
func (t *tx) handOverKey(old *cluster.ACLToken, update *cluster.APIKey) *cluster.Error {
	if update == nil {
		return cluster.Errorf(cluster.CodeInvalid,
			"token %s is an API key, which cannot be changed: revoke it and create another", old.AccessorID)
	}
	key := cluster.Clone(old)
	key.Key.Creator = update.Creator
	key.ModifyIndex = t.index
	return t.putKey(key)
}

// deleteToken deletes a token with everything that belongs to it: its secrets, its keys, and a key's policy.
func (t *tx) deleteToken(token *cluster.ACLToken) {
	for _, key := range t.KeysOf(nil, token.AccessorID) {
		t.deleteToken(key)
	}
	if token.Key != nil {
		t.deleteACLPolicies(&DeleteACLPolicies{Names: []string{cluster.KeyPolicy(token.AccessorID)}})
	}
	t.delete(TableACLTokens, token)
	t.deleteTokenSecrets(token.AccessorID)
}
