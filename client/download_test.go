package client

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestOpenEmptyDir(t *testing.T) {
	path := filepath.Join(t.TempDir(), "results", "job")
	for _, state := range []string{"new", "empty"} {
		dir, err := openEmptyDir(path)
		if err != nil {
			t.Fatalf("%s folder: %v", state, err)
		}
		dir.Close()
	}

	rxtest.Must(t, os.WriteFile(filepath.Join(path, ".hidden"), nil, 0o600))
	if _, err := openEmptyDir(path); err == nil || !strings.Contains(err.Error(), "is not empty") {
		t.Errorf("folder with a file: got %v, want a refusal", err)
	}
}

func TestSkipGit(t *testing.T) {
	for path, want := range map[string]bool{
		".git": true, "a/b/.GiT/config": true, ".g\u200cit/config": true, ".git. /x": true, "GIT~1/x": true,
		".git::$INDEX_ALLOCATION/x": true, `a\.git\x`: true, ".gitignore": false, "a.git/x": false, "git/x": false,
	} {
		if got := skipGit(t.Logf, nil)(path); got != want {
			t.Errorf("%q: skipped = %t, want %t", path, got, want)
		}
	}
}
