package runcmd

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/project"
)

// PythonFlags holds the flags for a Python environment.
type PythonFlags struct{ given cluster.PythonRequest }

// Add adds the flags.
func (p *PythonFlags) Add(f *pflag.FlagSet) {
	f.StringVar(&p.given.File, "requirements", "", `file that lists the Python packages, or "none" (default: a lock `+
		"file, requirements.txt, environment.yml, pyproject.toml or setup.py)")
	f.StringVar(&p.given.Version, "python", "", "version of Python, such as 3.10 (default: the project's, or the node's)")
	f.StringSliceVar(&p.given.Extras, "extra", nil, "optional dependencies of the project to install; repeatable")
	f.StringArrayVar(&p.given.With, "with", nil, `further packages to install, such as "tqdm,numpy<2"; repeatable`)
	f.StringVar(&p.given.Setup, "setup", "",
		`shell command that ends the installation, such as "pip install --no-build-isolation -e ."; its result is cached`)
}

// Request returns the packages that the flags name.
func (p *PythonFlags) Request() cluster.PythonRequest {
	req := p.given
	req.With = nil
	for _, list := range p.given.With {
		req.With = append(req.With, splitPackages(list)...)
	}
	if req.File == "none" {
		req.File = ""
	} else if req.File != "" {
		req.File = filepath.ToSlash(filepath.Clean(req.File))
	}
	return req
}

// For returns the packages for a command in a folder. Without a flag or an image, it looks for their list.
func (p *PythonFlags) For(
	code *project.Folder, command []string, image string, out *attach.Printer,
) (req cluster.PythonRequest, err error) {
	req = p.Request()
	if req.File != "" {
		if err := code.Require(req.File); err != nil {
			return req, fmt.Errorf("--requirements: %w", err)
		}
		return req, project.CheckRequirements(req.File)
	}
	if p.given.File == "none" || image != "" {
		return req, nil
	}

	var unused []string
	if req.File, unused, err = code.Requirements(); err != nil {
		return req, err
	}
	if len(unused) > 0 {
		const most = 5
		out.Notice("not installed: %s; --requirements chooses the file", strings.Join(unused[:min(len(unused), most)], ", "))
	}
	needsEnvironment := code.Has(".python-version") || slices.Contains([]string{"uv", "pip"}, command[0])
	if needsEnvironment && req.File == "" && len(req.With) == 0 {
		req.With = []string{"pip"}
	}
	return req, nil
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
