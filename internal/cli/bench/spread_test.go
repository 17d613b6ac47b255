package bench

import (
	"strings"
	"testing"
)

func TestSpread(t *testing.T) {
	for name, tc := range map[string]struct {
		ours, peers []float64
		want        string
	}{
		"a win on a machine that slows down": {[]float64{12, 6}, []float64{10, 4}, "(1.2 to 1.5)"},
		"a loss":                             {[]float64{5, 8}, []float64{10, 10}, "(0.5 to 0.8)"},
		"one lost turn":                      {[]float64{12, 9, 13}, []float64{10, 10, 10}, "(0.9 to 1.3, a tie)"},
		"a single turn":                      {[]float64{12}, []float64{10}, "requests"},
	} {
		t.Run(name, func(t *testing.T) {
			var out strings.Builder
			(&Report{Out: &out}).Add(Figure{Unit: "requests", Spread: SpreadOf(tc.ours, tc.peers)})
			if !strings.HasSuffix(out.String(), tc.want+"\n") {
				t.Errorf("got %q, want it to end with %q", out.String(), tc.want)
			}
		})
	}
}
