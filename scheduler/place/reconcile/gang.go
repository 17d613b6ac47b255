package reconcile

import (
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// restartedWithGang reports whether a completed gang member was replaced when its gang restarted.
func (r *Reconciler) restartedWithGang(a *cluster.Allocation) bool {
	g := r.in.Job.Group(a.TaskGroup)
	return g != nil && g.Gang != nil && a.NextAllocation != ""
}

// reconcileGang extends g's changes to the whole gang, because members depend on each other. If any member must be
// replaced, all of them restart. If a member will never be replaced, the others stop. That happens when the member
// fails permanently or is drained, or when the deployment has failed.
func (r *Reconciler) reconcileGang(g *Group, holding []*cluster.Allocation, states []state) {
	changes := len(g.Wants) > 0 || len(g.Destructive) > 0 && !Halted(r.in.Deployment)
	if slices.Contains(states, drained) || r.deploymentFailed() && missingMember(g, holding, states) {
		r.stopMembers(g, holding, states)
		return
	}
	for i, a := range holding {
		switch {
		case a == nil:
		case states[i] == held, g.held: // the whole gang waits
			g.Wants = nil
			g.Destructive = nil
			return
		case states[i] == failed && !r.replaceable(g, a):
			r.stopMembers(g, holding, states)
			return
		}
	}
	if !changes {
		return
	}
	wants := map[string]Want{}
	var event bool // if one member counts as rescheduled, all do
	for _, w := range g.Wants {
		if w.Stop != "" { // a failed member is stopped immediately
			g.stop(w.Prev, w.Stop)
			w.Stop = ""
		}
		event = event || w.rescheduled != nil
		wants[w.Name] = w
	}
	for i, a := range holding {
		if a == nil {
			continue
		}
		w, wanted := wants[a.Name]
		if !wanted {
			w = Want{Name: a.Name, Prev: a}
		}
		switch updated := slices.Contains(g.Destructive, a); {
		case wanted: // lost, moving or failed; already handled
		case updated:
			g.stop(a, cluster.ReasonUpdating)
			g.Counts.DestructiveUpdate++
			w.Moves = true
		case states[i] == failed: // its reschedule was delayed
			g.stop(a, r.failureReason(a))
			g.Counts.Ignore--
		case states[i] == running, states[i] == disconnected:
			g.stop(a, cluster.ReasonGangRestart)
			if !slices.Contains(g.InPlace, a) {
				g.Counts.Ignore--
			}
		case states[i] == done:
			g.Counts.Ignore--
		}
		wants[a.Name] = w
	}
	g.Wants = g.Wants[:0]
	for _, w := range wants {
		if event && w.Prev != nil {
			r.countFailure(&w)
		}
		g.Wants = append(g.Wants, w)
	}
	g.Destructive = nil
	g.InPlace = nil
	g.Delayed = nil
	g.Kept = nil
}

// lostPeer reports whether a failed member of a gang with checkpoints has lost a peer together with its node. Members
// notice that before the servers do, and their failure is then not their own. If the gang requeues, the same holds for
// a peer that is preempted or moved.
func (r *Reconciler) lostPeer(g *Group, a *cluster.Allocation) bool {
	if g.Spec.Gang == nil || g.Spec.Checkpoints == nil {
		return false
	}
	isLost := func(peer *cluster.Allocation) bool {
		taken := peer.DesiredStatus == cluster.AllocDesiredEvict || r.stateOf(peer) == moving
		if taken && g.Spec.Requeues() {
			return true
		}
		return peer.ClientStatus == cluster.AllocClientLost || (!peer.ClientTerminal() && r.gone(peer))
	}

	attempt := r.attemptOf(a)
	if attempt.lostPeer == nil {
		attempt.lostPeer = new(slices.ContainsFunc(attempt.members, isLost))
	}
	return *attempt.lostPeer
}

// A gangAttempt holds the members of a gang that were placed together. Each failed member asks about its peers, so
// searching the job each time would take quadratic time.
type gangAttempt struct {
	members  []*cluster.Allocation
	requeuer *cluster.Allocation // the first member whose failure requeues the gang, or nil
	lostPeer *bool               // nil until Reconciler.lostPeer has been called
}

type attemptKey struct {
	group       string
	createIndex uint64
}

// attemptOf returns the attempt that a member of a gang belongs to. The first call indexes the job's allocations.
func (r *Reconciler) attemptOf(a *cluster.Allocation) *gangAttempt {
	find := func(member *cluster.Allocation) *gangAttempt {
		key := attemptKey{member.TaskGroup, member.CreateIndex}
		if r.attempts[key] == nil {
			r.attempts[key] = &gangAttempt{}
		}
		return r.attempts[key]
	}
	if r.attempts != nil {
		return find(a)
	}

	r.attempts = map[attemptKey]*gangAttempt{}
	for _, member := range r.in.Allocs {
		g := r.in.Job.Group(member.TaskGroup)
		if g == nil || g.Gang == nil {
			continue
		}
		attempt := find(member)
		attempt.members = append(attempt.members, member)
		if attempt.requeuer == nil && g.WillRequeue(member) {
			attempt.requeuer = member
		}
	}
	return find(a)
}

// missingMember reports whether a gang has lost a member that will never be replaced.
func missingMember(g *Group, holding []*cluster.Allocation, states []state) bool {
	for i, a := range holding {
		vacant := a == nil || states[i] == failed
		if vacant &&
			!slices.ContainsFunc(g.Wants, func(w Want) bool { return cluster.IndexOf(w.Name) == i }) &&
			!slices.ContainsFunc(g.Delayed, func(l Timer) bool { return cluster.IndexOf(l.Alloc.Name) == i }) {
			return true
		}
	}
	return false
}

// replaceable reports whether a failed allocation will eventually be replaced.
func (r *Reconciler) replaceable(g *Group, a *cluster.Allocation) bool {
	_, ok := r.nextTry(g, a)
	return ok || set(a.DesiredTransition.Reschedule)
}

// stopMembers stops a gang after one of its members has failed permanently.
func (r *Reconciler) stopMembers(g *Group, holding []*cluster.Allocation, states []state) {
	for i, a := range holding {
		if a == nil || a.ClientTerminal() {
			continue
		}
		switch states[i] {
		case running, disconnected, failed: // an unhealthy member counts as failed but is still running
			if !slices.ContainsFunc(g.Wants, func(w Want) bool { return w.Prev == a }) &&
				!slices.Contains(g.InPlace, a) && !slices.Contains(g.Destructive, a) {
				g.Counts.Ignore--
			}
			g.Counts.Stop++
			g.stop(a, cluster.ReasonGangFailed)
		}
	}
	g.Wants = nil
	g.Destructive = nil
	g.InPlace = nil
	g.Delayed = nil
}
