package checkpoint

import (
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
)

func TestUnreadableFilesAreSkipped(t *testing.T) {
	top := t.TempDir()
	for _, name := range []string{"closed/a", "open/locked", "open/ok"} {
		rxtest.Must(t, os.MkdirAll(filepath.Join(top, filepath.Dir(name)), 0o755))
		rxtest.Must(t, os.WriteFile(filepath.Join(top, name), []byte("x"), 0o644))
	}
	for name, mode := range map[string]os.FileMode{
		".": 0o755, "closed": 0, "open": 0o755, "open/locked": 0, "open/ok": 0o644,
	} {
		rxtest.Must(t, os.Chmod(filepath.Join(top, name), mode))
	}
	t.Cleanup(func() { rxtest.Must(t, os.Chmod(filepath.Join(top, "closed"), 0o755)) })
	dir, err := taskfs.Open(top)
	rxtest.Must(t, err)
	defer dir.Close()

	// Root reads everything, so this thread reads as another user. That user can reach dir, but not its path.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	_ = unix.Setfsuid(65534) // has no effect without root
	got, err := scan(dir, nil, filter{})
	rxtest.Must(t, unix.Setfsuid(os.Getuid()))
	rxtest.Must(t, err)

	want := []string{
		`"closed" is not readable: change its permissions`, `"open/locked" is not readable: change its permissions`,
	}
	if !slices.Equal(got.skipped, want) || got.byPath["open/ok"] == nil || got.byPath["open/locked"] != nil {
		t.Errorf("skipped %q, and kept %v; want %q, and the rest kept", got.skipped, got.byPath, want)
	}
}
