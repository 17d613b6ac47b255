package cluster

import (
	"testing"
)

func TestLostClass(t *testing.T) {
	for name, c := range map[string]struct {
		labeled, before, now int64
		want                 bool
	}{
		"gone":                   {4, 2, 0, true},
		"gone, but rarely found": {5, 2, 0, false},
		"without examples":       {0, 0, 0, false},
		"less than half is left": {20, 9, 4, true},
		"half is left":           {20, 10, 5, false},
		"within chance":          {5, 5, 1, false},
	} {
		t.Run(name, func(t *testing.T) {
			now := ClassCount{Labeled: c.labeled, Found: c.now}
			if got := now.LostSince(ClassCount{Labeled: c.labeled, Found: c.before}); got != c.want {
				t.Errorf("got %t, want %t", got, c.want)
			}
		})
	}
}

func TestEachComparisonNeedsTheCurrentVersion(t *testing.T) {
	for _, r := range []AliasRequirement{{MaxDrop: new(Score)}, {Tolerance: new(Score)}, {KeepClasses: true}} {
		if !r.Compares() {
			t.Errorf("%#v needs no result of the current version", r)
		}
	}
}
