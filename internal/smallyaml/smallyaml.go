// Package smallyaml decodes untrusted YAML files of settings. A limit on a file's size does not bound the time and
// memory that decoding it takes, so this package also limits its structure.
package smallyaml

import (
	"bytes"
	"errors"
	"fmt"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"
)

const (
	maxNodes = 100_000 // with each alias counted as a copy
	maxKeys  = 2_000   // of one mapping
	maxDepth = 100
)

// Unmarshal is like yaml.Unmarshal, but refuses a document beyond the limits. The caller must limit the size of text.
func Unmarshal(text []byte, into any) error {
	if !utf8.Valid(text) || bytes.Contains(text, []byte("%TAG")) {
		return errors.New("expected YAML in UTF-8, without %TAG directives")
	}

	var document yaml.Node
	if err := yaml.Unmarshal(text, &document); err != nil {
		return err
	}
	if err := new(checker).check(&document, 0); err != nil {
		return err
	}
	return document.Decode(into)
}

type checker struct{ nodes int }

func (c *checker) check(n *yaml.Node, depth int) error {
	c.nodes += 1 + len(n.Value)/256 // a long text costs as much as several short ones
	switch {
	case c.nodes > maxNodes:
		return fmt.Errorf("line %d: more than %d values", n.Line, maxNodes)
	case depth > maxDepth:
		return fmt.Errorf("line %d: nested more than %d deep", n.Line, maxDepth)
	case n.Alias != nil:
		return c.check(n.Alias, depth+1)
	case n.Kind == yaml.MappingNode:
		if err := checkKeys(n); err != nil {
			return err
		}
	}

	for _, child := range n.Content {
		if err := c.check(child, depth+1); err != nil {
			return err
		}
	}
	return nil
}

func checkKeys(mapping *yaml.Node) error {
	if len(mapping.Content) > 2*maxKeys {
		return fmt.Errorf("line %d: more than %d keys", mapping.Line, maxKeys)
	}

	seen := map[string]bool{}
	for i := 0; i < len(mapping.Content); i += 2 {
		key := mapping.Content[i]
		if seen[key.Value] {
			return fmt.Errorf("line %d: the key %.40q is repeated", key.Line, key.Value)
		}
		seen[key.Value] = true
	}
	return nil
}
