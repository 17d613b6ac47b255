package taskfs

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestMerge(t *testing.T) {
	run := func(t *testing.T, dir, script string) string {
		cmd := exec.Command("sh", "-ec", script)
		cmd.Dir = dir
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v: %s", script, err, out)
		}
		return strings.Join(strings.Fields(string(out)), " ")
	}
	merge := func(t *testing.T, source, target string) (omitted []string, err error) {
		from, err1 := Open(source)
		to, err2 := Open(target)
		if err := errors.Join(err1, err2); err != nil {
			t.Fatal(err)
		}
		defer from.Close()
		defer to.Close()
		err = from.Merge(t.Context(), to, -1, -1, func(name string) { omitted = append(omitted, name) })
		slices.Sort(omitted)
		return omitted, err
	}
	for name, parent := range map[string]string{"same file system": t.TempDir(), "another file system": "/dev/shm"} {
		t.Run(name, func(t *testing.T) {
			source := t.TempDir()
			outside := t.TempDir()
			target, err := os.MkdirTemp(parent, "merge") //nolint:usetesting // the parent matters
			if err != nil {
				t.Fatal(err)
			}
			defer os.RemoveAll(target)
			run(t, source, "mkdir d; echo new >d/a; echo new >b; chmod 4755 b; ln -s ../b d/in; ln -s ../.. d/out; mkfifo f")
			run(t, target, "mkdir d; echo old >d/a; echo kept >d/c; ln -s "+filepath.Join(outside, "b")+" b")
			omitted, err := merge(t, source, target)
			if err != nil || !slices.Equal(omitted, []string{"d/out", "f"}) {
				t.Errorf("omitted %q, error %v", omitted, err)
			}
			if got := run(t, target, "cat d/a d/c d/in; stat -c %a b; ls d"); got != "new kept new 755 a c in" {
				t.Errorf("got %q", got)
			}

			run(t, source, "mkdir e; echo new >e/a")
			run(t, target, "ln -s "+outside+" e")
			if _, err := merge(t, source, target); err == nil {
				t.Error("merged into a link")
			}
			if got := run(t, outside, "ls"); got != "" {
				t.Errorf("wrote %q outside the target", got)
			}
		})
	}
}

func TestMergeLayerFollowsNoLinkThatAppearsMeanwhile(t *testing.T) {
	t.Chdir(t.TempDir())
	outside, err := filepath.Abs("outside")
	rxtest.Must(t, err)
	rxtest.Must(t, os.WriteFile(outside, nil, 0o600))
	var dirs [2]*Dir
	for i, name := range []string{"upper", "lower"} {
		rxtest.Must(t, os.Mkdir(name, 0o700))
		dirs[i], err = Open(name)
		rxtest.Must(t, err)
		defer dirs[i].Close()
	}

	var swapping sync.WaitGroup
	defer swapping.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	swapping.Go(func() {
		for ctx.Err() == nil {
			_ = unix.Renameat2(unix.AT_FDCWD, "link", unix.AT_FDCWD, "upper/file", unix.RENAME_EXCHANGE)
		}
	})
	for range rxtest.ByTier(300, 2000, 10000) {
		rxtest.Must(t, os.Symlink(outside, "new"))
		rxtest.Must(t, os.Rename("new", "link"))
		rxtest.Must(t, os.WriteFile("new", nil, 0o600))
		rxtest.Must(t, os.Rename("new", "upper/file"))
		_ = dirs[0].MergeLayer(ctx, dirs[1]) // it fails when it notices a swap
	}

	info, err := os.Stat(outside)
	rxtest.Must(t, err)
	if info.Mode() != 0o600 {
		t.Errorf("the file outside has mode %o, want 600", info.Mode())
	}
}
