// Package reconcile compares a job with its allocations and decides which to keep, stop, update, replace or add.
// It does not choose nodes or look at free capacity; package place does that for each [Want].
package reconcile

import (
	"cmp"
	"maps"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// Cluster is the state that a Reconciler reads besides the job and its allocations.
type Cluster interface {
	// Node returns the node with the given ID, or nil.
	Node(id string) *cluster.Node
	// JobVersion returns a stored version of a job, or nil.
	JobVersion(key cluster.JobKey, version uint64) *cluster.Job
	// CanStay reports whether an allocation may keep running on node n when its group is updated. The old argument is
	// the group's previous specification, and g is the new one.
	CanStay(n *cluster.Node, job *cluster.Job, g, old *cluster.TaskGroup) bool
}

// Input describes the job to reconcile.
type Input struct {
	Job        *cluster.Job // nil if the job was purged
	Allocs     []*cluster.Allocation
	Deployment *cluster.Deployment // the active, paused or failed deployment of the job's version, if any
	EvalID     string
	Now        cluster.Time
	TakesTurns bool // the fair-share policy places the job
	FleetHold  bool // allocations on disconnected nodes must not be replaced

	// HasClaims is true if the job has claimed capacity for future allocations. A claim refers to its allocation by
	// name, so the reconciler must then build the name of every new allocation, ignoring the maxNamed limit.
	HasClaims bool
}

// A Reconciler computes the changes for one evaluation of one job.
type Reconciler struct {
	in        Input
	cluster   Cluster
	canarying []string // names of groups with unpromoted canaries
	paused    *cluster.Allocation
	attempts  map[attemptKey]*gangAttempt // see attemptOf
}

// New returns a Reconciler for in.
func New(c Cluster, in Input) Reconciler { return Reconciler{in: in, cluster: c} }

// Paused returns an allocation of the groups reconciled so far that waits for the end of Input.FleetHold or of its
// node's grace period. It returns nil if there is none.
func (r *Reconciler) Paused() *cluster.Allocation { return r.paused }

// maxNamed limits how many of a group's new allocations get a name and a Want before placement. The rest are listed
// only by index, in Group.Unnamed. A job may be missing 100,000 allocations, usually with no room for any of them. Not
// building all those names makes such a job as cheap to plan as a small one.
const maxNamed = 1024

// Groups returns the changes for each group, in the job's order, followed by groups that the job no longer has. For a
// system job, the caller must then call r.System on each group whose Spec is not nil.
func (r *Reconciler) Groups() []*Group {
	var groups []*Group
	byName := map[string]*Group{}
	add := func(name string, spec *cluster.TaskGroup) *Group {
		g := &Group{Name: name, Spec: spec}
		groups = append(groups, g)
		byName[name] = g
		return g
	}
	if r.in.Job != nil && !r.in.Job.Stop && !r.in.Job.Spawns() { // otherwise no group should run
		for _, spec := range r.in.Job.TaskGroups {
			if spec.Stopped {
				spec = new(*spec)
				spec.Count = 0
			}
			add(spec.Name, spec)
		}
	}
	for _, a := range r.in.Allocs {
		g := byName[a.TaskGroup]
		if g == nil {
			g = add(a.TaskGroup, nil)
		}
		g.allocs = append(g.allocs, a)
	}
	for _, g := range groups {
		switch {
		case g.Spec == nil:
			r.stopGroup(g, g.allocs)
		case !r.in.Job.PerNode():
			r.reconcileGroup(g, g.allocs)
		}
	}
	return groups
}

// stopGroup stops all live allocations.
func (r *Reconciler) stopGroup(g *Group, allocs []*cluster.Allocation) {
	for _, a := range allocs {
		switch {
		case a.ClientTerminal():
		case r.gone(a):
			g.markLost(a)
		case !a.ServerTerminal():
			g.Counts.Stop++
			g.stop(a, cluster.ReasonNotNeeded)
		}
	}
}

// named is an allocation with its state and the index in its name.
type named struct {
	*cluster.Allocation
	state state
	index int
}

func (r *Reconciler) reconcileGroup(g *Group, allocs []*cluster.Allocation) {
	holders := make([]named, 0, len(allocs))
	left := map[string]*cluster.Allocation{} // newest stopped allocation awaiting replacement, by name
	g.Canaries = r.desiredCanaries(g, allocs)
	if g.Canaries > 0 {
		r.canarying = append(r.canarying, g.Name)
	}
	canaries := newCanarySet()
	for _, a := range allocs {
		g.HasCurrent = g.HasCurrent || r.Current(a)
		if r.lostWhileStopping(a) {
			g.markLost(a)
		}
		s := r.stateOf(a)
		if a.Canary() {
			r.classifyCanary(g, canaries, named{a, s, cluster.IndexOf(a.Name)})
			continue
		}
		switch s {
		case ignored:
		case leaving:
			if old := left[a.Name]; old == nil || old.CreateIndex < a.CreateIndex {
				left[a.Name] = a
			}
		default:
			holders = append(holders, named{a, s, cluster.IndexOf(a.Name)})
		}
	}
	var offline []named
	holding := make([]*cluster.Allocation, max(g.Spec.Count, 0)) // by name index
	states := make([]state, len(holding))
	for _, h := range sortHolders(g.Spec.Disconnect, holders) {
		switch {
		case h.index < 0 || h.index >= len(holding):
			r.drop(g, h, nil)
		case h.state == disconnected: // handled last, once we know whether it has a replacement
			offline = append(offline, h)
		case holding[h.index] != nil:
			r.drop(g, h, holding[h.index])
		default:
			holding[h.index] = h.Allocation
			states[h.index] = h.state
			r.keep(g, h)
		}
	}
	for _, h := range offline {
		r.keepDisconnected(g, h, holding[h.index] != nil, left[h.Name])
		holding[h.index] = h.Allocation
		states[h.index] = h.state
	}
	// New allocations can go into g.Unnamed only if they are interchangeable. An allocation needs its name now if the
	// name links it to a predecessor, a sticky disk or a claim. Allocations that must all be placed together also need
	// their names now.
	allOrNothing := g.Spec.Gang != nil || r.in.Job.AllAtOnce
	disks := r.orphanedDisks(g)
	interchangeable := len(left)+len(disks) == 0 && !r.in.HasClaims && !allOrNothing
	for i := range holding {
		if holding[i] != nil {
			continue
		}
		if interchangeable && len(g.Wants) >= maxNamed {
			g.Unnamed = append(g.Unnamed, int32(i))
			continue
		}
		w := Want{Name: g.AllocName(r.in.Job.ID, i)}
		w.diskFrom = disks[w.Name]
		if prev := left[w.Name]; prev != nil {
			w.Prev = prev
			if ReplacesFailure(prev.StopReason()) {
				r.countFailure(&w)
			}
		}
		g.Wants = append(g.Wants, w)
	}
	if Halted(r.in.Deployment) || g.Canaries > 0 {
		g.held = r.hold(g)
	}
	if g.Spec.Gang != nil {
		r.reconcileGang(g, holding, states)
	} else if g.Canaries > 0 {
		r.holdGang(g)
		r.reconcileCanaries(g, canaries, holding)
	}
	slices.SortStableFunc(g.Wants, func(a, b Want) int {
		return cmp.Compare(cluster.IndexOf(a.Name), cluster.IndexOf(b.Name))
	})
}

// orphanedDisks returns the failed allocations whose sticky disks should be passed on, keyed by allocation name. Only
// the newest allocation with each name is considered.
//
// For example, a broken release fails and is reverted. The reverted job starts new allocations instead of rescheduling
// the failed ones, but the new allocations still need the data on the old disks.
func (r *Reconciler) orphanedDisks(g *Group) map[string]*cluster.Allocation {
	if !g.Spec.StickyDisk() {
		return nil
	}
	newest := map[string]*cluster.Allocation{}
	for _, a := range g.allocs {
		newer := newest[a.Name] == nil || newest[a.Name].CreateIndex < a.CreateIndex
		if newer && !a.Canary() && a.JobCreateIndex == r.in.Job.CreateIndex {
			newest[a.Name] = a
		}
	}
	maps.DeleteFunc(newest, func(_ string, a *cluster.Allocation) bool {
		return a.ClientStatus != cluster.AllocClientFailed
	})
	return newest
}

// sortHolders sorts allocations by name index. Among duplicates, the one to keep comes first. Duplicates are ranked
// by state (completed, then running), then by newest version, then by the disconnect block's strategy.
func sortHolders(d *cluster.DisconnectStrategy, hs []named) []named {
	slices.SortFunc(hs, func(a, b named) int {
		if a.index != b.index { // common case
			return a.index - b.index
		}
		return cmp.Or(
			cmp.Compare(a.state, b.state),
			cmp.Compare(b.JobCreateIndex, a.JobCreateIndex),
			cmp.Compare(b.JobVersion, a.JobVersion),
			preferred(d, a.Allocation, b.Allocation),
			cmp.Compare(a.ID, b.ID),
		)
	})
	return hs
}

// drop stops a surplus allocation. The holder argument is the allocation that keeps the name, or nil if the name is
// no longer needed.
func (r *Reconciler) drop(g *Group, h named, holder *cluster.Allocation) {
	switch h.state {
	case done:
	case drained:
		r.stopDrained(g, h.Allocation)
	case held:
		g.Counts.Ignore++
		r.paused = h.Allocation
	case lost:
		g.markLost(h.Allocation)
	case disconnected:
		if r.gone(h.Allocation) {
			g.markLost(h.Allocation)
		} else {
			g.Counts.Stop++
			g.stop(h.Allocation, cluster.ReasonNotNeeded)
		}
	default:
		if h.ClientTerminal() {
			return
		}
		g.Counts.Stop++
		order := stopOf(h.Allocation, cluster.ReasonNotNeeded)
		liveHolder := holder != nil && !holder.ClientTerminal()
		if liveHolder && (h.NextAllocation != "" || holder.NextAllocation != "") {
			order = stopOf(h.Allocation, cluster.ReasonReconnected)
			order.Keeps = holder.ID
		}
		g.Stops = append(g.Stops, Stop{h.Allocation, order})
	}
}

// keep reconciles the allocation that currently holds a name.
func (r *Reconciler) keep(g *Group, h named) {
	a := h.Allocation
	switch h.state {
	case done:
		g.Counts.Ignore++
	case drained:
		r.stopDrained(g, a)
	case lost:
		g.markLost(a)
		g.Wants = append(g.Wants, Want{Name: a.Name, Prev: a})
	case moving:
		g.Counts.Migrate++
		if set(a.DesiredTransition.Migrate) {
			r.migrate(g, a)
		} else {
			g.stop(a, cluster.ReasonUnfitDevice)
		}
		g.Wants = append(g.Wants, Want{Name: a.Name, Prev: a, Moves: true})
	case held:
		g.Counts.Ignore++
		r.paused = h.Allocation
	case failed:
		g.Kept = append(g.Kept, a)
		r.keepFailed(g, a)
	case running:
		g.Kept = append(g.Kept, a)
		switch {
		case r.Current(a):
			g.Counts.Ignore++
		case r.updatable(g, a):
			g.InPlace = append(g.InPlace, a)
		default:
			g.Destructive = append(g.Destructive, a)
		}
	}
}

// stopDrained stops a drained batch allocation without replacing it.
func (r *Reconciler) stopDrained(g *Group, a *cluster.Allocation) {
	switch {
	case a.Terminal():
		g.Counts.Ignore++
	case r.gone(a):
		g.markLost(a)
	default:
		g.Counts.Stop++
		g.stop(a, cluster.ReasonDrained)
	}
}

// keepFailed reschedules a failed allocation, immediately or after a delay, if its policy allows.
func (r *Reconciler) keepFailed(g *Group, a *cluster.Allocation) {
	at, ok := r.nextTry(g, a)
	switch {
	case !ok:
		g.Stuck = g.Stuck || r.inActiveDeployment(a)
		g.Counts.Ignore++
	case at <= r.in.Now || a.FollowupEvalID == r.in.EvalID || set(a.DesiredTransition.Reschedule):
		w := Want{Name: a.Name, Prev: a, Stop: r.failureReason(a)}
		r.countFailure(&w)
		g.Wants = append(g.Wants, w)
	default:
		g.Counts.Ignore++
		g.Delayed = append(g.Delayed, Timer{a, at})
	}
}

// nextTry returns when a failed allocation may be replaced, or false if it will never be replaced. An allocation that
// hit its run time limit is not retried, because it would only hit the limit again.
func (r *Reconciler) nextTry(g *Group, a *cluster.Allocation) (cluster.Time, bool) {
	switch {
	case set(a.DesiredTransition.ForceReschedule):
		return r.in.Now, true
	case a.OverLimit():
		return 0, false
	case r.lostPeer(g, a), restartsStuck(g.Spec, a):
		return r.in.Now, true
	}
	if failure := r.requeuedFor(a); failure != nil {
		return requeueTime(failure), true
	}
	return nextReschedule(g.Spec.ReschedulePolicy, a)
}

// restartsStuck reports whether an allocation was stuck, and its group asks for a replacement in that case.
func restartsStuck(g *cluster.TaskGroup, a *cluster.Allocation) bool {
	return g.Watchdog != nil && g.Watchdog.Restart && len(events(a)) < cluster.MaxStuckRestarts && a.FailedStuck()
}

func (r *Reconciler) rescheduleEvent(a *cluster.Allocation) *cluster.RescheduleEvent {
	return &cluster.RescheduleEvent{
		PrevAllocID: a.ID, PrevNodeID: a.NodeID,
		Delay: nextDelay(r.in.Job.Group(a.TaskGroup).ReschedulePolicy, a),
	}
}

func (r *Reconciler) deploymentFailed() bool {
	return r.in.Deployment != nil && r.in.Deployment.Status == cluster.DeploymentFailed
}

// hold removes the placements that must wait while a deployment is failed, paused or awaiting promotion. It reports
// whether it removed any. Lost and migrating allocations are still replaced, as are failed allocations that do not
// belong to the deployment.
func (r *Reconciler) hold(g *Group) (held bool) {
	had := len(g.Wants) + len(g.Unnamed)
	g.Unnamed = nil
	failed := r.deploymentFailed()
	g.Wants = slices.DeleteFunc(g.Wants, func(w Want) bool {
		failedHere := failed && w.rescheduled != nil && w.Prev.DeploymentID == r.in.Deployment.ID
		if failedHere && !w.prevOffline {
			g.Counts.Ignore++
			return true
		}
		return w.Prev == nil
	})
	return len(g.Wants) < had
}

// Halted reports whether d has stopped rolling out because it is paused or has failed. d may be nil.
func Halted(d *cluster.Deployment) bool { return d != nil && d.Status != cluster.DeploymentRunning }
