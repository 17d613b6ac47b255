package state

import (
	"cmp"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// Purged reports whether an allocation's job has been purged, even if another job has taken its name.
func (s *Snapshot) Purged(a *cluster.Allocation) bool {
	j := s.Job(nil, a.JobKey())
	return j == nil || j.CreateIndex != a.JobCreateIndex
}

// StoppedBefore reports whether an allocation has ended, or was asked to stop before a log index.
func (s *Snapshot) StoppedBefore(allocID string, index uint64) bool {
	a := s.Alloc(nil, allocID)
	if a == nil || a.ClientTerminal() {
		return true
	}
	if j := s.Job(nil, a.JobKey()); j != nil && j.Stop && j.JobModifyIndex < index {
		return true // the scheduler may not have reacted yet
	}
	return a.ServerTerminal() && a.StoppedAt() < index
}

// UnfinishedAllocs returns the allocations of a namespace ("*" for all) that hold resources.
func (s *Snapshot) UnfinishedAllocs(namespace string) (allocs []*cluster.Allocation) {
	each(s.txn, func(a *cluster.Allocation) bool {
		if namespace == cluster.AllNamespaces || a.Namespace == namespace {
			allocs = append(allocs, a)
		}
		return true
	}, TableAllocs, "holds_prefix", "")
	return allocs
}

// JobsWithStopping returns the jobs of a namespace ("*" for all), sorted by namespace and ID. Dead and purged jobs
// whose allocations have not ended appear with cluster.JobStatusStopping.
func (s *Snapshot) JobsWithStopping(namespace string) []*cluster.Job {
	jobs := slices.Clone(s.Jobs(nil, namespace, ""))
	for _, a := range list[cluster.Allocation](s.txn, nil, TableAllocs, "stopping_prefix", "") {
		version := s.JobOf(a)
		selected := namespace == cluster.AllNamespaces || a.Namespace == namespace
		if version == nil || !selected {
			continue
		}

		i, found := slices.BinarySearchFunc(jobs, a, func(j *cluster.Job, a *cluster.Allocation) int {
			return cmp.Or(cmp.Compare(j.Namespace, a.Namespace), cmp.Compare(j.ID, a.JobID))
		})
		if !found {
			jobs = slices.Insert(jobs, i, version)
		}
		if !found || jobs[i].Status == cluster.JobStatusDead {
			jobs[i] = new(*jobs[i])
			jobs[i].Status = cluster.JobStatusStopping
		}
	}
	return jobs
}

// stopPurged stops the allocations of a job that is being purged. If that were left to the scheduler, a new job of the
// same name could keep them running with a rolling update that never ends.
func (t *tx) stopPurged(k cluster.JobKey) {
	if t.stamp.Rules < sixthRules {
		return
	}
	for _, a := range t.AllocsByJob(nil, k) {
		if a.Terminal() {
			t.resend(a)
			continue
		}
		t.stopAlloc(a, &cluster.AllocStop{
			DesiredStatus: cluster.AllocDesiredStop, DesiredDescription: "alloc not needed as its job was purged",
			Cause: cluster.CauseStop,
		})
	}
}

// resendStopping passes the deadline of a node's drain to the allocations that were already stopping.
func (t *tx) resendStopping(nodeID string) {
	for _, a := range t.AllocsHolding(nil, nodeID) {
		if a.ServerTerminal() {
			t.resend(a)
		}
	}
}

// resend makes the servers send unfinished allocations to their nodes again, with the current limits on a stop.
func (t *tx) resend(allocs ...*cluster.Allocation) {
	for _, a := range allocs {
		if a.Occupies() && t.stamp.Rules >= sixthRules {
			t.putAlloc(new(*a), a, true)
		}
	}
}
