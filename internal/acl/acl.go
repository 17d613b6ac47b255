package acl

import (
	"cmp"
	"slices"
	"strings"
)

// ACL holds the permissions of an identity. It is immutable and safe for concurrent use. The zero value allows
// nothing.
type ACL struct {
	all   bool
	rules map[*kind]*rules
	own   []string // variables of the calling task, each joined to its namespace; see ForTask
}

// All is the ACL of a management token. It allows everything.
var All = &ACL{all: true}

// Compile merges a token's policies into an ACL.
func Compile(policies ...*Policy) *ACL {
	a := &ACL{rules: map[*kind]*rules{}}
	for _, p := range policies {
		for _, ns := range p.Namespaces {
			a.add(namespaceKind, ns.Name, ns.Capabilities)
			if ns.Variables == nil {
				continue
			}
			for _, path := range ns.Variables.Paths {
				a.add(variablesKind, ns.Name+pathSeparator+path.PathSpec, path.Capabilities)
			}
		}
		for k, list := range map[*kind][]*Rule{
			nodePoolKind: p.NodePools, hostVolumeKind: p.HostVolumes, modelKind: p.Models, featureViewKind: p.FeatureViews,
		} {
			for _, rule := range list {
				a.add(k, rule.Name, rule.Capabilities)
			}
		}
		for k, l := range map[*kind]*Level{
			agentKind: p.Agent, nodeKind: p.Node, operatorKind: p.Operator, quotaKind: p.Quota, pluginKind: p.Plugin,
		} {
			if l != nil {
				a.add(k, "", k.policies[l.Policy])
			}
		}
	}
	for _, r := range a.rules {
		r.sort()
	}
	return a
}

// ForTask returns an ACL that may also read and list a task's own variables: nomad/jobs, and the paths below it that
// are named after the job, the group and the task. As in Nomad, a rule for exactly such a path overrides this
// permission, and the permission overrides rules with wildcards.
func (a *ACL) ForTask(namespace, job, group, task string) *ACL {
	path := namespace + pathSeparator + "nomad/jobs"
	own := []string{path}
	for _, name := range []string{job, group, task} {
		path += "/" + name
		own = append(own, path)
	}
	return &ACL{all: a.all, rules: a.rules, own: own}
}

var (
	ownVariables = variablesKind.bit("read") | variablesKind.bit("list")
	noRules      = new(rules)
)

// pathSeparator joins a namespace and a variable path. Neither can contain it.
const pathSeparator = "\x00"

func (a *ACL) add(k *kind, glob string, caps []string) {
	r := a.rules[k]
	if r == nil {
		r = &rules{byName: map[string]set{}}
		a.rules[k] = r
	}
	s := r.byName[glob]
	for _, name := range caps {
		s |= k.bit(name)
	}
	r.byName[glob] = s
}

// Allow reports whether the identity has capability c on a resource. The arguments that identify the resource depend
// on c. Jobs are identified by namespace, and variables by namespace and name. Node pools, volumes, models and
// feature views are identified by name. All other capabilities ignore both arguments.
func (a *ACL) Allow(c Capability, namespace, name string) bool {
	if a.all {
		return true
	}
	req, ok := requirements[c]
	if !ok {
		return false // Management or an unknown capability
	}
	switch {
	case req.kind == namespaceKind:
		name = namespace
	case req.kind == variablesKind:
		// A task's own variables do not depend on rules with wildcards; see ForTask.
		own := slices.Contains(a.own, namespace+pathSeparator+name)
		if !own && cmp.Or(a.rules[namespaceKind], noRules).find(namespace)&denied != 0 {
			return false
		}
		name = namespace + pathSeparator + name
	case req.kind.name == nil:
		name = ""
	}
	r := cmp.Or(a.rules[req.kind], noRules)
	s := r.find(name)
	if _, exact := r.byName[name]; req.kind == variablesKind && !exact && slices.Contains(a.own, name) {
		s = ownVariables
	}
	return s&denied == 0 && s&req.bits != 0
}

// AllowSome reports whether the identity has capability c on at least one resource. List endpoints use it to admit a
// request and then filter the results with Allow.
func (a *ACL) AllowSome(c Capability) bool {
	if a.all {
		return true
	}
	req, ok := requirements[c]
	if !ok {
		return false
	}
	r := a.rules[req.kind]
	if r == nil {
		return false
	}
	for _, s := range r.byName {
		if s&denied == 0 && s&req.bits != 0 {
			return true
		}
	}
	return false
}

// IsManagement reports whether the ACL allows everything.
func (a *ACL) IsManagement() bool { return a.all }

// rules holds the compiled rules for one kind of block.
type rules struct {
	byName map[string]set // keyed by glob or exact name
	globs  []glob         // patterns that contain a star, most specific first
}

type glob struct {
	text  string
	exact int // number of characters other than stars
	set   set
}

func (r *rules) sort() {
	for text, s := range r.byName {
		if stars := strings.Count(text, "*"); stars > 0 {
			r.globs = append(r.globs, glob{text, len(text) - stars, s})
		}
	}
	slices.SortFunc(r.globs, func(a, b glob) int {
		return cmp.Or(cmp.Compare(b.exact, a.exact), cmp.Compare(b.text, a.text))
	})
}

// find returns the capabilities of the rule that applies to name. The package comment explains which rule wins if
// several match.
func (r *rules) find(name string) set {
	if s, ok := r.byName[name]; ok {
		return s
	}
	i := slices.IndexFunc(r.globs, func(g glob) bool { return matches(g.text, name) })
	if i < 0 {
		return 0
	}
	best := r.globs[i]
	for _, g := range r.globs[i+1:] {
		if g.exact != best.exact {
			break
		}
		if g.set&denied != 0 && matches(g.text, name) {
			return denied
		}
	}
	return best.set
}

// matches reports whether glob matches name. A * matches any text.
func matches(glob, name string) bool {
	// star is the index of the last * seen in glob. The text matched by that * ends just before name[from].
	star := -1
	from := 0
	g := 0
	n := 0
	for n < len(name) {
		switch {
		case g < len(glob) && glob[g] == '*':
			star = g
			from = n
			g++
		case g < len(glob) && glob[g] == name[n]:
			g++
			n++
		case star >= 0:
			from++
			g = star + 1
			n = from
		default:
			return false
		}
	}
	return strings.Trim(glob[g:], "*") == ""
}

// Patterns returns the names and globs of the rules that grant c, sorted. It returns none for a management token.
func (a *ACL) Patterns(c Capability) (patterns []string) {
	req := requirements[c]
	for pattern, s := range cmp.Or(a.rules[req.kind], noRules).byName {
		if s&denied == 0 && s&req.bits != 0 {
			patterns = append(patterns, pattern)
		}
	}
	slices.Sort(patterns)
	return patterns
}
