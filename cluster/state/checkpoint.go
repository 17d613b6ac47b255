package state

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// TableCheckpoints holds the checkpoint sets. internal/checkpoint/DESIGN.md explains the protocol.
const TableCheckpoints = "checkpoints"

// maxPartBytes limits the size of a part, so that sums cannot overflow.
const maxPartBytes = 1 << 42

// ReportCheckpoint changes the checkpoint set of an allocation. It is rejected with cluster.CodeForbidden if another
// attempt has taken over, and with cluster.CodeConflict if one of Report.Bases has been deleted.
type ReportCheckpoint struct {
	Stamp
	AllocID string
	Report  cluster.CheckpointReport
}

// DeleteCheckpoints deletes stored checkpoints, and their set if it is then unused. It ignores unknown IDs.
type DeleteCheckpoints struct {
	Stamp
	Key cluster.CheckpointKey
	IDs []string
}

func (*ReportCheckpoint) kind() Kind  { return KindReportCheckpoint }
func (*DeleteCheckpoints) kind() Kind { return KindDeleteCheckpoints }

var checkpointTable = &Table{
	Name: TableCheckpoints, Record: 235, New: func() any { return new(cluster.CheckpointSet) },
	key: func(v any) string {
		k := v.(*cluster.CheckpointSet).Key
		return k.Namespace + sep + k.JobID + sep + k.Group + sep + strconv.Itoa(k.Index)
	},
	by: map[string]func(any) string{
		"namespace": func(v any) string { return v.(*cluster.CheckpointSet).Key.Namespace },
	},
}

// CheckpointSet returns the set with the given key, or nil.
func (s *Snapshot) CheckpointSet(k cluster.CheckpointKey) *cluster.CheckpointSet {
	return first[cluster.CheckpointSet](s.txn, nil, TableCheckpoints, "id",
		k.Namespace, k.JobID, k.Group, strconv.Itoa(k.Index))
}

// CheckpointSets returns the sets of a namespace, which may be cluster.AllNamespaces.
func (s *Snapshot) CheckpointSets(ws WatchSet, namespace string) []*cluster.CheckpointSet {
	if namespace == cluster.AllNamespaces {
		return list[cluster.CheckpointSet](s.txn, ws, TableCheckpoints, "id_prefix", "")
	}
	return list[cluster.CheckpointSet](s.txn, ws, TableCheckpoints, "namespace", namespace)
}

// CheckpointGroup returns the group of an unfinished allocation that has checkpoints, or nil.
func (s *Snapshot) CheckpointGroup(a *cluster.Allocation) *cluster.TaskGroup {
	if a == nil || a.ClientTerminal() {
		return nil
	}
	job := s.JobVersion(nil, a.JobKey(), a.JobVersion)
	if job == nil {
		return nil
	}
	if g := job.Group(a.TaskGroup); g != nil && g.Checkpoints != nil {
		return g
	}
	return nil
}

// CheckpointTransferTime estimates how long the next checkpoint of an allocation of g takes to upload or download. That
// one is taken to be as large as the newest one, with no data unchanged.
func (s *Snapshot) CheckpointTransferTime(a *cluster.Allocation, g *cluster.TaskGroup) time.Duration {
	const bytesPerSecond = 50 << 20 // a cautious rate, because all tasks of a draining node upload together
	var total int64
	key, _, _ := cluster.CheckpointKeyOf(a, g)
	if set := s.CheckpointSet(key); set != nil {
		for _, c := range set.Resumable() {
			size, _ := c.Size()
			total += size
		}
	}
	return time.Duration(total/bytesPerSecond) * time.Second
}

