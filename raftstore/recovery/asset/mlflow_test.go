package asset

import (
	"fmt"
	"os"
	"testing"
	"time"

	"gocloud.dev/blob/memblob"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestMLflowArtifacts(t *testing.T) {
	f := newFixture(t)
	ctx := t.Context()
	site := func(active bool) *mirror {
		return &mirror{backup: f.server, store: memblob.OpenBucket(nil), active: active, limit: maxMLflowFiles}
	}
	east, west := site(true), site(false)
	now := time.Now()
	rounds := func(t *testing.T, mirrors ...*mirror) {
		t.Helper()
		for _, m := range mirrors {
			now = now.Add(2 * time.Hour)
			rxtest.Must(t, m.round(ctx, now))
		}
	}
	write := func(m *mirror, key, text string) { rxtest.Must(t, m.store.WriteAll(ctx, key, []byte(text), nil)) }
	const gone = "(gone)"
	check := func(t *testing.T, m *mirror, key, want string) {
		t.Helper()
		got, err := m.store.ReadAll(ctx, key)
		if err != nil {
			got = []byte(gone)
		}
		if string(got) != want {
			t.Errorf("%s holds %q, want %q", key, got, want)
		}
	}
	checkCopies := func(t *testing.T, want int) {
		t.Helper()
		if got, _, err := VerifyMLflow(ctx, f.server); got != want || err != nil {
			t.Errorf("read %d copies, want %d: %v", got, want, err)
		}
	}

	t.Run("a standby gets new and rewritten files", func(t *testing.T) {
		write(east, "1/model", "first")
		write(east, "1/empty", "")
		rounds(t, east)
		write(east, "1/model", "again") // before the standby writes the old contents
		rounds(t, west)
		check(t, west, "1/model", "first")
		rounds(t, east, west)
		check(t, west, "1/model", "again")
		check(t, west, "1/empty", "")
		checkCopies(t, 2)
	})
	t.Run("a promoted site restores the rest, and copies only its own writes", func(t *testing.T) {
		before := f.files(mlflowIndex)
		write(east, "2/late", "late")
		write(east, "2/both", "east")
		rounds(t, east)
		write(west, "2/both", "west")
		west = &mirror{backup: f.server, store: west.store, active: true, limit: maxMLflowFiles}
		rounds(t, west, west)
		check(t, west, "2/late", "late")
		check(t, west, "2/both", "west")
		for _, path := range before {
			_, err := os.Stat(path)
			rxtest.Must(t, err)
		}
	})
	t.Run("a deleted file stays deleted, even if a standby shares the bucket", func(t *testing.T) {
		rxtest.Must(t, west.store.Delete(ctx, "2/late"))
		rounds(t, west, &mirror{backup: f.server, store: west.store})
		check(t, west, "2/late", gone)
		checkCopies(t, 4)
		now = now.Add(copyLinger)
		rounds(t, west)
		checkCopies(t, 3)
	})
	t.Run("an emptied bucket is filled again", func(t *testing.T) {
		west.store = memblob.OpenBucket(nil)
		rounds(t, west)
		check(t, west, "2/both", "west")
	})
	t.Run("a damaged copy is reported and not restored", func(t *testing.T) {
		for _, path := range f.files(mlflowData) {
			rxtest.Must(t, os.WriteFile(path, []byte("damaged"), 0o600))
		}
		_, _, err := VerifyMLflow(ctx, f.server)
		f.wantError(err, "altered")
		fresh := site(true)
		f.wantError(fresh.round(ctx, now), "altered")
		check(t, fresh, "1/model", gone)
		check(t, fresh, completeKey, gone)
	})
}

func TestOneWorkspaceCannotStopTheCopies(t *testing.T) {
	f := newFixture(t)
	m := &mirror{backup: f.server, store: memblob.OpenBucket(nil), active: true, limit: 10}
	write := func(prefix string, count int) {
		for i := range count {
			rxtest.Must(t, m.store.WriteAll(t.Context(), fmt.Sprint("workspaces/", prefix, i), nil, nil))
		}
	}
	now := time.Now()
	round := func(want int) {
		t.Helper()
		now = now.Add(2 * copyLinger)
		f.wantError(m.round(t.Context(), now), `the workspaces "greedy": delete`)
		if got := len(f.files(mlflowIndex)); got != want {
			t.Errorf("the backup has %d files, want %d", got, want)
		}
	}

	write("greedy/z", 30)
	round(10)
	write("greedy/a", 30) // these are listed first
	write("modest/", 1)
	round(11)
	round(11)
}
