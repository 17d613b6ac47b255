package capacity

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place"
)

const (
	// maxMovers limits the allocations that are moved to empty one node.
	maxMovers = 16
	// maxMoveTrials limits the nodes of a pool for whose work one plan seeks room.
	maxMoveTrials = 32
	// moveHorizon is the longest time for which a removed node counts as saved. Demand may rise again.
	moveHorizon = time.Hour
	// moveAgainAfter is how long an allocation that replaced another is left alone.
	moveAgainAfter = 30 * time.Minute
	// restartTime is the assumed time from a placement to the first training step, without the checkpoint's transfer.
	restartTime = 2 * time.Minute
)

// A Mover is an allocation that could continue on another node.
type Mover struct {
	*Work
	Share     float64       // its largest share of the node's GPUs, CPU or memory
	Remaining time.Duration // estimate of how long it will still run
	Stop      time.Duration // to exit and upload a checkpoint
	Repeat    time.Duration // to restart, and repeat the work since its last checkpoint
}

// moversOf describes the given allocations of n. It returns nil unless all of them may move now.
func moversOf(snap *state.Snapshot, n *cluster.Node, allocs []*cluster.Allocation, now cluster.Time) (all []*Mover) {
	stays := func(a *cluster.Allocation) bool { return !snap.Movable(a) }
	if len(allocs) > maxMovers || slices.ContainsFunc(allocs, stays) {
		return nil
	}
	for _, a := range allocs {
		j := snap.Job(nil, a.JobKey())
		g := j.Group(a.TaskGroup)
		ran := time.Duration(now - place.StartTime(a))
		protected := ran < g.Preempt.MinRuntime || a.PreviousAllocation != "" && ran < moveAgainAfter
		if protected || !replaceable(snap, j, g) {
			return nil
		}

		transfer := snap.CheckpointTransferTime(a, g)
		all = append(all, &Mover{
			Work: workOf(snap, j, g), Share: place.Share(n, a), Stop: g.PreemptGrace() + transfer,
			Repeat:    restartTime + transfer + time.Duration(max(0, now-a.LastCheckpoint())),
			Remaining: ran, // run times have a long tail, so work tends to go on for as long as it has run
		})
	}
	return all
}

// replaceable reports whether free room is all that a replacement for an allocation of g needs.
func replaceable(snap *state.Snapshot, j *cluster.Job, g *cluster.TaskGroup) bool {
	if place.NewNeed(j, g, nil).DependsOnSiblings() {
		return false
	}
	// The quota must have room for one more. Otherwise, work that waits for quota would take the allocation's place.
	withinQuota := quotas{snap, map[string]*state.Usage{}}.admit(j, g, 1) == 1
	return withinQuota && snap.Namespace(nil, j.Namespace).GroupProblems(j, g) == nil
}

// balance returns the time for which the node would stay if its work did, and the node time that moving the work takes.
// It assumes the worst of the tasks: they use their whole grace period, and save nothing in it.
func balance(n *Node) (saves, costs time.Duration) {
	var stop time.Duration
	for _, m := range n.Movers {
		saves = max(saves, min(m.Remaining, moveHorizon))
		stop = max(stop, m.Stop)
		costs += time.Duration(m.Share * float64(m.Repeat))
	}
	return saves, costs + stop
}

