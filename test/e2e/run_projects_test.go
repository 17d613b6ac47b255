package e2e

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"sync"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// A projectLayout is a tiny project. A run must get the packages that its README's command installs in .venv.
type projectLayout struct {
	files   []string // paths and contents
	prepare string   // a shell command that writes further files
	readme  string   // a shell command
	flags   []string
	check   string // a shell command that must succeed in the run
}

const (
	shopProject  = "[project]\nname = 'shop'\nversion = '1.2'\nrequires-python = '>=3.9'\n"
	shopCommand  = "[project.scripts]\nshop-train = 'shop:main'\n"
	shopModule   = "def main(): print('trained')"
	bySetuptools = "[build-system]\nrequires = ['setuptools']\nbuild-backend = 'setuptools.build_meta'\n"
	byPoetry     = "[build-system]\nrequires = ['poetry-core']\nbuild-backend = 'poetry.core.masonry.api'\n"
	byOwnBackend = "[build-system]\nrequires = []\nbuild-backend = 'backend'\nbackend-path = ['.']\n"
	pipInstall   = "uv venv && uv pip install "
	condaCreate  = "micromamba create --quiet --yes --no-rc --prefix $PWD/.venv --channel conda-forge "

	// listPackages leaves out the tools that a run always has.
	listPackages = `import importlib.metadata as m, sys
found = {f"{d.name}=={d.version}" for d in m.distributions() if d.name not in ("pip", "wheel", "packaging")}
print("packages:", sys.version_info[:2], sorted(found))`
	speedModule = `#include <Python.h>
static PyModuleDef module = {PyModuleDef_HEAD_INIT, "speed", "fast"};
PyMODINIT_FUNC PyInit_speed(void) { return PyModule_Create(&module); }`
)

