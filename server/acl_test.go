package server

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/rxvision/rxvision/internal/cli/local"
)

func TestBootstrapReset(t *testing.T) {
	path := filepath.Join(t.TempDir(), local.BootstrapResetFile)
	read := bootstrapReset(path, slog.New(slog.DiscardHandler))
	if got := read(); got != "" {
		t.Errorf("missing file: got %q, want nothing", got)
	}
	for text, want := range map[string]string{"17\n": "17", " 3": "3", "": ""} {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if got := read(); got != want {
			t.Errorf("%q: got %q, want %q", text, got, want)
		}
	}
}
