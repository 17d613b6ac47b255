package login

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/go-bexpr"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Claims holds what a provider asserts about a user. Numbers are of type json.Number.
type Claims map[string]any

// User holds the claims that an auth method maps to names. Selectors refer to it as value.NAME and list.NAME.
type User struct {
	Value map[string]string   `bexpr:"value"`
	List  map[string][]string `bexpr:"list"`
}

// MapClaims applies a method's claim mappings. A claim that is missing has an empty value.
func MapClaims(c *cluster.AuthMethodConfig, claims Claims) (*User, error) {
	u := &User{Value: map[string]string{}, List: map[string][]string{}}
	for claim, name := range c.ClaimMappings {
		text, ok := scalar(claims.find(claim))
		if !ok {
			return nil, denied("claim %q is a list or an object, but ClaimMappings needs a single value", claim)
		}
		u.Value[name] = text
	}
	for claim, name := range c.ListClaimMappings {
		value := claims.find(claim)
		items, isList := value.([]any)
		if !isList && value != nil {
			items = []any{value}
		}
		u.List[name] = []string{}
		for _, item := range items {
			text, ok := scalar(item)
			if !ok {
				return nil, denied("claim %q holds a list or an object, but ListClaimMappings needs single values", claim)
			}
			u.List[name] = append(u.List[name], text)
		}
	}
	return u, nil
}

var pointerEscapes = strings.NewReplacer("~1", "/", "~0", "~")

// find returns a claim by its name or by a JSON pointer (RFC 6901), or nil.
func (c Claims) find(claim string) any {
	path, isPointer := strings.CutPrefix(claim, "/")
	if !isPointer {
		return c[claim]
	}
	var value any = map[string]any(c)
	for step := range strings.SplitSeq(path, "/") {
		switch v := value.(type) {
		case map[string]any:
			value = v[pointerEscapes.Replace(step)]
		case []any:
			i, err := strconv.ParseUint(step, 10, 31)
			if err != nil || int(i) >= len(v) {
				return nil
			}
			value = v[i]
		default:
			return nil
		}
	}
	return value
}

func scalar(value any) (string, bool) {
	switch v := value.(type) {
	case nil:
		return "", true
	case string:
		return v, true
	case json.Number:
		return v.String(), true
	case bool:
		return strconv.FormatBool(v), true
	}
	return "", false
}

var placeholder = regexp.MustCompile(`\$\{[^}]*\}?`)

// expand replaces each ${NAME} in text. It reports whether all of them are well formed and have a value.
func expand(text string, lookup func(name string) (string, bool)) (string, bool) {
	complete := true
	text = placeholder.ReplaceAllStringFunc(text, func(match string) string {
		name, closed := strings.CutSuffix(match[len("${"):], "}")
		value, ok := lookup(strings.TrimSpace(name))
		if !ok || !closed {
			complete = false
		}
		return value
	})
	return text, complete
}

// nameVariables returns the variables of a method's TokenNameFormat.
func nameVariables(m *cluster.AuthMethod, values map[string]string) map[string]string {
	vars := map[string]string{"auth_method_type": m.Type, "auth_method_name": m.Name}
	for _, name := range m.Config.ClaimMappings {
		vars["value."+name] = values[name]
	}
	return vars
}

// bindName returns the name that a rule grants. As in Nomad, values are converted to lower case. A value that is empty
// or cannot be part of a name grants nothing: otherwise "${value.team}admin" could become "admin".
func bindName(rule *cluster.BindingRule, value func(name string) string) (string, bool) {
	return expand(rule.BindName, func(variable string) (string, bool) {
		name, ok := strings.CutPrefix(variable, "value.")
		return strings.ToLower(value(name)), ok && cluster.ValidACLName(value(name))
	})
}

// Limits on a selector.
const (
	maxSelector   = 4096    // bytes
	maxParseSteps = 200_000 // nested parentheses take exponential time
)

