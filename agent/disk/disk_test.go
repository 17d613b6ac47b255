package disk

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/rxtest"
)

const mib = 1 << 20

func TestBlame(t *testing.T) {
	const capacity, free, reserve = 2000, 40, 100
	// old has used as much since before the shortage, and fresh has written everything since then.
	old := func(namespace string, used, allowed int64) suspect {
		return suspect{namespace: namespace, used: used, allowed: allowed, calmUsed: used, calmFree: 500}
	}
	fresh := func(namespace string, used, allowed int64) suspect {
		return suspect{namespace: namespace, used: used, allowed: allowed, calmFree: 500}
	}

	for name, c := range map[string]struct {
		suspects []suspect
		wantUsed int64 // of the culprit; 0 for none
	}{
		"no allocations":           {},
		"within the requests":      {[]suspect{fresh("a", 1960, 2000)}, 0},
		"furthest above":           {[]suspect{fresh("a", 1200, 1100), old("b", 760, 20)}, 760},
		"spread to look small":     {[]suspect{old("a", 800, 20), old("b", 600, 20), old("b", 560, 20)}, 600},
		"filled by something else": {[]suspect{old("a", 700, 300)}, 0},
		"large, but there first":   {[]suspect{{used: 1500, calmUsed: 1500, calmFree: 500, grownFree: 1630}}, 0},
		"barely above":             {[]suspect{fresh("a", 310, 300)}, 0},
		"outrun by something else": {[]suspect{fresh("a", 100, 20)}, 0},
		"took what was left":       {[]suspect{old("a", 310, 300), fresh("b", 460, 300)}, 460},
	} {
		t.Run(name, func(t *testing.T) {
			var got int64
			if s, found := blame(c.suspects, capacity, free, reserve); found {
				got = s.used
			}
			if got != c.wantUsed {
				t.Errorf("blamed the allocation that uses %d, want %d", got, c.wantUsed)
			}
		})
	}
}

func TestMeasureCountsOnlyWhatTheAllocationWrote(t *testing.T) {
	root, err := filepath.EvalSymlinks(t.TempDir())
	rxtest.Must(t, err)
	t.Chdir(root)
	write := func(name string, size int) {
		rxtest.Must(t, os.MkdirAll(filepath.Dir(name), 0o700))
		rxtest.Must(t, os.WriteFile(name, make([]byte, size), 0o600))
	}
	keepDeleted := func(name string) {
		for range 2 {
			f, err := os.Open(name)
			rxtest.Must(t, err)
			t.Cleanup(func() { f.Close() })
		}
		rxtest.Must(t, os.Remove(name))
	}

	write("own/twice", mib)
	rxtest.Must(t, os.Link("own/twice", "own/again"))
	write("own/deleted", 2*mib)
	keepDeleted("own/deleted")
	write("cached", 8*mib)
	rxtest.Must(t, os.Link("cached", "own/cached"))
	write("library", 4*mib)
	keepDeleted("library")
	write("scratch/download", mib)

	ledger, err := Open(root, 0, slog.Default())
	rxtest.Must(t, err)
	defer ledger.Close()
	account := ledger.Add(Owner{
		Dir: root + "/own", Scratch: root + "/scratch",
		Footprint: func() Footprint { return Footprint{PIDs: []int{os.Getpid()}} },
	})
	write("installation/wheel", 2*mib)
	account.Include(root + "/installation")
	exclude := account.Include(root)
	exclude()
	u, err := account.measure(t.Context(), nil)
	rxtest.Must(t, err)

	if got := u.own[Bytes] / mib; got != 3 {
		t.Errorf("%d MiB count toward the limit, want 3", got)
	}
	if got := u.outside[Bytes] / mib; got != 3 {
		t.Errorf("%d MiB more count on a full disk, want 3", got)
	}
}

