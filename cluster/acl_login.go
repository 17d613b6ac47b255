package cluster

import "fmt"

// Tables for logins.
const (
	TableAuthMethods  = "acl_auth_methods"
	TableBindingRules = "acl_binding_rules"
)

// Limits that bound the work of a login.
const (
	MaxAuthMethods  = 100
	MaxBindingRules = 1000 // per auth method
)

// Types of auth methods.
const (
	AuthMethodJWT  = "JWT"
	AuthMethodOIDC = "OIDC"
)

// What a binding rule can grant.
const (
	BindRole       = "role"
	BindPolicy     = "policy"
	BindManagement = "management"
)

// AuthMethod describes an identity provider whose users may log in. The API validates and interprets its settings.
// The OIDC client secret is stored separately, as a SealedSecret.
type AuthMethod struct {
	Name            string
	Type            string // JWT or OIDC
	TokenLocality   string // local or global
	TokenNameFormat string
	MaxTokenTTL     int64 // nanoseconds
	Default         bool  // at most one method is the default
	Config          AuthMethodConfig

	CreateTime  int64 // unix nanoseconds
	ModifyTime  int64
	CreateIndex uint64
	ModifyIndex uint64
}

// AuthMethodConfig holds the settings of an auth method, as Nomad names them.
type AuthMethodConfig struct {
	JWTValidationPubKeys []string
	JWKSURL              string
	JWKSCACert           string
	OIDCDiscoveryURL     string
	DiscoveryCaPem       []string

	OIDCClientID        string
	OIDCEnablePKCE      bool
	OIDCDisableUserInfo bool
	OIDCScopes          []string
	AllowedRedirectURIs []string

	BoundAudiences   []string
	BoundIssuer      []string
	SigningAlgs      []string
	ExpirationLeeway int64 // nanoseconds
	NotBeforeLeeway  int64
	ClockSkewLeeway  int64

	ClaimMappings     map[string]string
	ListClaimMappings map[string]string
	VerboseLogging    bool
}

// BindingRule grants a role, a policy or management rights to the users of an auth method that match its selector.
type BindingRule struct {
	ID          string // UUID
	Description string
	AuthMethod  string
	Selector    string // "" matches every user
	BindType    string
	BindName    string

	CreateTime  int64 // unix nanoseconds
	ModifyTime  int64
	CreateIndex uint64
	ModifyIndex uint64
}

// UpsertAuthMethod creates or replaces an auth method. The command is rejected unless the ModifyIndex of Method is
// that of the stored method, or 0 if there is none.
type UpsertAuthMethod struct {
	Stamp
	Method *AuthMethod
	Secret *SealedSecret // the client secret; nil: none
}

// DeleteAuthMethod removes an auth method with its secret and its binding rules. Its tokens last until they expire.
type DeleteAuthMethod struct {
	Stamp
	Name string
}

// UpsertBindingRule creates a binding rule or, with Update, replaces an existing one.
type UpsertBindingRule struct {
	Stamp
	Rule   *BindingRule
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
	Name: TableAuthMethods, Record: 26, New: func() any { return new(AuthMethod) },
	key: func(v any) string { return v.(*AuthMethod).Name },
}

var bindingRuleTable = &Table{
	Name: TableBindingRules, Record: 27, New: func() any { return new(BindingRule) },
	key: func(v any) string { return v.(*BindingRule).ID },
	by:  map[string]func(any) string{"method": func(v any) string { return v.(*BindingRule).AuthMethod }},
}

// AuthMethod returns an auth method by name.
func (s *Snapshot) AuthMethod(ws WatchSet, name string) *AuthMethod {
	return first[AuthMethod](s.txn, ws, TableAuthMethods, "id", name)
}

// AuthMethods returns the auth methods whose name starts with prefix, sorted by name.
func (s *Snapshot) AuthMethods(ws WatchSet, prefix string) []*AuthMethod {
	return list[AuthMethod](s.txn, ws, TableAuthMethods, "id_prefix", prefix)
}

// BindingRule returns a binding rule by ID.
func (s *Snapshot) BindingRule(ws WatchSet, id string) *BindingRule {
	return first[BindingRule](s.txn, ws, TableBindingRules, "id", id)
}

