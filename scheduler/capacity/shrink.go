package capacity

import (
	"fmt"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

const (
	// maxRemovals limits the nodes that are removed at once, and with it the size of the stored Memory.
	maxRemovals = 100
	// orphanTimeout is how long a node must be unreachable and its instance missing before the node is purged.
	orphanTimeout = time.Minute
)

// A Removal marks a node that the planner has made ineligible. Nodes that an operator has made ineligible have none.
type Removal struct {
	Reason     string
	LastDrain  cluster.Time `json:",omitempty"` // start of the node's latest drain before the removal
	Move       cluster.Time `json:",omitempty"` // when the planner chose to move the node's work, or 0
	Terminated bool         `json:",omitempty"`
}

func lastDrain(n *Node) cluster.Time {
	if n.LastDrain == nil {
		return 0
	}
	return n.LastDrain.StartedAt
}

// draining reports whether n's removal has reached the drain.
func (p *planner) draining(n *Node) bool {
	r := p.Removals[n.ID]
	return r != nil && n.SchedulingEligibility != cluster.NodeEligible && (r.Terminated || lastDrain(n) != r.LastDrain)
}

// shrink takes the next step for each instance that is broken, idle, worth emptying or already being removed.
func (p *planner) shrink() {
	var idle []*instance
	for _, g := range p.groups {
		for _, in := range g.instances {
			n := in.node
			if n != nil && n.SchedulingEligibility == cluster.NodeEligible {
				delete(p.Removals, n.ID) // the cordon failed or was lifted
			}
			switch fault := p.fault(in); {
			case in.contested:
				p.notes = append(p.notes, fmt.Sprintf("several nodes claim instance %s; purge the false ones", in.id))
			case n == nil && fault != "":
				p.act(Terminate, in, fault)
			case n == nil || n.Status != cluster.NodeStatusReady:
			case p.Removals[n.ID] != nil:
				p.continueRemoval(in)
			case n.Busy || n.Drain || n.ShuttingDown():
			case n.Interruption != nil && !n.Ready(): // already drained, but the cloud may never take it back
				p.Removals[n.ID] = &Removal{Reason: "the node was interrupted", Terminated: true}
				p.continueRemoval(in)
			case !n.Ready():
				p.notes = append(p.notes, fmt.Sprintf("instance %s is idle, but an operator made its node ineligible", in.id))
			case fault != "":
				p.startRemoval(in, fault)
			case in.slot.used == 0 && !p.keptForGang(g):
				idle = append(idle, in)
			}
		}
	}
	for _, in := range p.expendable(idle) {
		if g := in.group; g.pool.spare() > 0 && g.staying() > g.MinSize {
			p.startRemoval(in, "idle for "+p.Now.Sub(in.idleSince).Round(time.Second).String())
		}
	}
	for _, pl := range p.pools {
		p.startMove(pl)
	}
}

// keptForGang reports whether a gang waits for g, whose pause ends soon. The gang will then need g's idle nodes.
func (p *planner) keptForGang(g *group) bool {
	if !p.backingOff(g) || p.Failures[g.Name].Until.Sub(p.Now) > p.Policy.IdleTimeout {
		return false
	}
	return slices.ContainsFunc(p.items, func(it *item) bool {
		return it.gang != nil && it.left > 0 && slices.Contains(it.options, g)
	})
}

func (p *planner) startRemoval(in *instance, reason string) {
	if len(p.Removals) < maxRemovals {
		in.leaving = true
		p.Removals[in.node.ID] = &Removal{Reason: reason, LastDrain: lastDrain(in.node)}
		p.act(Cordon, in, reason)
	}
}

// continueRemoval takes the next step for an ineligible node. The state machine rejects placements on such a node, so
// it stays empty if it is empty now.
func (p *planner) continueRemoval(in *instance) {
	n := in.node
	r := p.Removals[n.ID]
	switch {
	case n.Drain:
	case r.Move != 0 && !r.Terminated && p.draining(n) && n.LastDrain.Status != "complete":
		delete(p.Removals, n.ID) // an operator canceled the move
	case r.Move != 0 && n.Busy && !p.draining(n):
		p.continueMove(in, r)
	case n.Busy:
		p.act(Uncordon, in, "work arrived before the node became ineligible")
	case r.Terminated || p.draining(n) && n.LastDrain.Status == "complete":
		r.Terminated = true
		p.act(Terminate, in, r.Reason)
	case p.draining(n):
		delete(p.Removals, n.ID) // an operator canceled the drain and keeps the node
	case !in.leaving && (in.slot.used > 0 || in.group.pool.spare() <= 0):
		p.act(Uncordon, in, "the node is needed again")
	default:
		in.leaving = true
		p.act(Drain, in, r.Reason)
	}
}

func (p *planner) act(verb Verb, in *instance, reason string) {
	a := Action{Verb: verb, Group: in.group.Name, Instance: in.id, Reason: reason}
	if in.node != nil {
		a.Node = in.node.ID
	}
	p.actions = append(p.actions, a)
}

// purge deletes the nodes whose instance is gone. A node that still sends heartbeats stays, whatever the cloud lists,
// unless the planner has terminated its instance.
func (p *planner) purge(orphans []*Node) {
	missing := map[string]time.Time{}
	for _, n := range orphans {
		since := p.orphans[n.ID]
		p.track(&since, n.Silent())
		missing[n.ID] = since
		r := p.Removals[n.ID]
		if r != nil && r.Terminated || p.lasted(since, orphanTimeout) {
			p.actions = append(p.actions, Action{
				Verb: Purge, Group: n.Meta[MetaGroup], Instance: n.Meta[MetaInstance], Node: n.ID, Reason: "the instance is gone",
			})
		}
	}
	p.orphans = missing
}