// Movable reports whether an allocation may be moved to empty its node. Its job must allow that, and it must have
// stored a checkpoint of its own, which shows that saving works.
func (s *Snapshot) Movable(a *cluster.Allocation) bool {
	if len(a.Checkpoints) == 0 || a.ServerTerminal() || a.ClientStatus != cluster.AllocClientRunning {
		return false
	}
	if a.Storing() {
		return false
	}
	j := s.Job(nil, a.JobKey())
	current := j != nil && j.CreateIndex == a.JobCreateIndex && j.Version == a.JobVersion
	if !current || !j.MovesWithCheckpoints(j.Group(a.TaskGroup)) {
		return false
	}
	key, _, _ := cluster.CheckpointKeyOf(a, j.Group(a.TaskGroup))
	set := s.CheckpointSet(key)
	if set == nil {
		return false
	}
	resumable := set.Resumable()
	return len(resumable) > 0 && resumable[0].Attempt == a.CreateIndex
}

// ActiveWriter returns an allocation that may still add to the set, or nil.
func (s *Snapshot) ActiveWriter(set *cluster.CheckpointSet) *cluster.Allocation {
	for _, w := range set.Writers {
		a := s.Alloc(nil, w.AllocID)
		if a == nil || a.ClientTerminal() || a.ClientStatus == cluster.AllocClientUnknown {
			continue
		}
		if n := s.Node(nil, a.NodeID); n != nil && !n.Silent() {
			return a
		}
	}
	return nil
}

// CheckOpen returns the error with which a report that opens the set for allocation a would be rejected, or nil. The
// error has cluster.CodeUnavailable while the previous attempt may still store its last checkpoint.
func (s *Snapshot) CheckOpen(set *cluster.CheckpointSet, a *cluster.Allocation) *cluster.Error {
	switch {
	case set == nil || a.CreateIndex == set.Attempt:
		return nil
	case a.CreateIndex < set.Attempt:
		return ErrReplaced
	}
	if old := s.ActiveWriter(set); old != nil {
		return cluster.Errorf(cluster.CodeUnavailable, "allocation %.8s on node %s has not finished yet",
			old.ID, old.NodeName)
	}
	return nil
}

// ErrReplaced rejects an allocation that may no longer use its checkpoint set.
var ErrReplaced = cluster.Errorf(cluster.CodeForbidden, "a newer allocation has taken over the checkpoints")

func (t *tx) reportCheckpoint(c *ReportCheckpoint) *cluster.Error {
	a := t.Alloc(nil, c.AllocID)
	g := t.CheckpointGroup(a)
	if g == nil {
		return cluster.Errorf(cluster.CodeForbidden, "allocation %.40q has ended or has no checkpoints", c.AllocID)
	}
	key, rank, ranks := cluster.CheckpointKeyOf(a, g)
	if rank < 0 || rank >= ranks {
		return cluster.Errorf(cluster.CodeInvalid, "allocation %s has rank %d of %d", a.ID, rank, ranks)
	}

	if c.Report.Add != nil && t.stamp.Rules < fifthRules {
		c.Report.Add.Held = 0 // older servers do not know these fields
		if tree := c.Report.Add.Tree; tree != nil {
			tree.Overfull = nil
		}
	}

	job := t.JobVersion(nil, a.JobKey(), a.JobVersion)
	storesStates := t.stamp.Rules >= fourthRules
	old := t.CheckpointSet(key)
	set := &cluster.CheckpointSet{Key: key}
	if old != nil {
		*set = *old
		set.Writers = slices.Clone(set.Writers)
	}
	switch {
	case c.Report.Open:
		if rejected := t.CheckOpen(old, a); rejected != nil {
			return rejected
		}
		if set.Attempt != a.CreateIndex || len(set.Writers) != ranks {
			set.Attempt = a.CreateIndex
			set.Writers = make([]cluster.CheckpointWriter, ranks)
			if storesStates {
				startRun(set, job, g)
			}
		}
		if t.stamp.Rules >= fifthRules {
			markRestart(set, cluster.Time(t.stamp.Time))
		}
		set.Policy = *g.Checkpoints
		set.Writers[rank] = cluster.CheckpointWriter{AllocID: a.ID}
		if storesStates {
			set.Writers[rank].Opened = set.Revision
		}
	case rank >= len(set.Writers) || set.Writers[rank].AllocID != a.ID:
		return ErrReplaced
	default:
		if rejected := updateWriter(set, rank, &c.Report); rejected != nil {
			return rejected
		}
		completeCheckpoints(set, a.JobVersion, cluster.Time(t.stamp.Time))
		if storesStates {
			storeState(set, job, g, cluster.Time(t.stamp.Time))
		}
		if rejected := t.checkCheckpointBytes(old, set); rejected != nil {
			return rejected
		}
	}

	before := t.Footprint(key.Namespace)
	set.ModifyIndex = t.index
	t.put(TableCheckpoints, set)
	if c.Report.Add == nil {
		return nil // a full namespace can still restore
	}
	return t.checkGrowth(before)
}

