package smallyaml

import (
	"fmt"
	"strings"
	"testing"
)

func TestUnmarshal(t *testing.T) {
	var manyKeys strings.Builder
	for i := range maxKeys + 1 {
		fmt.Fprintf(&manyKeys, "key%d: 1\n", i)
	}

	for name, tc := range map[string]struct{ text, want string }{
		"empty":        {"", "map[]"},
		"an alias":     {"a: &x {b: 1}\nc: *x", "map[a:map[b:1] c:map[b:1]]"},
		"a directive":  {"%TAG ! x\n---\na: 1", "expected YAML in UTF-8, without %TAG directives"},
		"UTF-16":       {"\xff\xfe{\x00}\x00", "expected YAML in UTF-8, without %TAG directives"},
		"repeated key": {"a: 1\na: 2", `line 2: the key "a" is repeated`},
		"many keys":    {manyKeys.String(), "line 1: more than 2000 keys"},
		"many values":  {"a: &x [" + strings.Repeat("1,", maxNodes/2) + "]\nb: *x", "line 1: more than 100000 values"},
		"deep":         {strings.Repeat("- ", maxDepth) + "1", "line 1: nested more than 100 deep"},
	} {
		t.Run(name, func(t *testing.T) {
			var value map[string]any
			err := Unmarshal([]byte(tc.text), &value)
			got := fmt.Sprint(value)
			if err != nil {
				got = err.Error()
			}
			if got != tc.want {
				t.Errorf("got %.200s, want %s", got, tc.want)
			}
		})
	}
}
