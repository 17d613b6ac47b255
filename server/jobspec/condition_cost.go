package jobspec

import (
	"fmt"
	"regexp/syntax"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
)

// Limits on a job's constraints and affinities together. The leader evaluates them for each node.
const (
	maxOperandBytes = 256 << 10
	maxVersionBytes = 256     // of one operand that is compared as a version
	maxMatchedBytes = 256     // of one attribute that is matched against a regular expression
	maxPatternBytes = 8 << 10 // of the distinct regular expressions
	maxPatternSize  = 50_000  // see expandedSize
)

// conditionCost adds up what a job's constraints and affinities cost the scheduler.
type conditionCost struct {
	operandBytes, patternBytes, patternSize int

	groups int            // for which the next comparisons are evaluated; 0 means one
	sizes  map[string]int // by pattern
}

// add counts a comparison. It returns an error if that exceeds a limit, or has an invalid regular expression.
func (c *conditionCost) add(k *cluster.Constraint) error {
	c.operandBytes += (len(k.LTarget) + len(k.RTarget)) * max(c.groups, 1)
	if c.operandBytes > maxOperandBytes {
		return fmt.Errorf("the job's constraints and affinities have more than %d bytes, "+
			"counting job-level ones once per group", maxOperandBytes)
	}

	switch k.Operand {
	case api.ConstraintVersion, api.ConstraintSemver:
		if max(len(k.LTarget), len(k.RTarget)) > maxVersionBytes {
			return fmt.Errorf("a version constraint may have at most %d bytes on each side", maxVersionBytes)
		}
	case api.ConstraintRegex:
		if len(k.LTarget) > maxMatchedBytes {
			return fmt.Errorf("the attribute for a regular expression may have at most %d bytes", maxMatchedBytes)
		}
		return c.addPattern(k.RTarget)
	}
	return nil
}

func (c *conditionCost) addPattern(pattern string) error {
	if c.sizes == nil {
		c.sizes = map[string]int{}
	}
	if c.sizes[pattern] == 0 {
		c.patternBytes += len(pattern)
		if c.patternBytes > maxPatternBytes {
			return fmt.Errorf("the job's regular expressions have more than %d bytes; for a list, use set_contains_any",
				maxPatternBytes)
		}
		re, err := syntax.Parse(pattern, syntax.Perl)
		if err != nil {
			return fmt.Errorf("%s is not a valid regular expression: %w", quote(pattern), err)
		}
		c.sizes[pattern] = expandedSize(re)
	}

	c.patternSize += c.sizes[pattern] * max(c.groups, 1)
	if c.patternSize > maxPatternSize {
		return fmt.Errorf("the job's regular expressions expand to more than %d elements; use fewer repetitions",
			maxPatternSize)
	}
	return nil
}

// expandedSize counts the operators and characters of an expression, with x{3} written out as xxx.
func expandedSize(re *syntax.Regexp) int {
	size := 1 + len(re.Rune)
	for _, sub := range re.Sub {
		size += expandedSize(sub)
	}
	if re.Op == syntax.OpRepeat {
		size *= max(re.Min, re.Max, 1)
	}
	return size
}
