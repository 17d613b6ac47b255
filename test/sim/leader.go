package sim

import (
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler"
)

// Timers and limits of the leader.
const (
	planEvery    = 10 * time.Millisecond
	maxPlanTime  = 40 * time.Millisecond // maximum delay between planning a batch and proposing it
	watchEvery   = 200 * time.Millisecond
	sweepEvery   = nodeTTL / 4
	collectEvery = 15 * time.Second
	leaderTries  = 1000 // effectively unlimited; retries stop when leadership is lost

	holdNodes = 3 // minimum number of silent nodes for a fleet hold
	holdShare = 30
	holdLimit = time.Minute
)

// retention is short, so that a run exercises garbage collection. It must stay well above the maximum server lag.
var retention = scheduler.Retention{
	EvalGCThreshold: time.Minute, BatchEvalGCThreshold: time.Minute, DeploymentGCThreshold: time.Minute,
	JobGCThreshold: 2 * time.Minute,
}

// leaderLoop runs scheduling, node liveness tracking and garbage collection for one leadership term. It derives
// everything from the state.
type leaderLoop struct {
	s     *server
	w     *world
	over  bool
	steps *scheduler.Steps
	since int64
	heard map[string]int64 // last contact with any server, by node ID
	busy  map[string]bool  // tasks with commands in flight
	plans int              // batches in flight
	seen  uint64           // last index at which there was nothing to plan
	next  cluster.Time     // when to plan again even if the index is unchanged
}

func newLeaderLoop(s *server) *leaderLoop {
	r := &leaderLoop{
		s: s, w: s.w, steps: scheduler.NewSteps(retention, s.w.newID),
		since: s.w.now, heard: map[string]int64{}, busy: map[string]bool{},
	}
	s.w.note("%s has caught up and schedules from %d", s, s.applied)
	r.every(planEvery, r.plan)
	r.every(watchEvery, r.watch)
	r.every(sweepEvery, r.sweep)
	r.every(collectEvery, r.collect)
	if !s.w.cfg.Benign {
		r.startServices()
	}
	return r
}

func (r *leaderLoop) end() { r.over = true }

func (r *leaderLoop) after(d time.Duration, do func()) {
	r.s.after(d, func() {
		if !r.over {
			do()
		}
	})
}

func (r *leaderLoop) every(d time.Duration, do func()) {
	r.after(d, func() { do(); r.every(d, do) })
}

func (r *leaderLoop) propose(cmd state.Command, done func(state.Result, error)) {
	to := func() *server {
		if r.over {
			return nil
		}
		return r.s
	}
	r.w.propose(r.s.addr, cmd, leaderTries, to, func(res state.Result, err error) {
		if !r.over && done != nil {
			done(res, err)
		}
	})
}

// commit proposes the commands of a periodic task. The task is skipped until all of them have a response.
func (r *leaderLoop) commit(task string, cmds []state.Command) {
	left := len(cmds)
	r.busy[task] = left > 0
	for _, c := range cmds {
		r.propose(c, func(state.Result, error) {
			if left--; left == 0 {
				r.busy[task] = false
			}
		})
	}
}

// plan makes one batch per free worker. Each batch is proposed after a random delay, during which the state may
// change.
func (r *leaderLoop) plan() {
	if r.seen == r.s.applied && (r.next == 0 || r.s.clock() < r.next) {
		return
	}
	for r.plans < r.w.profile.workers {
		var b *scheduler.Batch
		if b, r.next = r.steps.Plan(r.s.state.Snapshot(), r.s.clock(), 1+r.w.rnd.IntN(8)); b == nil {
			r.seen = r.s.applied
			return
		}
		r.plans++
		r.after(r.w.upTo(maxPlanTime)+r.swapJob(b), func() {
			r.propose(b.Command(), func(res state.Result, err error) {
				r.plans--
				r.seen = 0
				for _, c := range b.Settle(res, err, r.s.clock()) {
					r.propose(c, nil)
				}
			})
		})
	}
}

func (r *leaderLoop) watch() {
	if !r.busy["watch"] {
		r.commit("watch", r.steps.Watch(r.s.state.Snapshot(), r.s.clock()))
	}
}

func (r *leaderLoop) collect() {
	if !r.busy["collect"] {
		r.commit("collect", r.steps.Collect(r.s.state.Snapshot(), r.s.clock()))
	}
}

// sweep disconnects nodes after nodeTTL without contact, and marks them down after nodeLostAfter. A new leader starts
// every node's timer afresh. If many nodes fall silent together, sweep sets a cluster.FleetHold, which pauses the
// replacement of their allocations.
func (r *leaderLoop) sweep() {
	if r.busy["sweep"] {
		return
	}
	snap := r.s.state.Snapshot()
	hold := snap.FleetHold(nil)
	cmd := &state.UpdateNodeStatus{}
	var total, fresh, silent int // among nodes that are not down: total, newly silent, all silent
	for _, n := range snap.Nodes(nil, "") {
		u := state.NodeStatusUpdate{
			NodeID: n.ID, Index: n.ModifyIndex, Status: cluster.NodeStatusDown, Message: "Node heartbeat missed",
		}
		silence := time.Duration(r.w.now - max(r.since, r.heard[n.ID]))
		inGrace := silence <= nodeLostAfter
		switch quiet := silence > nodeTTL; {
		case n.Status == cluster.NodeStatusDown:
			continue
		case quiet && n.Status == cluster.NodeStatusDisconnected:
			over := n.InGrace && !inGrace || !n.InGrace && !snap.Awaited(n, r.s.clock())
			if hold == nil && over {
				cmd.Updates = append(cmd.Updates, u)
			}
			silent++
		case quiet:
			if hold != nil || inGrace {
				u.Status = cluster.NodeStatusDisconnected
				u.InGrace = inGrace
			}
			cmd.Updates = append(cmd.Updates, u)
			silent++
			fresh++
		}
		total++
	}
	many := func(n int) bool { return n >= holdNodes && 100*n > holdShare*total }
	switch {
	case hold == nil && many(fresh):
		r.commit("sweep", []state.Command{
			&state.SetFleetHold{
				Hold: &cluster.FleetHold{Nodes: silent, Of: total, Reason: "many nodes fell silent at once"},
			},
		})
		return // commit the hold before changing any node's status
	case hold != nil && (!many(silent) || r.s.clock() > hold.Since.Add(holdLimit)):
		r.commit("sweep", []state.Command{&state.SetFleetHold{}})
		return
	}
	if len(cmd.Updates) > 0 {
		r.commit("sweep", []state.Command{cmd})
	}
}
