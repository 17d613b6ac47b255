package capacity

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

const (
	// lookahead is the number of later items that may share a new node, and so influence its type.
	lookahead = 64
	// maxDomains limits the topology domains that are tried for a gang.
	maxDomains = 32
	// settleTime is how long the scheduler may take to try all waiting work on a node that has just joined.
	settleTime = 30 * time.Second

	// Work stalls if the scheduler does not place it for stallAfter, although it seems to fit on idle nodes. The cause
	// is a rule that the planner cannot see, so more nodes would not help. The work gets none for stallPause.
	stallAfter = 2 * time.Minute
	stallPause = time.Hour
)

type stall struct {
	since time.Time
	count int // Work.Count at that time
}

// grow finds a slot for as much waiting work as possible, and sets the sizes of the groups.
func (p *planner) grow() {
	expected := p.loadWork()
	for _, g := range p.groups {
		p.loadSlots(g)
	}
	// 1. Use the nodes that are idle or on their way.
	p.reseat()
	for _, it := range p.items {
		if it.gang == nil {
			p.spread(p.slots, it)
		}
	}
	// 2. Order nodes for the rest, in queue order.
	existing := len(p.slots)
	for i, it := range p.items {
		switch {
		case it.left == 0:
		case it.gang != nil:
			p.growForGang(it)
		default:
			p.spread(p.slots[existing:], it)
			p.buy(it, p.items[i+1:])
		}
	}
	p.rememberSeats()
	p.watchStalls()
	// 3. Make room for the work that is about to arrive.
	p.growAhead(expected)
	// 4. Cancel the launches that no work needs, and keep the minimum sizes.
	for _, pl := range p.pools {
		p.settle(pl)
	}
	for _, g := range p.groups {
		size := min(max(len(g.instances)+g.ordered, g.MinSize), g.MaxSize)
		if size == g.Size {
			continue
		}
		reason := "work or the pool's minimum needs more nodes"
		switch {
		case size < g.Size && p.backingOff(g):
			reason = p.Failures[g.Name].Reason
		case size < g.Size:
			reason = "the launches are no longer needed"
		case g.ordered == 0:
			reason = "the group has more instances than its size"
		default:
			p.track(&g.requested, true)
			if g.ahead > 0 {
				reason = fmt.Sprintf("jobs keep arriving: %d of the new nodes are for those expected within %s",
					g.ahead, p.Policy.LookAhead)
			}
		}
		p.actions = append(p.actions, Action{Verb: Resize, Group: g.Name, Size: size, Reason: reason})
	}
}

// loadWork finds the groups that could run each piece of work. It returns the work that does not wait yet.
func (p *planner) loadWork() (expected []*item) {
	for _, w := range p.Demand.System {
		p.system = append(p.system, newItem(w))
	}
	empty := make([]*slot, len(p.groups))
	for i, g := range p.groups {
		empty[i] = p.newSlot(g, nil)
	}
	for _, w := range p.Demand.Work {
		it := newItem(w)
		p.items = append(p.items, it)
		if s := p.stalls[it.key]; s != nil && s.count == w.Count && p.lasted(s.since, stallAfter) {
			it.stalled = true
			it.left = 0
		}
	}
	for _, w := range p.Demand.Expected {
		expected = append(expected, p.expectedItem(*w))
	}
	for _, it := range slices.Concat(p.items, expected) {
		for _, s := range empty {
			if !s.node.InPool(it.Job.NodePool) {
				continue
			}
			problem := s.bin.Problem(s.need(it))
			if problem == "" && it.confined() {
				if _, found := it.domainOf(s.node); !found {
					problem = "missing the gang's topology attribute"
				}
			}
			if problem != "" {
				it.unfit = append(it.unfit, s.group.Name+": "+problem)
				continue
			}
			it.options = append(it.options, s.group)
		}
		if i := slices.IndexFunc(it.options, func(g *group) bool { return !p.backingOff(g) }); i >= 0 {
			it.value = it.options[i].Price
		}
	}
	return expected
}

// loadSlots adds a slot for each node of g that is idle or expected.
func (p *planner) loadSlots(g *group) {
	for _, in := range g.instances {
		n := in.node
		in.leaving = p.fault(in) != "" || n != nil && p.draining(n)
		switch {
		case in.leaving || in.contested:
		case in.joined.IsZero():
			in.slot = p.addSlot(g, nil)
		case n == nil || n.Silent():
		case n.SchedulingEligibility != cluster.NodeEligible && p.Removals[n.ID] == nil: // an operator's choice
		case !n.Busy && (!in.faultySince.IsZero() || n.Status == cluster.NodeStatusInit): // it may still recover
			in.slot = p.addSlot(g, nil)
		case !n.Busy:
			in.slot = p.addSlot(g, n.Node)
		case !p.lasted(in.joined, settleTime) && in.watched:
			in.slot = p.addSlot(g, n.Node)
			in.slot.before = max(n.CreateIndex, 1)
		}
		if in.slot != nil {
			in.slot.instance = in
		}
	}
	owed := max(g.Size-len(g.instances), 0)
	if p.backingOff(g) {
		g.canceled = owed
		return
	}
	for range owed {
		p.addSlot(g, nil)
		g.ordered++
	}
}

