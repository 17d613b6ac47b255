package regexsize

import "testing"

func TestOf(t *testing.T) {
	for pattern, want := range map[string]int{"abc": 4, "a*": 3, "a{10}": 30, "a{10,}": 30, "(?:a{2,10}){5}": 155} {
		if got, err := Of(pattern); got != want {
			t.Errorf("Of(%q) = %d, %v; want %d", pattern, got, err, want)
		}
	}
	for _, pattern := range []string{"(", "(?i)[a-\u0531]", `(?si:[a-\x{100}])`} {
		if _, err := Of(pattern); err == nil {
			t.Errorf("Of(%q) has succeeded, want an error", pattern)
		}
	}
}