// updateWriter applies a report to the writer of a rank.
func updateWriter(set *cluster.CheckpointSet, rank int, r *cluster.CheckpointReport) *cluster.Error {
	add := r.Add
	if add != nil && !validPart(add) {
		return cluster.Errorf(cluster.CodeInvalid, "checkpoint %.300q is malformed", add.Name)
	}
	if slices.ContainsFunc(r.Bases, func(base string) bool { return !set.Holds(base) }) {
		return cluster.Errorf(cluster.CodeConflict, "an earlier checkpoint was deleted during the upload")
	}

	w := &set.Writers[rank]
	w.Checked = r.Checked
	w.Ended = r.Ended
	w.Succeeded = r.Succeeded
	w.Pending = slices.DeleteFunc(slices.Clone(w.Pending), func(p cluster.CheckpointPart) bool {
		return slices.Contains(r.Withdraw, p.Name) || add != nil && p.Name == add.Name
	})
	if add == nil || set.Holds(add.Manifest) { // the report may be a repetition
		return nil
	}

	set.Revision++
	part := *add
	part.Rank = rank
	part.Revision = set.Revision
	if part.Tree != nil {
		w.Tree = &part
	} else if !addLatePart(set, part) {
		w.Pending = append(w.Pending[max(len(w.Pending)+1-cluster.MaxPendingParts, 0):], part)
	}
	return nil
}

func validPart(p *cluster.CheckpointPart) bool {
	const maxText = 64
	badName := func(name string) bool { return !cluster.ValidCheckpointName(name) }
	names := !badName(p.Name) && len(p.Best) <= cluster.MaxCheckpointBest && !slices.ContainsFunc(p.Best, badName)
	if p.Tree != nil {
		names = validTree(p)
	}
	return names &&
		max(len(p.Manifest), len(p.Digest), len(p.Proof)) <= maxText &&
		min(p.Size, p.Uploaded) >= 0 && max(p.Size, p.Uploaded, p.Held) <= maxPartBytes &&
		(p.Manifest != "" || p.Proof == cluster.ProofNone)
}

// addLatePart adds a finished part to a checkpoint that was taken to be complete without it, if there is one.
func addLatePart(set *cluster.CheckpointSet, part cluster.CheckpointPart) bool {
	c := set.Named(part.Name)
	if c == nil || c.Attempt != set.Attempt || c.Part(part.Rank) != nil || part.Proof == cluster.ProofNone {
		return false
	}
	amended := *c
	amended.Parts = append(slices.Clone(c.Parts), part)
	slices.SortFunc(amended.Parts, func(a, b cluster.CheckpointPart) int { return a.Rank - b.Rank })
	set.Stored = slices.Clone(set.Stored)
	set.Stored[slices.Index(set.Stored, c)] = &amended
	return true
}