// BindingRules returns the binding rules whose ID starts with prefix, sorted by ID.
func (s *Snapshot) BindingRules(ws WatchSet, prefix string) []*BindingRule {
	return list[BindingRule](s.txn, ws, TableBindingRules, "id_prefix", prefix)
}

// BindingRulesOf returns the binding rules of an auth method.
func (s *Snapshot) BindingRulesOf(method string) []*BindingRule {
	return list[BindingRule](s.txn, nil, TableBindingRules, "method", method)
}

func (t *tx) upsertAuthMethod(c *UpsertAuthMethod) *Error {
	if c.Method == nil || !ValidACLName(c.Method.Name) {
		return Errorf(CodeInvalid, "an auth method needs a name of 1 to 128 letters, digits and hyphens")
	}
	m := Clone(c.Method)
	old := t.AuthMethod(nil, m.Name)
	if old == nil {
		if len(t.AuthMethods(nil, "")) >= MaxAuthMethods {
			return Errorf(CodeInvalid, "there are %d auth methods, which is the limit: delete one first", MaxAuthMethods)
		}
		old = &AuthMethod{CreateTime: t.stamp.Time, CreateIndex: t.index}
	}
	if m.ModifyIndex != old.ModifyIndex {
		return Errorf(CodeConflict, "another request changed auth method %s: retry", m.Name)
	}
	for _, other := range t.AuthMethods(nil, "") {
		bothDefault := m.Default && other.Default
		if bothDefault && other.Name != m.Name {
			return Errorf(CodeInvalid, "default ACL auth method already exists: %s", other.Name)
		}
	}
	m.CreateTime = old.CreateTime
	m.CreateIndex = old.CreateIndex
	m.ModifyTime = t.stamp.Time
	m.ModifyIndex = t.index
	t.put(TableAuthMethods, m)
	return t.setSealedSecret(AuthMethodOwner(m.Name), c.Secret)
}

func (t *tx) deleteAuthMethod(c *DeleteAuthMethod) *Error {
	m := t.AuthMethod(nil, c.Name)
	if m == nil {
		return Errorf(CodeNotFound, "ACL auth method not found")
	}
	for _, rule := range t.BindingRulesOf(m.Name) {
		t.delete(TableBindingRules, rule)
	}
	t.delete(TableAuthMethods, m)
	t.deleteSealedSecret(AuthMethodOwner(m.Name))
	return nil
}

func (t *tx) upsertBindingRule(c *UpsertBindingRule) *Error {
	if c.Rule == nil || !uuidRe.MatchString(c.Rule.ID) {
		return Errorf(CodeInvalid, "a binding rule needs a UUID")
	}
	rule := Clone(c.Rule)
	old := t.BindingRule(nil, rule.ID)
	var problem string
	switch {
	case t.AuthMethod(nil, rule.AuthMethod) == nil:
		problem = fmt.Sprintf("ACL auth method %.128s not found", rule.AuthMethod)
	case old == nil && c.Update:
		problem = "cannot find binding rule " + rule.ID
	case old == nil && len(t.BindingRulesOf(rule.AuthMethod)) >= MaxBindingRules:
		problem = fmt.Sprintf("auth method %s has %d binding rules, which is the limit", rule.AuthMethod, MaxBindingRules)
	case old == nil:
		old = &BindingRule{CreateTime: t.stamp.Time, CreateIndex: t.index}
	case old.AuthMethod != rule.AuthMethod:
		problem = fmt.Sprintf("cannot update auth method for binding rule %s: create a new rule instead", rule.ID)
	}
	if problem != "" {
		return &Error{Code: CodeInvalid, Text: problem}
	}
	rule.CreateTime = old.CreateTime
	rule.CreateIndex = old.CreateIndex
	rule.ModifyTime = t.stamp.Time
	rule.ModifyIndex = t.index
	t.put(TableBindingRules, rule)
	return nil
}

func (t *tx) deleteBindingRule(c *DeleteBindingRule) *Error {
	rule := t.BindingRule(nil, c.ID)
	if rule == nil {
		return Errorf(CodeNotFound, "ACL binding rule not found")
	}
	t.delete(TableBindingRules, rule)
	return nil
}
