package runcmd

import (
	"slices"
	"testing"
)

func TestSplitPackages(t *testing.T) {
	got := splitPackages("a[x, y]>=1,<2, b,c!=3")
	if want := []string{"a[x,y]>=1,<2", "b", "c!=3"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
