package pyproject

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"testing"
	"testing/fstest"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
)

func TestRead(t *testing.T) {
	for requirements, want := range map[string]string{
		"torch\nlib":             "[requirements.txt] [-r ./requirements.txt]",
		"-r more/base.txt\n../x": "[more/base.txt more/pins.txt requirements.txt] [-r ./requirements.txt]",
		"-e ./lib":               "[lib/setup.py requirements.txt] [-r ./requirements.txt]",
		"-e .[train] # it":       "[pyproject.toml requirements.txt] [-r ./requirements.txt -r pyproject.toml --extra=train]",
	} {
		path := t.TempDir()
		rxtest.Must(t, os.CopyFS(path, fstest.MapFS{
			"requirements.txt": {Data: []byte(requirements)}, "more/base.txt": {Data: []byte("-c pins.txt")},
			"more/pins.txt": {}, "lib/setup.py": {}, "train.py": {}, "pyproject.toml": {Data: []byte("[project]")},
		}))
		dir, err := taskfs.Open(path)
		rxtest.Must(t, err)
		p, err := Read(dir, "requirements.txt")
		rxtest.Must(t, err)
		rxtest.Must(t, dir.Close())
		if got := fmt.Sprint(slices.Sorted(maps.Keys(p.files)), p.args); got != want {
			t.Errorf("%q: got %s, want %s", requirements, got, want)
		}
	}
}
