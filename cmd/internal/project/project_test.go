package project

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// newDir returns a directory with some files, each given as PATH, PATH=CONTENTS or PATH>TARGET for a link.
func newDir(t *testing.T, files ...string) string {
	dir := t.TempDir()
	for _, file := range files {
		name, text, _ := strings.Cut(file, "=")
		name, target, isLink := strings.Cut(name, ">")
		name = filepath.Join(dir, name)
		rxtest.Must(t, os.MkdirAll(filepath.Dir(name), 0o700))
		if isLink {
			rxtest.Must(t, os.Symlink(strings.Replace(target, "DIR", dir, 1), name))
		} else {
			rxtest.Must(t, os.WriteFile(name, []byte(text), 0o600))
		}
	}
	return dir
}

// listing returns the files and links of a scan without the ignore files, or its error.
func listing(f *Folder, err error) string {
	if err != nil {
		return err.Error()
	}
	var names []string
	for _, file := range f.Files {
		if !file.Info.IsDir() && !strings.HasSuffix(file.Path, "ignore") {
			names = append(names, strings.TrimSuffix(file.Path+">"+file.Link, ">"))
		}
	}
	return strings.Join(names, " ")
}

func TestScanCode(t *testing.T) {
	for name, c := range map[string]struct{ files, start, want string }{
		"defaults":    {".env .env.example x/id_rsa v/pyvenv.cfg env/a x/__pycache__/a", "", ".env.example env/a"},
		"git":         {".gitignore=*.log a.log x/.gitignore=!b.log x/b.log x/c.log", "", "x/b.log"},
		"repository":  {".git/HEAD .gitignore=/x/y/a x/.gitignore=b x/y/a x/y/b x/y/c", "x/y", "c"},
		"all ignored": {".git/HEAD .gitignore=* x/a", "x", "a"},
		"own rules":   {".gitignore=w/ .rxvisionignore=!w/\nb\n!c.pem b c.pem w/x/a w/.env", "", "c.pem w/x/a"},
		"links":       {"a x/relative>../a x/absolute>DIR/a", "", "a x/absolute>../a x/relative>../a"},
		"unused link": {".gitignore=data data>/ a", "", "a"},
	} {
		t.Run(name, func(t *testing.T) {
			dir := filepath.Join(newDir(t, strings.Split(c.files, " ")...), c.start)
			if got := listing(ScanCode(dir, nil)); got != c.want {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}

func TestScanCodeLeavesOutData(t *testing.T) {
	outside := newDir(t, "1.jpg")
	dir := newDir(t, "a.py", "inside/1.jpg", "inside/.env", "linked>"+outside)
	if got := listing(ScanCode(dir, nil)); !strings.Contains(got, `"linked" leads out`) {
		t.Errorf("got %q, want an error about the link", got)
	}
	inside, err := ScanData(filepath.Join(dir, "inside"))
	if got := listing(inside, err); got != ".env 1.jpg" {
		t.Errorf("the data has %q, want all files", got)
	}
	linked, err := ScanData(filepath.Join(dir, "linked"))
	rxtest.Must(t, err)
	if got := listing(ScanCode(dir, []*Folder{inside, linked})); got != "a.py" {
		t.Errorf("the code has %q, want only a.py", got)
	}
}

func TestScanCodeNamesWhatIsTooLarge(t *testing.T) {
	dir := newDir(t, "a.py", "weights/big")
	rxtest.Must(t, os.Truncate(filepath.Join(dir, "weights/big"), 2*maxCodeBytes))
	if got := listing(ScanCode(dir, nil)); !strings.Contains(got, `are "weights" (2 files, 2.0 GiB)`) {
		t.Errorf("got %q, want an error that names the folder", got)
	}
}

func TestGit(t *testing.T) {
	rxtest.Require(t, rxtest.Programs("git"))
	dir := newDir(t, ".gitignore=data/", "data/loader.py", "data/1.jpg")
	const script = `git init -q && git add -f .gitignore data/loader.py &&
		git -c user.name=a -c user.email=a@a commit -qm a`
	cmd := exec.Command("sh", "-c", script)
	cmd.Dir = dir
	rxtest.Must(t, cmd.Run())
	f, err := ScanCode(dir, nil)
	if got := listing(f, err); got != "data/loader.py" {
		t.Fatalf("got %q, want the tracked file", got)
	}

	clean := f.Commit()
	rxtest.Must(t, os.WriteFile(filepath.Join(dir, "new.py"), nil, 0o600))
	if dirty := f.Commit(); len(clean) < 40 || dirty != clean+"-dirty" {
		t.Errorf("got the commits %q and %q, want an ID, and then that with -dirty", clean, dirty)
	}
}

func TestCheckCommand(t *testing.T) {
	f, err := ScanCode(newDir(t, "train.py", ".gitignore=local.py", "local.py"), nil)
	rxtest.Must(t, err)
	for line, want := range map[string]string{
		"python3 -u ./train.py --out other.py": "<nil>",
		"python -m pytest missing.py":          "<nil>",
		"python data/prepare.py":               "<nil>",
		"touch new.py":                         "<nil>",
		"torchrun --standalone trian.py":       `did you mean "train.py"?`,
		"python local.py":                      "is left out (.gitignore)",
		"python ../train.py":                   "is outside",
		"python " + f.Dir + "/train.py":        `write "train.py"`,
		"train.py":                             "put python or sh before it",
	} {
		if got := fmt.Sprint(f.CheckCommand(strings.Fields(line), []string{"data"})); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", line, got, want)
		}
	}
}

func TestRequirements(t *testing.T) {
	for files, want := range map[string]string{
		"pyproject.toml=[project] uv.lock requirements.txt":   `"uv.lock" [requirements.txt] <nil>`,
		"pyproject.toml=[project] uv.lock .gitignore=uv.lock": `"pyproject.toml" [uv.lock] <nil>`,
		"pyproject.toml=[tool.ruff] setup.py":                 `"setup.py" [] <nil>`,
		"environment.yml=-rrequirements.txt requirements.txt": `"environment.yml" [] <nil>`,
		"environment.yml setup.py":                            `"environment.yml" [] <nil>`,
		"pyproject.toml=[project] pdm.lock":                   "convert it with `pdm export",
		"pdm.lock requirements.txt":                           `"requirements.txt" [pdm.lock] <nil>`,
		"requirements/train.txt labels.txt":                   `"" [requirements/train.txt] <nil>`,
	} {
		f, err := ScanCode(newDir(t, strings.Fields(files)...), nil)
		rxtest.Must(t, err)
		file, unused, err := f.Requirements()
		if got := fmt.Sprintf("%q %v %v", file, unused, err); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", files, got, want)
		}
	}
}

func TestHiddenFolders(t *testing.T) {
	rxtest.Require(t, rxtest.Programs("git"))
	dir := newDir(t, ".flake8", ".cache/token", "x/.config/token", ".ci/tracked", ".ci/token", ".ci/more/token",
		".asked/x/a", ".asked/.inner/token", ".rxvisionignore=!token\n!.asked/")
	cmd := exec.Command("sh", "-c", "git init -q && git add .ci/tracked")
	cmd.Dir = dir
	rxtest.Must(t, cmd.Run())

	const want = ".asked/x/a .ci/tracked .flake8"
	if got := listing(ScanCode(dir, nil)); got != want {
		t.Errorf("the code has %q, want %q", got, want)
	}
	data, err := ScanData(dir)
	if got := listing(data, err); got != want {
		t.Fatalf("the data has %q, want %q", got, want)
	}
	if got := strings.Join(data.LeftOut(), "\n"); !strings.HasPrefix(got, ".cache, .git, .asked/.inner, ") {
		t.Errorf("got the notice %q, want the hidden folders", got)
	}
}

func TestHomeIsRefused(t *testing.T) {
	home := newDir(t, "train.py")
	t.Setenv("HOME", home)
	for kind, got := range map[string]string{
		"code": listing(ScanCode(home, nil)), "data": listing(ScanData(home)), "input": listing(ScanInput(home, "")),
	} {
		if !strings.Contains(got, "your home folder") {
			t.Errorf("as %s, got %q, want a refusal", kind, got)
		}
	}
}
