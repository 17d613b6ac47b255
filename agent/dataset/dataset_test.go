package dataset

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/tree"
)

// memorySource holds files by name, and notes those that it writes.
type memorySource struct {
	files   map[string]string
	written []string
}

func (s *memorySource) Items(context.Context) (items []tree.Item, _ error) {
	for _, name := range slices.Sorted(maps.Keys(s.files)) {
		text := s.files[name]
		items = append(items, tree.Item{Path: name, Size: int64(len(text)), Version: text[:1], Regular: true})
	}
	return items, nil
}

func (s *memorySource) Write(_ context.Context, to tree.Target, wanted func(string) bool) error {
	for _, name := range slices.Sorted(maps.Keys(s.files)) {
		if !wanted(name) {
			continue
		}
		s.written = append(s.written, name)
		if err := to.Dir.WriteFile(name, []byte(s.files[name]), 0o600, -1, -1); err != nil {
			return err
		}
	}
	return nil
}

func TestFetch(t *testing.T) {
	cache, err := dircache.Open(t.TempDir(), 8<<20, slog.Default())
	rxtest.Must(t, err)
	t.Cleanup(cache.Close)
	var firstPin []byte
	for _, step := range []struct {
		name, tenant string
		files        map[string]string
		resumed      bool
		want         string
	}{
		{"first", "red", map[string]string{"a": "1", "b": "2"}, false, "has [a=1 b=2], fetched [a b]"},
		{"cached", "red", map[string]string{"a": "1", "b": "2"}, false, "has [a=1 b=2], fetched []"},
		{"other tenant", "blue", map[string]string{"a": "1", "b": "2"}, false, "fetched [a b]"},
		{"changed", "red", map[string]string{"a": "1", "b": "3"}, false, "has [a=1 b=3], fetched [b]"},
		{"resumed after a change", "red", map[string]string{"a": "1", "b": "3"}, true, `"b" has changed`},
		{"resumed after a deletion", "red", map[string]string{"a": "1"}, true, `"b" was deleted`},
		{"resumed after an addition", "red", map[string]string{"a": "1", "b": "2", "c": "3"}, true, "has [a=1 b=2],"},
		{"too large", "red", map[string]string{"a": strings.Repeat("9", 7<<20)}, false, "does not fit on the node"},
	} {
		source := &memorySource{files: step.files}
		r := Request{Cache: cache, Tenant: step.tenant, Key: "k", Source: source, Notice: func(string) {}}
		if step.resumed {
			r.Pin = firstPin
		}
		entry, pin, err := Fetch(t.Context(), r)
		got := fmt.Sprint(err)
		if err == nil {
			got = fmt.Sprintf("has %v, fetched %v", contents(t, entry.Dir()), source.written)
			entry.Release()
		}
		if firstPin == nil {
			firstPin = pin
		}
		if !strings.Contains(got, step.want) {
			t.Errorf("%s: got %s, want %s", step.name, got, step.want)
		}
	}
}

func contents(t *testing.T, dir string) (files []string) {
	entries, err := os.ReadDir(dir)
	rxtest.Must(t, err)
	for _, e := range entries {
		text, err := os.ReadFile(filepath.Join(dir, e.Name()))
		rxtest.Must(t, err)
		files = append(files, e.Name()+"="+string(text))
	}
	return files
}
