package data

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/tree"
)

// A countingSource has numbered files, and counts those whose access is checked.
type countingSource struct {
	Source
	files, checked int
}

func (s *countingSource) Items(context.Context) (items []tree.Item, _ error) {
	for i := range s.files {
		items = append(items, tree.Item{Path: strconv.Itoa(i), Regular: true})
	}
	return items, nil
}

func (s *countingSource) CheckAccess(_ context.Context, wanted func(string) bool) error {
	for i := range s.files {
		if wanted(strconv.Itoa(i)) {
			s.checked++
		}
	}
	return nil
}

func TestCheck(t *testing.T) {
	for all, want := range map[bool]int{true: 1000, false: sampleFiles} {
		source := &countingSource{files: 1000}
		v := Version{Source: source}
		_, err := v.List(t.Context(), strings.NewReader(""))
		rxtest.Must(t, err)
		rxtest.Must(t, v.Check(t.Context(), all))
		if source.checked != want {
			t.Errorf("all = %t: checked %d files, want %d", all, source.checked, want)
		}
	}
}

func TestImpliedDirs(t *testing.T) {
	got, err := impliedDirs([]tree.Item{{Path: "a"}, {Path: "a/b/c/1", Regular: true}, {Path: "a/b/2", Regular: true}})
	rxtest.Must(t, err)
	if got != 2 {
		t.Errorf("got %d directories, want a/b and a/b/c", got)
	}
}

func TestScatteredBytesCountAsBlocks(t *testing.T) {
	file := tree.File{Path: "a", Chunks: slices.Repeat([]tree.Chunk{{Size: 1}, {Hole: blockBytes - 1}}, 1000)}
	contents := tree.Contents{Files: []tree.StoredFile{{File: file}}}
	if got := diskBytes(contents.Items()[0]); got < 1000*blockBytes {
		t.Errorf("got %d bytes, want at least 1,000 blocks", got)
	}
}
