package runner

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestLargestUnclaimedGoesFirst(t *testing.T) {
	m := &Manager{env: new(environment)}
	m.env.AllocDir = t.TempDir()
	m.env.Log = slog.New(slog.DiscardHandler)
	rxtest.Must(t, os.CopyFS(filepath.Join(m.env.AllocDir, unclaimedDir), fstest.MapFS{
		"old.20200101T000000Z/result": {Data: []byte("kept")},
		"new.20200102T000000Z/filler": {Data: bytes.Repeat([]byte("x"), 1<<20)},
	}))

	if m.CollectLargestUnclaimed(t.Context(), disk.Amount{disk.Bytes: 1 << 30}) {
		t.Error("files were removed, although that cannot end the shortage")
	}
	m.CollectLargestUnclaimed(t.Context(), disk.Amount{disk.Bytes: 1})
	if left := m.unclaimed(time.Now()); len(left) != 1 || !strings.Contains(left[0], "old.") {
		t.Errorf("%q are left, want the small, old directory", left)
	}
}
