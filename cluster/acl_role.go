package cluster

import (
	"fmt"
	"slices"
)

// TableACLRoles holds the ACL roles.
const TableACLRoles = "acl_roles"

// MaxACLRoles limits the roles of one token.
const MaxACLRoles = 64

// ACLRole is a named set of policies. Tokens refer to it by ID, so it can be renamed.
type ACLRole struct {
	ID          string // UUID
	Name        string // unique
	Description string
	Policies    []string // policy names; a deleted policy grants nothing
	CreateIndex uint64
	ModifyIndex uint64
}

// UpsertACLRole creates a role or, with Update, replaces an existing one. All of its policies must exist.
type UpsertACLRole struct {
	Stamp
	Role   *ACLRole
	Update bool
}

// DeleteACLRole removes a role. Tokens lose the rights that it granted.
type DeleteACLRole struct {
	Stamp
	ID string
}

func (*UpsertACLRole) kind() Kind { return KindUpsertACLRole }
func (*DeleteACLRole) kind() Kind { return KindDeleteACLRole }

var aclRoleTable = &Table{
	Name: TableACLRoles, Record: 25, New: func() any { return new(ACLRole) },
	key: func(v any) string { return v.(*ACLRole).ID },
	by:  map[string]func(any) string{"name": func(v any) string { return v.(*ACLRole).Name }},
}

// ACLRole returns a role by ID.
func (s *Snapshot) ACLRole(ws WatchSet, id string) *ACLRole {
	return first[ACLRole](s.txn, ws, TableACLRoles, "id", id)
}

// ACLRoleByName returns a role by name.
func (s *Snapshot) ACLRoleByName(ws WatchSet, name string) *ACLRole {
	return first[ACLRole](s.txn, ws, TableACLRoles, "name", name)
}

// ACLRoles returns the roles whose ID starts with prefix, sorted by ID.
func (s *Snapshot) ACLRoles(ws WatchSet, prefix string) []*ACLRole {
	return list[ACLRole](s.txn, ws, TableACLRoles, "id_prefix", prefix)
}

// TokenPolicies returns the names of the policies that a token holds, directly or through its roles. The caller must
// not modify the result.
func (s *Snapshot) TokenPolicies(token *ACLToken) []string {
	if len(token.Roles) == 0 {
		return token.Policies
	}
	names := slices.Clone(token.Policies)
	for _, id := range token.Roles {
		if role := s.ACLRole(nil, id); role != nil {
			names = append(names, role.Policies...)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// ValidACLName reports whether name can be the name of a policy, a role or an auth method.
func ValidACLName(name string) bool { return aclPolicyName.MatchString(name) }

// labelProblems validates the name and the description of a policy or role.
func labelProblems(name, description string) (problems []string) {
	if !ValidACLName(name) {
		problems = append(problems, fmt.Sprintf("invalid name '%s'", name))
	}
	if len(description) > MaxACLDescription {
		problems = append(problems, fmt.Sprintf("description longer than %d", MaxACLDescription))
	}
	return problems
}

func (t *tx) upsertACLRole(c *UpsertACLRole) *Error {
	if c.Role == nil || !uuidRe.MatchString(c.Role.ID) {
		return Errorf(CodeInvalid, "a role needs a UUID")
	}
	role := Clone(c.Role)
	old := t.ACLRole(nil, role.ID)
	if c.Update && old == nil {
		return Errorf(CodeInvalid, "cannot find role %s", role.ID)
	}
	problems := labelProblems(role.Name, role.Description)
	if other := t.ACLRoleByName(nil, role.Name); other != nil && other.ID != role.ID {
		problems = append(problems, fmt.Sprintf("role with name %s already exists", role.Name))
	}
	switch n := len(role.Policies); {
	case n == 0:
		problems = append(problems, "at least one policy should be specified")
	case n > MaxACLPolicies:
		problems = append(problems, fmt.Sprintf("role names more than %d policies", MaxACLPolicies))
	default:
		for _, name := range role.Policies {
			if t.ACLPolicy(nil, name) == nil {
				problems = append(problems, fmt.Sprintf("cannot find policy %.128s", name))
			}
		}
	}
	if rejected := aclError("role", 0, problems); rejected != nil {
		return rejected
	}
	role.CreateIndex = t.index
	role.ModifyIndex = t.index
	if old != nil {
		role.CreateIndex = old.CreateIndex
	}
	t.put(TableACLRoles, role)
	return nil
}

func (t *tx) deleteACLRole(c *DeleteACLRole) *Error {
	role := t.ACLRole(nil, c.ID)
	if role == nil {
		return Errorf(CodeNotFound, "ACL role not found")
	}
	t.delete(TableACLRoles, role)
	return nil
}
