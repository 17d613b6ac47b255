package cluster

import (
	"encoding/json"
	"regexp"
	"slices"
	"strings"
)

// Artifact is a file, archive or repository that is fetched into the task directory before the task starts (Nomad:
// artifact block).
type Artifact struct {
	GetterSource   string
	GetterOptions  map[string]string // added to the query of GetterSource
	GetterHeaders  map[string]string
	GetterMode     string // any, file or dir
	GetterInsecure bool
	RelativeDest   string
	Chown          bool `json:",omitempty"`
}

var (
	// plainSource matches the sources that every agent can fetch: a file or an HTTP URL, without a query.
	plainSource = regexp.MustCompile(`^(https?://|file://|/|\$\{)[^?]*$`)
	archiveName = regexp.MustCompile(`\.(tar|tgz|tbz2|txz|tzst|zip|gz|bz2|xz|zst)$`)
)

// plain reports whether the artifact is a single file with at most a SHA-256 checksum.
func (a *Artifact) plain() bool {
	for name, value := range a.GetterOptions {
		sha256 := name == "checksum" && strings.HasPrefix(value, "sha256:")
		if packed := name == "archive" && value == "false"; !sha256 && !packed {
			return false
		}
	}
	unpacks := a.GetterOptions["archive"] == "" && archiveName.MatchString(a.GetterSource)
	flags := a.GetterInsecure || a.Chown || a.GetterMode == "dir"
	return plainSource.MatchString(a.GetterSource) && !unpacks && !flags
}

// usesArtifactOptions reports whether the group has an artifact that is not plain.
func (g *TaskGroup) usesArtifactOptions() bool {
	return slices.ContainsFunc(g.Tasks, func(t *Task) bool {
		return t != nil && slices.ContainsFunc(t.Artifacts, func(a *Artifact) bool { return a != nil && !a.plain() })
	})
}

// usesProcessOptions reports whether a task sets a key of exec or raw_exec that older agents do not know.
func (g *TaskGroup) usesProcessOptions() bool {
	return slices.ContainsFunc(g.Tasks, func(t *Task) bool {
		if t == nil || t.Driver != "exec" && t.Driver != "raw_exec" {
			return false
		}
		var keys map[string]json.RawMessage
		if json.Unmarshal(t.Config, &keys) != nil {
			return false
		}
		for _, basic := range []string{"command", "args", "work_dir"} {
			delete(keys, basic)
		}
		return len(keys) > 0
	})
}
