package capacity

import (
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place"
	"github.com/rxvision/rxvision/scheduler/place/constraint"
)

// An item is work that the planner packs.
type item struct {
	*Work
	key     string
	gang    *cluster.Gang
	exact   *place.Need
	hopeful *place.Need // for guessed nodes
	options []*group    // groups whose empty node fits one allocation, cheapest first
	unfit   []string    // why the other groups of its pool do not
	value   float64     // the price of running one allocation on a node of its own
	left    int         // allocations without a slot
	stalled bool
	domain  *string // if set, the value of the widest topology attribute that a gang's nodes must have
}

func newItem(w *Work) *item {
	j := w.Job
	g := j.TaskGroups[0]
	relaxed := hopeful(j)
	return &item{
		Work: w, key: fmt.Sprintf("%s/%q/%q/%d", j.Namespace, j.ID, g.Name, j.Version), gang: g.Gang, left: w.Count,
		exact: place.NewNeed(j, g, w.Pools), hopeful: place.NewNeed(relaxed, relaxed.TaskGroups[0], w.Pools),
	}
}

// domainOf returns n's value of the attribute that all members of a gang must share.
func (it *item) domainOf(n *cluster.Node) (value string, found bool) {
	return constraint.Resolve(it.gang.Topology[len(it.gang.Topology)-1], n)
}

// confined reports whether the item is a gang that must run within one topology domain.
func (it *item) confined() bool {
	return it.gang != nil && it.gang.Required && len(it.gang.Topology) > 0
}

// fits reports whether a node of the pool could run the item.
func (it *item) fits(pl *pool) bool {
	return slices.ContainsFunc(it.options, func(g *group) bool { return g.pool == pl })
}

// A slot is an empty node that is idle, starting or yet to be launched. Only those of busySlots are not empty.
type slot struct {
	group    *group
	number   int       // index into group.slots
	instance *instance // nil if it is yet to be launched
	node     *cluster.Node
	guessed  bool
	bin      *place.Bin
	used     int // allocations of waiting work

	// before is set for a node that has just joined and is no longer empty. Only work that the scheduler last tried
	// before this log index may count on the node.
	before uint64
}

func (s *slot) need(it *item) *place.Need {
	if s.guessed {
		return it.hopeful
	}
	return it.exact
}

// ready reports whether the scheduler can use the slot's node now.
func (s *slot) ready() bool {
	return s.instance != nil && s.instance.node != nil && s.node == s.instance.node.Node && s.node.Ready()
}

// A change is an entry in the journal, which lets the planner try a packing and take it back. It records that one
// allocation was added to a slot, or that the slot was ordered if item is nil.
type change struct {
	slot *slot
	item *item
}

// newSlot returns a slot with its system jobs. If n is nil, it uses the group's template.
func (p *planner) newSlot(g *group, n *cluster.Node) *slot {
	s := &slot{group: g, number: len(g.slots), node: n}
	if n == nil {
		s.guessed = g.guessed
		s.node = new(*g.template)
		s.node.ID = fmt.Sprint(g.Name, " ", s.number)
		s.node.Name = s.node.ID
	}
	s.bin = place.NewBin(s.node)
	for _, it := range p.system {
		s.bin.Add(it.exact)
	}
	return s
}

func (p *planner) addSlot(g *group, n *cluster.Node) *slot {
	s := p.newSlot(g, n)
	g.slots = append(g.slots, s)
	p.slots = append(p.slots, s)
	return s
}

// order adds a slot for a new instance of g.
func (p *planner) order(g *group) *slot {
	s := p.addSlot(g, nil)
	g.ordered++
	p.journal = append(p.journal, change{slot: s})
	return s
}

// fill adds up to limit allocations of an item to s.
func (p *planner) fill(s *slot, it *item, limit int) {
	if s.before != 0 && it.Index >= s.before {
		return
	}
	if it.domain != nil {
		if value, found := it.domainOf(s.node); !found || value != *it.domain {
			return
		}
	}
	for range min(limit, it.left) {
		if !s.bin.Add(s.need(it)) {
			return
		}
		s.used++
		it.left--
		p.journal = append(p.journal, change{s, it})
	}
}

// spread adds as much of an item as fits to the given slots.
func (p *planner) spread(slots []*slot, it *item) {
	for _, s := range slots {
		if it.left == 0 {
			return
		}
		p.fill(s, it, it.left)
	}
}

// rollBack undoes all but the first mark changes.
func (p *planner) rollBack(mark int) {
	for i := len(p.journal) - 1; i >= mark; i-- {
		c := p.journal[i]
		if c.item != nil {
			c.slot.bin.Undo()
			c.slot.used--
			c.item.left++
			continue
		}
		g := c.slot.group
		g.ordered--
		g.slots = g.slots[:len(g.slots)-1]
		p.slots = p.slots[:len(p.slots)-1]
	}
	p.journal = p.journal[:mark]
}

// A Seat records where the previous plan put some allocations of waiting work. Packing the same work in another way
// could need more nodes than were bought for it.
type Seat struct {
	Group       string
	Slot, Count int
}

// reseat repeats the previous plan's packing as far as it is still possible.
func (p *planner) reseat() {
	byName := map[string]*group{}
	for _, g := range p.groups {
		byName[g.Name] = g
	}
	for _, it := range p.items {
		mark := len(p.journal)
		for _, seat := range p.Seats[it.key] {
			g := byName[seat.Group]
			if g == nil || seat.Slot < 0 || seat.Slot >= len(g.slots) {
				continue
			}
			s := g.slots[seat.Slot]
			if it.confined() && it.domain == nil {
				value, _ := it.domainOf(s.node)
				it.domain = &value
			}
			p.fill(s, it, seat.Count)
		}
		it.domain = nil
		if it.gang != nil && it.left > 0 {
			p.rollBack(mark)
		}
	}
}

// rememberSeats saves the packing for the next plan.
func (p *planner) rememberSeats() {
	p.Seats = map[string][]Seat{}
	for _, c := range p.journal {
		if c.item == nil {
			continue
		}
		seats := p.Seats[c.item.key]
		last := len(seats) - 1
		if last >= 0 && seats[last].Group == c.slot.group.Name && seats[last].Slot == c.slot.number {
			seats[last].Count++
			continue
		}
		p.Seats[c.item.key] = append(seats, Seat{Group: c.slot.group.Name, Slot: c.slot.number, Count: 1})
	}
}
