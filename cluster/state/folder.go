package state

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// PutFolder adds a version to the set of an uploaded folder, or renews the version that has the same parts. It is
// rejected with cluster.CodeConflict if one of Bases has been deleted.
type PutFolder struct {
	Stamp
	Namespace, Name string
	Parts           []cluster.CheckpointPart
	Bases           []string // manifests that are among the parts, or whose data the parts share
}

func (*PutFolder) kind() Kind { return KindPutFolder }

// ID returns the ID of the version.
func (c *PutFolder) ID() string {
	sum := sha256.New()
	for _, p := range c.Parts {
		fmt.Fprintln(sum, p.Manifest, p.Digest)
	}
	return fmt.Sprintf("%x", sum.Sum(nil)[:8])
}

func (t *tx) putFolder(c *PutFolder) *cluster.Error {
	if t.stamp.Rules < fifthRules {
		for i := range c.Parts {
			c.Parts[i].Held = 0 // older servers do not know the field
		}
	}

	malformed := func(p cluster.CheckpointPart) bool { return p.Tree == nil || !validPart(&p) }
	valid := cluster.ValidFolderName(c.Name) && !slices.ContainsFunc(c.Parts, malformed)
	if !valid || len(c.Parts) == 0 || len(c.Parts) > cluster.MaxFolderParts {
		return cluster.Errorf(cluster.CodeInvalid, "folder %.100q is malformed", c.Name)
	}
	if t.Namespace(nil, c.Namespace) == nil {
		return cluster.Errorf(cluster.CodeNotFound, "namespace %.128q does not exist", c.Namespace)
	}

	key := cluster.FolderKey(c.Namespace, c.Name)
	old := cmp.Or(t.CheckpointSet(key), &cluster.CheckpointSet{Key: key})
	set := new(*old)
	held := map[string]bool{}
	for _, p := range set.Parts() {
		held[p.Manifest] = true
	}
	if slices.ContainsFunc(c.Bases, func(base string) bool { return !held[base] }) {
		return cluster.Errorf(cluster.CodeConflict, "an earlier version of the folder was deleted during the upload")
	}

	now := cluster.Time(t.stamp.Time)
	version := &cluster.StoredCheckpoint{
		Kind: cluster.KindFolder, Work: c.ID(), Written: now, Stored: now, Ranks: len(c.Parts), Parts: slices.Clone(c.Parts),
	}
	for i := range version.Parts {
		version.Parts[i].Rank = i
	}
	same := func(other *cluster.StoredCheckpoint) bool { return other.ID() == version.ID() }
	set.Stored = append(slices.DeleteFunc(slices.Clone(set.Stored), same), version)
	set.Policy = cluster.CheckpointPolicy{Keep: cluster.MaxFolderVersions, Retention: cluster.DefaultCheckpointRetention}
	set.ModifyIndex = t.index
	if rejected := t.checkCheckpointBytes(old, set); rejected != nil {
		return rejected
	}

	before := t.Footprint(c.Namespace)
	t.put(TableCheckpoints, set)
	return t.checkGrowth(before)
}

// JobCheckpointSets returns the sets of a job.
func (s *Snapshot) JobCheckpointSets(k cluster.JobKey) []*cluster.CheckpointSet {
	return list[cluster.CheckpointSet](s.txn, nil, TableCheckpoints, "id_prefix", k.Namespace, k.ID, "")
}

// Input resolves a reference of a cluster.Workspace. The error has cluster.CodeNotFound if there are no such files, and
// cluster.CodeInvalid if the reference is ambiguous.
func (s *Snapshot) Input(namespace, ref string) (cluster.CheckpointKey, *cluster.StoredCheckpoint, error) {
	if name, id, ok := cluster.ParseFolderRef(ref); ok {
		key := cluster.CheckpointKey{Namespace: namespace, JobID: name}
		if set := s.CheckpointSet(key); set != nil {
			if i := slices.IndexFunc(set.Stored, func(c *cluster.StoredCheckpoint) bool { return c.ID() == id }); i >= 0 {
				return key, set.Stored[i], nil
			}
		}
		return key, nil, cluster.Errorf(cluster.CodeNotFound,
			"namespace %q has no %s: upload it again, with `rxvision run --print`", namespace, ref)
	}

	name, id := cluster.ParseJobRef(ref)
	sets := s.JobCheckpointSets(cluster.JobKey{Namespace: namespace, ID: name})
	if slash := strings.LastIndexByte(name, '/'); sets == nil && slash > 0 {
		sets = slices.DeleteFunc(s.JobCheckpointSets(cluster.JobKey{Namespace: namespace, ID: name[:slash]}),
			func(set *cluster.CheckpointSet) bool { return set.Key.Group != name[slash+1:] })
	}
	for _, set := range sets {
		if i := slices.IndexFunc(set.Stored, func(c *cluster.StoredCheckpoint) bool { return c.ID() == id }); i >= 0 {
			return set.Key, set.Stored[i], nil
		}
	}
	switch {
	case id != "":
		return cluster.CheckpointKey{}, nil, cluster.Errorf(cluster.CodeNotFound,
			"job %.200q has no checkpoint %s: see `rxvision checkpoint list`", name, id)
	case len(sets) == 1 && sets[0].Head() == nil && len(sets[0].Stored) > 0:
		return cluster.CheckpointKey{}, nil, cluster.Errorf(cluster.CodeNotFound,
			"job %.200q ended right after a write, so its files may be half written: to use them anyway, name %.200[1]s@%s",
			name, sets[0].Stored[len(sets[0].Stored)-1].ID())
	case len(sets) > 1:
		return cluster.CheckpointKey{}, nil, cluster.Errorf(cluster.CodeInvalid,
			"job %.200q has several sets of files: name one group with a count of 1, such as %q",
			name, sets[0].Key.JobID+"/"+sets[0].Key.Group)
	case len(sets) == 0 || sets[0].Head() == nil:
		return cluster.CheckpointKey{}, nil, cluster.Errorf(cluster.CodeNotFound,
			"job %.200q has no files to continue from: see `rxvision checkpoint list`", name)
	}
	return sets[0].Key, sets[0].Head(), nil
}
