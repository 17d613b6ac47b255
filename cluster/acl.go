package cluster

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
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
	AuthMethod string `json:",omitempty"` // of the login that created the token, if any

	// Person is the user that the auth method has identified. See Holder.
	Person string `json:",omitempty"`
	// Key is set if the token is an API key.
	Key *APIKey `json:",omitempty"`
	// CreateTime is in Unix nanoseconds. If a command leaves it zero, the command's timestamp is used.
	CreateTime     int64
	ExpirationTime int64 // unix nanoseconds; 0: never
	ExpirationTTL  int64 // requested TTL in nanoseconds
	CreateIndex    uint64
	ModifyIndex    uint64
}

// Holder returns the name under which the token's jobs and requests are listed. Several tokens can have the same
// holder, so it must not decide about access.
func (t *ACLToken) Holder() string { return Printable(cmp.Or(t.Person, t.Name, t.AccessorID)) }

// Expired reports whether the token has expired at now (unix nanoseconds).
func (t *ACLToken) Expired(now int64) bool { return t.ExpirationTime != 0 && t.ExpirationTime <= now }

// Limits on policies and tokens.
const (
	MaxACLDescription = 256       // bytes in a policy's description
	MaxACLRules       = 256 << 10 // bytes in a policy's rules
	MaxACLTokenName   = 256       // in bytes
	MaxACLPolicies    = 256       // per token
)

var aclPolicyName = regexp.MustCompile(`^[a-zA-Z0-9-]{1,128}$`)

// Problems returns the policy's validation errors. Package acl validates the rules.
func (p *ACLPolicy) Problems() []string {
	problems := labelProblems(p.Name, p.Description)
	if len(p.Rules) > MaxACLRules {
		problems = append(problems, fmt.Sprintf("rules longer than %d", MaxACLRules))
	}
	if problem := p.JobACL.problem(); problem != "" {
		problems = append(problems, problem)
	}
	return problems
}

// Problems returns the token's validation errors.
func (t *ACLToken) Problems() []string {
	var problems []string
	if len(t.Name) > MaxACLTokenName {
		problems = append(problems, "token name too long")
	}
	switch t.Type {
	case ACLTokenClient:
		if len(t.Policies)+len(t.Roles) == 0 {
			problems = append(problems, "client token missing policies or roles")
		}
	case ACLTokenManagement:
		if len(t.Policies)+len(t.Roles) > 0 {
			problems = append(problems, "management token cannot be associated with policies or roles")
		}
	default:
		problems = append(problems, "token type must be client or management")
	}
	if len(t.Policies) > MaxACLPolicies {
		problems = append(problems, fmt.Sprintf("token names more than %d policies", MaxACLPolicies))
	}
	if len(t.Roles) > MaxACLRoles {
		problems = append(problems, fmt.Sprintf("token names more than %d roles", MaxACLRoles))
	}
	if slices.ContainsFunc(t.Policies, func(name string) bool { return !aclPolicyName.MatchString(name) }) {
		problems = append(problems, "token refers to an invalid policy name")
	}
	return problems
}
