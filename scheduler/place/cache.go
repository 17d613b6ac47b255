package place

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// maxScored limits the total number of node scores in a Cache. Each demand (the requirements of one allocation) has one
// score per node, so the limit is enough for 160 demands on 10,000 nodes. A score uses about 75 bytes. Recomputing a
// score takes microseconds if the workload mix is large.
const maxScored = 1_600_000

// A Cache carries node feasibility, usage and scores from one snapshot to the next. It reuses an entry only if the
// underlying records are unchanged, so plans are the same with or without the cache. Creating a View invalidates the
// Cache's previous View. The zero value is ready to use. A Cache is not safe for concurrent use.
type Cache struct {
	version any      // from Reader.NodesVersion
	hosts   []*host  // sorted by node ID
	ids     []string // node IDs, parallel to hosts
	holding []any    // from Reader.HoldingVersions, parallel to hosts
	byID    map[string]*host
	planned []*host      // hosts with placements in the latest view
	vacated map[int]bool // hosts with evictions in the latest view
	touched []int32      // hosts with other stops or updates in the latest view
	changes []int32      // the change log: indexes of changed hosts, oldest first

	// generation is incremented when the change log is cleared. Readers of the log must then assume that every host has
	// changed.
	generation uint64

	scored     map[string]*candidates // by demand key
	order      []string               // keys of the scored map, oldest first
	properties map[string]*property   // by attribute
	mix        *Mix
	priced     bool // host prices reflect the current mix
	occupants  int  // total across all hosts
	views      uint64
	records    any // from Reader.AllocsVersion
	// written is incremented whenever Cache.records changes. Hosts detect such changes by storing this counter. If they
	// stored the value of Cache.records itself, they would keep an old snapshot in memory.
	written uint64
}

// Expect sets the expected workload for subsequent views. If m is nil, they use plain bin packing.
func (c *Cache) Expect(m *Mix) {
	if m != c.mix {
		c.mix = m
		c.priced = false
		c.scored = map[string]*candidates{}
		c.order = nil
	}
}

// View returns a view of r and invalidates the previous view.
func (c *Cache) View(r Reader) *View {
	for _, h := range c.planned {
		for _, a := range h.planned {
			h.usage.Remove(a)
		}
		h.planned = nil
		c.invalidate(h)
	}
	c.planned = c.planned[:0]
	for i := range c.vacated {
		c.changed(c.hosts[i])
	}
	c.vacated = map[int]bool{}
	for _, i := range c.touched {
		c.changed(c.hosts[i])
	}
	c.touched = c.touched[:0]
	if c.occupants > maxOccupants {
		for _, h := range c.hosts {
			h.occupancy = nil
			h.projection = nil
		}
		c.occupants = 0
	}
	if v := r.NodesVersion(); c.hosts == nil || v != c.version {
		c.version = v
		c.setNodes(r.Nodes(nil, ""))
	}
	c.syncUsage(r)
	if v := r.AllocsVersion(); v != c.records {
		c.records = v
		c.written++
	}
	c.price()
	c.views++
	v := &View{
		number: c.views,
		Cache:  c, reader: r, config: r.SchedulerConfig(nil), fleetHold: r.FleetHold(nil), index: r.Index(nil),
		failedMoves: map[consolidationKey]bool{}, evictions: map[string]bool{}, stopping: map[string]bool{},
		updated: map[string]bool{},
		tenants: tenants{
			map[string]*state.Usage{},
			map[string]*state.Allowance{},
			map[cluster.JobKey]int{},
			map[string][]state.Borrowed{},
		},
	}
	for _, e := range r.Claims() {
		v.setClaims(e.JobKey(), e.Priority, e.Claims)
	}
	return v
}

