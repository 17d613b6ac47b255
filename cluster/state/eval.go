package state

import (
	"maps"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// UpdateEvals creates or updates evaluations.
type UpdateEvals struct {
	Stamp
	Evals []*cluster.Evaluation
}

func (*UpdateEvals) kind() Kind { return KindUpdateEvals }

// Eval returns an evaluation by its full ID.
func (s *Snapshot) Eval(ws WatchSet, id string) *cluster.Evaluation {
	return first[cluster.Evaluation](s.txn, ws, TableEvals, "id", id)
}

// Evals returns the evaluations whose ID starts with prefix, sorted by ID.
func (s *Snapshot) Evals(ws WatchSet, prefix string) []*cluster.Evaluation {
	return list[cluster.Evaluation](s.txn, ws, TableEvals, "id_prefix", prefix)
}

// EvalsByJob returns a job's evaluations.
func (s *Snapshot) EvalsByJob(ws WatchSet, k cluster.JobKey) []*cluster.Evaluation {
	return list[cluster.Evaluation](s.txn, ws, TableEvals, "job", k.Namespace, k.ID)
}

// OpenEvalsByJob returns a job's non-terminal evaluations.
func (s *Snapshot) OpenEvalsByJob(k cluster.JobKey) (open []*cluster.Evaluation) {
	q := newQuery(TableEvals, "job", []string{k.Namespace, k.ID})
	s.txn.rows[q.table.number].ScanStored(q.Query, func(stored any) bool {
		if e, ok := stored.(*cluster.Evaluation); ok { // skips terminal evaluations, which are stored as *engine.Frozen
			open = append(open, e)
		}
		return true
	})
	return open
}

// Ended holds the ID of a terminal record and its finish time in Unix nanoseconds.
type Ended struct {
	ID string
	At int64
}

// EndedEvals lists a job's terminal evaluations without decoding them.
func (s *Snapshot) EndedEvals(k cluster.JobKey) []Ended { return s.txn.ended(TableEvals, k) }

// OpenEvals returns the pending and blocked evaluations, ordered by last change.
func (s *Snapshot) OpenEvals(ws WatchSet) []*cluster.Evaluation {
	return list[cluster.Evaluation](s.txn, ws, TableEvals, "open_prefix", "")
}

// OpenEvalsFrom returns the open evaluations that were modified at or after the given log index. A reader can use it to
// fetch only what changed since an older snapshot. The watch set fires when any open evaluation changes or finishes,
// and may fire spuriously.
func (s *Snapshot) OpenEvalsFrom(ws WatchSet, index uint64) (open []*cluster.Evaluation) {
	q := newQuery(TableEvals, "open_prefix", nil)
	rows := s.txn.rows[q.table.number]
	rows.ScanFrom(q.Index, seq(index), func(record any) bool {
		open = append(open, record.(*cluster.Evaluation))
		return true
	})
	// The secondary index "open" is keyed by ModifyIndex, so it changes whenever an open evaluation does. The watch can
	// therefore compare that index instead of the records.
	if ws != nil {
		s.txn.hub.watch(ws, q, func(now *view) bool {
			return rows.SameIndex(now.rows[q.table.number], q.Index)
		})
	}
	return open
}

// A rule is the code that applies one kind of command. It owns the decoded command and may store parts of it without
// copying. Stored records are shared with readers, so a rule must copy a record, and any nested value, before modifying
// it.

// putEvals creates or updates evaluations. Existing evaluations keep their creation time and index.
func (t *tx) putEvals(evals []*cluster.Evaluation) {
	for _, e := range evals {
		c := *e
		e = &c
		e.StatusReason = sinceFifth(t, e.StatusReason)
		e.CreateIndex = t.index
		e.ModifyIndex = t.index
		e.ModifyTime = t.stamp.Time
		old := t.Eval(nil, e.ID)
		if t.stamp.Rules >= secondRules && claimsFreeCapacity(old, e) {
			t.touch(IndexCapacity) // no exit will cause the retry that redeems the claims
		}
		if old != nil {
			e.CreateIndex = old.CreateIndex
			e.CreateTime = old.CreateTime
			if t.releasesReservation(old, e) || t.releasesClaim(old, e) {
				t.touch(IndexCapacity) // the reserved capacity is available again
			}
		} else if e.CreateTime == 0 {
			e.CreateTime = t.stamp.Time
		}
		t.put(TableEvals, e)
		t.dirty[e.JobKey()] = true
		// Ignore the queued counts of a canceled evaluation, because the evaluation that replaced it has newer ones.
		if e.QueuedAllocations != nil && e.Terminal() && e.Status != cluster.EvalStatusCanceled {
			t.setQueued(e.JobKey(), e.QueuedAllocations)
		}
	}
}

// MaxDeletedEvals limits the evaluations in one DeleteEvals command.
const MaxDeletedEvals = 10_000

// DeleteEvals deletes evaluations at an operator's request, including open ones. Scheduling must be paused. If any
// evaluation is missing or still needed, none is deleted.
type DeleteEvals struct {
	Stamp
	IDs []string
}

func (*DeleteEvals) kind() Kind { return KindDeleteEvals }

// CheckEvalsPaused returns an error unless scheduling is paused, which deleting evaluations requires.
func (s *Snapshot) CheckEvalsPaused() *cluster.Error {
	if s.SchedulerConfig(nil).PauseEvalBroker {
		return nil
	}
	return cluster.Errorf(cluster.CodeConflict, "eval broker is enabled: pause it first with "+
		"nomad operator scheduler set-config -pause-eval-broker=true")
}

// EvalNeeded returns the reason why an evaluation may not be deleted, or "" if it may be.
func (s *Snapshot) EvalNeeded(e *cluster.Evaluation) string {
	if s.Lineage(e.JobKey()).Eval(e.ID) {
		return "it records the origin of a model"
	}
	if j := s.Job(nil, e.JobKey()); j == nil || j.Stop || j.Status == cluster.JobStatusDead {
		return ""
	}
	for _, a := range s.AllocsByEval(nil, e.ID) {
		if !a.ClientTerminal() {
			return "its allocation " + a.ID + " is " + a.ClientStatus
		}
		if a.ClientStatus == cluster.AllocClientFailed && a.NextAllocation == "" {
			return "its failed allocation " + a.ID + " has not been replaced"
		}
	}
	return ""
}

func (t *tx) deleteEvals(c *DeleteEvals) *cluster.Error {
	if len(c.IDs) > MaxDeletedEvals {
		return cluster.Errorf(cluster.CodeTooLarge,
			"cannot delete %d evaluations at once; the limit is %d", len(c.IDs), MaxDeletedEvals)
	}
	if rejected := t.CheckEvalsPaused(); rejected != nil {
		return rejected
	}
	for _, id := range c.IDs {
		e := t.Eval(nil, id)
		if e == nil {
			return cluster.Errorf(cluster.CodeNotFound, "eval not found: %.40q", id)
		}
		if why := t.EvalNeeded(e); why != "" {
			return cluster.Errorf(cluster.CodeConflict, "eval %s is not safe to delete: %s", id, why)
		}
	}
	for _, id := range c.IDs {
		e := t.Eval(nil, id)
		if e == nil { // listed twice
			continue
		}
		if !e.Terminal() {
			t.touch(IndexCapacity) // it may have reserved capacity
		}
		t.delete(TableEvals, e)
		t.dirty[e.JobKey()] = true
	}
	return nil
}

// releasesReservation reports whether updating an evaluation from old to e may release capacity that the scheduler had
// reserved for it. This can happen when an evaluation that was waiting for capacity finishes, or when its number of
// queued allocations changes.
func (t *tx) releasesReservation(old, e *cluster.Evaluation) bool {
	if !old.WaitsForCapacity() {
		return false
	}
	demandChanged := e.Terminal() || !maps.Equal(e.QueuedAllocations, old.QueuedAllocations)
	return demandChanged && t.RunLimited()
}

// releasesClaim reports whether updating an evaluation from old to e drops a Claim whose allocation was never placed.
func (t *tx) releasesClaim(old, e *cluster.Evaluation) bool {
	for _, c := range old.Claims {
		kept := !e.Terminal() && slices.ContainsFunc(e.Claims, func(k *cluster.Claim) bool { return k.AllocID == c.AllocID })
		if !kept && t.Alloc(nil, c.AllocID) == nil {
			return true
		}
	}
	return false
}

// claimsFreeCapacity reports whether e has gained claims that wait for no allocation. This happens when the search for
// preemption victims finds an arrangement of a gang that regular placement has missed. The old record may be nil.
func claimsFreeCapacity(old, e *cluster.Evaluation) bool {
	gained := len(e.Claims) > 0 && (old == nil || len(old.Claims) == 0)
	return gained && !slices.ContainsFunc(e.Claims, func(c *cluster.Claim) bool { return len(c.Awaits) > 0 })
}

// newEval returns a pending evaluation for a job.
func (t *tx) newEval(j *cluster.Job, trigger, id string) *cluster.Evaluation {
	if id == "" {
		id = t.newID()
	}
	return &cluster.Evaluation{
		ID: id, Namespace: j.Namespace, JobID: j.ID, Type: j.Type, Priority: j.Priority,
		TriggeredBy: trigger, JobModifyIndex: j.JobModifyIndex, Status: cluster.EvalStatusPending,
	}
}

// evalJobs creates one evaluation for each job in keys. A purged job is included if it still has a stored version,
// since its allocations may still be running.
func (t *tx) evalJobs(keys []cluster.JobKey, trigger string, fill func(*cluster.Evaluation)) {
	seen := map[cluster.JobKey]bool{}
	for _, k := range keys {
		if seen[k] {
			continue
		}
		seen[k] = true
		j := t.Job(nil, k)
		if kept := t.JobVersions(nil, k); j == nil && len(kept) > 0 {
			j = kept[0]
		}
		if j == nil {
			continue
		}
		e := t.newEval(j, trigger, "")
		if fill != nil {
			fill(e)
		}
		t.putEvals([]*cluster.Evaluation{e})
	}
}
