package reconcile

import (
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// state classifies an allocation for reconciliation.
type state int

const (
	ignored state = iota // terminal or replaced; does not count
	done                 // completed batch allocation; keeps its name

	// drained is a batch allocation that a drain stopped. It keeps its name, so that no new allocation is created under
	// that name to repeat the work.
	drained

	running      // counts toward the group and may be updated
	held         // its node is unreachable, but in its grace period or under a hold; still counts
	failed       // may be replaced under the reschedule policy
	lost         // its node is gone
	moving       // must migrate off its node or device
	leaving      // stopped by an earlier plan and not yet replaced
	disconnected // its node is unreachable, or is back but has not sent the allocation's status yet; may recover
)

func (r *Reconciler) stateOf(a *cluster.Allocation) state {
	current := r.Current(a)
	switch {
	case current && stoppedByDrain(a):
		return drained
	case a.ServerTerminal():
		if AwaitsReplacement(a, r.in.Job) {
			return leaving
		}
	case a.ClientStatus == cluster.AllocClientComplete:
		if r.in.Job.Finite() && current && !r.restartedWithGang(a) {
			return done
		}
	case a.ClientStatus == cluster.AllocClientFailed:
		if a.NextAllocation == "" && (current || r.servesUntilPromotion(a)) {
			if r.failedByDevice(a) {
				return moving
			}
			return failed
		}
	case a.ClientTerminal():
	case r.unreachable(a):
		return r.unreachableState(a)
	case a.ClientStatus == cluster.AllocClientUnknown:
		return disconnected // the node has reconnected and will report the status
	case set(a.DesiredTransition.Migrate), r.onUnfit(a):
		return moving
	case set(a.DesiredTransition.Reschedule), set(a.DesiredTransition.ForceReschedule), current && r.unhealthy(a):
		return failed
	default:
		return running
	}
	return ignored
}

// AwaitsReplacement reports whether a plan has stopped or evicted an allocation of j, and left its replacement to a
// later plan.
func AwaitsReplacement(a *cluster.Allocation, j *cluster.Job) bool {
	leavesGap := needsReplacement(a.StopReason()) || a.DesiredStatus == cluster.AllocDesiredEvict
	return a.ServerTerminal() && leavesGap && a.NextAllocation == "" && a.JobCreateIndex == j.CreateIndex
}

// stoppedByDrain reports whether a drain has interrupted the allocation and marked it as not to be replaced.
func stoppedByDrain(a *cluster.Allocation) bool {
	succeeded := a.ClientStatus == cluster.AllocClientComplete && !a.ServerTerminal()
	return a.DesiredTransition.Final() && a.NextAllocation == "" && !succeeded
}

// Outcome reports whether a terminal allocation still counts toward its group as completed or as failed.
func (r *Reconciler) Outcome(a *cluster.Allocation) (isDone, isFailed bool) {
	s := r.stateOf(a)
	return s == done, s == failed || s == drained
}

// unreachableState classifies an allocation on an unreachable node.
func (r *Reconciler) unreachableState(a *cluster.Allocation) state {
	g := r.in.Job.Group(a.TaskGroup)
	switch {
	case r.onHold(a):
		return held
	case r.inGrace(a) && a.Serving == nil:
		return held
	case r.inGrace(a):
		return disconnected // a model's requests cannot wait
	case r.cluster.Node(a.NodeID) == nil, g.Disconnect == nil, set(a.DesiredTransition.Migrate):
		return lost // there is no reason to wait for it
	case g.Disconnect.ReplacesUnknown() && a.ClientStatus == cluster.AllocClientPending:
		return lost // it never ran
	}
	if due := r.lostAt(g, a); due != 0 && due <= r.in.Now {
		return lost
	}
	return disconnected
}

// unreachable reports whether an allocation's node has stopped sending heartbeats or no longer exists.
func (r *Reconciler) unreachable(a *cluster.Allocation) bool {
	n := r.cluster.Node(a.NodeID)
	return n == nil || n.Silent()
}

// onHold reports whether Input.FleetHold prevents an allocation from being replaced.
func (r *Reconciler) onHold(a *cluster.Allocation) bool {
	n := r.cluster.Node(a.NodeID)
	return r.in.FleetHold && n != nil && n.Status == cluster.NodeStatusDisconnected
}

// inGrace reports whether an allocation's node has been silent too briefly for the allocation to be lost.
func (r *Reconciler) inGrace(a *cluster.Allocation) bool {
	n := r.cluster.Node(a.NodeID)
	return n != nil && n.InGrace
}

// gone reports whether an allocation's node is unreachable, and neither its grace period nor a hold protects it.
func (r *Reconciler) gone(a *cluster.Allocation) bool {
	return r.unreachable(a) && !r.inGrace(a) && !r.onHold(a)
}

// lostWhileStopping reports whether an allocation is stopping on an unreachable node and should be marked lost.
func (r *Reconciler) lostWhileStopping(a *cluster.Allocation) bool {
	stopping := a.ServerTerminal() && !a.ClientTerminal()
	return stopping && r.gone(a)
}

// lostAt returns when an allocation on an unreachable node is considered lost. It returns 0 for never, and during the
// node's grace period, whose end causes another evaluation.
func (r *Reconciler) lostAt(g *cluster.TaskGroup, a *cluster.Allocation) cluster.Time {
	after := g.UnknownFor()
	switch {
	case after == 0, r.inGrace(a):
		return 0
	case a.UnknownSince == 0:
		return r.in.Now.Add(after)
	}
	return a.UnknownSince.Add(after)
}

// needsReplacement reports whether an allocation stopped with this reason should be replaced.
func needsReplacement(reason cluster.Reason) bool {
	switch reason {
	case cluster.ReasonUpdating, cluster.ReasonMigrating, cluster.ReasonLeavingHost, cluster.ReasonRescheduled,
		cluster.ReasonRequeued, cluster.ReasonLost, cluster.ReasonGangRestart, cluster.ReasonUnfitDevice:
		return true
	}
	return false
}

func set(b *bool) bool { return b != nil && *b }

// Current reports whether an allocation runs the job's current version.
func (r *Reconciler) Current(a *cluster.Allocation) bool {
	return a.JobVersion == r.in.Job.Version && a.JobCreateIndex == r.in.Job.CreateIndex
}

// inActiveDeployment reports whether an allocation belongs to the job's active deployment.
func (r *Reconciler) inActiveDeployment(a *cluster.Allocation) bool {
	d := r.in.Deployment
	return d != nil && d.Active() && a.DeploymentID == d.ID
}

// unhealthy reports whether the active deployment has marked an allocation as unhealthy.
func (r *Reconciler) unhealthy(a *cluster.Allocation) bool {
	if !r.inActiveDeployment(a) {
		return false
	}
	return a.DeploymentStatus != nil && a.DeploymentStatus.Healthy != nil && !*a.DeploymentStatus.Healthy
}

// deviceFaultWindow is the time allowed for detecting a device fault. If an allocation fails and its device is marked
// unhealthy within this window, the device is blamed.
const deviceFaultWindow = time.Minute

// onUnfit reports whether an allocation holds a device that is unhealthy, missing or draining. This includes shares
// and MIG slices.
func (r *Reconciler) onUnfit(a *cluster.Allocation) bool {
	n := r.cluster.Node(a.NodeID)
	if n == nil {
		return false
	}
	id, _ := n.UnfitDevice(a)
	return id != ""
}

// failedByDevice reports whether an allocation failed because of a device fault. Such an allocation is replaced
// immediately, without using a reschedule attempt.
func (r *Reconciler) failedByDevice(a *cluster.Allocation) (broken bool) {
	n := r.cluster.Node(a.NodeID)
	if n == nil {
		return false
	}
	a.AllocatedResources.Devices(func(id string) bool {
		if d := n.Device(id); d != nil && !d.Healthy && n.Unfit(id) != "" {
			broken = broken || failedAt(a).Add(deviceFaultWindow) >= d.UnhealthySince
		}
		return !broken
	})
	return broken
}
