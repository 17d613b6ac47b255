package cluster

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
)

// Defaults and limits of a CheckpointPolicy.
const (
	DefaultCheckpointKeep      = 3
	MaxCheckpointKeep          = 100
	DefaultCheckpointRetention = 30 * 24 * time.Hour
	DefaultCheckpointInterval  = 2 * time.Hour
)

// Limits on a CheckpointSet.
const (
	MaxCheckpointName   = 255 // bytes
	MaxCheckpointSeries = 16  // the series that was written longest ago is deleted first
	MaxCheckpointBest   = 4   // names in CheckpointPart.Best
	MaxPendingParts     = 16  // per rank; the oldest is dropped first
)

// DefaultMaxCheckpointGB is the default of MetaMaxCheckpointGB.
const DefaultMaxCheckpointGB = 1024

// CheckpointDirName is the name of the checkpoint directory in an allocation's directory.
const CheckpointDirName = "checkpoints"

// CheckpointPolicy makes a group's checkpoints follow it from node to node. It is configured by the group's meta keys
// that start with rx_checkpoint.
type CheckpointPolicy struct {
	Keep      int           // number of states to keep
	Retention time.Duration // age at which a checkpoint is deleted, unless an unfinished job would resume from it
	Interval  time.Duration // a running group that stores no checkpoint for this long is overdue
	// Continue makes a new attempt resume even if the work has changed or finished.
	Continue bool `json:",omitempty"`
}

// CheckpointTask returns the task that has the group's checkpoint directory: the leader, or else the only main task.
// It returns nil if the group has no such task, or no checkpoints.
func (g *TaskGroup) CheckpointTask() *Task {
	if g.Checkpoints == nil {
		return nil
	}
	return g.LeadTask()
}

// LeadTask returns the group's leader, or else its only main task, or nil.
func (g *TaskGroup) LeadTask() *Task {
	var main []*Task
	for _, t := range g.Tasks {
		if t.Leader {
			return t
		}
		if t.Lifecycle == nil {
			main = append(main, t)
		}
	}
	if len(main) != 1 {
		return nil
	}
	return main[0]
}

// MovesWithCheckpoints reports whether allocations of g may be moved to empty a node, once they have a checkpoint. A
// move would restart a whole gang, start a run time limit over, and may leave the data of a volume behind.
func (j *Job) MovesWithCheckpoints(g *TaskGroup) bool {
	allowed := g != nil && g.Preempt != nil && g.Preempt.Move
	resumes := allowed && j.Type == JobTypeBatch && g.Checkpoints != nil
	return resumes && g.Gang == nil && !g.limited() && len(g.Volumes) == 0
}

// CheckpointKey identifies the work that a series of allocations continues: a gang, or one index of another group.
type CheckpointKey struct {
	Namespace, JobID, Group string
	Index                   int // 0 for a gang
}

// CheckpointKeyOf returns the key of an allocation of group g, its rank, and the number of ranks that share the key.
func CheckpointKeyOf(a *Allocation, g *TaskGroup) (key CheckpointKey, rank, ranks int) {
	key = CheckpointKey{Namespace: a.Namespace, JobID: a.JobID, Group: a.TaskGroup}
	if g.Gang != nil {
		return key, IndexOf(a.Name), g.Count
	}
	key.Index = IndexOf(a.Name)
	return key, 0, 1
}

// JobKey returns the key of the job.
func (k CheckpointKey) JobKey() JobKey { return JobKey{k.Namespace, k.JobID} }

// Dir returns the directory of the key's objects in a bucket.
func (k CheckpointKey) Dir() string {
	sum := sha256.Sum256(fmt.Appendf(nil, "%q %q %q %d", k.Namespace, k.JobID, k.Group, k.Index))
	return fmt.Sprintf("%x", sum[:16])
}

// CheckpointSet holds the checkpoints of one CheckpointKey. It outlives its job.
type CheckpointSet struct {
	Key    CheckpointKey
	Policy CheckpointPolicy    // of the latest attempt
	Stored []*StoredCheckpoint // complete checkpoints, oldest first

	// Attempt is the CreateIndex of the only allocations that may write. Writers holds them by rank.
	Attempt uint64
	Writers []CheckpointWriter
	// Revision counts the parts that writers have added.
	Revision    uint64
	ModifyIndex uint64

	// Run is the Attempt at which the current work started afresh. It is 0 if that was under version 0.2.0.
	Run uint64 `json:",omitempty"`
	// Combined is the Revision at which the last state was stored.
	Combined uint64 `json:",omitempty"`
	// Started is when a task last started with the set.
	Started Time `json:",omitempty"`
	// Timeline is set only in the copy that a node receives. It changes when the servers are restored.
	Timeline string `json:",omitempty"`
}

