package canary

import (
	"strings"
	"testing"
)

func TestDiffJSON(t *testing.T) {
	const incumbent = `{"model":"m:1","data":[{"embedding":[0.5,1]},{"embedding":"AACAPw=="}],"usage":{"tokens":1}}`
	for _, c := range []struct{ old, changed, want string }{
		{"m:1", "m:2", ""},
		{`"tokens":1`, `"tokens":2`, ""},
		{"0.5", "0.50001", ""},
		{"AACAPw==", "AQCAPw==", ""},
		{"0.5", "0.6", "0.6 instead of 0.5"},
		{"AACAPw==", "AAAAQA==", "2 instead of 1"},
		{"0.5,1", "0.5", "] instead of 1"},
		{"}}", "}", "not JSON"},
	} {
		got := DiffJSON([]byte(incumbent), []byte(strings.Replace(incumbent, c.old, c.changed, 1)))
		if (got == "") != (c.want == "") || !strings.Contains(got, c.want) {
			t.Errorf("%s instead of %s: got %q, want %q", c.changed, c.old, got, c.want)
		}
	}
}
