package reconcile

import "github.com/rxvision/rxvision/cluster"

// requeuedFor returns the allocation whose failure requeues a, or nil if a is not requeued. In a gang, that may be
// another member, because the others fail as soon as they miss it.
func (r *Reconciler) requeuedFor(a *cluster.Allocation) *cluster.Allocation {
	g := r.in.Job.Group(a.TaskGroup)
	if !g.Requeues() {
		return nil
	}
	if g.Gang == nil {
		if g.WillRequeue(a) {
			return a
		}
		return nil
	}
	return r.attemptOf(a).requeuer
}

// RequeueCause returns why a failed allocation is requeued, or "" if it is not.
func (r *Reconciler) RequeueCause(a *cluster.Allocation) cluster.Cause {
	if failure := r.requeuedFor(a); failure != nil {
		return failure.Cause
	}
	return ""
}

// requeueTime returns the end of the backoff after a failure. A node's clock cannot postpone it.
func requeueTime(a *cluster.Allocation) cluster.Time {
	return min(failedAt(a), cluster.Time(a.ModifyTime)).Add(a.RequeuedAfter(a.Cause).Delay())
}

// countFailure records in w that it follows a failure. A requeue uses none of the reschedule policy's attempts.
func (r *Reconciler) countFailure(w *Want) {
	w.rescheduled = r.rescheduleEvent(w.Prev)
	if failure := r.requeuedFor(w.Prev); failure != nil {
		w.requeued = new(failure.RequeuedAfter(failure.Cause))
	}
}

// failureReason returns the reason with which a failed allocation is replaced.
func (r *Reconciler) failureReason(a *cluster.Allocation) cluster.Reason {
	if r.requeuedFor(a) != nil {
		return cluster.ReasonRequeued
	}
	return cluster.ReasonRescheduled
}

// ReplacesFailure reports whether a reason is that of a failed allocation that is replaced.
func ReplacesFailure(reason cluster.Reason) bool {
	return reason == cluster.ReasonRescheduled || reason == cluster.ReasonRequeued
}

// stopCauses maps the reasons of stops to their causes.
var stopCauses = map[cluster.Reason]cluster.Cause{
	cluster.ReasonNotNeeded:   cluster.CauseStop,
	cluster.ReasonUpdating:    cluster.CauseStop,
	cluster.ReasonRescheduled: cluster.CauseStop, // a failed allocation has its cause already
	cluster.ReasonMigrating:   cluster.CauseDrain,
	cluster.ReasonDrained:     cluster.CauseDrain,
	cluster.ReasonLost:        cluster.CauseNodeLost,
	cluster.ReasonReconnected: cluster.CauseStop,
	cluster.ReasonLeavingHost: cluster.CauseShutdown,
	cluster.ReasonUnfitDevice: cluster.CauseDevice,
	cluster.ReasonGangRestart: cluster.CauseGang,
	cluster.ReasonGangFailed:  cluster.CauseGang,
}

// migrate stops an allocation that is marked for migration.
func (r *Reconciler) migrate(g *Group, a *cluster.Allocation) {
	order := stopOf(a, cluster.ReasonMigrating)
	switch n := r.cluster.Node(a.NodeID); {
	case n != nil && n.ShuttingDown():
		order = stopOf(a, cluster.ReasonLeavingHost)
	case n != nil && !n.Drain: // `nomad alloc stop`
		order.Cause = cluster.CauseStop
	}
	g.Stops = append(g.Stops, Stop{a, order})
}