func TestTrashOfAnEarlierAgent(t *testing.T) {
	t.Chdir(t.TempDir())
	rxtest.Must(t, os.MkdirAll("tree/locked/inner", 0o700))
	rxtest.Must(t, os.Chmod("tree/locked", 0))
	rxtest.Must(t, Discard(TrashName, "tree"))
	if left, err := os.ReadDir(TrashName); len(left) != 1 {
		t.Fatalf("the trash has %v (%v), want the tree", left, err)
	}

	trash := OpenTrash(TrashName, slog.Default())
	defer trash.Close()
	rxtest.Await(t, "the deletion", trash.Flush)
	if left, _ := os.ReadDir(TrashName); len(left) != 0 {
		t.Errorf("the trash has %v, want nothing", left)
	}
}

func TestTooManyReferencesCountAsEvasion(t *testing.T) {
	_, err := deletedFiles(t.Context(), Owner{}, Footprint{PIDs: []int{os.Getpid()}}, 3)
	if got := evasion(err); !strings.Contains(got, "open files") {
		t.Errorf("got %q for the error %v, want a complaint about open files", got, err)
	}
}

func TestSurveyThatTimesOutKeepsTheLastMeasurement(t *testing.T) {
	ledger, err := Open(t.TempDir(), 0, slog.Default())
	rxtest.Must(t, err)
	defer ledger.Close()
	account := ledger.Add(Owner{Request: mib})
	account.record(Amount{5 * mib, 1})
	account.turn <- struct{}{} // another allocation of the namespace is being measured

	ctx, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	got := ledger.survey(ctx, []*Account{account}, Bytes, Amount{100 * mib, 100})[0]
	if got.used != 5*mib || !got.incomplete {
		t.Errorf("got %+v, want an incomplete measurement of 5 MiB", got)
	}
}

// mountView changes to a new directory, and mounts an overlay with the layer "upper" at "view".
func mountView(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	dir := t.TempDir()
	rxtest.Must(t, unix.Mount("none", dir, "tmpfs", 0, ""))
	t.Cleanup(func() { Unmount(dir) })
	t.Chdir(dir)
	for _, name := range []string{"lower", "upper", "work", "view"} {
		rxtest.Must(t, os.Mkdir(name, 0o700))
	}
	rxtest.Must(t, unix.Mount("overlay", "view", "overlay", 0, "lowerdir=lower,upperdir=upper,workdir=work"))
}

func TestOpenFilesOfAnUnmountedViewCount(t *testing.T) {
	mountView(t)
	ledger, err := Open(t.TempDir(), 0, slog.Default())
	rxtest.Must(t, err)
	defer ledger.Close()
	account := ledger.Add(Owner{Dir: "lower", Scratch: "lower", Footprint: func() Footprint {
		return Footprint{PIDs: []int{os.Getpid()}, Views: []string{"view"}}
	}})
	f, err := os.Create("view/file")
	rxtest.Must(t, err)
	defer f.Close()

	account.RememberViews()
	Unmount("view")
	rxtest.Must(t, os.Remove("upper/file"))
	_, err = f.Write(make([]byte, 2*mib))
	rxtest.Must(t, err)

	u, err := account.measure(t.Context(), nil)
	rxtest.Must(t, err)
	if got := account.total(u)[Bytes] / mib; got != 2 {
		t.Errorf("counted %d MiB, want 2", got)
	}
}

func TestFreezeStopsWritesThroughOldDescriptors(t *testing.T) {
	mountView(t)
	if Freeze("lower") == nil {
		t.Fatal("froze a directory that is no mount")
	}

	kept, err := os.OpenRoot("view")
	rxtest.Must(t, err)
	defer kept.Close()
	f, err := kept.Create("file")
	rxtest.Must(t, err)
	if Freeze("view") == nil {
		t.Error("froze an overlay with a file that is open for writing")
	}
	f.Close()

	rxtest.Must(t, Freeze("view"))
	Unmount("view")
	if err := kept.Remove("file"); !errors.Is(err, unix.EROFS) {
		t.Errorf("removing a file: got %v, want EROFS", err)
	}
}
