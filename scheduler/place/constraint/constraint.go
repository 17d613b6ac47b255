// Package constraint evaluates a job's constraints and affinities against a single node or device group.
// Rules that depend on other allocations (distinct_hosts, distinct_property, spread) belong to package place.
package constraint

import (
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// Matcher evaluates constraints. It caches compiled regular expressions; an invalid one matches nothing. Create one
// with Matcher{}. It is not safe for concurrent use.
type Matcher map[string]*regexp.Regexp

// Node reports whether n satisfies c.
func (m Matcher) Node(c *cluster.Constraint, n *cluster.Node) bool {
	left, leftFound := Resolve(c.LTarget, n)
	right, rightFound := Resolve(c.RTarget, n)
	return m.holds(c.Operand, left, right, leftFound, rightFound)
}

// Resolve returns the value of a ${node.*}, ${attr.*} or ${meta.*} target on n, and whether it exists. A target that is
// not wrapped in ${} is a literal.
func Resolve(target string, n *cluster.Node) (string, bool) {
	name, ok := interpolated(target)
	if !ok {
		return target, true
	}
	switch name {
	case "node.unique.id":
		return n.ID, true
	case "node.unique.name":
		return n.Name, true
	case "node.datacenter":
		return n.Datacenter, true
	case "node.class":
		return n.NodeClass, true
	case "node.pool":
		return n.NodePool, true
	}
	if key, ok := strings.CutPrefix(name, "attr."); ok {
		v, found := n.Attributes[key]
		return v, found
	}
	if key, ok := strings.CutPrefix(name, "meta."); ok {
		v, found := n.Meta[key]
		return v, found
	}
	return "", false
}

// interpolated returns NAME and true if target has the form ${NAME}.
func interpolated(target string) (string, bool) {
	if strings.HasPrefix(target, "${") && strings.HasSuffix(target, "}") {
		return target[2 : len(target)-1], true
	}
	return "", false
}

// holds reports whether a comparison such as left >= right is true. As in Nomad's API, the operator is named "operand".
// leftFound and rightFound are false for targets that do not exist.
func (m Matcher) holds(operand, left, right string, leftFound, rightFound bool) bool {
	switch operand {
	case "is_set":
		return leftFound
	case "is_not_set":
		return !leftFound
	case "!=", "not":
		return leftFound != rightFound || left != right
	}
	if !leftFound || !rightFound {
		return false
	}
	switch operand {
	case "", "=", "==", "is":
		return left == right
	case "<", "<=", ">", ">=":
		return ordered(operand, compareText(left, right))
	case "regexp":
		re := m.compile(right)
		return re != nil && re.MatchString(left)
	case "version":
		return versionHolds(left, right, false)
	case "semver":
		return versionHolds(left, right, true)
	case "set_contains", "set_contains_all":
		return containsAll(splitSet(left), splitSet(right))
	case "set_contains_any":
		return containsAny(splitSet(left), splitSet(right))
	}
	return false
}

// ordered reports whether a comparison result satisfies the operator <, <=, > or >=.
func ordered(operand string, order int) bool {
	switch operand {
	case "<":
		return order < 0
	case "<=":
		return order <= 0
	case ">":
		return order > 0
	}
	return order >= 0
}

// compareText compares a and b as integers if possible, then as floats, and otherwise as strings.
func compareText(a, b string) int {
	if x, err := strconv.ParseInt(a, 10, 64); err == nil {
		if y, err := strconv.ParseInt(b, 10, 64); err == nil {
			return compare(x, y)
		}
	}
	if x, err := strconv.ParseFloat(a, 64); err == nil {
		if y, err := strconv.ParseFloat(b, 64); err == nil {
			return compare(x, y)
		}
	}
	return strings.Compare(a, b)
}

func compare[T int | int64 | float64](a, b T) int {
	switch {
	case a < b:
		return -1
	case a > b:
		return 1
	}
	return 0
}

// splitSet returns the sorted elements of a comma-separated list.
func splitSet(s string) []string {
	parts := strings.Split(s, ",")
	for i := range parts {
		parts[i] = strings.TrimSpace(parts[i])
	}
	slices.Sort(parts)
	return parts
}

func containsAll(have, want []string) bool {
	for _, w := range want {
		if !containsAny(have, []string{w}) {
			return false
		}
	}
	return true
}

// containsAny reports whether the sorted list have has an element of want.
func containsAny(have, want []string) bool {
	return slices.ContainsFunc(want, func(w string) bool {
		_, found := slices.BinarySearch(have, w)
		return found
	})
}

func (m Matcher) compile(pattern string) *regexp.Regexp {
	re, known := m[pattern]
	if !known {
		re, _ = regexp.Compile(pattern)
		m[pattern] = re
	}
	return re
}
