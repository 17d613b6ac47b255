package state

import (
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// Tables and index entries for access control.
const (
	TableACLPolicies = "acl_policies"
	TableACLTokens   = "acl_tokens"

	// IndexACLBootstrap names an IndexEntry that has no table of its own. The entry holds the log index of the ACL
	// bootstrap.
	IndexACLBootstrap = "acl_bootstrap"
)

// BootstrapACL creates the first management token. To bootstrap again, set ResetIndex to the index of the previous
// bootstrap.
type BootstrapACL struct {
	Stamp
	Token      *cluster.ACLToken
	ResetIndex uint64
}

// UpsertACLPolicies creates or replaces policies.
type UpsertACLPolicies struct {
	Stamp
	Policies []*cluster.ACLPolicy
}

// DeleteACLPolicies removes policies and ignores unknown names. Tokens lose the rights that those policies granted.
type DeleteACLPolicies struct {
	Stamp
	Names []string
}

// UpsertACLTokens creates or updates tokens. If an element of Tokens has a SecretHash, a new token is created.
// Otherwise the element updates the name, type, policies and roles of an existing token, or the creator of a key.
type UpsertACLTokens struct {
	Stamp
	Tokens  []*cluster.ACLToken
	Secrets []*cluster.SealedSecret `json:",omitempty"` // optional; the secrets of new tokens

	// Unchanged holds the ModifyIndex that tokens must still have, by accessor ID. Otherwise the command is rejected.
	Unchanged map[string]uint64 `json:",omitempty"`
	// Delete holds the accessor IDs of tokens to delete afterward, in the same transaction.
	Delete []string `json:",omitempty"`
}

// DeleteACLTokens removes tokens. With OnlyExpired, it skips tokens that are unknown or still valid at the command's
// time. Otherwise the command is rejected if a token is unknown.
type DeleteACLTokens struct {
	Stamp
	AccessorIDs []string
	OnlyExpired bool
}

func (*BootstrapACL) kind() Kind      { return KindBootstrapACL }
func (*UpsertACLPolicies) kind() Kind { return KindUpsertACLPolicies }
func (*DeleteACLPolicies) kind() Kind { return KindDeleteACLPolicies }
func (*UpsertACLTokens) kind() Kind   { return KindUpsertACLTokens }
func (*DeleteACLTokens) kind() Kind   { return KindDeleteACLTokens }

var aclPolicyTable = &Table{
	Name: TableACLPolicies, Record: 11, New: func() any { return new(cluster.ACLPolicy) },
	key: func(v any) string { return v.(*cluster.ACLPolicy).Name },
	by: map[string]func(any) string{
		"workload": func(v any) string {
			if j := v.(*cluster.ACLPolicy).JobACL; j != nil {
				return j.Namespace
			}
			return ""
		},
	},
}

var aclTokenTable = &Table{
	Name: TableACLTokens, Record: 12, New: func() any { return new(cluster.ACLToken) },
	key: func(v any) string { return v.(*cluster.ACLToken).AccessorID },
	by: map[string]func(any) string{
		"secret": func(v any) string { return v.(*cluster.ACLToken).SecretHash },
		"method": func(v any) string { return v.(*cluster.ACLToken).AuthMethod },
		"creator": func(v any) string {
			if key := v.(*cluster.ACLToken).Key; key != nil {
				return key.Creator
			}
			return ""
		},
		"expires": func(v any) string {
			if t := v.(*cluster.ACLToken); t.ExpirationTime != 0 {
				return seq(uint64(t.ExpirationTime))
			}
			return ""
		},
	},
}

// ACLPolicy returns a policy by name.
func (s *Snapshot) ACLPolicy(ws WatchSet, name string) *cluster.ACLPolicy {
	return first[cluster.ACLPolicy](s.txn, ws, TableACLPolicies, "id", name)
}

// ACLPolicies returns the policies whose name starts with prefix, sorted by name.
func (s *Snapshot) ACLPolicies(ws WatchSet, prefix string) []*cluster.ACLPolicy {
	return list[cluster.ACLPolicy](s.txn, ws, TableACLPolicies, "id_prefix", prefix)
}

// ACLToken returns a token by its accessor ID.
func (s *Snapshot) ACLToken(ws WatchSet, accessorID string) *cluster.ACLToken {
	return first[cluster.ACLToken](s.txn, ws, TableACLTokens, "id", accessorID)
}

// ACLTokenBySecret returns the token whose secret has the given hex SHA-256. The token may have expired.
func (s *Snapshot) ACLTokenBySecret(ws WatchSet, hash string) *cluster.ACLToken {
	return first[cluster.ACLToken](s.txn, ws, TableACLTokens, "secret", hash)
}

// ACLTokens returns the tokens whose accessor ID starts with prefix, sorted by accessor ID.
func (s *Snapshot) ACLTokens(ws WatchSet, prefix string) []*cluster.ACLToken {
	return list[cluster.ACLToken](s.txn, ws, TableACLTokens, "id_prefix", prefix)
}

// ExpiredACLTokens returns at most n tokens that have expired by now (unix
// nanoseconds), the earliest first.
func (s *Snapshot) ExpiredACLTokens(now int64, n int) []*cluster.ACLToken {
	var out []*cluster.ACLToken
	each(s.txn, func(t *cluster.ACLToken) bool {
		if len(out) == n || !t.Expired(now) {
			return false
		}
		out = append(out, t)
		return true
	}, TableACLTokens, "expires_prefix", "")
	return out
}

// ACLBootstrapIndex returns the log index of the ACL bootstrap, or 0 if there has been none.
func (s *Snapshot) ACLBootstrapIndex(ws WatchSet) uint64 { return s.Index(ws, IndexACLBootstrap) }

var (
	uuidRe       = regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`)
	secretHashRe = regexp.MustCompile(`^[0-9a-f]{64}$`)
)

// aclError formats the problems with a command's i-th item as Nomad does. It returns nil if there are none.
func aclError(what string, i int, problems []string) *cluster.Error {
	if len(problems) == 0 {
		return nil
	}
	noun := "errors"
	if len(problems) == 1 {
		noun = "error"
	}
	return cluster.Errorf(cluster.CodeInvalid, "%s %d invalid: %d %s occurred:\n\t* %s\n\n",
		what, i, len(problems), noun, strings.Join(problems, "\n\t* "))
}

func (t *tx) bootstrapACL(c *BootstrapACL) *cluster.Error {
	if done := t.ACLBootstrapIndex(nil); done != 0 && c.ResetIndex != done {
		return cluster.Errorf(cluster.CodeInvalid, "ACL bootstrap already done (reset index: %d)", done)
	}
	if c.Token == nil || c.Token.Type != cluster.ACLTokenManagement {
		return cluster.Errorf(cluster.CodeInvalid, "the bootstrap token must be a management token")
	}
	if rejected := t.createACLToken(0, c.Token); rejected != nil {
		return rejected
	}
	t.touch(IndexACLBootstrap)
	return nil
}

func (t *tx) upsertACLPolicies(c *UpsertACLPolicies) *cluster.Error {
	for i, p := range c.Policies {
		if p == nil {
			return cluster.Errorf(cluster.CodeInvalid, "policy %d is missing", i)
		}
		if rejected := aclError("policy", i, p.Problems()); rejected != nil {
			return rejected
		}
		p = cluster.Clone(p)
		p.CreateIndex = t.index
		p.ModifyIndex = t.index
		if old := t.ACLPolicy(nil, p.Name); old != nil {
			p.CreateIndex = old.CreateIndex
		}
		t.put(TableACLPolicies, p)
	}
	return nil
}

func (t *tx) deleteACLPolicies(c *DeleteACLPolicies) {
	for _, name := range c.Names {
		if p := t.ACLPolicy(nil, name); p != nil {
			t.delete(TableACLPolicies, p)
		}
	}
}

func (t *tx) upsertACLTokens(c *UpsertACLTokens) *cluster.Error {
	for id, index := range c.Unchanged { // order does not matter
		if token := t.ACLToken(nil, id); token == nil || token.ModifyIndex != index {
			return cluster.Errorf(cluster.CodeConflict,
				"another request has just changed the same token, so this one had no effect: try again")
		}
	}

	for i, token := range c.Tokens {
		var rejected *cluster.Error
		switch {
		case token == nil:
			rejected = cluster.Errorf(cluster.CodeInvalid, "token %d is missing", i)
		case token.SecretHash != "":
			rejected = t.createACLToken(i, token)
		default:
			rejected = t.updateACLToken(i, token)
		}
		if rejected != nil {
			return rejected
		}
		owner := cluster.TokenOwner(token.AccessorID)
		owned := func(s *cluster.SealedSecret) bool { return s != nil && s.Owner == owner }
		if j := slices.IndexFunc(c.Secrets, owned); j >= 0 {
			if rejected := t.setSealedSecret(owner, c.Secrets[j]); rejected != nil {
				return rejected
			}
		}
	}
	return t.deleteACLTokens(&DeleteACLTokens{AccessorIDs: c.Delete})
}

func (t *tx) createACLToken(i int, token *cluster.ACLToken) *cluster.Error {
	problems := token.Problems()
	if !uuidRe.MatchString(token.AccessorID) {
		problems = append(problems, "accessor ID is not a UUID")
	}
	if !secretHashRe.MatchString(token.SecretHash) {
		problems = append(problems, "secret hash is not a hex SHA-256")
	}
	if token.ExpirationTime < 0 || token.Expired(t.stamp.Time) {
		problems = append(problems, "expiration time cannot be before create time")
	}
	if token.AuthMethod != "" && t.AuthMethod(nil, token.AuthMethod) == nil {
		problems = append(problems, "its auth method has been deleted")
	}
	if rejected := aclError("token", i, problems); rejected != nil {
		return rejected
	}
	if t.ACLToken(nil, token.AccessorID) != nil || t.ACLTokenBySecret(nil, token.SecretHash) != nil {
		return cluster.Errorf(cluster.CodeInvalid, "token %d invalid: its accessor or secret ID is in use", i)
	}
	token = cluster.Clone(token)
	token.CreateIndex = t.index
	token.ModifyIndex = t.index
	if token.CreateTime == 0 {
		token.CreateTime = t.stamp.Time
	}
	token.Person = sinceFifth(t, token.Person)
	if token.Key != nil {
		return t.createKey(token)
	}
	t.put(TableACLTokens, token)
	return nil
}

// updateACLToken updates a token's mutable fields. The secret and expiration time cannot change.
func (t *tx) updateACLToken(i int, token *cluster.ACLToken) *cluster.Error {
	old := t.ACLToken(nil, token.AccessorID)
	if old == nil && token.Key != nil {
		return nil // revoked just before its handover
	}
	if old == nil {
		return cluster.Errorf(cluster.CodeInvalid, "cannot find token %s", token.AccessorID)
	}
	if old.Key != nil {
		return t.handOverKey(old, token.Key)
	}
	problems := token.Problems()
	if token.Global != old.Global {
		problems = append(problems, "cannot toggle global mode")
	}
	if rejected := aclError("token", i, problems); rejected != nil {
		return rejected
	}
	n := cluster.Clone(old)
	n.Name = token.Name
	n.Type = token.Type
	n.Policies = slices.Clone(token.Policies)
	n.Roles = slices.Clone(token.Roles)
	n.ModifyIndex = t.index
	t.put(TableACLTokens, n)
	return nil
}

func (t *tx) deleteACLTokens(c *DeleteACLTokens) *cluster.Error {
	var missing []string
	for _, id := range c.AccessorIDs {
		switch token := t.ACLToken(nil, id); {
		case token == nil:
			missing = append(missing, id)
		case !c.OnlyExpired || token.Expired(t.stamp.Time):
			t.deleteToken(token)
		}
	}
	if len(missing) > 0 && !c.OnlyExpired {
		return cluster.Errorf(cluster.CodeInvalid, "Cannot delete nonexistent tokens: %s", strings.Join(missing, ", "))
	}
	return nil
}

// checkACL reports invalid policies, invalid tokens and duplicate secrets.
func (s *Snapshot) checkACL(maxIndex uint64, report func(format string, args ...any)) {
	secrets := map[string]string{}
	for _, token := range s.ACLTokens(nil, "") {
		if other, ok := secrets[token.SecretHash]; ok {
			report("ACL tokens %s and %s have the same secret", token.AccessorID, other)
		}
		secrets[token.SecretHash] = token.AccessorID
		if !secretHashRe.MatchString(token.SecretHash) || token.Problems() != nil {
			report("ACL token %s: secret hash %q, %v", token.AccessorID, token.SecretHash, token.Problems())
		}
		if token.Key != nil && s.ACLToken(nil, token.Key.Creator) == nil {
			report("API key %s has no creator", token.AccessorID)
		}
		if token.ModifyIndex > maxIndex {
			report("ACL token %s has index %d, beyond the state's %d", token.AccessorID, token.ModifyIndex, maxIndex)
		}
	}
	for _, p := range s.ACLPolicies(nil, "") {
		if problems := p.Problems(); problems != nil || p.ModifyIndex > maxIndex {
			report("ACL policy %s: modify index %d (state is at %d), %v", p.Name, p.ModifyIndex, maxIndex, problems)
		}
	}
}
