package reconcile

import (
	"cmp"
	"fmt"

	"github.com/rxvision/rxvision/cluster"
)

// A Group lists the changes that one task group needs. The caller owns it and may modify it.
type Group struct {
	Name string
	Spec *cluster.TaskGroup // nil if the group should not run

	// Counts holds the numbers of stopped, migrated and ignored allocations. The caller adds the placements.
	Counts cluster.DesiredUpdates

	Stops []Stop
	Wants []Want

	// Unnamed lists the new allocations that were left out of Wants because of maxNamed. Each entry is the INDEX in the
	// name JOB.GROUP[INDEX].
	Unnamed []int32

	InPlace     []*cluster.Allocation // can adopt the job's version without a restart
	Destructive []*cluster.Allocation // must be replaced to run the job's version
	Delayed     []Timer               // failed, and rescheduled at the given time

	// Disconnected lists the allocations on unreachable nodes, each with the time at which it will be marked lost. A
	// time of 0 means never.
	Disconnected []Timer

	Kept []*cluster.Allocation // currently count towards the group

	HasCurrent bool // some allocation has run the job's current version
	Stuck      bool // an allocation of the active deployment has failed and will never be replaced
	Canaries   int  // desired number of unpromoted canaries

	allocs []*cluster.Allocation
	held   bool            // some placements wait for the deployment to continue
	same   map[uint64]bool // results of sameStart by job version
}

// Rolling reports whether the group is configured for rolling updates.
func (g *Group) Rolling() bool { return g.Spec != nil && g.Spec.Rolling() }

// AllocName returns JOB.GROUP[i].
func (g *Group) AllocName(jobID string, i int) string {
	return fmt.Sprintf("%s.%s[%d]", jobID, g.Name, i)
}

// A Want is an allocation that needs to be placed.
type Want struct {
	Name   string
	Prev   *cluster.Allocation // the allocation it replaces, if any
	Stop   cluster.Reason      // if not empty, Prev is stopped for this reason once a node is found
	Node   *cluster.Node       // system jobs only: the node it must run on
	Moves  bool                // already counted as a migration or a gang update
	Canary bool                // runs beside the allocation of the same name

	// diskFrom is a failed allocation of an older job version, or nil. The new allocation inherits its sticky disk.
	diskFrom *cluster.Allocation

	prevOffline bool                     // Prev is disconnected
	rescheduled *cluster.RescheduleEvent // added to the tracker on placement, unless requeued is set
	requeued    *cluster.Requeued
}

// Predecessor returns the allocation that the new one follows, or nil.
func (w Want) Predecessor() *cluster.Allocation { return cmp.Or(w.Prev, w.diskFrom) }

// StopPrev returns the plan entry that stops w.Prev.
func (w Want) StopPrev() *cluster.AllocStop { return stopOf(w.Prev, w.Stop) }

// FailedNodes returns the IDs of the nodes on which earlier attempts failed, oldest first. It returns nil unless w is
// a reschedule.
func (w Want) FailedNodes() []string {
	if w.rescheduled == nil {
		return nil
	}
	var ids []string
	for _, e := range events(w.Prev) {
		ids = append(ids, e.PrevNodeID)
	}
	return append(ids, w.rescheduled.PrevNodeID)
}

// Tracker returns the reschedule history that the new allocation inherits from w.Prev. An update clears the history.
func (w Want) Tracker(now cluster.Time) *cluster.RescheduleTracker {
	if w.Stop == cluster.ReasonUpdating || w.Prev.StopReason() == cluster.ReasonUpdating {
		return nil
	}
	if w.requeued != nil {
		return &cluster.RescheduleTracker{Events: events(w.Prev), LastReschedule: "ok", Requeued: w.requeued}
	}

	tracker := track(w.Prev, w.rescheduled, now)
	if tracker != nil && tracker.Requeued != nil {
		tracker = new(*tracker)
		tracker.Requeued = new(w.Prev.RequeuedAfter(""))
	}
	return tracker
}

// Stop is an allocation that must stop regardless of what else the plan does.
type Stop struct {
	Alloc *cluster.Allocation
	Order *cluster.AllocStop
}

// Timer is an allocation that needs another evaluation at a given time.
type Timer struct {
	Alloc *cluster.Allocation
	At    cluster.Time
}

func stopOf(a *cluster.Allocation, why cluster.Reason) *cluster.AllocStop {
	return &cluster.AllocStop{
		AllocID: a.ID, DesiredStatus: cluster.AllocDesiredStop, DesiredReason: why, DesiredDescription: why.Text(),
		Cause: stopCauses[why],
	}
}

func (g *Group) stop(a *cluster.Allocation, why cluster.Reason) {
	g.Stops = append(g.Stops, Stop{a, stopOf(a, why)})
}

// markLost stops an allocation whose node is gone. If it was already stopping, it keeps its original description.
func (g *Group) markLost(a *cluster.Allocation) {
	s := stopOf(a, cluster.ReasonLost)
	if a.ServerTerminal() {
		s.DesiredStatus = a.DesiredStatus
		s.DesiredDescription = a.DesiredDescription
		s.DesiredReason = a.DesiredReason
	}
	s.ClientStatus = cluster.AllocClientLost
	g.Stops = append(g.Stops, Stop{a, s})
}
