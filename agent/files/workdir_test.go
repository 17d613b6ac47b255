package files

import (
	"os"
	"syscall"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
)

func TestWorkDirSkipsLinksAndPipes(t *testing.T) {
	t.Chdir(t.TempDir())
	rxtest.Must(t, os.MkdirAll("work/runs/tfevents", 0o755))
	for _, name := range []string{"outside.tfevents", "work/runs/a.tfevents.1", "work/runs/tfevents/other"} {
		rxtest.Must(t, os.WriteFile(name, nil, 0o644))
	}
	rxtest.Must(t, os.Symlink("..", "work/up"))
	rxtest.Must(t, os.Symlink("../outside.tfevents", "work/link.tfevents"))
	rxtest.Must(t, syscall.Mkfifo("work/pipe.tfevents", 0o644))
	dir, err := taskfs.Open("work")
	rxtest.Must(t, err)
	defer dir.Close()

	if got := findEventFiles(t.Context(), dir); len(got) != 1 || got[0].Name != "runs/a.tfevents.1" {
		t.Errorf("got %v, want only the regular file", got)
	}
	for _, name := range []string{"up", "..", "pipe.tfevents"} {
		if got, err := listFolder(dir, name); err == nil {
			t.Errorf("%s: got %v, want an error", name, got)
		}
	}
}
