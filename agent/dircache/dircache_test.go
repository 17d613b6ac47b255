package dircache

import (
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/internal/rxtest"
)

const mib = 1 << 20

func open(t *testing.T, root string) *Cache {
	c, err := Open(root, 8*mib, slog.Default())
	rxtest.Must(t, err)
	t.Cleanup(c.Close)
	return c
}

func add(t *testing.T, c *Cache, tenant, name string, bytes int64) *Entry {
	t.Helper()
	e := c.Use(tenant, name)
	rxtest.Must(t, errors.Join(e.Reset(0o700), e.Resize(bytes, 0), e.Commit()))
	return e
}

func wantNames(t *testing.T, c *Cache, want string) {
	t.Helper()
	if got := strings.Join(slices.Sorted(slices.Values(c.Names())), " "); got != want {
		t.Errorf("the cache has %q, want %q", got, want)
	}
}

func TestLimits(t *testing.T) {
	c := open(t, t.TempDir())
	add(t, c, "small", "oldest", 2*mib).Release()
	add(t, c, "large", "used", 3*mib)
	add(t, c, "large", "unused", 3*mib).Release()
	add(t, c, "large", "new", 3*mib)
	wantNames(t, c, "new oldest used")

	more := c.Use("large", "more")
	if err := errors.Join(more.Reset(0o700), more.Resize(mib, 0)); !errors.Is(err, ErrFull) {
		t.Errorf("beyond the tenant's share, got the error %v, want ErrFull", err)
	}
	if c.Use("small", "new").Ready() {
		t.Error("a tenant has got another's entry")
	}
}

func TestReopen(t *testing.T) {
	root := t.TempDir()
	c := open(t, root)
	add(t, c, "a", "synced", mib)
	unsynced := add(t, c, "a", "unsynced", mib)
	rxtest.Must(t, c.Use("a", "unfinished").Reset(0o700))
	c.Close()
	rxtest.Must(t, os.WriteFile(unsynced.Note(recordName), []byte(`{"Boot":"an earlier one"}`), 0o600))
	wantNames(t, open(t, root), "synced")
}

func TestRefusalEvictsNothing(t *testing.T) {
	c := open(t, t.TempDir())
	add(t, c, "a", "used", 4*mib)
	add(t, c, "a", "own", mib).Release()
	add(t, c, "b", "other", mib).Release()

	if err := c.Use("a", "new").Resize(3*mib, 0); !errors.Is(err, ErrFull) {
		t.Errorf("beyond the tenant's share, got the error %v, want ErrFull", err)
	}
	c.Reserve[disk.Bytes] = 1 << 60
	if err := c.Use("c", "new").Resize(mib, mib); !errors.Is(err, ErrFull) {
		t.Errorf("within the disk's reserve, got the error %v, want ErrFull", err)
	}
	wantNames(t, c, "other own used")
}

func TestAnotherTenantCannotBlockAnEntry(t *testing.T) {
	c := open(t, t.TempDir())
	held := add(t, c, "a", "held", 6*mib)
	late := add(t, c, "b", "late", 5*mib)
	rxtest.Must(t, held.Resize(6*mib, 0))

	if got := late.Overflow(); got != 3*mib {
		t.Errorf("%d bytes of the second entry overflow, want 3 MiB", got)
	}
	if got := held.Overflow(); got != 0 {
		t.Errorf("%d bytes of the first entry overflow, want none", got)
	}
	late.Release()
	wantNames(t, c, "held")
}

func TestHardLinksCountOnce(t *testing.T) {
	c := open(t, t.TempDir())
	countsOnce := func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.newPlan().total/mib == 3
	}

	first := add(t, c, "a", "first", 3*mib)
	second := add(t, c, "a", "second", 3*mib)
	rxtest.Must(t, os.WriteFile(first.Dir()+"/f", make([]byte, 3*mib), 0o600))
	rxtest.Must(t, os.Link(first.Dir()+"/f", second.Dir()+"/f"))
	rxtest.Must(t, second.Commit())
	rxtest.Await(t, "the entries to share the file", countsOnce)

	first.Release()
	c.Shrink(1)
	rxtest.Await(t, "the remaining entry to pay for the file", countsOnce)
}

func TestAbsorb(t *testing.T) {
	c := open(t, t.TempDir())
	e := add(t, c, "a", "shared", mib)
	e.Release()
	download := func(name string, size int, want string) {
		t.Helper()
		upper := t.TempDir()
		rxtest.Must(t, os.WriteFile(upper+"/"+name, make([]byte, size), 0o600))
		rxtest.Must(t, c.Use("a", "shared").Absorb(upper))
		c.background.Wait()

		names, err := fs.Glob(os.DirFS(e.Dir()), "*")
		if got := strings.Join(names, " "); got != want {
			t.Errorf("after %s, the entry has %q (%v), want %q", name, got, err, want)
		}
	}

	download("a", 2*mib, "a")
	download("b", 2*mib, "a b")
	download("huge", 7*mib, "a b")
	reader := c.Use("a", "shared")
	download("c", 3*mib, "a b")
	reader.Release()
	download("d", 3*mib, "d")

	info, err := os.Stat(e.Dir() + "/d")
	rxtest.Must(t, err)
	if info.Mode() != 0o666 {
		t.Errorf("a file has the mode %v, but the next task's user must be able to lock or resume it", info.Mode())
	}
}
