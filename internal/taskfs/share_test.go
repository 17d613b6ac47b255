package taskfs

import (
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"testing/fstest"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// treeWith returns a directory whose files hold the given texts, and its path.
func treeWith(t *testing.T, texts map[string]string) (*Dir, string) {
	files := fstest.MapFS{}
	for name, text := range texts {
		files[name] = &fstest.MapFile{Data: []byte(text)}
	}
	path := t.TempDir()
	rxtest.Must(t, os.CopyFS(path, files))
	dir, err := Open(path)
	rxtest.Must(t, err)
	t.Cleanup(func() { dir.Close() })
	return dir, path
}

func linked(a, b *Dir, name string) bool {
	first, _ := a.Lstat(name)
	second, _ := b.Lstat(name)
	return first != nil && second != nil && first.Sys().(*syscall.Stat_t).Ino == second.Sys().(*syscall.Stat_t).Ino
}

func TestSeal(t *testing.T) {
	_, host := treeWith(t, map[string]string{"file": ""})
	dir, path := treeWith(t, map[string]string{"bin/tool": "", "text": ""})
	rxtest.Must(t, os.Chmod(host+"/file", 0o600))
	rxtest.Must(t, os.Symlink(host+"/file", path+"/link"))
	rxtest.Must(t, syscall.Mkfifo(path+"/pipe", 0o600))
	rxtest.Must(t, os.Chmod(path+"/bin/tool", 0o777|fs.ModeSetuid))
	rxtest.Must(t, os.Chmod(path+"/text", 0o666))

	_ = os.Lchown(path+"/link", 12345, 12345) // needs root

	rxtest.Must(t, dir.Seal(t.Context(), 0o644))
	link, err := dir.Lstat("link")
	rxtest.Must(t, err)
	if uid, _ := owner(link); uid != os.Geteuid() {
		t.Errorf("the link belongs to user %d, who could use up its hard links", uid)
	}
	for name, want := range map[string]fs.FileMode{
		"bin": fs.ModeDir | 0o777, "bin/tool": 0o755, "text": 0o644, "link": 0o600,
	} {
		info, err := os.Stat(filepath.Join(path, name))
		rxtest.Must(t, err)
		if info.Mode() != want {
			t.Errorf("%s has the mode %v, want %v", name, info.Mode(), want)
		}
	}
	if _, err := dir.Lstat("pipe"); err == nil {
		t.Error("the pipe is still there")
	}
}

func TestLinkTree(t *testing.T) {
	from, _ := treeWith(t, map[string]string{"lib/new": "", "lib/both": "later"})
	to, _ := treeWith(t, map[string]string{"lib/both": "earlier"})
	rxtest.Must(t, from.LinkTree(t.Context(), to))
	for _, name := range []string{"lib/new", "lib/both"} {
		if !linked(from, to, name) {
			t.Errorf("%s is not linked", name)
		}
	}

	trapped, _ := treeWith(t, nil)
	rxtest.Must(t, trapped.Symlink(t.TempDir(), "lib", -1, -1))
	if from.LinkTree(t.Context(), trapped) == nil {
		t.Error("files were linked through a symlink")
	}
}

func TestShareEqual(t *testing.T) {
	dir, _ := treeWith(t, map[string]string{"a/equal": "1", "differs": "1", "older.py": "1", "b/alone": "1"})
	other, _ := treeWith(t, map[string]string{"a/equal": "1", "differs": "2", "older.py": "1"})
	rxtest.Must(t, dir.SetModTime("older.py", time.Unix(1, 0)))

	rxtest.Must(t, dir.ShareEqual(t.Context(), other, ".py"))
	for name, want := range map[string]bool{"a/equal": true, "differs": false, "older.py": false} {
		if got := linked(dir, other, name); got != want {
			t.Errorf("%s is shared: got %t, want %t", name, got, want)
		}
	}
}
