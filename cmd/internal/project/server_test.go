package project

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestScanServer(t *testing.T) {
	dir := t.TempDir()
	rxtest.Must(t, os.CopyFS(dir, fstest.MapFS{
		".gitignore": {Data: []byte("*.pt\n*.log\nruns/")}, IgnoreFile: {Data: []byte("old.pt")},
		"app.py": {}, ".env": {}, "a.log": {}, "best.pt": {}, "old.pt": {}, "runs/1/last.pt": {},
	}))
	rxtest.Must(t, os.Truncate(dir+"/best.pt", 2*maxCodeBytes))

	f, err := ScanServer(dir)
	rxtest.Must(t, err)
	if got, want := strings.Join(f.Names(), " "), ".gitignore "+IgnoreFile+" app.py best.pt"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	if got := fmt.Sprint(f.LeftOut()); !strings.Contains(got, "runs (has weights") {
		t.Errorf("got %s, want a note about the weights in runs", got)
	}

	rxtest.Must(t, os.Symlink("best.pt", dir+"/link"))
	if _, err := ScanServer(dir); err == nil {
		t.Error("a link was accepted")
	}
}
