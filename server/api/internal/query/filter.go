package query

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/go-bexpr"
	"github.com/hashicorp/go-bexpr/grammar"

	"github.com/rxvision/rxvision/internal/regexsize"
)

// Limits on filter expressions.
const (
	maxFilter         = 8 << 10          // bytes
	maxFilterSteps    = 100_000          // parser steps
	maxFilterPatterns = 2000             // see regexsize.Of
	maxFilterTime     = 20 * time.Second // for all items of a list
)

// CompileFilter returns the filter expression as a predicate, or nil if there is none.
func (o Options) CompileFilter() (func(datum any) (bool, error), error) {
	if o.Filter == "" {
		return nil, nil
	}
	const text = "failed to create result paginator: failed to read filter expression: "
	if len(o.Filter) > maxFilter {
		return nil, invalid(text+"it has %d bytes; at most %d are allowed", len(o.Filter), maxFilter)
	}
	tree, err := grammar.Parse("", []byte(o.Filter), grammar.MaxExpressions(maxFilterSteps))
	if err != nil {
		return nil, invalid(text+"%v", err)
	}
	if err := new(filterCost).check(tree, nil); err != nil {
		return nil, invalid(text+"%v", err)
	}

	eval, err := bexpr.CreateEvaluator(o.Filter, bexpr.WithMaxExpressions(maxFilterSteps))
	if err != nil {
		return nil, invalid(text+"%v", err)
	}
	var spent time.Duration
	return func(datum any) (bool, error) {
		if spent > maxFilterTime {
			return false, invalid("the filter has taken more than %v: simplify it, or add a prefix", maxFilterTime)
		}
		start := time.Now()
		ok, err := eval.Evaluate(datum)
		spent += time.Since(start)
		if err != nil {
			return false, invalid("failed to read result page: %v", err)
		}
		return ok, nil
	}, nil
}

// filterCost refuses the expressions whose cost is out of proportion to the item that they test.
type filterCost struct{ patterns int }

// check checks an expression. If that is inside "any" or "all", bound holds the variables of the innermost one.
func (c *filterCost) check(expression any, bound []string) error {
	switch e := expression.(type) {
	case *grammar.UnaryExpression:
		return c.check(e.Operand, bound)
	case *grammar.BinaryExpression:
		if err := c.check(e.Left, bound); err != nil {
			return err
		}
		return c.check(e.Right, bound)
	case *grammar.CollectionExpression:
		if !descends(e.Selector, bound) {
			return fmt.Errorf("the inner loop over %s must start from the outer loop's variable", e.Selector)
		}
		return c.check(e.Inner, []string{e.NameBinding.Default, e.NameBinding.Index, e.NameBinding.Value})
	case *grammar.MatchExpression:
		if e.Operator == grammar.MatchMatches || e.Operator == grammar.MatchNotMatches {
			if !descends(e.Selector, bound) {
				return fmt.Errorf("%s does not depend on the loop's variable: match it outside the loop", e.Selector)
			}
			size, err := regexsize.Of(e.Value.Raw)
			if errors.Is(err, regexsize.ErrWideFold) { // the evaluation reports an invalid pattern
				return err
			}
			c.patterns += size
		}
	}
	if c.patterns > maxFilterPatterns {
		return fmt.Errorf("its regular expressions expand to more than %d elements", maxFilterPatterns)
	}
	return nil
}

// descends reports whether a selector is outside all loops, or starts from a variable of the innermost one.
func descends(s grammar.Selector, bound []string) bool {
	if bound == nil {
		return true
	}
	return len(s.Path) > 0 && s.Path[0] != "" && slices.Contains(bound, s.Path[0])
}
