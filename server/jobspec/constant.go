package jobspec

import (
	"bytes"
	"slices"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"
)

// maxConstant is the size in bytes of the largest source that Constant accepts. The decoder takes seconds on a file
// with thousands of blocks.
const maxConstant = 8 << 10

// Constant reports whether src is guaranteed to be cheap to parse when no external variables are supplied. Such a
// source is short and contains only literals and runtime references such as ${node.class}. A source with syntax
// errors also counts as constant, because Parse fails before evaluating it.
func Constant(src []byte) bool {
	if len(src) > maxConstant {
		return false
	}
	if isJSON(src) || checkSourceLimits("", src) != nil {
		return true
	}
	if hasExponent(src) {
		return false
	}
	file, diags := hclsyntax.ParseConfig(src, "", hcl.InitialPos)
	if diags.HasErrors() {
		return true
	}
	constant := true
	// The callback returns no diagnostics, so the result can be ignored.
	_ = hclsyntax.VisitAll(file.Body.(*hclsyntax.Body), func(n hclsyntax.Node) hcl.Diagnostics {
		switch n := n.(type) {
		case *hclsyntax.Body, hclsyntax.Attributes, *hclsyntax.Attribute, hclsyntax.Blocks,
			*hclsyntax.LiteralValueExpr, *hclsyntax.TemplateExpr, *hclsyntax.TemplateWrapExpr,
			*hclsyntax.ScopeTraversalExpr,
			*hclsyntax.TupleConsExpr, *hclsyntax.ObjectConsExpr, *hclsyntax.ObjectConsKeyExpr:
		case *hclsyntax.UnaryOpExpr: // which would also convert a string to a number
			if _, isLiteral := n.Val.(*hclsyntax.LiteralValueExpr); !isLiteral {
				constant = false
			}
		case *hclsyntax.Block:
			switch n.Type {
			case "variable", "variables", "locals", "dynamic":
				constant = false
			}
		default: // functions, loops, conditions, arithmetic
			constant = false
		}
		return nil
	})
	return constant
}

// hasExponent reports whether src has a number whose size does not follow from its length.
func hasExponent(src []byte) bool {
	tokens, _ := hclsyntax.LexConfig(src, "", hcl.InitialPos) // Parse reports errors
	return slices.ContainsFunc(tokens, func(t hclsyntax.Token) bool {
		return t.Type == hclsyntax.TokenNumberLit && bytes.ContainsAny(t.Bytes, "eE")
	})
}