// startMove starts to remove the busy node of a pool whose removal gains most. A pool empties one node at a time,
// because the room for the moved work is not reserved.
func (p *planner) startMove(pl *pool) {
	var candidates []*instance
	for _, g := range pl.groups {
		for _, in := range g.instances {
			n := in.node
			if n == nil {
				continue
			}
			if r := p.Removals[n.ID]; r != nil && r.Move != 0 && !p.lasted(r.Move.Std(), moveHorizon) {
				return
			}
			if len(n.Movers) > 0 && n.Ready() && !in.leaving && !p.recentlyNeeded(in) {
				candidates = append(candidates, in)
			}
		}
	}

	gain := func(in *instance) float64 {
		saves, costs := balance(in.node)
		return (saves - costs).Hours() * in.group.Price
	}
	slices.SortStableFunc(candidates, func(a, b *instance) int { return cmp.Compare(gain(b), gain(a)) })
	for _, in := range candidates[:min(len(candidates), maxMoveTrials)] {
		if p.checkMove(in) != nil {
			continue
		}
		saves, costs := balance(in.node)
		p.startRemoval(in, fmt.Sprintf("moving its work to other nodes saves about %s of this node and costs %s",
			saves.Round(time.Second), costs.Round(time.Second)))
		if r := p.Removals[in.node.ID]; r != nil {
			r.Move = cluster.TimeOf(p.Now)
		}
		return
	}
}

// continueMove checks the move again, now that no more work can arrive on the node.
func (p *planner) continueMove(in *instance, r *Removal) {
	if err := p.checkMove(in); err != nil {
		in.needed = p.Now
		p.act(Uncordon, in, "the move is canceled: "+err.Error())
		return
	}
	in.leaving = true
	p.act(Move, in, r.Reason)
}

// checkMove returns the reason why the work of a busy node should stay, or nil.
func (p *planner) checkMove(in *instance) error {
	g := in.group
	switch saves, costs := balance(in.node); {
	case len(in.node.Movers) == 0:
		return errors.New("the node has work that cannot move")
	case saves <= costs:
		return errors.New("it would cost more than it saves")
	case g.pool.spare() <= 0 || g.staying() <= g.MinSize:
		return errors.New("the pool or group is at its minimum")
	case p.growing(g.pool):
		return errors.New("the pool is growing")
	case !p.fitsElsewhere(in):
		return errors.New("the other busy nodes have too little room")
	}
	return nil
}

// growing reports whether work waits for the pool, or the pool has recently added a node.
func (p *planner) growing(pl *pool) bool {
	waits := func(it *item) bool { return it.Count > 0 && !it.stalled && it.fits(pl) }
	isNew := func(in *instance) bool { return !p.lasted(in.seen, 2*p.Policy.IdleTimeout) }
	grows := func(g *group) bool { return g.ordered > 0 || slices.ContainsFunc(g.instances, isNew) }
	return slices.ContainsFunc(p.items, waits) || slices.ContainsFunc(pl.groups, grows)
}

// fitsElsewhere reports whether the pool's other busy nodes have room for the node's work, and for the expected work
// that counted on the node. The allocations may exit in any order, so it tries both the largest and the smallest first.
func (p *planner) fitsElsewhere(in *instance) bool {
	var others []*slot
	for _, s := range slices.Concat(p.busySlots(), p.slots) {
		if s.ready() && s.before == 0 && s.instance != in && !s.instance.leaving && s.group.pool == in.group.pool {
			others = append(others, s)
		}
	}
	slices.SortStableFunc(others, oldestFirst)

	var needs []*place.Need
	for _, m := range in.node.Movers {
		needs = append(needs, place.NewNeed(m.Job, m.Job.TaskGroups[0], m.Pools))
	}
	for _, c := range p.journal {
		if c.item != nil && c.slot.instance == in {
			needs = append(needs, c.item.exact)
		}
	}
	slices.SortStableFunc(needs, (*place.Need).Compare)
	if !fitOnBusy(others, needs) {
		return false
	}
	slices.Reverse(needs)
	return fitOnBusy(others, needs)
}

// fitOnBusy reports whether the first slot with room for each need is a busy node. A move to an idle one saves nothing.
func fitOnBusy(slots []*slot, needs []*place.Need) bool {
	for _, need := range needs {
		i := slices.IndexFunc(slots, func(s *slot) bool { return s.bin.Add(need) })
		if i < 0 {
			return false
		}
		defer slots[i].bin.Undo()
		if !slots[i].instance.node.Busy {
			return false
		}
	}
	return true
}
