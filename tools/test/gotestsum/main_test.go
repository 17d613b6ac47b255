package main

import (
	"fmt"
	"strings"
	"testing"
)

func TestSummarize(t *testing.T) {
	const skips = "# a TestComment # no\na TestListed # a reason\na TestNoReason\n"
	for _, test := range []struct {
		name, output, action string
		want                 string
		fails                bool
	}{
		{"TestMeasures", "  a_test.go:1: MEASURED 3 s\n", "pass", "MEASURED 3 s\n1 passed", false},
		{"TestListed", "looking\n  no GPU\n--- SKIP\n", "skip", "skipped a TestListed: no GPU\n", false},
		{"TestListed/part", "", "skip", "1 skipped", false},
		{"TestListedNot", "", "skip", "not listed", true},
		{"TestNoReason", "", "skip", "not listed", true},
		{"TestComment", "", "skip", "not listed", true},
		{"TestOtherTier", "OTHER_TIER run `make test-soak`\n", "skip", "0 skipped; 1 tests belong", true}, // no test ran
	} {
		t.Run(test.name, func(t *testing.T) {
			const event = `{"Action":%q,"Package":"` + modulePrefix + `a","Test":%q,"Output":%q}` + "\n"
			in := fmt.Sprintf(event+event, "output", test.name, test.output, test.action, test.name, "")
			var out strings.Builder
			err := summarize(strings.NewReader(in), &out, skips, true)
			if (err != nil) != test.fails {
				t.Errorf("got error %v, want failure = %t", err, test.fails)
			}
			if !strings.Contains(out.String(), test.want) {
				t.Errorf("got %q, want it to contain %q", out.String(), test.want)
			}
		})
	}
}
