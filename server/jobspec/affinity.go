package jobspec

import (
	"cmp"
	"strings"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
)

// MaxSpreads limits both the spread blocks and the distinct_property constraints in a job or group. Each one adds to
// the cost of every placement.
const MaxSpreads = 16

const (
	defaultWeight = 50
	maxWeight     = 100
)

// affinities checks the affinity blocks of a job, group, task or device.
func (c *checker) affinities(in []*api.Affinity, path string, at cluster.Level) []*cluster.Affinity {
	var out []*cluster.Affinity
	list := nonNil(in)
	for i, a := range list {
		block := element(join(path, "affinity"), i, len(list))
		k := &cluster.Constraint{LTarget: a.LTarget, RTarget: a.RTarget, Operand: cmp.Or(a.Operand, "=")}
		c.target(k.LTarget, join(block, "attribute"), at)
		if isDistinct(k.Operand) {
			c.errorf(join(block, "operator"), "%s belongs in a constraint, not in an affinity", k.Operand)
		} else {
			c.comparison(k, block, comparisons)
		}
		weight := int(or(a.Weight, defaultWeight))
		if weight == 0 || weight < -maxWeight || weight > maxWeight {
			c.errorf(join(block, "weight"), "is %d; it must be between -%d and %d, and not 0", weight, maxWeight, maxWeight)
		}
		out = append(out, &cluster.Affinity{LTarget: k.LTarget, RTarget: k.RTarget, Operand: k.Operand, Weight: weight})
	}
	return out
}

// spreads checks the spread blocks of a job or a group.
func (c *checker) spreads(in []*api.Spread, path string) []*cluster.Spread {
	var out []*cluster.Spread
	list := nonNil(in)
	if len(list) > MaxSpreads {
		c.errorf(element(join(path, "spread"), MaxSpreads, len(list)), "there are %d spread blocks; at most %d are allowed",
			len(list), MaxSpreads)
		return nil
	}
	seen := map[string]bool{}
	for i, s := range list {
		block := element(join(path, "spread"), i, len(list))
		spread := &cluster.Spread{
			Attribute: s.Attribute, Weight: int(or(s.Weight, defaultWeight)),
			SpreadTarget: c.spreadTargets(s.SpreadTarget, block),
		}
		c.property(s.Attribute, block, "to spread over")
		if seen[s.Attribute] && s.Attribute != "" {
			c.warnf(join(block, "attribute"), "%s is already used by another spread block", quote(s.Attribute))
		}
		seen[s.Attribute] = true
		switch {
		case spread.Weight < 0 || spread.Weight > maxWeight:
			c.errorf(join(block, "weight"), "is %d; it must be between 0 and %d", spread.Weight, maxWeight)
		case spread.Weight == 0:
			c.warnf(join(block, "weight"), "is 0, so the block has no effect")
		}
		out = append(out, spread)
	}
	return out
}

func (c *checker) spreadTargets(in []*api.SpreadTarget, path string) []*cluster.SpreadTarget {
	var out []*cluster.SpreadTarget
	if len(in) > MaxSpreadTargets {
		c.errorf(path, "has %d targets; at most %d are allowed", len(in), MaxSpreadTargets)
		return nil
	}
	sum := 0
	seen := map[string]bool{}
	for _, t := range nonNil(in) {
		target := join(path, join("target", t.Value))
		switch {
		case t.Value == "":
			c.errorf(target, "has no value")
		case seen[t.Value]:
			c.errorf(target, "is defined twice; target values must be unique within a spread")
		}
		seen[t.Value] = true
		if t.Percent > 100 {
			c.errorf(join(target, "percent"), "is %d; it must be between 0 and 100", t.Percent)
		}
		sum += int(t.Percent)
		out = append(out, &cluster.SpreadTarget{Value: t.Value, Percent: int(t.Percent)})
	}
	if sum > 100 {
		c.errorf(path, "the target percentages add up to %d; the sum must not exceed 100", sum)
	}
	return out
}

// property checks the node attribute of a spread or a distinct_property constraint.
func (c *checker) property(target, path, use string) {
	switch {
	case target == "":
		c.errorf(path, "has no attribute %s", use)
	case !strings.HasPrefix(target, "${"):
		c.warnf(join(path, "attribute"), "%s is a literal, which is the same on all nodes; example: ${meta.rack}",
			quote(target))
	default:
		c.target(target, join(path, "attribute"), cluster.LevelGroup)
	}
}
