package dircache

import (
	"errors"
	"log/slog"
	"os"
	"slices"
	"strings"
	"testing"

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
