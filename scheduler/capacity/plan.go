package capacity

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// Input holds the state of a region and its cloud at one moment. Plan does not modify it.
type Input struct {
	Now    time.Time
	Policy Policy
	Groups []*Group
	Demand *Demand
}

// Result holds the actions to take, in order, and explains the work that waits.
type Result struct {
	Actions []Action
	Status  Status
}

// A Verb is the kind of an Action.
type Verb string

// The verbs. A node is removed in four plans: Cordon, Drain, Terminate and Purge. Each step is planned only after the
// input shows the effect of the previous one. For a busy node, Move takes the place of Drain.
const (
	Resize    Verb = "resize"    // set the size of Group to Size
	Cordon    Verb = "cordon"    // make Node ineligible
	Uncordon  Verb = "uncordon"  // make Node eligible again
	Drain     Verb = "drain"     // drain Node, which has only system jobs left
	Move      Verb = "move"      // drain Node, whose work continues from checkpoints on other nodes
	Terminate Verb = "terminate" // terminate Instance, which lowers the size of Group
	Purge     Verb = "purge"     // delete Node and its enrollment
)

// An Action is one call to the cloud or the servers.
type Action struct {
	Verb     Verb
	Group    string
	Size     int
	Instance string
	Node     string // ID
	Reason   string
}

// Memory carries observations from one plan to the next. The zero value is ready to use. The exported fields should
// survive a restart. Losing the others only restarts timeouts.
type Memory struct {
	Failures map[string]*Failure `json:",omitempty"` // by group
	Removals map[string]*Removal `json:",omitempty"` // by node ID
	Seats    map[string][]Seat   `json:",omitempty"` // by work

	groups    map[string]*groupMemory
	instances map[string]*instanceMemory
	orphans   map[string]time.Time // by node ID: since when the node's instance has been missing
	stalls    map[string]*stall    // by work
}

type groupMemory struct {
	requested time.Time     // since when the group has owed an instance without delivering one
	sample    *cluster.Node // the latest healthy node
	sampled   time.Time
}

// instanceMemory holds the times since which conditions have held. A time is zero while its condition does not hold.
type instanceMemory struct {
	seen        time.Time
	joined      time.Time // has a node
	absentSince time.Time // has no node, or only nodes that are down
	faultySince time.Time // has too few healthy GPUs
	idleSince   time.Time
	needed      time.Time // when expected work last counted on it, or its move was canceled
	watched     bool      // was seen before it had a node
	judged      bool      // has counted as a success or failure of its group
}

// planner holds the state of one call of Plan.
type planner struct {
	Input
	*Memory
	pools   []*pool  // sorted by name
	groups  []*group // cheapest first
	items   []*item  // in queue order
	slots   []*slot
	busy    []*slot // see busySlots
	journal []change
	system  []*item
	actions []Action
	notes   []string
}

type pool struct {
	Limits
	name   string
	groups []*group
}

type group struct {
	*Group
	*groupMemory
	pool      *pool
	instances []*instance // sorted by ID
	template  *cluster.Node
	guessed   bool // the template comes from Machine, not from a node
	slots     []*slot
	ordered   int // instances that the group should add to those it has
	ahead     int // those of them that this plan orders for expected work
	canceled  int // launches that this plan cancels
}

type instance struct {
	*instanceMemory
	id        string
	group     *group
	node      *Node // nil unless exactly one node that is not down claims the instance
	contested bool  // several such nodes claim it
	leaving   bool  // is being removed
	slot      *slot // nil unless it can take waiting work
}

// Plan decides which nodes to add and remove, and updates m. It is deterministic and does no I/O. The caller carries
// out the actions and calls Plan again when the input changes, and every few seconds. An action that had no effect is
// planned again.
func Plan(in Input, m *Memory) Result {
	p := &planner{Input: in, Memory: m}
	p.loadGroups()
	orphans := p.loadInstances()
	for _, g := range p.groups {
		p.judge(g)
		p.chooseTemplate(g)
	}
	p.grow()
	p.shrink()
	p.purge(orphans)
	return Result{Actions: p.actions, Status: p.status()}
}

