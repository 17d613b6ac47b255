package scheduler

import (
	"context"
	"slices"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/scheduler/place"
)

// maxTransitions is the maximum number of allocations that one command marks for migration.
const maxTransitions = 1000

// shortestStop is the time that a node allows for a stop even after the deadline: a notice, and then the kill signal.
const shortestStop = 10 * time.Second

// watchDrains empties draining nodes. It migrates each group as fast as its migrate block allows. At the deadline, it
// migrates all remaining allocations. It completes a drain once the node is empty.
func (s *Scheduler) watchDrains(ctx context.Context) error {
	addresses := map[string]string{}
	return s.watchState(ctx, 0, func(snap *state.Snapshot, ws state.WatchSet) (next cluster.Time) {
		d := scanDrains(snap, ws, now(), s.panics)
		s.panics.Do("drains", "addresses", func() { d.scanAddresses(addresses) })
		for _, n := range d.empty {
			s.endDrain(ctx, n)
		}
		s.moveAllocs(ctx, d)
		return d.next
	})
}

// groupKey identifies a task group.
type groupKey struct {
	cluster.JobKey
	group string
}

// drain is the state of one scan of all draining nodes.
type drain struct {
	snap   *state.Snapshot
	ws     state.WatchSet
	now    cluster.Time
	next   cluster.Time     // the nearest deadline
	budget map[groupKey]int // remaining migrations allowed per group
	move   map[string]cluster.DesiredTransition
	jobs   []*cluster.Job // jobs whose allocations are being migrated
	empty  []*cluster.Node
}

func scanDrains(snap *state.Snapshot, ws state.WatchSet, now cluster.Time, guard *panics.Guard) *drain {
	d := &drain{snap: snap, ws: ws, now: now, budget: map[groupKey]int{}, move: map[string]cluster.DesiredTransition{}}
	for _, n := range snap.Nodes(ws, "") {
		if !n.Drain || n.DrainStrategy == nil {
			continue
		}
		guard.Do("drains", n.ID, func() {
			if d.scanNode(n) {
				d.empty = append(d.empty, n)
			}
		})
	}
	return d
}

// scanNode selects the allocations to migrate off n and reports whether n is empty. System jobs are stopped last. If
// the drain ignores system jobs, they keep running and the node still counts as empty.
func (d *drain) scanNode(n *cluster.Node) (empty bool) {
	s := n.DrainStrategy
	force := s.Deadline < 0 || (s.ForceDeadline != 0 && s.ForceDeadline <= d.now)
	if !force {
		d.next = earliest(d.next, s.ForceDeadline)
	}
	moves := n.LastDrain != nil && n.LastDrain.Meta[cluster.DrainMetaMove] == "true"
	var system []*cluster.Allocation
	others := 0
	for _, a := range d.snap.AllocsHolding(d.ws, n.ID) {
		j := d.snap.Job(d.ws, a.JobKey())
		if j != nil && j.Type == cluster.JobTypeSystem {
			if !s.IgnoreSystemJobs {
				system = append(system, a)
			}
			continue
		}
		others++
		if j == nil {
			continue // the job was purged, so the allocation is already being stopped
		}
		var leaves, canWait bool
		switch {
		case force, s.Interrupted && place.AwaitsRoom(a), moves && d.snap.Movable(a),
			d.mustStopNow(s, a, j.Group(a.TaskGroup)):
			leaves = true
		case j.Finite():
			leaves = s.Interrupted // let it finish, unless the node is about to disappear
		default:
			leaves = stays(a) && d.spend(j, a)
			canWait = !s.Interrupted && j.ServesModel() && d.snap.TakesTurns(j)
		}
		if !leaves {
			continue
		}

		d.migrate(n, j, a)
		if transition, found := d.move[a.ID]; found && canWait {
			transition.AwaitRoom = ptr(true)
			d.move[a.ID] = transition
		}
	}
	if force || others == 0 {
		for _, a := range system {
			d.migrate(n, d.snap.Job(d.ws, a.JobKey()), a)
		}
	}
	return others+len(system) == 0 && (force || !d.sendsData(n))
}

