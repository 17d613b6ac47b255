package runcmd

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/project"
)

// addEnvironment adds the flags for a run's Python environment.
func (r *runFlags) addEnvironment(f *pflag.FlagSet) {
	f.StringVar(&r.requirements, "requirements", "", `file that lists the Python packages, or "none" (default: a lock `+
		"file, requirements.txt, environment.yml, pyproject.toml or setup.py)")
	f.StringVar(&r.request.Python, "python", "", "version of Python, such as 3.10 (default: the project's, or the node's)")
	f.StringSliceVar(&r.request.Extras, "extra", nil, "optional dependencies of the project to install; repeatable")
	f.StringArrayVar(&r.request.With, "with", nil, `further packages to install, such as "tqdm,numpy<2"; repeatable`)
	f.StringVar(&r.request.Setup, "setup", "",
		`shell command that ends the installation, such as "pip install --no-build-isolation -e ."; its result is cached`)
	f.BoolVar(&r.request.CPUFallback, "cpu-fallback", false, "start even if PyTorch cannot use the run's GPUs")
}

// readEnvironment completes the request's settings for Python.
func (r *runFlags) readEnvironment(code *project.Folder, out *attach.Printer) (err error) {
	req := &r.request
	var packages []string
	for _, list := range req.With {
		packages = append(packages, splitPackages(list)...)
	}
	req.With = packages

	if r.requirements != "" && r.requirements != "none" {
		req.Requirements = filepath.ToSlash(filepath.Clean(r.requirements))
		if err := code.Require(req.Requirements); err != nil {
			return fmt.Errorf("--requirements: %w", err)
		}
		return project.CheckRequirements(req.Requirements)
	}
	if r.requirements == "none" || req.Image != "" {
		return nil
	}

	var unused []string
	if req.Requirements, unused, err = code.Requirements(); err != nil {
		return err
	}
	if len(unused) > 0 {
		const most = 5
		out.Notice("not installed: %s; --requirements chooses the file", strings.Join(unused[:min(len(unused), most)], ", "))
	}
	needsEnvironment := code.Has(".python-version") || slices.Contains([]string{"uv", "pip"}, req.Command[0])
	if needsEnvironment && req.Requirements == "" && len(req.With) == 0 {
		req.With = []string{"pip"}
	}
	return nil
}

// splitPackages splits a list at the commas between packages, as uv does. "a[x,y]>=1,<2,b" has two packages.
func splitPackages(list string) (packages []string) {
	for part := range strings.SplitSeq(list, ",") {
		part = strings.TrimSpace(part)
		last := len(packages) - 1
		inBrackets := last >= 0 && strings.Count(packages[last], "[") > strings.Count(packages[last], "]")
		isBound := last >= 0 && strings.IndexAny(part, "<>=!~") == 0
		if inBrackets || isBound {
			packages[last] += "," + part
		} else {
			packages = append(packages, part)
		}
	}
	return packages
}