func parseSelector(text string) (*bexpr.Evaluator, error) {
	return bexpr.CreateEvaluator(text, bexpr.WithMaxExpressions(maxParseSteps))
}

// RuleProblems returns the validation errors of a binding rule.
func RuleProblems(rule *cluster.BindingRule) []string {
	var p problems
	p.addIf(rule.AuthMethod == "", "auth method is missing")
	p.addIf(len(rule.Description) > cluster.MaxACLDescription, "description longer than %d", cluster.MaxACLDescription)
	switch rule.BindType {
	case cluster.BindManagement:
		p.addIf(rule.BindName != "", "bind name should be empty")
	case cluster.BindRole, cluster.BindPolicy:
		name, ok := bindName(rule, func(string) string { return "x" })
		p.addIf(!ok || !cluster.ValidACLName(name),
			"invalid bind name %.200q: use letters, digits, hyphens and ${value.NAME}", rule.BindName)
	default:
		p.addIf(true, "unsupported bind type %.40q: use role, policy or management", rule.BindType)
	}
	if len(rule.Selector) > maxSelector {
		p.addIf(true, "selector longer than %d", maxSelector)
	} else if rule.Selector != "" {
		_, err := parseSelector(rule.Selector)
		p.addIf(err != nil, "selector is invalid: %v", err)
	}
	return p
}

// matches reports whether a selector accepts the user. A selector that cannot be evaluated does not match.
func (u *User) matches(selector string) bool {
	if selector == "" {
		return true
	}
	evaluator, err := parseSelector(selector)
	if err != nil {
		return false
	}
	match, err := evaluator.Evaluate(u)
	return match && err == nil
}

// Bind returns a token with the name and the rights that the method's binding rules give the user. The token has no
// IDs and no lifetime yet. Roles and policies that do not exist are skipped.
func Bind(snap *state.Snapshot, m *cluster.AuthMethod, u *User) (*cluster.ACLToken, error) {
	vars := nameVariables(m, u.Value)
	name, _ := expand(m.TokenNameFormat, func(name string) (string, bool) { return vars[name], true })
	token := &cluster.ACLToken{
		Name:   strings.ToValidUTF8(name[:min(len(name), cluster.MaxACLTokenName)], ""),
		Type:   cluster.ACLTokenClient,
		Global: m.TokenLocality == "global",
	}
	var policies, roles []string
	for _, rule := range snap.BindingRulesOf(m.Name) {
		name, ok := bindName(rule, func(name string) string { return u.Value[name] })
		if !ok || !u.matches(rule.Selector) {
			continue
		}
		switch rule.BindType {
		case cluster.BindManagement:
			token.Type = cluster.ACLTokenManagement
			return token, nil
		case cluster.BindPolicy:
			if snap.ACLPolicy(nil, name) != nil {
				policies = append(policies, name)
			}
		case cluster.BindRole:
			if role := snap.ACLRoleByName(nil, name); role != nil {
				roles = append(roles, role.ID)
			}
		}
	}
	if len(policies)+len(roles) == 0 {
		return nil, cluster.Errorf(cluster.CodeInvalid,
			"no role or policy bindings matched: ask an operator to check the binding rules of auth method %s", m.Name)
	}
	slices.Sort(policies)
	slices.Sort(roles)
	token.Policies = slices.Compact(policies)
	token.Roles = slices.Compact(roles)
	return token, nil
}

// Person returns the name of a user in lists. That is the token's name if the method puts claims into it. Otherwise it
// is the user's email address, unless the provider calls that unverified, or else the subject.
func Person(m *cluster.AuthMethod, claims Claims, tokenName string) string {
	if strings.Contains(m.TokenNameFormat, "value.") {
		return tokenName
	}
	name, _ := claims["email"].(string)
	unverified := fmt.Sprint(claims["email_verified"]) == "false" // some providers send a string
	if unverified || !strings.Contains(name, "@") {
		name, _ = claims["sub"].(string)
	}
	return strings.ToValidUTF8(name[:min(len(name), cluster.MaxACLTokenName)], "")
}
