package scheduler

import (
	"cmp"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
	"github.com/rxvision/rxvision/scheduler/place"
)

// Causes for which a job waits. The runbook of RxvisionQueueAge explains them to operators.
const (
	causeCapacity   = "capacity"   // suitable nodes are full
	causeConstraint = "constraint" // no ready node is suitable
	causeGang       = "gang"       // see place.View.Stuck
	causeQuota      = "quota"
	causeParallel   = "parallel"   // rx_max_parallel or rx_after
	causeHold       = "hold"       // see cluster.FleetHold and cluster.Node.InGrace
	causeStopping   = "stopping"   // other allocations must exit first
	causeEvaluation = "evaluation" // the scheduler has not looked at the job yet
	causePaused     = "paused"     // an operator has paused scheduling
	causeFailed     = "failed"     // the previous evaluation failed
)

// gangCheckTime limits the time that one census spends on finding stuck gangs.
const gangCheckTime = 50 * time.Millisecond

// A waitTracker finds out why and since when jobs wait. It caches what is costly to derive from the state.
type waitTracker struct {
	waits map[string]*wait // by evaluation ID
	next  cluster.Time     // when the next delayed evaluation is due, or 0
}

// A wait describes the open evaluation that represents a waiting job.
type wait struct {
	eval    *cluster.Evaluation
	job     *cluster.Job
	cause   string
	since   cluster.Time
	stuck   bool   // the job has a gang that is stuck
	checked uint64 // log index at which stuck was computed
}

// count adds the queue to c. It reports whether some gangs remain to be checked.
func (t *waitTracker) count(c *census, snap *state.Snapshot, now cluster.Time) (incomplete bool) {
	t.update(snap, now)
	incomplete = t.checkGangs(snap, now)
	named := make([]namedJob, 0, len(t.waits))
	queued := map[string]int{} // by namespace
	for _, w := range t.waits {
		pool := cmp.Or(w.job.NodePool, cluster.DefaultNodePool)
		j := namedJob{job: w.job.Key(), kind: w.cause, more: []string{pool}, since: w.since}
		if w.cause == causeCapacity && w.stuck {
			j.kind = causeGang
		}
		named = append(named, j)
		for _, n := range w.eval.QueuedAllocations {
			queued[w.job.Namespace] += n
		}
	}
	for namespace, n := range queued {
		c.add(metric.QueueAllocations, float64(n), namespace)
	}
	for _, list := range groupJobs(named) {
		c.add(metric.QueueJobs, float64(len(list)), list[0].job.Namespace, list[0].kind)
		c.nameOldest(metric.QueueAge, list)
	}
	return incomplete
}

// update finds the evaluation that has waited longest for each job.
func (t *waitTracker) update(snap *state.Snapshot, now cluster.Time) {
	paused := snap.SchedulerConfig(nil).PauseEvalBroker
	oldest := map[cluster.JobKey]*wait{}
	t.next = 0
	for _, e := range snap.OpenEvals(nil) {
		if e.WaitUntil > now && e.TriggeredBy != cluster.TriggerFailedFollowUp {
			t.next = earliest(t.next, e.WaitUntil)
			continue
		}
		job := snap.Job(nil, e.JobKey())
		if job == nil || job.Stop {
			continue
		}
		w := t.waits[e.ID]
		if w == nil {
			w = &wait{since: t.start(snap, e)}
		}
		w.eval = e
		w.job = job
		w.cause = causeOf(e, paused)
		if other := oldest[job.Key()]; other == nil || w.since < other.since {
			oldest[job.Key()] = w
		}
	}
	t.waits = make(map[string]*wait, len(oldest))
	for _, w := range oldest {
		t.waits[w.eval.ID] = w
	}
}

// start returns the time at which the job of e began to wait. A new evaluation of a waiting job replaces its blocked
// evaluation, and a follow-up replaces a failed one. The wait began with the first evaluation in that chain.
func (t *waitTracker) start(snap *state.Snapshot, e *cluster.Evaluation) cluster.Time {
	if e.Status == cluster.EvalStatusPending && e.TriggeredBy != cluster.TriggerFailedFollowUp {
		return max(cluster.Time(e.CreateTime), e.WaitUntil)
	}
	replaced := map[uint64]*cluster.Evaluation{} // by the log index of the replacement
	for _, old := range snap.EvalsByJob(nil, e.JobKey()) {
		if old.Status == cluster.EvalStatusFailed || old.Reason() == cluster.ReasonSuperseded {
			replaced[old.ModifyIndex] = old
		}
	}
	for {
		old := replaced[e.CreateIndex]
		if old == nil {
			return cluster.Time(e.CreateTime)
		}
		if w := t.waits[old.ID]; w != nil {
			return w.since // the older part of the chain may have been garbage collected
		}
		delete(replaced, e.CreateIndex)
		e = old
	}
}

// causeOf returns the cause for which an open evaluation waits. It never returns causeGang.
func causeOf(e *cluster.Evaluation, paused bool) string {
	switch reason := e.Reason(); {
	case e.Status == cluster.EvalStatusPending && paused:
		return causePaused
	case e.Status == cluster.EvalStatusPending && e.TriggeredBy == cluster.TriggerFailedFollowUp:
		return causeFailed
	case e.Status == cluster.EvalStatusPending:
		return causeEvaluation
	case reason == cluster.ReasonChildLimit, reason == cluster.ReasonGroupLimit, reason == cluster.ReasonAfter:
		return causeParallel
	case reason == cluster.ReasonPaused:
		return causeHold
	case e.QuotaLimitReached != "":
		return causeQuota
	case len(e.FailedTGAllocs) == 0:
		return causeStopping
	}
	for _, m := range e.FailedTGAllocs {
		if m.NodesExhausted > 0 { // always true for a gang
			return causeCapacity
		}
	}
	return causeConstraint
}

// checkGangs finds out which of the gangs that wait for capacity are stuck. It starts with those that were checked
// least recently, and reports whether it ran out of time.
func (t *waitTracker) checkGangs(snap *state.Snapshot, now cluster.Time) (incomplete bool) {
	index := snap.Index(nil)
	var due []*wait
	for _, w := range t.waits {
		if w.cause == causeCapacity && w.checked != index && len(w.gangs()) > 0 {
			due = append(due, w)
		}
	}
	if len(due) == 0 {
		return false
	}
	slices.SortFunc(due, func(a, b *wait) int {
		return cmp.Or(cmp.Compare(a.checked, b.checked), cmp.Compare(a.since, b.since))
	})
	view := place.NewView(snap)
	started := time.Now()
	for i, w := range due {
		if i > 0 && time.Since(started) > gangCheckTime {
			return true
		}
		w.checked = index
		w.stuck = slices.ContainsFunc(w.gangs(), func(group string) bool {
			return view.Stuck(place.Input{Job: w.job, Eval: w.eval, Now: now}, group, w.eval.QueuedAllocations[group])
		})
	}
	return false
}

// gangs returns the names of the job's gangs that did not fit.
func (w *wait) gangs() (names []string) {
	for name := range w.eval.FailedTGAllocs {
		if g := w.job.Group(name); g != nil && g.Gang != nil {
			names = append(names, name)
		}
	}
	return names
}
