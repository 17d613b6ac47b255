package cluster

// Tables and index entries for access control.
const (
	TableACLPolicies = "acl_policies"
	TableACLTokens   = "acl_tokens"

	// IndexACLBootstrap names an IndexEntry that has no table of its own. The entry holds the log index of the ACL
	// bootstrap.
	IndexACLBootstrap = "acl_bootstrap"
)

// Token types.
const (
	ACLTokenClient     = "client"     // limited by its policies
	ACLTokenManagement = "management" // unrestricted
)

// ACLAnonymousPolicy is the policy of requests without a token.
const ACLAnonymousPolicy = "anonymous"

// ACLPolicy is a named set of rules in the language of package acl. The state stores the rules as opaque text.
type ACLPolicy struct {
	Name        string
	Description string
	Rules       string
	JobACL      *JobACL `json:",omitempty"` // the workloads that hold the policy; nil: none
	CreateIndex uint64
	ModifyIndex uint64
}

// ACLToken identifies the sender of a request. The log, state and snapshots are copied between hosts, so the token
// holds only the SHA-256 of the secret. See also SealedSecret.
type ACLToken struct {
	AccessorID string // UUID, public
	SecretHash string // SHA-256 of the secret, 64 hex digits
	Name       string
	Type       string   // client or management
	Policies   []string // policy names; an unknown policy grants nothing
	Roles      []string `json:",omitempty"` // role IDs; a deleted role grants nothing
	Global     bool
	// CreateTime is in Unix nanoseconds. If a command leaves it zero, the command's timestamp is used.
	CreateTime     int64
	ExpirationTime int64 // unix nanoseconds; 0: never
	ExpirationTTL  int64 // requested TTL in nanoseconds
	CreateIndex    uint64
	ModifyIndex    uint64
}

// Expired reports whether the token has expired at now (unix nanoseconds).
func (t *ACLToken) Expired(now int64) bool { return t.ExpirationTime != 0 && t.ExpirationTime <= now }

// BootstrapACL creates the first management token. To bootstrap again, set ResetIndex to the index of the previous
// bootstrap.
type BootstrapACL struct {
	Stamp
	Token      *ACLToken
	ResetIndex uint64
}

// UpsertACLPolicies creates or replaces policies.
type UpsertACLPolicies struct {
	Stamp
	Policies []*ACLPolicy
}

// DeleteACLPolicies removes policies and ignores unknown names. Tokens lose the rights that those policies granted.
type DeleteACLPolicies struct {
	Stamp
	Names []string
}

// UpsertACLTokens creates or updates tokens. If an element of Tokens has a SecretHash, a new token is created.
// Otherwise the element updates the name, type, policies and roles of an existing token.
type UpsertACLTokens struct {
	Stamp
	Tokens  []*ACLToken
	Secrets []*SealedSecret `json:",omitempty"` // optional; the secrets of new tokens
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
	Name: TableACLPolicies, Record: 11, New: func() any { return new(ACLPolicy) },
	key: func(v any) string { return v.(*ACLPolicy).Name },
	by: map[string]func(any) string{
		"workload": func(v any) string {
			if j := v.(*ACLPolicy).JobACL; j != nil {
				return j.Namespace
			}
			return ""
		},
	},
}

var aclTokenTable = &Table{
	Name: TableACLTokens, Record: 12, New: func() any { return new(ACLToken) },
	key: func(v any) string { return v.(*ACLToken).AccessorID },
	by: map[string]func(any) string{
		"secret": func(v any) string { return v.(*ACLToken).SecretHash },
		"expires": func(v any) string {
			if t := v.(*ACLToken); t.ExpirationTime != 0 {
				return seq(uint64(t.ExpirationTime))
			}
			return ""
		},
	},
}

// ACLPolicy returns a policy by name.
func (s *Snapshot) ACLPolicy(ws WatchSet, name string) *ACLPolicy {
	return first[ACLPolicy](s.txn, ws, TableACLPolicies, "id", name)
}

// ACLPolicies returns the policies whose name starts with prefix, sorted by name.
func (s *Snapshot) ACLPolicies(ws WatchSet, prefix string) []*ACLPolicy {
	return list[ACLPolicy](s.txn, ws, TableACLPolicies, "id_prefix", prefix)
}

// ACLToken returns a token by its accessor ID.
func (s *Snapshot) ACLToken(ws WatchSet, accessorID string) *ACLToken {
	return first[ACLToken](s.txn, ws, TableACLTokens, "id", accessorID)
}

// ACLTokenBySecret returns the token whose secret has the given hex SHA-256. The token may have expired.
func (s *Snapshot) ACLTokenBySecret(ws WatchSet, hash string) *ACLToken {
	return first[ACLToken](s.txn, ws, TableACLTokens, "secret", hash)
}

// ACLTokens returns the tokens whose accessor ID starts with prefix, sorted by accessor ID.
func (s *Snapshot) ACLTokens(ws WatchSet, prefix string) []*ACLToken {
	return list[ACLToken](s.txn, ws, TableACLTokens, "id_prefix", prefix)
}

// ExpiredACLTokens returns at most n tokens that have expired by now (unix
// nanoseconds), the earliest first.
func (s *Snapshot) ExpiredACLTokens(now int64, n int) []*ACLToken {
	var out []*ACLToken
	each(s.txn, func(t *ACLToken) bool {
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
