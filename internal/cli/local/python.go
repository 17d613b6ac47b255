package local

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// UsePython puts a Python environment and this program on the PATH of the processes that dev starts, and so of their
// tasks. It returns the paths that an isolated task needs in order to run them.
func UsePython(ctx context.Context, env string) ([]string, error) {
	env, err := filepath.Abs(env)
	if err != nil {
		return nil, err
	}
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	bin := filepath.Join(env, "bin")

	// A virtual environment links to an interpreter elsewhere, through a path that may itself be a link.
	const script = `import os, sys
print(sys.base_prefix, os.path.realpath(sys.base_prefix), os.path.dirname(sys._base_executable), sep="\n")`
	out, err := exec.CommandContext(ctx, filepath.Join(bin, "python"), "-I", "-c", script).Output()
	if err != nil {
		return nil, fmt.Errorf("%w: name the directory of a virtual or conda environment", err)
	}
	paths := []string{env, self}
	for line := range strings.Lines(string(out)) {
		path := strings.TrimSpace(line)
		visible := func(dir string) bool { return strings.HasPrefix(path+"/", dir+"/") }
		if path != "/" && !slices.ContainsFunc(append([]string{"/usr", "/bin"}, paths...), visible) {
			paths = append(paths, path)
		}
	}
	return paths, os.Setenv("PATH", strings.Join([]string{bin, filepath.Dir(self), os.Getenv("PATH")}, ":"))
}

// pipIndex matches the setting in pip's configuration files.
var pipIndex = regexp.MustCompile(`(?m)^index[-_]url *[=:] *(https?://\S+)`)

// UseOwnIndex sets a variable to the package index that the user has set for uv or pip, unless it has a value.
func UseOwnIndex(variable string) error {
	index := cmp.Or(os.Getenv(variable), os.Getenv("UV_DEFAULT_INDEX"), os.Getenv("UV_INDEX_URL"),
		os.Getenv("PIP_INDEX_URL"))
	config, _ := os.UserConfigDir() // without it, the file is not found
	for _, file := range []string{
		os.Getenv("PIP_CONFIG_FILE"), config + "/pip/pip.conf", os.Getenv("HOME") + "/.pip/pip.conf", "/etc/pip.conf",
	} {
		text, _ := os.ReadFile(file) // most do not exist
		if m := pipIndex.FindSubmatch(text); m != nil {
			index = cmp.Or(index, string(m[1]))
		}
	}
	if !strings.HasPrefix(index, "http") {
		return nil
	}
	return os.Setenv(variable, index)
}