// CheckpointWriter is the state of one rank of the current attempt.
type CheckpointWriter struct {
	AllocID string           // "" until the allocation opens the set
	Pending []CheckpointPart // parts of entries that are not complete yet; only agents of 0.2.0 add them
	Checked uint64           // the writer's files still matched its parts after it had read this Revision
	Ended   bool             // the task has exited, so its files no longer change

	Tree      *CheckpointPart `json:",omitempty"` // the latest upload of the rank's directory
	Opened    uint64          `json:",omitempty"` // the set's Revision when the task last started
	Succeeded bool            `json:",omitempty"` // the task has exited by itself with code 0
}

// CheckpointProof is the evidence that a part of an entry is finished, and states what it implies for the other ranks.
// Only agents of version 0.2.0 report it.
type CheckpointProof string

// The values of CheckpointProof.
const (
	ProofNone      CheckpointProof = ""          // counts only if another rank vouches for it
	ProofPart      CheckpointProof = "part"      // finished, but no checkpoint without another rank's part
	ProofWhole     CheckpointProof = "whole"     // finished; other ranks may have parts
	ProofShard     CheckpointProof = "shard"     // finished; every rank has a part
	ProofAnnounced CheckpointProof = "announced" // like ProofWhole, and vouches for the other ranks
	ProofMetadata  CheckpointProof = "metadata"  // like ProofShard, and vouches for the other ranks
)

// Leads reports whether a part with this proof shows that a checkpoint exists.
func (p CheckpointProof) Leads() bool { return p != ProofNone && p != ProofPart }

// Vouches reports whether the proof shows that the parts of all ranks are finished.
func (p CheckpointProof) Vouches() bool { return p == ProofAnnounced || p == ProofMetadata }

// NeedsAll reports whether the proof shows that every rank has a part.
func (p CheckpointProof) NeedsAll() bool { return p == ProofShard || p == ProofMetadata }

// CheckpointPart describes one rank's files in a checkpoint.
type CheckpointPart struct {
	// Name is the path for RX_CHECKPOINT_PATH, which may be "". For an entry, it is the name that all ranks share.
	Name string
	Rank int
	// Manifest is the name of the object that lists the files. It is "" if the rank has no part in the checkpoint.
	Manifest string
	Digest   string // SHA-256 of the manifest, in hexadecimal
	Size     int64  // bytes in the files
	Uploaded int64  // bytes that no earlier checkpoint had
	Step     int64
	Written  Time // by the node's clock
	Proof    CheckpointProof
	Best     []string // names of the checkpoints that this one calls the best
	Revision uint64   // of the set, when the part was added

	Tree *CheckpointTree `json:",omitempty"` // nil in an entry

	// Held is the number of bytes in the manifest and in all packs that it keeps from being deleted. The servers set it.
	// It is 0 in the parts that 0.3.0 stored.
	Held int64 `json:",omitempty"`
}

// Charge returns the bytes that the part counts toward the limit of its namespace.
func (p *CheckpointPart) Charge() int64 { return max(p.Size, p.Held) }

// StoredCheckpoint is a state of the checkpoint directories of all ranks, unless its Kind is KindEntry.
type StoredCheckpoint struct {
	Name       string
	Step       int64
	Written    Time // by the node's clock
	Stored     Time
	Attempt    uint64
	JobVersion uint64
	Ranks      int              // size of the gang, or 1
	Parts      []CheckpointPart // by rank; an entry omits the ranks that wrote nothing

	Kind     CheckpointKind `json:",omitempty"`
	Run      uint64         `json:",omitempty"` // see CheckpointSet
	Work     string         `json:",omitempty"` // see Job.CheckpointWork; for a folder, its ID
	JobIndex uint64         `json:",omitempty"` // JobModifyIndex of the submission that stored it
	Savers   []int          `json:",omitempty"` // the ranks that took part in the last save of tensors

	// Worked is positive in the last good state before a restart. It is how long the task had run until that state.
	Worked time.Duration `json:",omitempty"`
}

// Size returns the bytes in the checkpoint's files, and how many of them had to be uploaded.
func (c *StoredCheckpoint) Size() (size, uploaded int64) {
	for _, p := range c.Parts {
		size += p.Size
		uploaded += p.Uploaded
	}
	return size, uploaded
}

// ID returns a name for the checkpoint that is unique in the region.
func (c *StoredCheckpoint) ID() string {
	if c.Kind == KindEntry {
		return c.Parts[0].Manifest
	}
	if c.Kind == KindFolder {
		return c.Work
	}
	// The other ranks' parts may belong to earlier states too.
	return slices.MaxFunc(c.Parts, func(a, b CheckpointPart) int { return cmp.Compare(a.Revision, b.Revision) }).Manifest
}

