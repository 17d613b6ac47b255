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

// Locate parses a source of data, and separates the path in job/RUN/ITEM/PATH. RUN is the longest start that is the ID
// of a job. The next element is an ITEM if that job has such a group.
func (s *Snapshot) Locate(namespace, source string) (cluster.Location, error) {
	l, err := cluster.ParseLocation(source)
	if err != nil || l.Kind != cluster.LocationJob {
		return l, err
	}
	if len(l.Name) > cluster.MaxCheckpointPath {
		return l, fmt.Errorf("%.100q has more than %d bytes: use a shorter path", source, cluster.MaxCheckpointPath)
	}

	for end := len(l.Name); end > 0; end = strings.LastIndexByte(l.Name[:end], '/') {
		key := cluster.JobKey{Namespace: namespace, ID: l.Name[:end]}
		job, sets := s.Job(nil, key), s.JobCheckpointSets(key)
		if job == nil && sets == nil {
			continue
		}

		item, _, _ := strings.Cut(strings.TrimPrefix(l.Name[end:], "/"), "/")
		hasFiles := slices.ContainsFunc(sets, func(set *cluster.CheckpointSet) bool { return set.Key.Group == item })
		isGroup := hasFiles || (job != nil && job.Group(item) != nil)
		if item != "" && isGroup {
			return l.SplitName(key.ID + "/" + item)
		}
		return l.SplitName(key.ID)
	}
	return l, nil
}

// PinData moves the path in each stored source of a submitted job's data to cluster.DataSource.Path. Jobs that appear
// later then cannot change its meaning.
func (s *Snapshot) PinData(j *cluster.Job) error {
	for _, g := range j.TaskGroups {
		for i, d := range cmp.Or(g.Workspace, new(cluster.Workspace)).Data {
			l, err := s.Locate(j.Namespace, d.Location())
			if err != nil {
				return cluster.Errorf(cluster.CodeInvalid, "data %s: %v", d.Name, err)
			}
			if l.Stored() && l.Root() != d.Location() {
				label := strings.TrimPrefix(d.Source, d.Location())
				g.Workspace.Data[i] = cluster.DataSource{Name: d.Name, Source: l.Root() + label, Path: l.Path}
			}
		}
	}
	return nil
}

// Data is like Input for a source of data as a user wrote it, which may have a path. It returns the whole tree.
func (s *Snapshot) Data(namespace, source string) (cluster.CheckpointKey, *cluster.StoredCheckpoint, error) {
	if l, err := s.Locate(namespace, source); err == nil && l.Stored() {
		source = l.Root()
	}
	return s.Input(namespace, source)
}

// Input resolves a reference of a cluster.Workspace. The error has cluster.CodeNotFound if there are no such files, and
// cluster.CodeInvalid if the reference is ambiguous.
func (s *Snapshot) Input(namespace, ref string) (cluster.CheckpointKey, *cluster.StoredCheckpoint, error) {
	l, err := cluster.ParseLocation(ref)
	if err != nil || !l.Stored() || l.Path != "" {
		return cluster.CheckpointKey{}, nil, cluster.Errorf(cluster.CodeNotFound,
			"%.200q is neither an uploaded folder nor the files of a job", ref)
	}

	name, id := l.Name, l.Version
	if l.Kind == cluster.LocationFolder {
		key := cluster.FolderKey(namespace, name)
		if set := s.CheckpointSet(key); set != nil {
			if i := slices.IndexFunc(set.Stored, func(c *cluster.StoredCheckpoint) bool { return c.ID() == id }); i >= 0 {
				return key, set.Stored[i], nil
			}
		}
		return key, nil, cluster.Errorf(cluster.CodeNotFound,
			"namespace %q has no %s: upload it again, with `rxvision run --print`", namespace, ref)
	}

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
			"there is no job %.200q with stored files: see `rxvision checkpoint list`", name)
	}
	return sets[0].Key, sets[0].Head(), nil
}
