package agent

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestSpoolSweep(t *testing.T) {
	now := time.Now()
	s := &spoolSweeper{
		dir: t.TempDir(), unfinished: func(id string) bool { return id == "running" },
		log: slog.New(slog.DiscardHandler),
	}
	for id, age := range map[string]time.Duration{
		"running": 2 * spoolRetention, "expired": spoolRetention, "older": time.Minute, "newest": time.Second,
	} {
		file := filepath.Join(s.dir, id, "main.stdout.0")
		err := errors.Join(os.Mkdir(filepath.Dir(file), 0o700), os.WriteFile(file, make([]byte, 10), 0o600),
			os.Chtimes(file, now, now.Add(-age)))
		if err != nil {
			t.Fatal(err)
		}
	}
	for _, step := range []struct {
		maxBytes int64
		want     string
	}{{100, "newest older running"}, {19, "newest running"}, {0, "running"}} {
		s.sweep(now, step.maxBytes)
		var left []string
		entries, _ := os.ReadDir(s.dir)
		for _, e := range entries {
			left = append(left, e.Name())
		}
		if got := strings.Join(left, " "); got != step.want {
			t.Errorf("with a limit of %d bytes, the spools of %q are left, want %q", step.maxBytes, got, step.want)
		}
	}
}
