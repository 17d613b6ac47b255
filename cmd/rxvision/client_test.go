package main

import (
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

func TestOutputEscapesJobIDs(t *testing.T) {
	const id, want = "a\n\tb\x1b[0m", `a\n\tb\x1b[0m`
	var out strings.Builder
	if err := table(&out, "ID|TYPE", [][]string{{id, "batch"}}); err != nil {
		t.Fatal(err)
	}
	if err := newExplainer(&out, &cluster.Explanation{JobID: id}, false).write(); err != nil {
		t.Fatal(err)
	}
	if strings.Count(out.String(), want) != 2 || strings.ContainsAny(out.String(), "\t\x1b") {
		t.Errorf("got %q, want %q twice", out.String(), want)
	}
}
