package project

import (
	"os"
	"path/filepath"
	"testing"
	"testing/fstest"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestMoveFiles(t *testing.T) {
	from, to := t.TempDir(), t.TempDir()
	rxtest.Must(t, os.CopyFS(from, fstest.MapFS{"a": {Data: []byte("new")}, "sub/b": {Data: []byte("new")}, ".half": {}}))
	rxtest.Must(t, os.CopyFS(to, fstest.MapFS{"a": {Data: []byte("old")}, "kept": {Data: []byte("old")}}))
	rxtest.Must(t, os.Symlink(filepath.Join(to, "kept"), filepath.Join(from, "link")))
	rxtest.Must(t, MoveFiles(from, to))
	rxtest.Must(t, MoveFiles(filepath.Join(from, "missing"), to))

	for name, want := range map[string]string{"a": "new", "sub/b": "new", "kept": "old", ".half": "", "link": ""} {
		got, err := os.ReadFile(filepath.Join(to, name))
		if string(got) != want || os.IsNotExist(err) != (want == "") {
			t.Errorf("%s holds %q (%v), want %q", name, got, err, want)
		}
	}
}
