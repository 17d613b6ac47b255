// Package pyproject reads a Python project for package pyenv. It decides only which Python and which tool a project
// needs. What those tools install, and which files they read for that, is observed instead of predicted.
package pyproject

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Limits on files, in bytes.
const (
	maxListBytes     = 16 << 20 // requirements and locks
	maxSettingsBytes = 1 << 20
)

const settingsFile = "pyproject.toml"

// Code is the uploaded part of an untrusted working directory.
type Code struct {
	Dir   *taskfs.Dir
	Files []string // the paths of its files and links, sorted
}

func (c Code) has(name string) bool {
	_, found := slices.BinarySearch(c.Files, name)
	return found
}

// settings holds a part of pyproject.toml.
type settings struct {
	BuildSystem *struct{} `toml:"build-system"`
	Project     *struct {
		Python  string `toml:"requires-python"`
		Dynamic []string
		Scripts map[string]any
	}
	Groups map[string]any `toml:"dependency-groups"`
	Tool   struct {
		UV     struct{ Package *bool }
		Poetry *struct {
			PackageMode  *bool `toml:"package-mode"`
			Dependencies struct{ Python string }
			Group        map[string]struct{ Optional bool }
			Dev          map[string]any `toml:"dev-dependencies"`
		}
	}
}

// Read describes the project for a request.
func (c Code) Read(r cluster.PythonRequest) (p helper.Project, err error) {
	p.HasPython = slices.ContainsFunc(c.Files, isModule)
	var list []byte
	var s settings
	if r.File != "" {
		if list, err = c.Dir.ReadFile(r.File, maxListBytes); err != nil {
			return p, err
		}
		if s, err = c.readSettings(); err != nil {
			return p, err
		}
	}
	if err := c.readPackage(&p, r, s); err != nil {
		return p, err
	}

	p.Digest = c.digestNames(list)
	p.Pins = slices.DeleteFunc(c.readNote(helper.PinsNote), func(line string) bool { return !pin.MatchString(line) })
	if cluster.PythonFormatOf(r.File) == cluster.FormatConda {
		if err := c.readConda(&p, list, r.Version); err != nil {
			return p, fmt.Errorf("%s: %w", r.File, err)
		}
		return p, nil
	}
	p.Python, err = c.python(r, s, list)
	return p, err
}

func (c Code) readSettings() (s settings, _ error) {
	if !c.has(settingsFile) {
		return s, nil
	}
	text, err := c.Dir.ReadFile(settingsFile, maxSettingsBytes)
	if err != nil {
		return s, err
	}
	if err := toml.Unmarshal(text, &s); err != nil {
		return s, fmt.Errorf("%s: %w", settingsFile, err)
	}
	return s, nil
}

// readPackage decides whether the project itself is installed.
func (c Code) readPackage(p *helper.Project, r cluster.PythonRequest, s settings) error {
	format := cluster.PythonFormatOf(r.File)
	isOff := func(setting *bool) bool { return setting != nil && !*setting }
	poetry := s.Tool.Poetry
	optsOut := isOff(s.Tool.UV.Package) || (poetry != nil && isOff(poetry.PackageMode))
	described := s.Project != nil || poetry != nil || c.has("setup.cfg")
	hasBuild := c.has("setup.py") || (s.BuildSystem != nil && described)
	isDynamic := func(field string) bool { return strings.HasSuffix(field, "dependencies") }
	p.ListsDependencies = r.File == settingsFile && s.Project != nil && !slices.ContainsFunc(s.Project.Dynamic, isDynamic)
	listsExtras := p.ListsDependencies || format.IsLock()

	switch {
	case r.File == "", optsOut, !hasBuild && s.Project == nil:
		p.Own = ""
	case format == cluster.FormatPackage && (hasBuild || !p.ListsDependencies), len(r.Extras) > 0 && !listsExtras:
		p.Own = helper.OwnRequired
	case hasBuild, len(s.Project.Scripts) > 0:
		p.Own = helper.OwnOptional
	default:
		p.Own = helper.OwnUndeclared
	}
	if format == cluster.FormatPoetryLock {
		p.Groups = poetryGroups(s)
	}

	switch {
	case p.Own != "" || listsExtras:
		return nil
	case format == cluster.FormatPackage && poetry != nil:
		return errors.New("only Poetry can read the dependencies in this pyproject.toml: run `poetry lock`")
	case format == cluster.FormatPackage:
		return fmt.Errorf("%s describes no package: name another file with --requirements", r.File)
	case len(r.Extras) > 0:
		return errors.New("--extra needs a pyproject.toml or a setup.py that describes a package")
	}
	return nil
}