var projectLayouts = map[string]projectLayout{
	"included requirements": {
		files: []string{
			"requirements.txt", "-r more/base.txt\ndocopt==0.6.2 # has no wheel", "more/base.txt", "-c pins.txt\ntqdm",
			"more/pins.txt", "tqdm==4.66.1",
		},
		readme: pipInstall + "-r requirements.txt", check: "tqdm --version",
	},
	"packages in the README": {readme: pipInstall + "'six>1,<1.16' idna", flags: []string{"--with", "six>1,<1.16,idna"}},
	"command and extra": {
		files: []string{
			"src/shop/__init__.py", shopModule, "pyproject.toml", shopProject + "dependencies = ['six']\n" +
				"optional-dependencies = { train = ['idna'], docs = ['tqdm'] }\n" + shopCommand + bySetuptools,
		},
		readme: pipInstall + "-e '.[train]'", flags: []string{"--extra", "train"}, check: "shop-train",
	},
	"extra in the requirements": {
		files: []string{
			"requirements.txt", ".[train]", "shop/__init__.py", "",
			"setup.py", "import setuptools; setuptools.setup(name='shop', extras_require={'train': ['idna']})",
		},
		readme: pipInstall + "-r requirements.txt", check: "cd / && python -c 'import shop'",
	},
	"requirements beside a broken package": {
		files:  []string{"requirements.txt", "six", "setup.py", "raise SystemExit('unmaintained')"},
		readme: pipInstall + "-r requirements.txt",
	},
	"extension": {
		files: []string{
			"speed.c", speedModule, "shop/__init__.py", "", "setup.py", "from setuptools import *\n" +
				"setup(name='shop', packages=['shop'], ext_modules=[Extension('shop.speed', ['speed.c'])])",
		},
		readme: pipInstall + "-e .", check: "python -c 'import shop.speed' && cd / && python -c 'import shop.speed'",
	},
	"build that imports a requirement": {
		files: []string{
			"requirements.txt", "six", "shop.py", shopModule, "setup.py", "import six, setuptools; setuptools.setup(" +
				"name='shop', py_modules=['shop'], entry_points={'console_scripts': ['shop-train = shop:main']})",
		},
		readme: pipInstall + "six setuptools && uv pip install --no-build-isolation -e .",
		flags:  []string{"--setup", `test -n "${HOME}" && pip install --no-build-isolation -e .`}, check: "shop-train",
	},
	"workspace": {
		files: []string{
			"src/shop.py", "", "libs/b/b.py", "",
			"libs/b/pyproject.toml", "[project]\nname = 'b'\nversion = '1'\ndependencies = ['idna']\n" + bySetuptools,
			"pyproject.toml", shopProject + "dependencies = ['b']\n[tool.uv]\nrequired-version = '>0.1'\n" +
				"package = false\n" +
				"workspace.members = ['libs/*']\nsources.b = { workspace = true }",
		},
		readme: "uv sync", check: "uv run python -c 'import shop, b' && test ! -e .venv",
	},
	"uv.lock": {
		files: []string{
			"src/shop/__init__.py", shopModule, "pyproject.toml", shopProject +
				`dependencies = ['six', 'docopt', 'colorama; os_name == "nt"']` + "\noptional-dependencies.train = ['idna']\n" +
				shopCommand + "[dependency-groups]\ndev = ['iniconfig']\n" + bySetuptools,
		},
		prepare: "uv lock --upgrade-package six==1.15.0 --upgrade-package idna==3.6",
		readme:  "uv sync --extra train && uv pip install idna==3.7 python-dateutil",
		flags:   []string{"--extra", "train", "--with", "idna==3.7,python-dateutil"}, check: "uv run shop-train",
	},
	"pylock.toml": {
		prepare: "echo 'tqdm<4.66' | uv pip compile --universal - -o pylock.toml", readme: pipInstall + "-r pylock.toml",
	},
	"Poetry": {
		files: []string{
			"shop/__init__.py", "", "pyproject.toml",
			"[tool.poetry]\nname = 'shop'\nversion = '1'\ndependencies = { python = '^3.9', idna = '*' }\n" + byPoetry,
		},
		readme: pipInstall + "-e .",
	},
	"poetry.lock": {
		files: []string{
			"pyproject.toml", "[tool.poetry]\npackage-mode = false\ndependencies = { python = '^3.9', six = '1.15.0' }\n" +
				"group.dev.dependencies.idna = '3.6'",
		},
		prepare: "uvx poetry lock && sed -i 's/1.15.0/*/' pyproject.toml && uvx poetry lock",
		readme:  pipInstall + "six==1.15.0 idna==3.6",
	},
	"another Python": {
		files:  []string{".python-version", "3.13\n", "requirements.txt", "markupsafe"},
		readme: condaCreate + "python=3.13 pip && .venv/bin/pip install markupsafe",
		check:  "pip install six && uv pip install idna && uv run python -c 'import six, idna, ssl, markupsafe._speedups'",
	},
	"environment.yml": {
		files: []string{
			"shop.py", "", "setup.py", "import setuptools; setuptools.setup(name='shop', py_modules=['shop'])",
			"environment.yml", "channels: [conda-forge]\nvariables: {SEED: 7}\n" +
				"dependencies: [python=3.10, six=1.16, tqdm, pip, {pip: [python-dateutil, -e .]}]",
		},
		readme: condaCreate + "--file environment.yml", check: `tqdm --version && test "$SEED" = 7`,
	},
}

// TestRealRunProjects compares runs with plain uv and micromamba. It needs a package index and conda-forge.
func TestRealRunProjects(t *testing.T) {
	uv := rxtest.Path("out/clients/bin/uv")
	rxtest.Require(t, rxtest.Part("run"), rxtest.Root, rxtest.Programs(uv, "micromamba", "gcc"))

	// Neither node has uv or micromamba, so they download both.
	var conda struct{ Channels []string }
	info := newFolder(t, nil).with("micromamba").run(0, "info --json --no-rc").text
	rxtest.Must(t, json.Unmarshal([]byte(info), &conda))
	channel, _ := path.Split(conda.Channels[0])
	platforms := map[string]*platform{"isolated": newPlatform(t), "without root": newRootlessPlatform(t)}
	for _, p := range platforms {
		p.env = append(p.env, "PATH=/usr/bin:/bin:/usr/sbin:/sbin", "RXVISION_CONDA_CHANNEL="+channel)
		p.start()
	}

	tools := []string{"PATH=/usr/bin:" + filepath.Dir(uv) + ":" + os.Getenv("PATH"), "UV_SYSTEM_CERTS=1"}
	for name, layout := range projectLayouts {
		t.Run(name, func(t *testing.T) {
			f := newFolder(t, nil, append(layout.files, "list.txt", listPackages, "edited.py", "first")...)
			f.with("sh", tools...).run(0, "-c", layout.prepare)
			want := newFolder(t, nil).with("sh", tools...).
				run(0, "-c", "cp -a "+f.dir+"/. . && "+layout.readme+" && .venv/bin/python list.txt").find(t, `packages: \(.*`)

			args := append(layout.flags, "--", "sh", "-c", "python list.txt && "+cmp.Or(layout.check, "true"))
			for kind, p := range platforms {
				t.Run(kind, func(t *testing.T) {
					user := f.with(binary, "NOMAD_ADDR="+p.http())
					user.t = t
					user.run(0, "run", args...).has(t, want)
					user.write("edited.py", kind)
					again := user.run(0, "run", args...)
					again.has(t, want)
					again.lacks(t, "Resolving the packages", "Installing the")
				})
			}
		})
	}
}

