package e2e

import (
	"cmp"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// benchEnvironments compares the time and disk that Python environments take with those of release 0.3.0.
// RUN_PACKAGES replaces the requirements by others from the same wheels. The script imports the first.
func benchEnvironments(t *testing.T, compare func(name string, ours, peers float64)) {
	if os.Geteuid() != 0 {
		t.Skip("isolated runs need root: run this test with sudo")
	}
	packages := strings.Fields(cmp.Or(os.Getenv("RUN_PACKAGES"), "torch transformers"))
	index := serveWheels(t, rxtest.Path("out/bench/wheels"))

	compareWithRelease(t, "environment_", compare, func(t *testing.T, program string) map[string]float64 {
		return measureEnvironments(t, program, index, packages)
	})
}

// compareWithRelease measures this build and release 0.3.0. Each has a subtest, which deletes its files when it ends.
func compareWithRelease(
	t *testing.T, prefix string, compare func(name string, ours, peers float64),
	measure func(t *testing.T, program string) map[string]float64,
) {
	var ours, old map[string]float64
	t.Run("current", func(t *testing.T) { ours = measure(t, binary) })
	t.Run("release", func(t *testing.T) { old = measure(t, rxtest.Path("out/tools/rxvision-0.3.0")) })
	for name, value := range ours {
		if before, ok := old[name]; ok {
			compare(prefix+name, value, before)
		}
	}
}

// serveWheels returns the URL of a package index with the wheels in a directory.
func serveWheels(t *testing.T, dir string) string {
	wheels, err := os.ReadDir(dir)
	rxtest.Must(t, err)
	normalize := strings.NewReplacer("_", "-", ".", "-").Replace

	mux := http.NewServeMux()
	mux.Handle("/files/", http.StripPrefix("/files/", http.FileServer(http.Dir(dir))))
	mux.HandleFunc("/simple/{name}/", func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "text/html")
		for _, wheel := range wheels {
			name, _, _ := strings.Cut(wheel.Name(), "-")
			if strings.EqualFold(normalize(name), r.PathValue("name")) {
				fmt.Fprintf(w, "<a href=\"/files/%s\">%[1]s</a>\n", wheel.Name())
			}
		}
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	return server.URL + "/simple"
}

// measureEnvironments returns the figures of one program. A time lasts from the command until the import is done.
func measureEnvironments(t *testing.T, program, index string, packages []string) map[string]float64 {
	p := newPlatform(t)
	p.program = program
	p.env = []string{"RXVISION_PYTHON_INDEX=" + index, "PATH=/usr/bin:/bin:/usr/sbin:/sbin"}
	p.start()
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http()}, "requirements.txt", "wheel").with(program)
	f.run(0, "run -- true").lacks(t, "not isolated") // the node fetches its tools

	edits := 0
	editAndRun := func(script, command string) float64 {
		edits++
		f.write(script, fmt.Sprintf("import %s\nprint('import is', 'done', %d, flush=True)\n", packages[0], edits))
		syscall.Sync()
		var c *call
		took := seconds(func() {
			c = f.start("run -- " + command)
			c.await(fmt.Sprint("import is done ", edits))
		})
		c.end(0)
		t.Logf("%s: %.2f s", command, took)
		return took
	}
	afterEdit := func(script, command string) float64 {
		times := []float64{editAndRun(script, command), editAndRun(script, command), editAndRun(script, command)}
		slices.Sort(times)
		return times[1]
	}
	figures := map[string]float64{}
	install := func(name string, requirements ...string) {
		before := diskMiB(f, p.data)
		f.write("requirements.txt", strings.Join(requirements, "\n"))
		figures[name+"_seconds"] = editAndRun("main.py", "python main.py")
		figures[name+"_mib"] = diskMiB(f, p.data) - before
	}

	install("first", packages...)
	figures["edit_seconds"] = afterEdit("main.py", "python main.py")
	install("added_package", append(slices.Clone(packages), "six")...)

	// The release installs no project, and only extends PYTHONPATH. Reusing its time saves a third copy of PyTorch.
	figures["edit_installed_seconds"] = figures["edit_seconds"]
	if program == binary {
		f.write("requirements.txt", strings.Join(packages, "\n")+"\n-e .\n")
		f.write("src/own/__init__.py", "", "pyproject.toml", "[project]\nname = 'own'\nversion = '1'\n"+
			"[build-system]\nrequires = ['setuptools']\nbuild-backend = 'setuptools.build_meta'\n")
		editAndRun("src/own/train.py", "python -m own.train")
		figures["edit_installed_seconds"] = afterEdit("src/own/train.py", "python -m own.train")
	}
	t.Log(figures)
	return figures
}

// diskMiB returns the space that a directory takes. Hard links count once, and mounted views not at all.
func diskMiB(f *folder, dir string) float64 {
	out := f.with("sh").run(0, "-c", `du -skx "$0" 2>/dev/null | cut -f1`, dir) // files may vanish meanwhile
	kib, err := strconv.ParseFloat(strings.TrimSpace(out.text), 64)
	rxtest.Must(f.t, err)
	return kib / 1024
}
