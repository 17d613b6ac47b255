package evaluations

import (
	"fmt"
	"testing"
)

var digest = fmt.Sprintf("sha256:%064x", 1)

func TestParseResult(t *testing.T) {
	result := func(metrics string) []byte {
		return fmt.Appendf(nil, `{"DataDigest": %q, "Inputs": 3, "Main": "map", "Metrics": {%s}}`, digest, metrics)
	}
	got, err := parseResult(result(`"map": 0.6666667`))
	if err != nil || got.Metrics["map"] != 666667 {
		t.Errorf("got %+v (%v), want a map of 666667", got, err)
	}
	for _, metrics := range []string{``, `"map": -1`, `"map": 1.5`, `"map": NaN`, `"map": 1, "<b>": 1`} {
		if _, err := parseResult(result(metrics)); err == nil {
			t.Errorf("accepted %s", metrics)
		}
	}
}
