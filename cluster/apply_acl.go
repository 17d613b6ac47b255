package cluster

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// Limits on policies and tokens.
const (
	MaxACLDescription = 256       // bytes in a policy's description
	MaxACLRules       = 256 << 10 // bytes in a policy's rules
	MaxACLTokenName   = 256       // in bytes
	MaxACLPolicies    = 256       // per token
)

var (
	aclPolicyName = regexp.MustCompile(`^[a-zA-Z0-9-]{1,128}$`)
	uuidRe        = regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`)
	secretHashRe  = regexp.MustCompile(`^[0-9a-f]{64}$`)
)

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

// aclError formats the problems with a command's i-th item as Nomad does. It returns nil if there are none.
func aclError(what string, i int, problems []string) *Error {
	if len(problems) == 0 {
		return nil
	}
	noun := "errors"
	if len(problems) == 1 {
		noun = "error"
	}
	return Errorf(CodeInvalid, "%s %d invalid: %d %s occurred:\n\t* %s\n\n",
		what, i, len(problems), noun, strings.Join(problems, "\n\t* "))
}

func (t *tx) bootstrapACL(c *BootstrapACL) *Error {
	if done := t.ACLBootstrapIndex(nil); done != 0 && c.ResetIndex != done {
		return Errorf(CodeInvalid, "ACL bootstrap already done (reset index: %d)", done)
	}
	if c.Token == nil || c.Token.Type != ACLTokenManagement {
		return Errorf(CodeInvalid, "the bootstrap token must be a management token")
	}
	if rejected := t.createACLToken(0, c.Token); rejected != nil {
		return rejected
	}
	t.touch(IndexACLBootstrap)
	return nil
}

func (t *tx) upsertACLPolicies(c *UpsertACLPolicies) *Error {
	for i, p := range c.Policies {
		if p == nil {
			return Errorf(CodeInvalid, "policy %d is missing", i)
		}
		if rejected := aclError("policy", i, p.Problems()); rejected != nil {
			return rejected
		}
		p = Clone(p)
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

func (t *tx) upsertACLTokens(c *UpsertACLTokens) *Error {
	for i, token := range c.Tokens {
		var rejected *Error
		switch {
		case token == nil:
			rejected = Errorf(CodeInvalid, "token %d is missing", i)
		case token.SecretHash != "":
			rejected = t.createACLToken(i, token)
		default:
			rejected = t.updateACLToken(i, token)
		}
		if rejected != nil {
			return rejected
		}
		owner := TokenOwner(token.AccessorID)
		if j := slices.IndexFunc(c.Secrets, func(s *SealedSecret) bool { return s != nil && s.Owner == owner }); j >= 0 {
			if rejected := t.setSealedSecret(owner, c.Secrets[j]); rejected != nil {
				return rejected
			}
		}
	}
	return nil
}

func (t *tx) createACLToken(i int, token *ACLToken) *Error {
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
	if rejected := aclError("token", i, problems); rejected != nil {
		return rejected
	}
	if t.ACLToken(nil, token.AccessorID) != nil || t.ACLTokenBySecret(nil, token.SecretHash) != nil {
		return Errorf(CodeInvalid, "token %d invalid: its accessor or secret ID is in use", i)
	}
	token = Clone(token)
	token.CreateIndex = t.index
	token.ModifyIndex = t.index
	if token.CreateTime == 0 {
		token.CreateTime = t.stamp.Time
	}
	t.put(TableACLTokens, token)
	return nil
}

// updateACLToken updates a token's mutable fields. The secret and expiration time cannot change.
func (t *tx) updateACLToken(i int, token *ACLToken) *Error {
	old := t.ACLToken(nil, token.AccessorID)
	if old == nil {
		return Errorf(CodeInvalid, "cannot find token %s", token.AccessorID)
	}
	problems := token.Problems()
	if token.Global != old.Global {
		problems = append(problems, "cannot toggle global mode")
	}
	if rejected := aclError("token", i, problems); rejected != nil {
		return rejected
	}
	n := Clone(old)
	n.Name = token.Name
	n.Type = token.Type
	n.Policies = slices.Clone(token.Policies)
	n.Roles = slices.Clone(token.Roles)
	n.ModifyIndex = t.index
	t.put(TableACLTokens, n)
	return nil
}

func (t *tx) deleteACLTokens(c *DeleteACLTokens) *Error {
	var missing []string
	for _, id := range c.AccessorIDs {
		switch token := t.ACLToken(nil, id); {
		case token == nil:
			missing = append(missing, id)
		case !c.OnlyExpired || token.Expired(t.stamp.Time):
			t.delete(TableACLTokens, token)
			t.deleteTokenSecrets(id)
		}
	}
	if len(missing) > 0 && !c.OnlyExpired {
		return Errorf(CodeInvalid, "Cannot delete nonexistent tokens: %s", strings.Join(missing, ", "))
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
