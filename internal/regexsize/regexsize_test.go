package regexsize

import "testing"

func TestOf(t *testing.T) {
	for pattern, want := range map[string]int{"abc": 4, "a*": 3, "a{10}": 30, "a{10,}": 30, "(?:a{2,10}){5}": 155} {
		if got, err := Of(pattern); got != want {
			t.Errorf("Of(%q) = %d, %v; want %d", pattern, got, err, want)
		}
	}
	if _, err := Of("("); err == nil {
		t.Error("an invalid pattern has a size")
	}
}