// mustStopNow reports whether an allocation has only enough time left before the deadline to save its work, or, if its
// namespace limits stops, to end. Other allocations are stopped at the deadline, as in Nomad.
func (d *drain) mustStopNow(s *cluster.DrainStrategy, a *cluster.Allocation, g *cluster.TaskGroup) bool {
	if g == nil || s.ForceDeadline == 0 {
		return false
	}
	at := s.ForceDeadline
	if g.SavesOnStop() {
		at = at.Add(-g.PreemptGrace() - d.uploadTime(a, g))
	}
	if n := d.snap.Namespace(d.ws, a.Namespace); n != nil && n.MaxStopTime() > 0 {
		at = min(at, s.StopBy().Add(-shortestStop))
	}

	if at > d.now {
		d.next = earliest(d.next, at)
	}
	return at <= d.now
}

// uploadTime returns the time to set aside for storing the last checkpoint of an allocation of g. A new checkpoint also
// changes the allocation, which is watched.
func (d *drain) uploadTime(a *cluster.Allocation, g *cluster.TaskGroup) time.Duration {
	if g.Checkpoints == nil {
		return 0
	}
	return max(30*time.Second, d.snap.CheckpointTransferTime(a, g))
}

// sendsData reports whether a replacement may still be copying an ephemeral disk from n. Operators shut a node down
// once its drain is complete, so the drain must wait.
func (d *drain) sendsData(n *cluster.Node) bool {
	return slices.ContainsFunc(d.snap.AllocsByNode(d.ws, n.ID), func(a *cluster.Allocation) bool {
		if a.NextAllocation == "" {
			return false
		}
		next := d.snap.Alloc(d.ws, a.NextAllocation)
		return next != nil && d.snap.AwaitsDisk(next)
	})
}

// stays reports whether the allocation is marked neither to stop nor to migrate.
func stays(a *cluster.Allocation) bool { return !a.ServerTerminal() && !moving(a) }

// migrate marks an allocation for migration, unless it is already leaving.
//
// A batch allocation is normally stopped for good instead, because a replacement would have to start the work over. It
// migrates in two cases: the node is about to disappear (DrainStrategy.Interrupted), or a replacement can resume from a
// checkpoint.
func (d *drain) migrate(n *cluster.Node, j *cluster.Job, a *cluster.Allocation) {
	isLeaving := !stays(a) && !place.AwaitsRoom(a)
	if isLeaving || len(d.move) >= maxTransitions {
		return
	}
	transition := cluster.DesiredTransition{Migrate: ptr(true)}
	if place.AwaitsRoom(a) {
		transition.AwaitRoom = ptr(false) // its time is up
	}
	if j.Finite() && !d.resumes(j, a) && !n.DrainStrategy.Interrupted {
		transition.Reschedule = ptr(false)
	}
	d.move[a.ID] = transition
	if !slices.Contains(d.jobs, j) {
		d.jobs = append(d.jobs, j)
	}
}

// resumes reports whether a replacement would continue from a checkpoint. For a gang, a checkpoint from any live member
// is enough.
func (d *drain) resumes(j *cluster.Job, a *cluster.Allocation) bool {
	g := j.Group(a.TaskGroup)
	if g.Requeues() {
		return true
	}
	if g != nil && g.Checkpoints != nil {
		return true // it can still save when it is stopped
	}
	if g == nil || g.Gang == nil {
		return len(a.Checkpoints) > 0
	}
	return slices.ContainsFunc(d.snap.AllocsByJob(nil, j.Key()), func(member *cluster.Allocation) bool {
		return member.TaskGroup == a.TaskGroup && !member.Terminal() && len(member.Checkpoints) > 0
	})
}