// loadGroups sorts the groups into pools, and forgets groups that no longer exist.
func (p *planner) loadGroups() {
	remembered := map[string]*groupMemory{}
	failures := map[string]*Failure{}
	pools := map[string]*pool{}
	byPrice := func(a, b *Group) int { return cmp.Or(cmp.Compare(a.Price, b.Price), cmp.Compare(a.Name, b.Name)) }
	for _, spec := range slices.SortedFunc(slices.Values(p.Groups), byPrice) {
		if pools[spec.Pool] == nil {
			pools[spec.Pool] = &pool{name: spec.Pool, Limits: spec.Limits}
		}
		g := &group{Group: spec, groupMemory: cmp.Or(p.Memory.groups[spec.Name], &groupMemory{}), pool: pools[spec.Pool]}
		g.pool.Limits = strictest(g.pool.Limits, spec.Limits)
		g.pool.groups = append(g.pool.groups, g)
		p.groups = append(p.groups, g)
		remembered[g.Name] = g.groupMemory
		if f := p.Failures[g.Name]; f != nil && p.Now.Sub(f.Until) < failureMemory {
			failures[g.Name] = f
		}
	}
	for _, name := range slices.Sorted(maps.Keys(pools)) {
		p.pools = append(p.pools, pools[name])
	}
	p.Memory.groups = remembered
	p.Failures = failures
}

func strictest(a, b Limits) Limits {
	return Limits{
		MinNodes: min(a.MinNodes, b.MinNodes), MaxNodes: min(a.MaxNodes, b.MaxNodes),
		Budget: min(cmp.Or(a.Budget, b.Budget), cmp.Or(b.Budget, a.Budget)),
	}
}

// loadInstances matches nodes to instances. It returns the nodes that name a known group but none of its instances.
//
// A node writes its own meta, so it can claim any instance. Only the cloud decides which instances exist, and an
// instance that several nodes claim is left alone. A false claim therefore cannot end the work of another node.
func (p *planner) loadInstances() (orphans []*Node) {
	type key struct{ group, instance string }
	byKey := map[key]*instance{}
	remembered := map[string]*instanceMemory{}
	for _, g := range p.groups {
		for _, id := range slices.Sorted(slices.Values(g.Instances)) {
			if p.instances[id] == nil {
				g.requested = time.Time{} // the group makes progress
			}
			remembered[id] = cmp.Or(p.instances[id], &instanceMemory{seen: p.Now})
			in := &instance{instanceMemory: remembered[id], id: id, group: g}
			g.instances = append(g.instances, in)
			byKey[key{g.Name, id}] = in
		}
	}
	p.instances = remembered
	removals := map[string]*Removal{}
	for _, n := range p.Demand.Nodes {
		if p.Memory.groups[n.Meta[MetaGroup]] == nil {
			continue
		}
		if r := p.Removals[n.ID]; r != nil {
			removals[n.ID] = r
		}
		switch in := byKey[key{n.Meta[MetaGroup], n.Meta[MetaInstance]}]; {
		case in == nil:
			orphans = append(orphans, n)
		case n.Status == cluster.NodeStatusDown:
		case in.node != nil || in.contested:
			in.node = nil
			in.contested = true
		default:
			in.node = n
		}
	}
	p.Removals = removals
	return orphans
}

// track keeps the time since which a condition has held.
func (p *planner) track(since *time.Time, holds bool) {
	switch {
	case !holds:
		*since = time.Time{}
	case since.IsZero():
		*since = p.Now
	}
}

// lasted reports whether a tracked condition has held for at least d.
func (p *planner) lasted(since time.Time, d time.Duration) bool {
	return !since.IsZero() && p.Now.Sub(since) >= d
}
