package private

import (
	"os"
	"testing"

	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestCheck(t *testing.T) {
	root := t.TempDir()
	t.Chdir(root)
	rxtest.Must(t, os.MkdirAll("users/me/project", 0o700))
	rxtest.Must(t, os.MkdirAll("dotfiles/config/rxvision/more", 0o700))
	rxtest.Must(t, os.Symlink("users/me", "home"))
	rxtest.Must(t, os.Symlink("dotfiles/config", "config"))
	t.Setenv("HOME", root+"/home")
	t.Setenv("XDG_CONFIG_HOME", root+"/config")
	saved, err := login.Login{Token: "secret"}.Save()
	rxtest.Must(t, err)
	rxtest.Must(t, os.Symlink(saved, "soft.jsonl"))
	rxtest.Must(t, os.Link(saved, "hard.jsonl"))

	for _, path := range []string{
		"/", ".", "users", "users/me", "home", "home/project/..", "dotfiles", "config/rxvision", "config/rxvision/more",
		saved, "soft.jsonl", "hard.jsonl",
	} {
		if Check(path) == nil {
			t.Errorf("%s is accepted, want a refusal", path)
		}
	}
	if err := Check("home/project"); err != nil {
		t.Errorf("a folder in the home folder is refused: %v", err)
	}
}