// completeCheckpoints stores the pending entries that have all their parts, and applies the limit on their number.
func completeCheckpoints(set *cluster.CheckpointSet, jobVersion uint64, now cluster.Time) {
	var leads []cluster.CheckpointPart
	for _, w := range set.Writers {
		for _, p := range w.Pending {
			known := slices.ContainsFunc(leads, func(lead cluster.CheckpointPart) bool { return lead.Name == p.Name })
			if p.Proof.Leads() && !known {
				leads = append(leads, p)
			}
		}
	}

	for _, lead := range leads {
		c := &cluster.StoredCheckpoint{
			Name: lead.Name, Step: lead.Step, Written: lead.Written, Stored: now, Attempt: set.Attempt,
			JobVersion: jobVersion, Ranks: len(set.Writers),
		}
		if c.Parts = gatherParts(set, c); c.Parts == nil {
			continue
		}
		for i := range set.Writers {
			w := &set.Writers[i]
			w.Pending = slices.DeleteFunc(slices.Clone(w.Pending), func(p cluster.CheckpointPart) bool {
				return p.Name == c.Name
			})
		}
		set.Stored = append(slices.Clone(set.Stored), c)
		slices.SortStableFunc(set.Stored, func(a, b *cluster.StoredCheckpoint) int {
			return cmp.Or(cmp.Compare(a.Attempt, b.Attempt), cmp.Compare(a.Written, b.Written))
		})
		trimCheckpoints(set)
	}
}

// gatherParts returns the parts of a pending checkpoint, or nil if it is not complete.
func gatherParts(set *cluster.CheckpointSet, c *cluster.StoredCheckpoint) (parts []cluster.CheckpointPart) {
	var vouched, needsAll bool
	for _, w := range set.Writers {
		if p := w.Part(c.Name); p != nil && p.Manifest != "" {
			parts = append(parts, *p)
			vouched = vouched || p.Proof.Vouches()
			needsAll = needsAll || p.Proof.NeedsAll()
		}
	}

	// The previous checkpoint of the series shows which ranks write, and how they mark their parts as finished.
	var previous *cluster.StoredCheckpoint
	for _, n := range set.Newest() {
		sameCode := n.JobVersion == c.JobVersion && n.Ranks == c.Ranks
		if sameCode && cluster.CheckpointSeries(n.Name) == cluster.CheckpointSeries(c.Name) {
			previous = n
		}
	}

	for rank, w := range set.Writers {
		p, prior := w.Part(c.Name), previous.Part(rank)
		if p == nil || p.Manifest == "" {
			wroteNothing := p != nil || w.Ended || previous != nil
			if needsAll || prior != nil || !wroteNothing {
				return nil
			}
			continue
		}

		if p.Proof == cluster.ProofNone {
			needsOwnProof := prior != nil && prior.Proof != cluster.ProofNone
			fromNextSave := previous != nil && previous.Name == c.Name && p.Written > c.Written.Add(time.Second)
			if !vouched || needsOwnProof || fromNextSave {
				return nil
			}
		}

		// The parts belong to one save only if all were on their disks at the same time.
		unchecked := func(other cluster.CheckpointPart) bool { return other.Rank != rank && other.Revision > w.Checked }
		if !w.Ended && slices.ContainsFunc(parts, unchecked) {
			return nil
		}
	}
	return parts
}

// trimCheckpoints deletes the entries beyond the limits on their number, except for the best ones.
func trimCheckpoints(set *cluster.CheckpointSet) {
	kept := map[*cluster.StoredCheckpoint]bool{}
	counts := map[string]int{}
	for _, c := range slices.Backward(set.Stored) {
		series := cluster.CheckpointSeries(c.Name)
		if c.Kind != cluster.KindEntry {
			kept[c] = true
			continue
		}
		if counts[series] >= set.Policy.Keep || counts[series] == 0 && len(counts) == cluster.MaxCheckpointSeries {
			continue
		}
		kept[c] = true
		if counts[series]++; counts[series] == 1 {
			for _, best := range set.BestOf(c) {
				kept[best] = true
			}
		}
	}
	set.Stored = slices.DeleteFunc(set.Stored, func(c *cluster.StoredCheckpoint) bool { return !kept[c] })
}