// setNodes replaces the set of nodes. It keeps the usage of nodes that still exist.
func (c *Cache) setNodes(nodes []*cluster.Node) {
	old := c.byID
	holding := c.holding
	c.hosts = make([]*host, len(nodes))
	c.byID = make(map[string]*host, len(nodes))
	c.ids = make([]string, len(nodes))
	c.holding = make([]any, len(nodes))
	for i, n := range nodes {
		h := &host{node: n, index: i, hash: hash(n.ID)}
		if was := old[n.ID]; was != nil {
			h.usage = was.usage
			h.stale = true
			h.reach = was.reach
			h.version = was.version
			c.holding[i] = holding[was.index]
		}
		c.hosts[i] = h
		c.ids[i] = n.ID
		c.byID[n.ID] = h
	}
	c.priced = false
	c.scored = map[string]*candidates{}
	c.order = nil
	c.properties = nil
	c.occupants = 0
	c.changes = c.changes[:0]
	c.generation++
}

// syncUsage invalidates the usage of hosts whose allocations have changed.
func (c *Cache) syncUsage(r Reader) {
	i := 0
	next := func(version any) {
		if c.holding[i] != version {
			c.holding[i] = version
			c.invalidate(c.hosts[i])
		}
		i++
	}
	r.HoldingVersions(func(nodeID string, version any) {
		for i < len(c.ids) && c.ids[i] < nodeID {
			next(nil)
		}
		if i < len(c.ids) && c.ids[i] == nodeID {
			next(version)
		}
	})
	for i < len(c.ids) {
		next(nil)
	}
}

// invalidate marks h's usage as stale.
func (c *Cache) invalidate(h *host) {
	h.stale = true
	c.changed(h)
}

func (c *Cache) changed(h *host) {
	h.version++
	c.logChange(h)
}

// logChange appends h to the change log.
func (c *Cache) logChange(h *host) {
	if len(c.changes) > 8*len(c.hosts) {
		c.changes = c.changes[:0]
		c.generation++
	}
	c.changes = append(c.changes, int32(h.index))
}

// touch records that a plan stops or updates an allocation. The next view rechecks the allocation's host, since the
// plan might not be applied.
func (c *Cache) touch(a *cluster.Allocation) {
	if h := c.byID[a.NodeID]; h != nil {
		c.touched = append(c.touched, int32(h.index))
		c.changed(h)
	}
}

// A cursor is a position in the log of host changes.
type cursor struct {
	generation uint64
	seen       int
}

func (c *Cache) cursor() cursor { return cursor{c.generation, len(c.changes)} }

// since returns the hosts that changed after cursor m, possibly with duplicates. If the second result is false, any
// host may have changed.
func (c *Cache) since(m cursor) (hosts []int32, known bool) {
	if m.generation != c.generation {
		return nil, false
	}
	return c.changes[m.seen:], true
}

// load computes h's usage if it is missing or stale.
func (v *View) load(h *host) {
	if h.usage != nil && !h.stale {
		return
	}
	if h.usage == nil {
		h.usage = cluster.NewNodeUsage(h.node)
	}
	if rebuilt := h.usage.Sync(h.node, v.reader.AllocsHolding(nil, h.node.ID)); rebuilt {
		for _, a := range h.planned {
			h.usage.Add(a)
		}
	}
	h.stale = false
	h.devicesAt = 0
}

// plan adds a planned allocation to h's usage.
func (v *View) plan(h *host, a *cluster.Allocation) {
	if len(h.planned) == 0 {
		v.planned = append(v.planned, h)
	}
	h.planned = append(h.planned, a)
	h.usage.Add(a)
	v.changed(h)
}

// unplan removes a planned allocation from h's usage.
func (v *View) unplan(h *host, a *cluster.Allocation) {
	i := slices.Index(h.planned, a)
	h.planned = slices.Delete(h.planned, i, i+1)
	h.usage.Remove(a)
	v.changed(h)
}

// candidatesFor returns the candidates for d, from the cache if possible.
func (v *View) candidatesFor(d *demand) *candidates {
	d.oversubscribe = v.oversubscribes(d.job)
	spread := v.algorithm(d.job) == "spread"
	key := string(d.key(spread))
	if c := v.scored[key]; c != nil {
		return c
	}
	c := newCandidates(v.hosts, d, spread)
	if !spread {
		c.mix = v.mix
	}
	for n := (len(v.order) + 1) * len(v.hosts); n > maxScored && len(v.order) > 0; n -= len(v.hosts) {
		delete(v.scored, v.order[0])
		v.order = v.order[1:]
	}
	v.scored[key] = c
	v.order = append(v.order, key)
	return c
}

