package state

import (
	"fmt"

	"github.com/rxvision/rxvision/cluster"
)

// Tables for logins.
const (
	TableAuthMethods  = "acl_auth_methods"
	TableBindingRules = "acl_binding_rules"
)

// UpsertAuthMethod creates or replaces an auth method. The command is rejected unless the ModifyIndex of Method is
// that of the stored method, or 0 if there is none.
type UpsertAuthMethod struct {
	Stamp
	Method *cluster.AuthMethod
	Secret *cluster.SealedSecret // the client secret; nil: none
}

// DeleteAuthMethod removes an auth method with its secret, its binding rules and the tokens of its logins.
type DeleteAuthMethod struct {
	Stamp
	Name string
}

// UpsertBindingRule creates a binding rule or, with Update, replaces an existing one.
type UpsertBindingRule struct {
	Stamp
	Rule   *cluster.BindingRule
	Update bool
}

// DeleteBindingRule removes a binding rule.
type DeleteBindingRule struct {
	Stamp
	ID string
}

func (*UpsertAuthMethod) kind() Kind  { return KindUpsertAuthMethod }
func (*DeleteAuthMethod) kind() Kind  { return KindDeleteAuthMethod }
func (*UpsertBindingRule) kind() Kind { return KindUpsertBindingRule }
func (*DeleteBindingRule) kind() Kind { return KindDeleteBindingRule }

var authMethodTable = &Table{
	Name: TableAuthMethods, Record: 26, New: func() any { return new(cluster.AuthMethod) },
	key: func(v any) string { return v.(*cluster.AuthMethod).Name },
}

var bindingRuleTable = &Table{
	Name: TableBindingRules, Record: 27, New: func() any { return new(cluster.BindingRule) },
	key: func(v any) string { return v.(*cluster.BindingRule).ID },
	by:  map[string]func(any) string{"method": func(v any) string { return v.(*cluster.BindingRule).AuthMethod }},
}

// AuthMethod returns an auth method by name.
func (s *Snapshot) AuthMethod(ws WatchSet, name string) *cluster.AuthMethod {
	return first[cluster.AuthMethod](s.txn, ws, TableAuthMethods, "id", name)
}

// AuthMethods returns the auth methods whose name starts with prefix, sorted by name.
func (s *Snapshot) AuthMethods(ws WatchSet, prefix string) []*cluster.AuthMethod {
	return list[cluster.AuthMethod](s.txn, ws, TableAuthMethods, "id_prefix", prefix)
}

// BindingRule returns a binding rule by ID.
func (s *Snapshot) BindingRule(ws WatchSet, id string) *cluster.BindingRule {
	return first[cluster.BindingRule](s.txn, ws, TableBindingRules, "id", id)
}

// BindingRules returns the binding rules whose ID starts with prefix, sorted by ID.
func (s *Snapshot) BindingRules(ws WatchSet, prefix string) []*cluster.BindingRule {
	return list[cluster.BindingRule](s.txn, ws, TableBindingRules, "id_prefix", prefix)
}

// BindingRulesOf returns the binding rules of an auth method.
func (s *Snapshot) BindingRulesOf(method string) []*cluster.BindingRule {
	return list[cluster.BindingRule](s.txn, nil, TableBindingRules, "method", method)
}

func (t *tx) upsertAuthMethod(c *UpsertAuthMethod) *cluster.Error {
	if c.Method == nil || !cluster.ValidACLName(c.Method.Name) {
		return cluster.Errorf(cluster.CodeInvalid, "an auth method needs a name of 1 to 128 letters, digits and hyphens")
	}
	m := cluster.Clone(c.Method)
	old := t.AuthMethod(nil, m.Name)
	if old == nil {
		if len(t.AuthMethods(nil, "")) >= cluster.MaxAuthMethods {
			return cluster.Errorf(cluster.CodeInvalid,
				"there are %d auth methods, which is the limit: delete one first", cluster.MaxAuthMethods)
		}
		old = &cluster.AuthMethod{CreateTime: t.stamp.Time, CreateIndex: t.index}
	}
	if m.ModifyIndex != old.ModifyIndex {
		return cluster.Errorf(cluster.CodeConflict, "another request changed auth method %s: retry", m.Name)
	}
	for _, other := range t.AuthMethods(nil, "") {
		if m.Default && other.Default && other.Name != m.Name {
			return cluster.Errorf(cluster.CodeInvalid, "default ACL auth method already exists: %s", other.Name)
		}
	}
	m.CreateTime = old.CreateTime
	m.CreateIndex = old.CreateIndex
	m.ModifyTime = t.stamp.Time
	m.ModifyIndex = t.index
	t.put(TableAuthMethods, m)
	return t.setSealedSecret(cluster.AuthMethodOwner(m.Name), c.Secret)
}

func (t *tx) deleteAuthMethod(c *DeleteAuthMethod) *cluster.Error {
	m := t.AuthMethod(nil, c.Name)
	if m == nil {
		return cluster.Errorf(cluster.CodeNotFound, "ACL auth method not found")
	}
	for _, rule := range t.BindingRulesOf(m.Name) {
		t.delete(TableBindingRules, rule)
	}
	for _, token := range list[cluster.ACLToken](t.txn, nil, TableACLTokens, "method", m.Name) {
		t.deleteToken(token)
	}
	t.delete(TableAuthMethods, m)
	t.deleteSealedSecret(cluster.AuthMethodOwner(m.Name))
	return nil
}

func (t *tx) upsertBindingRule(c *UpsertBindingRule) *cluster.Error {
	if c.Rule == nil || !uuidRe.MatchString(c.Rule.ID) {
		return cluster.Errorf(cluster.CodeInvalid, "a binding rule needs a UUID")
	}
	rule := cluster.Clone(c.Rule)
	old := t.BindingRule(nil, rule.ID)
	var problem string
	switch {
	case t.AuthMethod(nil, rule.AuthMethod) == nil:
		problem = fmt.Sprintf("ACL auth method %.128s not found", rule.AuthMethod)
	case old == nil && c.Update:
		problem = "cannot find binding rule " + rule.ID
	case old == nil && len(t.BindingRulesOf(rule.AuthMethod)) >= cluster.MaxBindingRules:
		problem = fmt.Sprintf("auth method %s has %d binding rules, which is the limit", rule.AuthMethod,
			cluster.MaxBindingRules)
	case old == nil:
		old = &cluster.BindingRule{CreateTime: t.stamp.Time, CreateIndex: t.index}
	case old.AuthMethod != rule.AuthMethod:
		problem = fmt.Sprintf("cannot update auth method for binding rule %s: create a new rule instead", rule.ID)
	}
	if problem != "" {
		return &cluster.Error{Code: cluster.CodeInvalid, Text: problem}
	}
	rule.CreateTime = old.CreateTime
	rule.CreateIndex = old.CreateIndex
	rule.ModifyTime = t.stamp.Time
	rule.ModifyIndex = t.index
	t.put(TableBindingRules, rule)
	return nil
}

func (t *tx) deleteBindingRule(c *DeleteBindingRule) *cluster.Error {
	rule := t.BindingRule(nil, c.ID)
	if rule == nil {
		return cluster.Errorf(cluster.CodeNotFound, "ACL binding rule not found")
	}
	t.delete(TableBindingRules, rule)
	return nil
}