// poetryGroups returns the groups that `poetry install` includes. Its export would leave them out.
func poetryGroups(s settings) []string {
	names := slices.Collect(maps.Keys(s.Groups))
	if poetry := s.Tool.Poetry; poetry != nil {
		names = slices.AppendSeq(names, maps.Keys(poetry.Group))
		if poetry.Dev != nil {
			names = append(names, "dev")
		}
		names = slices.DeleteFunc(names, func(name string) bool { return poetry.Group[name].Optional })
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// python returns the first range of versions that the request or the project states.
func (c Code) python(r cluster.PythonRequest, s settings, list []byte) (string, error) {
	const pinFile = ".python-version"
	pinned, err := c.Dir.ReadFile(pinFile, maxSettingsBytes)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}
	var lock struct {
		Python string `toml:"requires-python"`
	}
	if cluster.PythonFormatOf(r.File) == cluster.FormatPylock {
		_ = toml.Unmarshal(list, &lock) // uv reports a damaged lock
	}

	stated := [][2]string{{"--python", r.Version}, {pinFile, cmp.Or(contentLines(pinned)...)}, {r.File, lock.Python}}
	if s.Project != nil {
		stated = append(stated, [2]string{settingsFile, s.Project.Python})
	}
	if s.Tool.Poetry != nil {
		stated = append(stated, [2]string{settingsFile, fromPoetry(s.Tool.Poetry.Dependencies.Python)})
	}
	for _, pair := range stated {
		if source, text := pair[0], pair[1]; text != "" {
			versions, ok := cluster.PythonRange(text)
			if !ok {
				return "", fmt.Errorf("%s asks for Python %.50q: choose a version with --python, such as 3.12", source, text)
			}
			return versions, nil
		}
	}
	return "", nil
}

var poetryTilde = regexp.MustCompile(`~ *(\d+\.\d+)((?:\.\d+)?)`)

// fromPoetry converts Poetry's own operators in a range of Python 3.
func fromPoetry(versions string) string {
	if versions == "*" {
		return ""
	}
	return poetryTilde.ReplaceAllString(strings.ReplaceAll(versions, "^", ">="), ">=$1$2,==$1.*")
}

// contentLines returns the lines of a text that are neither empty nor comments.
func contentLines(text []byte) (lines []string) {
	for line := range strings.Lines(string(text)) {
		line = strings.TrimSpace(line)
		if line != "" && line[0] != '#' {
			lines = append(lines, line)
		}
	}
	return lines
}

// pin matches the lines that are valid constraints on every node.
var pin = regexp.MustCompile(`^[\w.-]+(==| @ git\+)\S+( # \S+)?$`)

// readNote returns the lines of a note. A first attempt has none.
func (c Code) readNote(name string) []string {
	text, _ := c.Dir.ReadFile(path.Join(cluster.NotesDir, name), maxSettingsBytes)
	return strings.Split(strings.TrimSpace(string(text)), "\n")
}

func isModule(name string) bool { return path.Ext(name) == ".py" }

// digestNames returns helper.Project.Digest. A build can depend on a file that it does not read, because it exists.
func (c Code) digestNames(list []byte) string {
	sum := sha256.New()
	fmt.Fprintf(sum, "%x", sha256.Sum256(list))
	for _, name := range c.Files {
		fmt.Fprintf(sum, "%q %q", name, linkTarget(c.Dir, name))
		if info, err := c.Dir.Lstat(name); err == nil { // tar does not open empty files
			fmt.Fprintln(sum, info.Size() == 0, info.Mode()&0o100)
		}
	}
	return fmt.Sprintf("%x", sum.Sum(nil))
}

var (
	torchVersion = regexp.MustCompile(`(?m)^__version__\b.*= *['"]([\w.+-]{1,64})['"]`)
	torchCUDA    = regexp.MustCompile(`(?m)^cuda\b.*= *(?:None|['"]([\d.]{1,16})['"])`)
)

// ReadTorch describes the PyTorch in a folder of packages. Importing it would take seconds.
func ReadTorch(env *taskfs.Dir, site string) helper.Torch {
	text, _ := env.ReadFile(path.Join(site, "torch/version.py"), maxSettingsBytes) // most environments have none
	version, cuda := torchVersion.FindSubmatch(text), torchCUDA.FindSubmatch(text)
	if version == nil || cuda == nil {
		return helper.Torch{}
	}
	return helper.Torch{Version: string(version[1]), CUDA: string(cuda[1])}
}