// ownBackend builds the project "shop" without any package. The file "needs" holds its dependency.
const ownBackend = `import os, zipfile
def build_editable(folder, *_, **__):
    open("built.txt", "w").write("by the build\n")
    with zipfile.ZipFile(folder + "/shop-1-py3-none-any.whl", "w") as z:
        z.writestr("shop.pth", os.getcwd() + "/src")
        z.writestr("shop-1.dist-info/METADATA",
                   "Metadata-Version: 2.1\nName: shop\nVersion: 1\nRequires-Dist: " + open("needs").read())
        z.writestr("shop-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        z.writestr("shop-1.dist-info/entry_points.txt", "[console_scripts]\nshop-train = shop:main\n")
        z.writestr("shop-1.dist-info/RECORD", "")
    return "shop-1-py3-none-any.whl"`

// runOwnPackage needs the first two versions of "tiny" on the node's index.
func runOwnPackage(t *testing.T, f *folder) {
	const module = "import tiny\ndef main(): print(%q, tiny.VERSION, open('built.txt').read(), open('model', 'w').name)"
	f.write("backend.py", ownBackend, "needs", "tiny==1", "src/shop.py", fmt.Sprintf(module, "first"), "pyproject.toml",
		"[project]\nname = 'shop'\ndynamic = ['version', 'dependencies']\n"+byOwnBackend)
	f.run(0, small+"--name own -- shop-train").has(t, "first 1 by the build", "with the packages of pyproject.toml")

	f.write("src/shop.py", fmt.Sprintf(module, "edited"))
	edited := f.run(0, small+"-- shop-train")
	edited.has(t, "edited 1 by the build")
	edited.lacks(t, "Resolving", "Installing")

	f.write("needs", "tiny==2")
	f.run(0, small+"--resume own -- shop-train").has(t, "edited 2")
	f.run(0, small+"--with tiny==1 -- shop-train").has(t, "edited 1")

	f.run(0, "job download own -o out")
	stored := f.with("ls").run(0, "out")
	stored.has(t, "model")
	stored.lacks(t, "built.txt")
}

// runPrivateChanges checks that neither a task nor a build changes the packages of other runs.
func runPrivateChanges(t *testing.T, f *folder) {
	const (
		show    = `python -c "import os, tiny; print('version', tiny.VERSION, 'in', os.stat(tiny.__cached__).st_ino)"`
		replace = `f=$(echo $VIRTUAL_ENV/lib/*/*/tiny.py); chmod +w $f || true; echo VERSION = 8 >$f || sed -i s/1/99/ $f; `
	)
	f.write("requirements.txt", "tiny==1")
	shared := f.run(0, small+"-- sh -c", show).find(t, `version 1 in \d+`)

	f.run(0, small+"-- sh -c", "pip install tiny==2 && uv run "+show).has(t, "version 2")
	f.run(0, small+"-- sh -c", replace+show).has(t, "version 99")
	f.run(0, small+"--setup", replace, "--", "sh", "-c", show).has(t, "version 99")
	f.run(0, small+"-- sh -c", show).has(t, shared)

	f.write("old/sub/a", "", "gone/sub/a", "")
	f.run(0, small+"--setup", "mkdir empty; rm -r gone; mv old new; ln -s new old", "--", "sh", "-c", "ls -mF; "+show).
		has(t, shared, "empty/, new/, old@, requirements.txt\n")
}

