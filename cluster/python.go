package cluster

import (
	"encoding/json"
	"io/fs"
	"path"
	"regexp"
	"strings"
)

// A PythonFormat is a kind of file that lists Python packages.
type PythonFormat string

// The formats that nodes can install.
const (
	FormatRequirements PythonFormat = "requirements" // pip's
	FormatPackage      PythonFormat = "package"      // pyproject.toml or setup.py
	FormatConda        PythonFormat = "conda"        // environment.yml
	FormatUVLock       PythonFormat = "uv"
	FormatPoetryLock   PythonFormat = "poetry"
	FormatPylock       PythonFormat = "pylock" // PEP 751
)

// PythonFormatOf returns the format of a path in a project, or "" if nodes cannot install that file.
func PythonFormatOf(file string) PythonFormat {
	isPylock, _ := path.Match("pylock.*.toml", file) // the pattern is valid
	switch extension := path.Ext(file); {
	case !fs.ValidPath(file):
		return ""
	case file == "pyproject.toml", file == "setup.py":
		return FormatPackage
	case file == "uv.lock":
		return FormatUVLock
	case file == "poetry.lock":
		return FormatPoetryLock
	case file == "pylock.toml", isPylock:
		return FormatPylock
	case extension == ".txt", extension == ".in":
		return FormatRequirements
	case extension == ".yml", extension == ".yaml":
		return FormatConda
	}
	return ""
}

// IsLock reports whether files of the format state the version of every package.
func (f PythonFormat) IsLock() bool {
	return f == FormatUVLock || f == FormatPoetryLock || f == FormatPylock
}

var (
	pythonVersion = regexp.MustCompile(`^(?:c?python[@-]?)?(3(?:\.\d{1,2})?)(\.\d{1,2})?(?:\.\*)?$`)
	pythonBounds  = regexp.MustCompile(`^(?:(?:[<>]=?|[=!~]=)\d[\w.*]{0,15},){1,16}$`)
)

// PythonRange converts a version of Python, such as "3.10", or bounds such as ">= 3.9, < 3.13". Both uv and conda
// understand the result.
func PythonRange(text string) (versions string, ok bool) {
	text = strings.TrimSuffix(strings.ReplaceAll(text, " ", ""), ",")
	switch m := pythonVersion.FindStringSubmatch(text); {
	case m == nil:
		return text, pythonBounds.MatchString(text + ",")
	case m[2] == "":
		return "==" + m[1] + ".*", true
	default:
		return "==" + m[1] + m[2], true
	}
}

// A PythonRequest describes the environment that a group asks for.
type PythonRequest struct {
	File    string   // see Workspace.Python
	Version string   // of Python, such as "3.10" or ">=3.11"; "" leaves it to the project
	Extras  []string // of the project
	With    []string // further requirements
	Setup   string   // a shell command that runs last
}

// PythonRequest returns the group's settings for its environment. The receiver may be nil.
func (g *TaskGroup) PythonRequest() PythonRequest {
	if g == nil || g.Workspace == nil {
		return PythonRequest{}
	}
	if t := g.ProgramTask(); t != nil && t.Server.Program != nil {
		return t.Server.Program.Packages
	}
	r := PythonRequest{
		File: g.Workspace.Python, Version: g.Meta[MetaPythonVersion], Extras: strings.Fields(g.Meta[MetaPythonExtras]),
		Setup: g.Meta[MetaPythonSetup],
	}
	if json.Unmarshal([]byte(g.Meta[MetaPythonWith]), &r.With) != nil {
		r.With = nil // servers refuse a malformed list
	}
	return r
}

// Installs reports whether the request needs an environment.
func (r PythonRequest) Installs() bool { return r.File != "" || r.hasOptions() }

func (r PythonRequest) hasOptions() bool {
	return r.Version != "" || r.Setup != "" || len(r.Extras)+len(r.With) > 0
}

// TunesPython reports whether the group has a file or a setting for its environment that 0.3.0 does not know. The
// receiver may be nil.
func (g *TaskGroup) TunesPython() bool {
	r := g.PythonRequest()
	knownFile := PythonFormatOf(r.File) == FormatRequirements || r.File == "pyproject.toml" || r.File == "uv.lock"
	return r.hasOptions() || (r.File != "" && !knownFile)
}