// buy orders nodes for an item until it is placed or no group can grow. For each node, it picks the group that runs the
// most work for its price, counting the later items that would share the node.
func (p *planner) buy(it *item, later []*item) {
	for it.left > 0 {
		var best *group
		var bestValue float64
		for _, g := range it.options {
			if p.obstacle(g) != "" {
				continue
			}
			mark := len(p.journal)
			value, fits := p.launch(g, it, later)
			p.rollBack(mark)
			// The margin keeps rounding errors from favoring a larger node at the same price per allocation.
			if fits && (best == nil || g.Price*bestValue < best.Price*value*(1-1e-9)) {
				best = g
				bestValue = value
			}
		}
		if best == nil {
			return
		}
		p.launch(best, it, later)
	}
}

// launch orders an instance of g and fills it. It returns the value of the work on it, and whether that includes it.
func (p *planner) launch(g *group, it *item, later []*item) (value float64, fits bool) {
	s := p.order(g)
	mark := len(p.journal)
	p.fill(s, it, it.left)
	fits = s.used > 0
	tried := 0
	for _, other := range later {
		if other.left == 0 || other.gang != nil || !slices.Contains(other.options, g) {
			continue
		}
		p.fill(s, other, other.left)
		if tried++; tried == lookahead {
			break
		}
	}
	for _, c := range p.journal[mark:] {
		value += c.item.value
	}
	return value, fits
}

// growForGang finds slots for all members of a gang, or for none.
func (p *planner) growForGang(it *item) {
	mark := len(p.journal)
	attempt := func(domain *string) (cost float64) {
		it.domain = domain
		p.spread(p.slots, it)
		p.buy(it, nil)
		for _, c := range p.journal[mark:] {
			if c.item == nil {
				cost += c.slot.group.Price
			}
		}
		return cost
	}
	var best *string
	if it.confined() {
		best = new("")
		least := math.Inf(1)
		for _, domain := range p.domains(it) {
			if cost := attempt(&domain); it.left == 0 && cost < least {
				best = &domain
				least = cost
			}
			p.rollBack(mark)
		}
	}
	if attempt(best); it.left > 0 {
		p.rollBack(mark)
	}
}

// domains returns the topology domains in which a gang could run.
func (p *planner) domains(it *item) (values []string) {
	var fresh []*slot
	for _, g := range it.options {
		fresh = append(fresh, p.newSlot(g, nil))
	}
	for _, s := range slices.Concat(fresh, p.slots) {
		value, found := it.domainOf(s.node)
		if found && len(values) < maxDomains && !slices.Contains(values, value) {
			values = append(values, value)
		}
	}
	return values
}

// usage returns the number and the hourly price of the pool's instances. It counts launches that are being canceled,
// because they may still succeed.
func (pl *pool) usage() (nodes int, cost float64) {
	for _, g := range pl.groups {
		count := len(g.instances) + g.ordered + g.canceled
		nodes += count
		cost += float64(count) * g.Price
	}
	return nodes, cost
}

// staying returns the number of g's instances that are not being removed.
func (g *group) staying() (count int) {
	for _, in := range g.instances {
		if !in.leaving {
			count++
		}
	}
	return count
}

// spare returns by how many nodes the pool will exceed its minimum.
func (pl *pool) spare() int {
	count := -pl.MinNodes
	for _, g := range pl.groups {
		count += g.staying() + g.ordered
	}
	return count
}

// obstacle returns the reason why g cannot get another instance, or "" if it can.
func (p *planner) obstacle(g *group) string {
	pl := g.pool
	switch nodes, cost := pl.usage(); {
	case p.backingOff(g):
		f := p.Failures[g.Name]
		return fmt.Sprintf("paused until %s: %s", f.Until.UTC().Format(time.RFC3339), f.Reason)
	case p.onProbation(g):
		return "starts one instance at a time: " + p.Failures[g.Name].Reason
	case nodes >= pl.MaxNodes:
		return fmt.Sprintf("the pool has reached its maximum of %d nodes", pl.MaxNodes)
	case pl.Budget > 0 && cost+g.Price > pl.Budget*(1+1e-9):
		return fmt.Sprintf("another node would exceed the pool's budget of %g per hour", pl.Budget)
	case len(g.instances)+g.ordered >= g.MaxSize:
		return fmt.Sprintf("the group has reached its maximum of %d nodes", g.MaxSize)
	}
	return ""
}

// settle cancels the pool's unused launches and orders the nodes that its minimum requires. Those are on-demand nodes
// if possible, because most jobs do not allow spot nodes.
func (p *planner) settle(pl *pool) {
	for _, g := range slices.Backward(pl.groups) {
		for _, s := range g.slots {
			if s.instance == nil && s.used == 0 && pl.spare() > 0 {
				g.ordered--
				g.canceled++
			}
		}
	}
	for _, spot := range []bool{false, true} {
		for _, g := range pl.groups {
			for g.Spot == spot && pl.spare() < 0 && p.obstacle(g) == "" {
				p.order(g)
			}
		}
	}
}

// watchStalls tracks the work that the scheduler should be able to place now.
func (p *planner) watchStalls() {
	onReady := map[*item]int{}
	for _, c := range p.journal {
		if c.item != nil && c.slot.before == 0 && c.slot.ready() {
			onReady[c.item]++
		}
	}
	stalls := map[string]*stall{}
	for _, it := range p.items {
		s := p.stalls[it.key]
		placeable := onReady[it] > 0 && (it.gang == nil || onReady[it] == it.Count)
		switch {
		case it.stalled && !p.lasted(s.since, stallAfter+stallPause):
			stalls[it.key] = s
		case !placeable:
		case s != nil && s.count == it.Count:
			stalls[it.key] = s
		default:
			stalls[it.key] = &stall{since: p.Now, count: it.Count}
		}
	}
	p.stalls = stalls
}
