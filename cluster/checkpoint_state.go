package cluster

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strings"
)

// CheckpointPlaceholder stands for the path of the restored checkpoint in MetaResumeArgs.
const CheckpointPlaceholder = "{checkpoint}"

// Scratch returns the patterns in MetaScratch.
func (g *TaskGroup) Scratch() []string { return strings.Fields(g.Meta[MetaScratch]) }

// ResumeArgs returns the arguments in MetaResumeArgs, or nil if it is missing or malformed.
func (g *TaskGroup) ResumeArgs() (args []string) {
	if json.Unmarshal([]byte(g.Meta[MetaResumeArgs]), &args) != nil {
		return nil
	}
	return args
}

// TunesRestore reports whether the group has MetaScratch or MetaResumeArgs. The receiver may be nil.
func (g *TaskGroup) TunesRestore() bool {
	return g != nil && (g.Meta[MetaScratch] != "" || g.Meta[MetaResumeArgs] != "")
}

// MaxOverfull limits the paths in CheckpointTree.Overfull.
const MaxOverfull = 16

// MaxCheckpointEntries limits the names in CheckpointTree.Entries.
const MaxCheckpointEntries = 5

// CheckpointKind states when a state of the checkpoint directory was taken.
type CheckpointKind string

// The values of CheckpointKind.
const (
	KindEntry  CheckpointKind = ""       // not a state, but one file or directory, as version 0.2.0 stored them
	KindSaved  CheckpointKind = "saved"  // the task's writes had settled
	KindLogs   CheckpointKind = "logs"   // like KindSaved, but only logs have grown since the previous state
	KindFinal  CheckpointKind = "final"  // the tasks of a batch job had succeeded
	KindFailed CheckpointKind = "failed" // a task had ended during a save; no run resumes from this
	KindFolder CheckpointKind = "folder" // not a state, but a version of a folder that a user has uploaded
)

// CheckpointTree describes a part that holds a rank's whole directory.
type CheckpointTree struct {
	// These digests change with any file, with any file but the logs, and with the files of tensors. Each is "" while
	// those files are as the run found them.
	All, Saves, Tensors string

	Failed    bool     // the task has ended, and files may be half written
	Announced bool     // the part's Name and Step come from rx_checkpoint.json
	Sharded   bool     // the newest files are in a format to which every rank of a gang contributes
	Entries   []string // the newest names at the top of the directory
	Omitted   int      // number of the other names

	// Overfull lists the folders that are left out, because they have too many files. An entry such as "*.jpg" stands
	// for the files with that extension at the top of the directory, and "*/*" for all larger folders there.
	Overfull []string `json:",omitempty"`
}

// ValidCheckpointPath reports whether path is below a checkpoint directory and is safe to print.
func ValidCheckpointPath(path string) bool {
	return fs.ValidPath(path) && path != "." && len(path) <= MaxCheckpointPath && Printable(path) == path
}

// CheckpointWork returns a digest of what a group runs. It leaves out resources, priority, placement, sidecars, the rx_
// keys apart from those of a Workspace, and the values that templates render. Checkpoints store the digest, so its
// inputs must never change.
func (j *Job) CheckpointWork(g *TaskGroup) string {
	sum := sha256.New()
	add := func(values ...any) {
		text, _ := json.Marshal(values) // cannot fail for strings, numbers and their collections
		sum.Write(text)
	}
	addMap := func(name string, m map[string]string) {
		for _, key := range slices.Sorted(maps.Keys(m)) {
			if name != "meta" || !strings.HasPrefix(key, MetaPrefix) {
				add(name, key, m[key])
			}
		}
	}

	add(string(j.Payload))
	addMap("meta", j.Meta)
	addMap("meta", g.Meta)
	if g.Gang != nil && g.Count > 1 {
		add(g.Count)
	}
	if w := g.Workspace; w != nil {
		add(w.Code, w.Python, w.Resume, w.Data)
	}
	for _, v := range g.VolumeRequests() {
		add(v.Name, v.Source)
	}
	for _, t := range g.Tasks {
		if l := t.Lifecycle; l != nil && (l.Sidecar || !l.Is(HookPrestart)) {
			continue
		}
		add(t.Driver, string(t.Config))
		addMap("env", t.Env)
		addMap("meta", t.Meta)
		for _, a := range t.Artifacts {
			add(a.GetterSource, a.RelativeDest, a.GetterOptions["ref"], a.GetterOptions["checksum"])
		}
		for _, tmpl := range t.Templates {
			add(tmpl.SourcePath, tmpl.DestPath, tmpl.EmbeddedTmpl)
		}
	}
	return fmt.Sprintf("%x", sum.Sum(nil)[:16])
}

