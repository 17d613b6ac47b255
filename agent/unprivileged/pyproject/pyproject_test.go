package pyproject

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
)

func open(t *testing.T, path string) *taskfs.Dir {
	dir, err := taskfs.Open(path)
	rxtest.Must(t, err)
	t.Cleanup(func() { dir.Close() })
	return dir
}

// newCode returns a project. The arguments alternate between paths and contents.
func newCode(t *testing.T, files ...string) Code {
	c := Code{Dir: open(t, t.TempDir())}
	for file := range slices.Chunk(files, 2) {
		rxtest.Must(t, c.Dir.Mkdir(filepath.Dir(file[0]), 0o755, -1, -1))
		rxtest.Must(t, c.Dir.WriteFile(file[0], []byte(file[1]), 0o644, -1, -1))
		c.Files = append(c.Files, file[0])
	}
	slices.Sort(c.Files)
	return c
}

func TestRead(t *testing.T) {
	const project = "[project]\nrequires-python = '>= 3.9, <3.13'\n"
	for _, test := range []struct {
		files []string // the first lists the packages
		want  string
	}{
		{[]string{"requirements.txt", "", settingsFile, "[tool.ruff]"}, `own "", Python ""`},
		{[]string{"requirements.txt", "", "setup.py", ""}, `own "optional"`},
		{[]string{"setup.py", "", ".python-version", "# ours\n3.10\n"}, `own "required", Python "==3.10.*"`},
		{[]string{"setup.py", "", ".python-version", "my-env"}, `.python-version asks for Python "my-env"`},
		{[]string{settingsFile, project}, `own "undeclared", Python ">=3.9,<3.13"`},
		{[]string{settingsFile, project + "[build-system]\nrequires = []"}, `own "required"`},
		{[]string{settingsFile, project + "dynamic = ['dependencies']"}, `own "required"`},
		{[]string{settingsFile, project + "[tool.uv]\npackage = false"}, `own ""`},
		{[]string{settingsFile, "[tool.poetry]\npackage-mode = false"}, "run `poetry lock`"},
		{[]string{"poetry.lock", "", settingsFile, "tool.poetry.dependencies.python = '~3.10.2'"}, `">=3.10.2,==3.10.*"`},
		{[]string{"e.yml", "dependencies: [a=1, 'b::c >=2', pip: [d]]"}, `conda ["a=1" "b::c >=2"], pip ["d"]`},
		{[]string{"e.yml", "dependencies:\n- a\n- http://host/b.conda"}, "line 3 is not supported"},
		{[]string{"e.yml", "dependencies: ['a[channel=b]']"}, "line 1 is not supported"},
		{[]string{"e.yml", "dependencies: [--channel=b]"}, "line 1 is not supported"},
	} {
		p, err := newCode(t, test.files...).Read(cluster.PythonRequest{File: test.files[0]})
		got := fmt.Sprintf("own %q, Python %q", p.Own, p.Python)
		if err != nil {
			got = err.Error()
		} else if p.Conda != nil {
			got = fmt.Sprintf("conda %q, pip %q", p.Conda.Specs, p.Pip)
		}
		if !strings.Contains(got, test.want) {
			t.Errorf("%q: got %s, want %s", test.files, got, test.want)
		}
	}
}

func TestDigests(t *testing.T) {
	digest := func(changes ...string) string {
		c := newCode(t, append([]string{"setup.py", "", "train.py", "1", "lib/a.py", "1", "empty", ""}, changes...)...)
		c.Files = slices.Compact(c.Files)
		return c.digestNames(nil) + c.DigestInputs([]string{"lib/a.py", "setup.py"})
	}
	for name, matters := range map[string]bool{
		"train.py": false, "new.py": true, "setup.py": true, "lib/a.py": true, "lib/new.py": true, "setup.cfg": true,
		"empty": true,
	} {
		if changed := digest(name, "edited") != digest(); changed != matters {
			t.Errorf("writing %s changes the digests: got %t, want %t", name, changed, matters)
		}
	}
}

