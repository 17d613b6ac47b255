package cluster

import (
	"crypto/sha256"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
)

// Limits of a Workspace, and of the folders that users upload.
const (
	MaxDataSources    = 16
	MaxDataFiles      = 500_000 // in one source
	MaxFolderParts    = 256
	MaxFolderVersions = 100 // the older ones are deleted, unless an unfinished job uses them
)

// DataDirName is the name of the directory with a task's data. It is next to the checkpoint directory.
const DataDirName = "rx-data"

// A Workspace turns a group's checkpoint directory into the working directory of its task, and fills it.
//
// Its inputs are stored trees of the job's namespace. "folder/NAME@ID" refers to a version of an uploaded folder.
// "job/ID" and "job/ID/GROUP" refer to the newest good checkpoint of a job, and with "@ID" to any of them.
type Workspace struct {
	Code   string // a folder, or ""
	Python string // path of a file in Code that has a PythonFormat, or ""
	Resume string // a job whose files the first attempt starts with, or ""
	Data   []DataSource

	// Tenant is the CreateIndex of the namespace. A later namespace of the same name must not get its cached files.
	// The jobs that evaluate models add TrustedTenant, and thus have a cache of their own.
	Tenant uint64
}

// TrustedTenant holds the bits of Workspace.Tenant that mark a job as the servers wrote it. A user's job could
// otherwise change the cached packages that it installs. 0.3.0 set only the higher bit, and users could reach that
// cache.
const TrustedTenant = 3 << 51

// Trusted reports whether the job is as the servers wrote it, so that no user may influence its tasks.
func (j *Job) Trusted() bool {
	return slices.ContainsFunc(j.TaskGroups, func(g *TaskGroup) bool {
		return g.Workspace != nil && g.Workspace.Tenant&TrustedTenant != 0
	})
}

// Untrusted returns a copy of the job that uses the caches of its namespace.
func (j *Job) Untrusted() *Job {
	j = Clone(j)
	for _, g := range j.TaskGroups {
		if g.Workspace != nil {
			g.Workspace.Tenant &^= TrustedTenant
		}
	}
	return j
}

// A DataSource appears as a folder in or beside the working directory.
type DataSource struct {
	Name   string // its path; see CheckFolderPath
	Source string // a Location that is not local, optionally followed by "#LABEL"
	// Path is the folder or file to take from a stored tree, or "". The servers move it here from the submitted Source.
	Path string `json:",omitempty"`
}

var folderName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9_.-]{0,99}$`)

// ValidFolderName reports whether name can be that of an uploaded folder.
func ValidFolderName(name string) bool { return folderName.MatchString(name) }

// FolderKey returns the key of the set that holds the versions of an uploaded folder. No group has an empty name.
func FolderKey(namespace, name string) CheckpointKey {
	return CheckpointKey{Namespace: namespace, JobID: FolderPrefix + name}
}

// Location returns the source without its label.
func (d DataSource) Location() string {
	location, _, _ := strings.Cut(d.Source, "#")
	return location
}

// InBucket reports whether the data is outside the region's store.
func (d DataSource) InBucket() bool {
	return !strings.HasPrefix(d.Source, FolderPrefix) && !strings.HasPrefix(d.Source, JobPrefix)
}

// CacheKey returns the entry in AttrCachedModels of the nodes that have some version of the data.
func (d DataSource) CacheKey(namespace string) string {
	location := d.Location()
	if l, _ := ParseLocation(location); l.Kind == LocationFolder {
		location = FolderPrefix + l.Name
	}
	if d.Path != "" {
		location += " " + d.Path
	}
	return CacheKey(fmt.Sprintf("%x", sha256.Sum256([]byte(namespace+" "+location))))
}

// SelectsData reports whether the group takes only a part of a stored tree. The receiver may be nil.
func (g *TaskGroup) SelectsData() bool {
	hasPath := func(d DataSource) bool { return d.Path != "" }
	return g != nil && g.Workspace != nil && slices.ContainsFunc(g.Workspace.Data, hasPath)
}

// Inputs returns the references to the stored trees that w needs. The receiver may be nil.
func (w *Workspace) Inputs() (refs []string) {
	if w == nil {
		return nil
	}
	for _, ref := range []string{w.Code, w.Resume} {
		if ref != "" {
			refs = append(refs, ref)
		}
	}
	for _, d := range w.Data {
		if !d.InBucket() {
			refs = append(refs, d.Location())
		}
	}
	return refs
}

// A Watchdog holds the limits on how long a group's main tasks may do nothing. A zero duration sets no limit.
type Watchdog struct {
	StuckAfter time.Duration // without output, saves or metrics
	Restart    bool          // a stuck allocation is replaced, up to MaxStuckRestarts times
	MaxGPUIdle time.Duration // a copy of the namespace's limit
}

// MaxStuckRestarts limits the replacements for Watchdog.Restart.
const MaxStuckRestarts = 3

// Types of the task events about a Watchdog.
const (
	EventStuck   = "Stuck"
	EventIdleGPU = "Idle GPU"
)

// FailedStuck reports whether a task of the allocation was stopped because it was stuck.
func (a *Allocation) FailedStuck() bool {
	for _, s := range a.Unpacked().TaskStates {
		if s == nil {
			continue
		}
		for _, e := range s.Events {
			if e != nil && e.Type == EventStuck && e.FailsTask {
				return true
			}
		}
	}
	return false
}

// MaxGPUIdle returns the value of MetaMaxGPUIdle, or 0.
func (n *Namespace) MaxGPUIdle() time.Duration {
	limit, _ := time.ParseDuration(n.Meta[MetaMaxGPUIdle]) // validated when it was set
	return limit
}

// NotesDir is the directory in a workspace in which the agent notes what a resumed run must get again.
const NotesDir = ".rxvision"

// IgnoreFile is the file in a project that names what is not uploaded, with patterns as in .gitignore.
const IgnoreFile = ".rxvisionignore"

// CommitKey is the key in a run's meta block with the Git commit of its code. The suffix "-dirty" marks changed code.
const CommitKey = "git_commit"
