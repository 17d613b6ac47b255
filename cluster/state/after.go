package state

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// AllocsOf returns the allocations of a job, newest first, without those of a purged job with the same ID.
func (s *Snapshot) AllocsOf(j *cluster.Job) []*cluster.Allocation {
	allocs := slices.DeleteFunc(s.AllocsByJob(nil, j.Key()), func(a *cluster.Allocation) bool {
		return a.JobCreateIndex != j.CreateIndex
	})
	slices.SortFunc(allocs, func(a, b *cluster.Allocation) int {
		return cmp.Or(cmp.Compare(b.CreateIndex, a.CreateIndex), cmp.Compare(a.ID, b.ID))
	})
	return allocs
}

// Prerequisites examines the jobs in j.After. It returns why j can never start, or else a job that has not ended yet.
func (s *Snapshot) Prerequisites(j *cluster.Job) (waitsFor, failure string) {
	for _, id := range j.After {
		other := s.Job(nil, cluster.JobKey{Namespace: j.Namespace, ID: id})
		if other == nil {
			return "", fmt.Sprintf("job %q was purged", id)
		}
		if other.Status != cluster.JobStatusDead {
			waitsFor = cmp.Or(waitsFor, id)
			continue
		}

		switch allocs := s.AllocsOf(other); {
		case slices.ContainsFunc(allocs, (*cluster.Allocation).Active):
			waitsFor = cmp.Or(waitsFor, id)
		case other.NeverRan(allocs) || s.NotRun(other) != "" || !other.Tally(allocs).AllSucceeded():
			return "", fmt.Sprintf("job %q has not succeeded", id)
		}
	}
	return waitsFor, ""
}

// NotRun returns the reason if a job has ended because one in its After did not succeed, and otherwise "".
func (s *Snapshot) NotRun(j *cluster.Job) string {
	if j.After == nil {
		return ""
	}
	last := new(cluster.Evaluation)
	for _, e := range s.EvalsByJob(nil, j.Key()) {
		if e.Status == cluster.EvalStatusComplete && e.ModifyIndex > last.ModifyIndex {
			last = e
		}
	}
	if last.Reason() != cluster.ReasonAfterFailed {
		return ""
	}
	return last.StatusDescription
}

// IsAwaited reports whether a job that has not started names the given one in its After.
func (s *Snapshot) IsAwaited(k cluster.JobKey) (awaited bool) {
	each(s.txn, func(j *cluster.Job) bool {
		awaited = slices.Contains(j.After, k.ID)
		return !awaited
	}, TableJobs, "awaits_prefix", k.Namespace, "")
	return awaited
}

// wakeDependents retries the blocked evaluations if a job that has just ended is awaited.
func (t *tx) wakeDependents(k cluster.JobKey) {
	if t.IsAwaited(k) {
		t.touch(IndexCapacity)
	}
}
