package pyenv

import (
	"cmp"
	"encoding/json"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
)

// lockNotes returns the files with which any node installs the same packages again; see cluster.LockNote.
func (in *Installer) lockNotes(resolved helper.Report) map[string][]byte {
	request := cluster.PythonRequest{File: cluster.LockNote, Setup: in.Request.Setup}
	request.Version = strings.TrimSuffix(in.base.Version, path.Ext(in.base.Version)) // any patch release has its ABI
	lock := pylock(resolved.Packages)
	if in.project.Conda != nil {
		request = in.Request
		request.File = path.Join(path.Dir(request.File), cluster.CondaLockNote) // its section for pip has relative paths
		request.Version = ""
		lock = in.condaLock(resolved.Packages)
	}
	text, _ := json.Marshal(request) // it holds only strings
	return map[string][]byte{cluster.LockRequestNote: text, path.Base(request.File): lock}
}

// ownFolder matches the entry of the project itself. It is installed anyway, and its path changes.
var ownFolder = regexp.MustCompile(`(?s)\[packages\.directory\].*\bpath = "(/[^"]*|\.?)"`)

// pylock returns packages in the format of PEP 751.
func pylock(packages []helper.Package) []byte {
	var entries []string
	for _, p := range packages {
		if !ownFolder.MatchString(p.Lock) {
			entries = append(entries, p.Lock)
		}
	}
	if entries == nil {
		entries = []string{"packages = []"}
	}
	return note("lock-version = \"1.0\"\ncreated-by = \"rxvision\"\n", entries)
}

// condaLock returns the project's environment.yml with the digests of all packages. JSON is a form of YAML.
func (in *Installer) condaLock(packages []helper.Package) []byte {
	conda := in.project.Conda
	var dependencies []any
	for _, spec := range conda.Specs {
		dependencies = append(dependencies, spec)
	}
	pip := slices.Clone(in.project.Pip)
	for _, p := range packages {
		if line := cmp.Or(p.Requirement, p.Pin); line != "" {
			pip = append(pip, line)
		}
	}
	if pip != nil {
		dependencies = append(dependencies, map[string]any{"pip": pip})
	}

	text, _ := json.MarshalIndent(map[string]any{ // it holds only strings
		"channels": conda.Channels, "dependencies": dependencies, "variables": conda.Variables,
		"rxvision-sha256": in.base.CondaDigests,
	}, "", "  ")
	return text
}

// checkCondaDigests returns an error unless the installed packages are those of a lock, if there is one.
func checkCondaDigests(installed, locked map[string]string) error {
	if len(locked) == 0 {
		return nil
	}
	for _, name := range slices.Sorted(maps.Keys(installed)) {
		if installed[name] == "" || installed[name] != locked[name] {
			return cluster.Errorf(cluster.CodeInvalid, "%.200s has the SHA-256 digest %.64q, but the lock has %.64q: "+
				"check the node's --conda-channel, or deploy the model from its path again", name, installed[name], locked[name])
		}
	}
	return nil
}