// ResumeFrom returns the checkpoint that a new attempt of group g continues from, or nil if it starts afresh.
func (s *CheckpointSet) ResumeFrom(j *Job, g *TaskGroup) *StoredCheckpoint {
	work := j.CheckpointWork(g)
	seen := map[uint64]bool{}
	for _, c := range slices.Backward(s.Stored) {
		if c.Kind == KindFailed || seen[c.Run] {
			continue
		}
		seen[c.Run] = true

		switch {
		case g.Checkpoints.Continue, c.Kind == KindEntry: // an entry does not record its work
			return c
		case c.Work != work:
			continue
		case c.Kind == KindFinal && c.JobIndex != j.JobModifyIndex:
			return nil
		}
		return c
	}
	return nil
}

// States returns the good states of the current run, newest first.
func (s *CheckpointSet) States() (states []*StoredCheckpoint) {
	for _, c := range slices.Backward(s.Stored) {
		if c.Run == s.Run && c.Kind != KindEntry && c.Kind != KindFailed {
			states = append(states, c)
		}
	}
	return states
}

// Head returns the newest good state of the current run, or nil.
func (s *CheckpointSet) Head() *StoredCheckpoint {
	if states := s.States(); states != nil {
		return states[0]
	}
	return nil
}

// Changes reports which digests of a rank's tree differ from those in the newest good state.
func (s *CheckpointSet) Changes(rank int) (all, saves, tensors bool) {
	w := s.Writers[rank]
	if w.Tree == nil {
		return false, false, false
	}
	old := new(CheckpointTree)
	if p := s.Head().Part(rank); p != nil && p.Revision > w.Opened {
		old = p.Tree
	}
	now := w.Tree.Tree
	return now.All != old.All, now.Saves != old.Saves, now.Tensors != old.Tensors
}

// Savers returns the ranks that have written tensors since the newest good state.
func (s *CheckpointSet) Savers() (ranks []int) {
	for rank := range s.Writers {
		if _, _, tensors := s.Changes(rank); tensors {
			ranks = append(ranks, rank)
		}
	}
	return ranks
}

// Lagging returns the ranks whose share of a save is missing. A rank has a share if it had one in the previous save,
// or if the format gives one to every rank.
func (s *CheckpointSet) Lagging() (ranks []int) {
	savers := s.Savers()
	if savers == nil {
		return nil
	}
	needsAll := slices.ContainsFunc(savers, func(rank int) bool { return s.Writers[rank].Tree.Tree.Sharded })
	var previous []int
	if head := s.Head(); head != nil {
		previous = head.Savers
	}
	for rank, w := range s.Writers {
		expected := needsAll || slices.Contains(previous, rank)
		if expected && !w.Succeeded && !slices.Contains(savers, rank) {
			ranks = append(ranks, rank)
		}
	}
	return ranks
}

// Label returns the text that names a checkpoint in messages.
func (c *StoredCheckpoint) Label() string { return cmp.Or(c.Name, c.ID()) }

// Overfull returns what any of the checkpoint's parts has left out; see CheckpointTree.
func (c *StoredCheckpoint) Overfull() (paths []string) {
	for _, p := range c.Parts {
		if p.Tree != nil {
			paths = append(paths, p.Tree.Overfull...)
		}
	}
	slices.Sort(paths)
	return slices.Compact(paths)
}
