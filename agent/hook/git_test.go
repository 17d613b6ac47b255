package hook

import (
	"os"
	"os/exec"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestGitReadsTheRepository(t *testing.T) {
	if _, err := exec.LookPath("git"); err != nil {
		t.Skip("git is not installed")
	}
	for _, tc := range []struct {
		name, commit, want string
		dirty              bool
	}{
		{"clean", strings.Repeat("a", 40), "aaaaaaa\n", false},
		{"dirty", strings.Repeat("a", 40), "aaaaaaa-dirty\nD  uncommitted-changes\n", true},
		{"SHA-256", strings.Repeat("a", 64), "aaaaaaa\n", false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			files := fstest.MapFS{"train.py": {}}
			for name, content := range gitFiles(tc.commit, tc.dirty) {
				files[".git/"+name] = &fstest.MapFile{Data: content}
			}
			cmd := exec.Command("sh", "-ec", "git rev-parse HEAD; git describe --always --dirty; git status -s; git diff")
			cmd.Dir = t.TempDir()
			cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
			rxtest.Must(t, os.CopyFS(cmd.Dir, files))

			got, err := cmd.CombinedOutput()
			if want := tc.commit + "\n" + tc.want; string(got) != want || err != nil {
				t.Errorf("got %q (%v), want %q", got, err, want)
			}
		})
	}
}