// checkCheckpointBytes rejects a change of a set that takes its namespace's checkpoints beyond their limit.
func (t *tx) checkCheckpointBytes(old, set *cluster.CheckpointSet) *cluster.Error {
	growth := checkpointBytes(set) - checkpointBytes(old)
	namespace := set.Key.Namespace
	limit := t.CheckpointLimit(namespace)
	if growth <= 0 || limit < 0 {
		return nil
	}
	if total := t.Footprint(namespace).CheckpointBytes + growth; total > limit {
		return cluster.Errorf(cluster.CodeTooLarge,
			"the checkpoints of namespace %q would take %d bytes, more than its limit of %d GiB: "+
				"delete some, or have an operator raise its meta.%s", namespace, total, limit>>30, cluster.MetaMaxCheckpointGB)
	}
	return nil
}

// CheckpointLimit returns the bytes that a namespace's checkpoints may take, or -1 if there is no limit.
func (s *Snapshot) CheckpointLimit(namespace string) int64 {
	n := s.Namespace(nil, namespace)
	if n == nil || (n.Meta[cluster.MetaMaxCheckpointGB] == "" && s.singleUser()) {
		return -1
	}
	return metaNumber(n, cluster.MetaMaxCheckpointGB, cluster.DefaultMaxCheckpointGB) << 30
}

// withoutExitedDevices returns the resources of an allocation that only waits for its files to be stored. It returns
// a.AllocatedResources itself if the task that has exited holds no devices.
func (s *Snapshot) withoutExitedDevices(a *cluster.Allocation) *cluster.AllocatedResources {
	g := s.CheckpointGroup(a)
	if g == nil || g.CheckpointTask() == nil || a.AllocatedResources == nil {
		return a.AllocatedResources
	}
	name := g.CheckpointTask().Name
	old := a.AllocatedResources.Tasks[name]
	if old == nil || len(old.Devices) == 0 {
		return a.AllocatedResources
	}

	task := *old
	task.Devices = nil
	left := *a.AllocatedResources
	left.Tasks = maps.Clone(left.Tasks)
	left.Tasks[name] = &task
	return &left
}

// checkpointBytes returns the charge for a set's stored and pending parts.
func checkpointBytes(set *cluster.CheckpointSet) (size int64) {
	for _, p := range set.Parts() {
		size += p.Charge()
	}
	return size
}

// checkpointFootprint estimates what a set keeps in the state. Encoding the set of a large gang would take too long.
func checkpointFootprint(set *cluster.CheckpointSet) Footprint {
	const partBytes = 256
	size := partBytes + entryBytes*len(set.Writers)
	for _, p := range set.Parts() {
		size += partBytes + len(p.Name)*(1+len(p.Best))
		if p.Tree != nil {
			size += partBytes + len(strings.Join(p.Tree.Entries, "")) + len(strings.Join(p.Tree.Overfull, ""))
		}
	}
	for _, c := range set.Stored {
		if c.Kind == cluster.KindFolder { // each version lists all its parts, also those that it shares
			size += partBytes * len(c.Parts)
		}
	}
	return Footprint{Namespace: set.Key.Namespace, Bytes: int64(size), CheckpointBytes: checkpointBytes(set)}
}

func (t *tx) deleteCheckpoints(c *DeleteCheckpoints) *cluster.Error {
	old := t.CheckpointSet(c.Key)
	if old == nil {
		return cluster.Errorf(cluster.CodeNotFound, "job %.200q has no checkpoints", c.Key.JobID)
	}
	set := *old
	set.ModifyIndex = t.index
	set.Stored = slices.DeleteFunc(slices.Clone(set.Stored), func(stored *cluster.StoredCheckpoint) bool {
		return slices.Contains(c.IDs, stored.ID())
	})
	if len(set.Stored) == 0 && !t.Unfinished(old) {
		t.delete(TableCheckpoints, old)
	} else {
		t.put(TableCheckpoints, &set)
	}
	return nil
}

// Unfinished reports whether the job of a set may still read or write it.
func (s *Snapshot) Unfinished(set *cluster.CheckpointSet) bool {
	job := s.Job(nil, set.Key.JobKey())
	return job != nil && job.Status != cluster.JobStatusDead || s.ActiveWriter(set) != nil
}
