package state

import (
	"cmp"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// startRun decides whether a new attempt continues an earlier run or starts its own.
func startRun(set *cluster.CheckpointSet, job *cluster.Job, g *cluster.TaskGroup) {
	set.Run = set.Attempt
	if c := set.ResumeFrom(job, g); c != nil {
		set.Run = c.Run
	}
}

// markRestart marks the state that a starting task gets. The task may ignore that state, and save over its files.
func markRestart(set *cluster.CheckpointSet, now cluster.Time) {
	if head := set.Head(); head != nil && head.Worked == 0 {
		marked := *head
		marked.Worked = max(time.Duration(head.Stored-cmp.Or(set.Started, head.Stored)), 1)
		set.Stored = slices.Clone(set.Stored)
		set.Stored[slices.Index(set.Stored, head)] = &marked
	}
	set.Started = now
}

// beforeRestarts returns the marked states to keep: those of the first, the longest and the three latest attempts.
func beforeRestarts(set *cluster.CheckpointSet) []*cluster.StoredCheckpoint {
	const latest = 3
	marked := slices.DeleteFunc(set.States(), func(c *cluster.StoredCheckpoint) bool { return c.Worked == 0 })
	if len(marked) <= latest {
		return marked
	}

	oldest := marked[len(marked)-1]
	longest := slices.MaxFunc(marked, func(a, b *cluster.StoredCheckpoint) int { return cmp.Compare(a.Worked, b.Worked) })
	return append(marked[:latest], oldest, longest)
}

func validTree(p *cluster.CheckpointPart) bool {
	const maxText = 64
	t := p.Tree
	badPath := func(path string) bool { return !cluster.ValidCheckpointPath(path) }
	if len(t.Overfull) > cluster.MaxOverfull || slices.ContainsFunc(t.Overfull, badPath) {
		return false
	}

	badName := func(name string) bool { return !cluster.ValidCheckpointName(name) }
	names := (p.Name == "" || cluster.ValidCheckpointPath(p.Name)) && !slices.ContainsFunc(t.Entries, badName)
	return names && p.Manifest != "" && p.Best == nil && len(t.Entries) <= cluster.MaxCheckpointEntries &&
		max(len(t.All), len(t.Saves), len(t.Tensors)) <= maxText
}

// storeState stores the ranks' trees as one state, once they are known to belong together.
func storeState(set *cluster.CheckpointSet, job *cluster.Job, g *cluster.TaskGroup, now cluster.Time) {
	ended := !slices.ContainsFunc(set.Writers, func(w cluster.CheckpointWriter) bool { return !w.Ended })
	succeeded := !slices.ContainsFunc(set.Writers, func(w cluster.CheckpointWriter) bool { return !w.Succeeded })

	if c := combineTrees(set, ended); c != nil {
		c.Stored = now
		c.JobVersion = job.Version
		c.JobIndex = job.JobModifyIndex
		c.Work = job.CheckpointWork(g)
		set.Combined = set.Revision
		set.Stored = append(slices.Clone(set.Stored), c)
	}
	if head := set.Head(); head != nil && succeeded && job.Type == cluster.JobTypeBatch {
		final := *head
		final.Kind = cluster.KindFinal
		final.JobIndex = job.JobModifyIndex
		final.Stored = now
		set.Stored = slices.Clone(set.Stored)
		set.Stored[slices.Index(set.Stored, head)] = &final
	}
	trimStates(set)

	if ended { // only the stored states keep data now
		for i := range set.Writers {
			set.Writers[i].Tree = nil
		}
	}
}

// combineTrees returns the state that the ranks' trees form, or nil if they form none or no new one.
func combineTrees(set *cluster.CheckpointSet, ended bool) *cluster.StoredCheckpoint {
	var newest, second uint64 // revisions of the last two trees
	for _, w := range set.Writers {
		if w.Tree == nil {
			return nil
		}
		second = max(second, min(newest, w.Tree.Revision))
		newest = max(newest, w.Tree.Revision)
	}
	if newest <= set.Combined {
		return nil
	}

	c := &cluster.StoredCheckpoint{Kind: cluster.KindLogs, Run: set.Run, Attempt: set.Attempt, Ranks: len(set.Writers)}
	var changed, failed bool
	lagging := set.Lagging()
	for rank, w := range set.Writers {
		// The trees belong together only if all were on their disks at the same time.
		others := newest
		if w.Tree.Revision == newest {
			others = second
		}
		if !w.Ended && w.Checked < others {
			return nil
		}

		all, saves, _ := set.Changes(rank)
		changed = changed || all
		failed = failed || w.Tree.Tree.Failed || w.Ended && slices.Contains(lagging, rank)
		if saves {
			c.Kind = cluster.KindSaved
		}
		c.Written = max(c.Written, w.Tree.Written)
		c.Parts = append(c.Parts, *w.Tree)
	}
	if !changed || failed && !ended {
		return nil
	}
	if failed {
		c.Kind = cluster.KindFailed
	}

	lead := leadPart(c.Parts)
	c.Name, c.Step = lead.Name, lead.Step

	c.Savers = set.Savers()
	if head := set.Head(); c.Savers == nil && head != nil {
		c.Savers = head.Savers
	}
	return c
}

// leadPart returns the part whose hint applies to the whole gang: the first that was announced, or else the first of a
// rank that has saved in this run, or else the first.
func leadPart(parts []cluster.CheckpointPart) cluster.CheckpointPart {
	for _, wanted := range []func(cluster.CheckpointPart) bool{
		func(p cluster.CheckpointPart) bool { return p.Tree.Announced && p.Tree.Saves != "" },
		func(p cluster.CheckpointPart) bool { return p.Name != "" && p.Tree.Saves != "" },
	} {
		if i := slices.IndexFunc(parts, wanted); i >= 0 {
			return parts[i]
		}
	}
	return parts[0]
}

// trimStates limits the current run's good states, and its failed ones, to Policy.Keep each. A state in which only
// logs have grown counts for nothing, and is kept only while it is the newest. The states of beforeRestarts stay too.
func trimStates(set *cluster.CheckpointSet) {
	dropped := map[*cluster.StoredCheckpoint]bool{}
	counts := map[bool]int{} // by whether the state is a failed one
	newestGood := true
	for _, c := range slices.Backward(set.Stored) {
		if c.Run != set.Run || c.Kind == cluster.KindEntry {
			continue
		}
		failed := c.Kind == cluster.KindFailed
		if c.Kind == cluster.KindLogs {
			dropped[c] = !newestGood
		} else {
			counts[failed]++
			dropped[c] = counts[failed] > set.Policy.Keep
		}
		newestGood = newestGood && failed
	}
	for _, c := range beforeRestarts(set) {
		dropped[c] = false
	}
	set.Stored = slices.DeleteFunc(slices.Clone(set.Stored), func(c *cluster.StoredCheckpoint) bool { return dropped[c] })
}
