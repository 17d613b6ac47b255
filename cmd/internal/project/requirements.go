package project

import (
	"fmt"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"

	"github.com/rxvision/rxvision/cluster"
)

// A packageList is a file that lists Python packages.
type packageList struct {
	name   string
	export string // for a file that nodes cannot install: the command that converts it
}

// packageLists is in the order of preference. The result of an export comes before its source.
var packageLists = []packageList{
	{name: "uv.lock"},
	{name: "pylock.toml"},
	{name: "poetry.lock"},
	{name: "requirements.txt"},
	{name: "environment.yml"},
	{name: "environment.yaml"},
	{"pdm.lock", "pdm export -o requirements.txt"},
	{"Pipfile.lock", "pipenv requirements >requirements.txt"},
	{"Pipfile", "pipenv lock && pipenv requirements >requirements.txt"},
	{"pixi.lock", "pixi workspace export conda-environment environment.yml"},
	{"pixi.toml", "pixi workspace export conda-environment environment.yml"},
	{"conda-lock.yml", "conda-lock render --kind env --platform linux-64 --filename-template environment"},
	{name: "pyproject.toml"},
	{name: "setup.py"},
}

// Requirements returns the file that lists the project's Python packages, or "". It also returns the other files that
// the user may expect to be installed.
func (f *Folder) Requirements() (file string, unused []string, _ error) {
	for _, list := range packageLists {
		isPackage := cluster.PythonFormatOf(list.name) == cluster.FormatPackage // it is installed with any other file
		switch {
		case file == "" && f.listsPackages(list.name):
			file = list.name
		case !isPackage && exists(f.Dir, list.name) && !f.condaIncludes(list.name):
			unused = append(unused, list.name)
		}
	}

	if file == "" {
		for _, other := range f.Files {
			if looksLikeRequirements(other.Path) && !slices.Contains(unused, other.Path) {
				unused = append(unused, other.Path)
			}
		}
	}
	return file, unused, CheckRequirements(file)
}

// CheckRequirements returns an error for a known file of packages that nodes cannot install.
func CheckRequirements(file string) error {
	for _, list := range packageLists {
		if list.name == path.Base(file) && list.export != "" {
			return fmt.Errorf("%s cannot be installed: convert it with `%s`, or name another file with --requirements",
				file, list.export)
		}
	}
	return nil
}

// listsPackages reports whether the run gets one of packageLists, and can use it.
func (f *Folder) listsPackages(name string) bool {
	const settings = "pyproject.toml"
	switch {
	case !f.Has(name):
		return false
	case name == "uv.lock", name == "poetry.lock":
		return f.Has(settings)
	case name == "requirements.txt":
		return !f.condaIncludes(name)
	case name != settings:
		return true
	}

	// Many projects use the file only for the settings of tools. The node reports a damaged one.
	keys, err := toml.DecodeFile(filepath.Join(f.Dir, settings), new(struct{}))
	hasProject := keys.IsDefined("project") || keys.IsDefined("tool", "poetry")
	return err != nil || hasProject || (keys.IsDefined("build-system") && f.Has("setup.cfg"))
}

// condaIncludes reports whether the project's conda environment has pip install a file.
func (f *Folder) condaIncludes(file string) bool {
	line := regexp.MustCompile(`(?m)^[^#\n]*(-r|--requirement)[ =]*(file:|\./)?` + regexp.QuoteMeta(file))
	return slices.ContainsFunc([]string{"environment.yml", "environment.yaml"}, func(name string) bool {
		text, _ := os.ReadFile(filepath.Join(f.Dir, name)) // most projects have none
		return f.Has(name) && line.Match(text)
	})
}

// looksLikeRequirements reports whether a path is worth a hint, such as requirements/train.txt or conda.yaml.
func looksLikeRequirements(name string) bool {
	switch cluster.PythonFormatOf(name) {
	case cluster.FormatRequirements:
		return strings.Contains(name, "requirements")
	case cluster.FormatConda:
		return strings.HasPrefix(path.Base(name), "environment") || strings.HasPrefix(path.Base(name), "conda")
	}
	return false
}