// runOwnIndex installs from an index of the project's, which stalls for a while.
func runOwnIndex(t *testing.T, f *folder) {
	const wheel = "tiny-7-py3-none-any.whl"
	asked, proceed := make(chan struct{}), make(chan struct{})
	noteAsked, release := sync.OnceFunc(func() { close(asked) }), sync.OnceFunc(func() { close(proceed) })
	own := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Authorization") != "" {
			t.Errorf("the project's index got credentials for %s", r.URL)
		}
		if path.Base(r.URL.Path) != wheel {
			w.Header().Set("Content-Type", "text/html")
			fmt.Fprintf(w, `<a href="/%s">%[1]s</a>`, wheel)
			return
		}
		noteAsked()
		<-proceed
		w.Write(tinyWheel(7))
	}))
	defer own.Close()
	defer release()

	const (
		show = "import tiny; print('version', tiny.VERSION)"
		lock = "lock-version = '1.0'\ncreated-by = 'hand'\n[[packages]]\nname = 'tiny'\nversion = '7'\n" +
			"wheels = [{ url = '%s/" + wheel + "', hashes.sha256 = '%x' }]"
	)
	f.write("pylock.toml", fmt.Sprintf(lock, own.URL, sha256.Sum256(tinyWheel(7))))
	stalled := f.start(small+"-- python -c", show)
	select {
	case <-asked:
	case <-stalled.done:
	}
	f.run(0, small+"--requirements none --with tiny<3 --setup true -- python -c", show).has(t, "Installing", "version 2")
	release()
	stalled.end(0).has(t, "version 7")

	f.write("pylock.toml", fmt.Sprintf(lock, own.URL, sha256.Sum256(nil)))
	f.run(1, small+"-- true").has(t, "Hash mismatch")
	f.write("requirements.txt", "--index-url "+own.URL+"\ntiny")
	f.run(0, small+"--requirements requirements.txt -- python -c", show).has(t, "version 7")

	const hashed = "--index-url %s\nTiny==7 \\\n    --hash=sha256:%x # by hand"
	f.write("requirements.txt", fmt.Sprintf(hashed, own.URL, sha256.Sum256(tinyWheel(7))))
	f.run(0, small+"--requirements requirements.txt -- python -c", show).has(t, "version 7")
	f.write("requirements.txt", fmt.Sprintf(hashed, own.URL, sha256.Sum256(nil)))
	f.run(1, small+"--requirements requirements.txt -- true").has(t, "no file of tiny 7 has a SHA-256 digest")
	f.write("requirements.txt", fmt.Sprintf("%s/%s --hash=sha256:%x", own.URL, wheel, sha256.Sum256(nil)))
	f.run(1, small+"--requirements requirements.txt -- true").has(t, "no file of tiny 7 has a SHA-256 digest")
}

// runResumedVersions resumes a run with another package, after the index and a Git branch have moved on.
func runResumedVersions(t *testing.T, f *folder, index *packageIndex) {
	repository := newFolder(t, nil, "backend.py", ownBackend+"\nbuild_wheel = build_editable", "needs", "tiny",
		"pyproject.toml", byOwnBackend).with("sh")
	commit := func() string {
		return repository.run(0, "-c", "git init -q -b main . 2>/dev/null; git add . && "+
			"git -c user.name=a -c user.email= commit -q --allow-empty -m a && git update-server-info && git rev-parse HEAD",
		).find(t, "[0-9a-f]{40}")
	}
	server := httptest.NewServer(http.FileServer(http.Dir(repository.dir + "/.git")))
	defer server.Close()

	first := commit()
	index.versions.Store(1)
	f.write("requirements.txt", "shop @ git+"+server.URL+"/@main")
	f.run(0, small+"--name pinned -- touch model")
	commit()
	index.versions.Store(2)
	f.run(0, small+"--resume pinned --with tiny -- uv pip freeze").has(t, first, "tiny==1")
}

// runTorchOnGPU needs a node whose driver supports CUDA 12.4. Of PyTorch, it installs only the file with its versions.
func runTorchOnGPU(t *testing.T, f *folder) {
	run := func(code int, cuda, flags string) result {
		f.write("version.py", "__version__ = '2.16.0'\ncuda: Optional[str] = "+cuda)
		return f.run(code, small+flags+" --setup", "cd $VIRTUAL_ENV/lib/*/*/ && mkdir torch && cp $OLDPWD/version.py torch",
			"--", "true")
	}
	run(1, "None", "--gpus 1").has(t, "PyTorch 2.16.0 has no CUDA", "--cpu-fallback")
	run(0, "None", "--gpus 1 --cpu-fallback")
	run(0, "None", "")
	run(1, "'13.0'", "--gpus 1").has(t, "needs a driver for CUDA 13.0, and the node's supports 12.4")
}