func TestCopy(t *testing.T) {
	code := newCode(t, "unused", "a", "moved", "b", "patched", "c", "rewritten", "d", "sub/opened", "e")
	rxtest.Must(t, code.Dir.Symlink("sub/opened", "via", -1, -1))
	code.Files = append(code.Files, "via")
	path := t.TempDir()
	dir := open(t, path)
	c, err := code.Copy(dir, -1, -1)
	rxtest.Must(t, err)

	f, err := os.Open(path + "/via") // cloning a file, as cp does on XFS, reads nothing
	rxtest.Must(t, err)
	f.Close()
	rxtest.Must(t, os.Rename(path+"/moved", path+"/sub/moved"))
	rxtest.Must(t, os.Mkdir(path+"/empty", 0o755))
	rxtest.Must(t, os.WriteFile(path+"/patched", []byte("new"), 0o644))
	rxtest.Must(t, os.WriteFile(path+"/rewritten", []byte("d"), 0o644))
	if got, want := fmt.Sprint(c.Inputs(dir)), "[moved patched rewritten sub/opened]"; got != want {
		t.Errorf("got the inputs %s, want %s", got, want)
	}
	if got := c.Inputs(dir); !slices.Equal(got, code.Files) {
		t.Errorf("without a record, the inputs are %q, want all files", got)
	}

	rxtest.Must(t, c.Prune(dir))
	built, err := ListBuilt(dir)
	rxtest.Must(t, err)
	slices.Sort(built)
	if got, want := fmt.Sprint(built), "[empty patched sub sub/moved]"; got != want {
		t.Errorf("got the outputs %s, want %s", got, want)
	}
}

func TestKeysOfPackages(t *testing.T) {
	key := func(source string) string {
		report, err := ReadReport(newCode(t, "lock", "[[packages]]\nname = 'a'\nversion = '1'\n"+source,
			"report.json", `{"Locks": [{"File": "lock"}], "Packages": [{"Key": "forged"}]}`).Dir)
		rxtest.Must(t, err)
		return report.Packages[0].Key
	}
	wheel := func(server, digit string) string {
		return fmt.Sprintf("wheels = [{url = '%s/a-1-py3-none-any.whl', hashes.sha256 = '%s'}]\n",
			server, strings.Repeat(digit, 64))
	}

	if key(wheel("https://one", "1")) != key(wheel("https://two", "1")) {
		t.Error("the same file has another key on a mirror")
	}
	if key(wheel("https://one", "1")) == key(wheel("https://one", "2")) {
		t.Error("a file with another digest has the same key")
	}
	if key(wheel("https://one", "")) == key(wheel("https://two", "")) {
		t.Error("files without digests have the same key on different servers")
	}
	if key(wheel("https://one", "1")) == key(wheel("https://one", "1")+"sdist.hashes.sha256 = '2'") {
		t.Error("an entry that accepts a further digest has the same key")
	}
	twins := strings.Replace(wheel("https://one", "1")+wheel("https://two", "2"), "]\nwheels = [", ",", 1)
	if key(twins) != key(wheel("https://one", "1")) {
		t.Error("the second wheel of the same name is kept")
	}
	for _, source := range []string{
		wheel("file:///tmp", "1"), wheel("https://one", "1") + "directory.path = '.'", "archive.url = 'https://one/a.zip'",
	} {
		if got := key(source); got != "" {
			t.Errorf("%s: got the key %s, want none", source, got)
		}
	}
}

func TestReadTorch(t *testing.T) {
	for text, want := range map[string]helper.Torch{
		"__version__ = '2.16.0+cu130'\ncuda: str | None = '13.0'\nhip = None": {Version: "2.16.0+cu130", CUDA: "13.0"},
		"__version__ = '1.12.1'\ndebug = False\ncuda = None":                  {Version: "1.12.1"},
		"__version__ = '3'": {},
	} {
		if got := ReadTorch(newCode(t, "site/torch/version.py", text).Dir, "site"); got != want {
			t.Errorf("%q: got %+v, want %+v", text, got, want)
		}
	}
}