// Part returns the part of a rank, or nil. c may be nil.
func (c *StoredCheckpoint) Part(rank int) *CheckpointPart {
	if c == nil {
		return nil
	}
	i, found := slices.BinarySearchFunc(c.Parts, rank, func(p CheckpointPart, rank int) int { return p.Rank - rank })
	if !found {
		return nil
	}
	return &c.Parts[i]
}

// Part returns the writer's pending part of a checkpoint, or nil.
func (w *CheckpointWriter) Part(name string) *CheckpointPart {
	if i := slices.IndexFunc(w.Pending, func(p CheckpointPart) bool { return p.Name == name }); i >= 0 {
		return &w.Pending[i]
	}
	return nil
}

var number = regexp.MustCompile(`[0-9]+`)

// CheckpointSeries returns the name of an entry without its numbers.
func CheckpointSeries(name string) string { return number.ReplaceAllLiteralString(name, "#") }

// Series returns a text that is equal for the checkpoints that supersede each other. Those are the good states of one
// run, its failed states, or the entries whose names differ only in their numbers.
func (c *StoredCheckpoint) Series() string {
	if c.Kind == KindEntry {
		return CheckpointSeries(c.Name)
	}
	return fmt.Sprintf("%d/%t", c.Run, c.Kind == KindFailed)
}

// Newest returns the newest checkpoint of each series, newest first.
func (s *CheckpointSet) Newest() (newest []*StoredCheckpoint) {
	seen := map[string]bool{}
	for _, c := range slices.Backward(s.Stored) {
		if series := c.Series(); !seen[series] {
			seen[series] = true
			newest = append(newest, c)
		}
	}
	return newest
}

// Named returns the newest entry with a name, or nil.
func (s *CheckpointSet) Named(name string) *StoredCheckpoint {
	for _, c := range slices.Backward(s.Stored) {
		if c.Kind == KindEntry && c.Name == name {
			return c
		}
	}
	return nil
}

// BestOf returns the checkpoints that c calls the best.
func (s *CheckpointSet) BestOf(c *StoredCheckpoint) (best []*StoredCheckpoint) {
	for _, p := range c.Parts {
		for _, name := range p.Best {
			if b := s.Named(name); b != nil && !slices.Contains(best, b) {
				best = append(best, b)
			}
		}
	}
	return best
}

// Resumable returns the checkpoints that the next attempt would restore. A checkpoint may appear twice.
func (s *CheckpointSet) Resumable() []*StoredCheckpoint {
	if head := s.Head(); head != nil {
		return []*StoredCheckpoint{head}
	}
	newest := slices.DeleteFunc(s.Newest(), func(c *StoredCheckpoint) bool { return c.Kind != KindEntry || s.Run != 0 })
	all := slices.Clone(newest)
	for _, c := range newest {
		all = append(all, s.BestOf(c)...)
	}
	return all
}

// Parts returns the stored and pending parts that have files, each once.
func (s *CheckpointSet) Parts() (parts []CheckpointPart) {
	for _, c := range s.Stored {
		parts = append(parts, c.Parts...)
	}
	for _, w := range s.Writers {
		parts = append(parts, w.Pending...)
		if w.Tree != nil {
			parts = append(parts, *w.Tree)
		}
	}
	seen := map[string]bool{"": true}
	return slices.DeleteFunc(parts, func(p CheckpointPart) bool {
		repeated := seen[p.Manifest]
		seen[p.Manifest] = true
		return repeated
	})
}

// Holds reports whether a stored or pending part has the named manifest.
func (s *CheckpointSet) Holds(manifest string) bool {
	return slices.ContainsFunc(s.Parts(), func(p CheckpointPart) bool { return p.Manifest == manifest })
}

// CheckpointReport is a writer's change to its CheckpointSet.
type CheckpointReport struct {
	// Open starts a run of the task, and locks out all older attempts. It excludes the other fields.
	Open     bool
	Withdraw []string        // names of pending parts whose files have changed
	Add      *CheckpointPart // replaces the writer's tree, or its pending part of that name
	Bases    []string        // manifests whose data Add shares
	Checked  uint64          // see CheckpointWriter
	Ended    bool

	Succeeded bool `json:",omitempty"`
}

// ValidCheckpointName reports whether name can be an entry of a directory and is safe to print.
func ValidCheckpointName(name string) bool {
	special := name == "" || name == "." || name == ".."
	return !special && len(name) <= MaxCheckpointName && !strings.Contains(name, "/") && Printable(name) == name
}