// oversubscribes reports whether memory_max applies to j.
func (v *View) oversubscribes(j *cluster.Job) bool {
	return v.reader.NodePool(nil, nodePool(j.NodePool)).Oversubscribes(v.config)
}

// algorithm returns the scheduler algorithm of j's node pool, falling back to the region's.
func (v *View) algorithm(j *cluster.Job) string {
	p := v.reader.NodePool(nil, nodePool(j.NodePool))
	if p != nil && p.SchedulerConfiguration != nil && p.SchedulerConfiguration.SchedulerAlgorithm != "" {
		return p.SchedulerConfiguration.SchedulerAlgorithm
	}
	return v.config.SchedulerAlgorithm
}

// key encodes every field that affects which nodes are feasible for d and how they score.
func (d *demand) key(spread bool) []byte {
	b := make([]byte, 0, 256)
	text := func(ss ...string) {
		for _, s := range ss {
			b = binary.AppendUvarint(b, uint64(len(s)))
			b = append(b, s...)
		}
	}
	number := func(n int64) { b = binary.AppendVarint(b, n) }
	flag := func(on bool) {
		if on {
			b = append(b, 1)
		} else {
			b = append(b, 0)
		}
	}
	constraints := func(list []*cluster.Constraint) {
		number(int64(len(list)))
		for _, c := range list {
			text(c.LTarget, c.Operand, c.RTarget)
		}
	}
	affinities := func(list []*cluster.Affinity) {
		number(int64(len(list)))
		for _, a := range list {
			text(a.LTarget, a.Operand, a.RTarget)
			number(int64(a.Weight))
		}
	}
	flag(spread)
	flag(d.shareRule.applies)
	flag(d.shareRule.borrows)
	flag(d.shareRule.urgent)
	number(d.shareRule.spare)
	flag(d.oversubscribe)
	flag(d.distinctHosts)
	flag(d.distinctInGroup)
	flag(d.movesLater)
	flag(d.consul)
	flag(d.vault)
	flag(d.group.UsesMesh())
	flag(slices.ContainsFunc(d.group.Services, (*cluster.Service).Proxied))
	text(d.group.Network().Mode)
	number(d.cpu)
	if flag(d.cores != cluster.Overlap{}); d.cores != (cluster.Overlap{}) {
		text(fmt.Sprint(d.mhz, d.cores))
	}
	number(int64(len(d.numa)))
	for _, t := range d.numa {
		text(fmt.Sprint(t.Resources.Cores, t.Resources.NUMA, t.Lifecycle))
	}
	number(d.memory)
	number(d.disk)
	text(d.job.NodePool, d.spot, d.forbidden, d.team)
	number(d.holdings.CompanionMB)
	if flag(d.pools != nil); d.pools != nil {
		text(fmt.Sprintf("%q", *d.pools))
	}
	number(int64(len(d.job.Datacenters)))
	text(d.job.Datacenters...)
	number(int64(len(d.drivers)))
	text(d.drivers...)
	number(int64(len(d.providers)))
	text(d.providers...)
	number(int64(len(d.models)))
	text(d.models...)
	number(int64(len(d.features)))
	for _, a := range d.features {
		number(int64(a))
	}
	constraints(d.constraints)
	number(int64(len(d.distinct)))
	for _, x := range d.distinct {
		text(x.target)
	}
	affinities(d.affinities)
	number(int64(len(d.ports)))
	for _, p := range d.ports {
		text(p.Label, p.HostNetwork)
		number(int64(p.Value))
		flag(p.IgnoreCollision)
	}
	number(int64(len(d.volumes)))
	for _, need := range d.volumes {
		text(need.key)
	}
	number(int64(len(d.devices)))
	for _, a := range d.devices {
		text(a.Name)
		number(int64(a.Count))
		number(a.Milli)
		number(a.MiB)
		constraints(a.Constraints)
		affinities(a.Affinities)
	}
	return b
}