func ptr[T any](v T) *T { return &v }

func moving(a *cluster.Allocation) bool {
	return a.DesiredTransition.Migrate != nil && *a.DesiredTransition.Migrate
}

// spend reports whether the allocation may migrate now, and deducts the migration from its group's budget. The budget
// ensures that at most migrate.max_parallel of the group's allocations are down at a time.
func (d *drain) spend(j *cluster.Job, a *cluster.Allocation) bool {
	g := j.Group(a.TaskGroup)
	switch {
	case g == nil:
		return false // the group is being removed anyway
	case !d.serving(a):
		return true // moving it does not reduce availability
	}
	k := groupKey{j.Key(), g.Name}
	left, known := d.budget[k]
	if !known {
		parallel := 1
		if g.Migrate != nil && g.Migrate.MaxParallel > 0 {
			parallel = g.Migrate.MaxParallel
		}
		up := 0
		for _, other := range d.snap.AllocsByJob(d.ws, j.Key()) {
			if other.TaskGroup == g.Name && d.serving(other) {
				up++
			}
		}
		left = up - (g.Count - parallel)
	}
	d.budget[k] = left - 1
	return left > 0
}

// serving reports whether an allocation counts as up. It must be running and not about to leave. If its health is
// tracked, it must also be healthy. There is one exception, as in Nomad: an unhealthy allocation counts as up if it is
// not part of a deployment. Nothing replaces such an allocation, so the drain would otherwise wait forever.
func (d *drain) serving(a *cluster.Allocation) bool {
	if a.ServerTerminal() || a.ClientStatus != cluster.AllocClientRunning || moving(a) {
		return false
	}
	if s := a.DeploymentStatus; s != nil && s.Healthy != nil {
		return *s.Healthy || a.DeploymentID == ""
	}
	return a.DeploymentID == "" && !d.awaitsHealth(a)
}

// awaitsHealth reports whether a health report is expected from the allocation's agent. It applies to allocations that
// are not part of a deployment.
func (d *drain) awaitsHealth(a *cluster.Allocation) bool {
	j := d.snap.JobOf(a)
	if j == nil {
		return false
	}
	return j.Group(a.TaskGroup).DrainsAwait(a) && d.snap.Node(nil, a.NodeID) != nil
}

// moveAllocs commits the selected migrations, with one evaluation per job.
func (s *Scheduler) moveAllocs(ctx context.Context, d *drain) {
	if len(d.move) == 0 {
		return
	}
	if res, err := s.apply(ctx, d.command(uuid.NewString)); err == nil {
		s.log.Info("migrating allocations off draining nodes", "count", len(d.move), "index", res.Index)
	} else if ctx.Err() == nil {
		s.log.Error("failed to mark allocations for migration", "count", len(d.move), "error", err)
		d.next = earliest(d.next, now().Add(retryLater))
	}
}

func (d *drain) command(newID func() string) *state.UpdateTransitions {
	cmd := &state.UpdateTransitions{Transitions: d.move}
	for _, j := range d.jobs {
		cmd.Evals = append(cmd.Evals, &cluster.Evaluation{
			ID: newID(), Namespace: j.Namespace, JobID: j.ID, Type: j.Type, Priority: j.Priority,
			JobModifyIndex: j.JobModifyIndex, TriggeredBy: cluster.TriggerNodeDrain, Status: cluster.EvalStatusPending,
		})
	}
	return cmd
}

func (s *Scheduler) endDrain(ctx context.Context, n *cluster.Node) {
	res, err := s.apply(ctx, &state.UpdateDrain{NodeID: n.ID, Complete: true})
	if err == nil {
		s.log.Info("node drain complete", "node", n.ID, "index", res.Index)
	} else if ctx.Err() == nil && cluster.CodeOf(err) != cluster.CodeNotFound {
		s.log.Error("failed to complete node drain", "node", n.ID, "error", err)
	}
}
