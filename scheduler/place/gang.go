package place

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/constraint"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// maxDomains limits how many domains, such as racks, are tried at each level of a gang's topology.
const maxDomains = 32

// stillRunning reports whether an allocation has not exited yet, and its node is not gone. The allocation may be
// nil.
func (p *planner) stillRunning(a *cluster.Allocation) bool {
	if a == nil || a.ClientTerminal() {
		return false
	}
	h := p.byID[a.NodeID]
	return h != nil && !h.node.Gone()
}

// placeGang places all members of a gang, or none.
func (p *planner) placeGang(g *group, search *search) {
	claims := p.claimsOf(g)
	if slices.ContainsFunc(claims, p.waiting) {
		p.result.Queued[g.Name] = len(g.Wants)
		p.keepClaims(g, claims...)
		return
	}
	if p.gangStillRunning(g) { // a gang restarts only after all previous members have exited
		p.result.Queued[g.Name] = len(g.Wants)
		p.requeued = true
		if claims != nil { // replacing them would count as freed capacity, and cause another retry
			p.keepClaims(g, claims...)
			return
		}
		pr := newPreemptor(p.preemptRequest(unplaced{group: g, search: search, wants: g.Wants}, false))
		wasEvicted := func(w reconcile.Want) bool { return w.Prev != nil && evicted(w.Prev) }
		if !slices.ContainsFunc(g.Wants, wasEvicted) && pr.run() {
			p.commit(pr)
		}
		return
	}
	var members []*cluster.Allocation
	var metric *cluster.AllocMetric
	preempted := slices.ContainsFunc(claims, func(c *cluster.Claim) bool { return len(c.Preempts) > 0 })
	if preempted {
		members = p.redeemGang(g, search, claims)
	}
	if members == nil {
		if members, metric = p.tryGang(g, search); members != nil {
			p.sortMembers(g, members)
		}
	}
	if members == nil && !preempted {
		members = p.redeemGang(g, search, claims)
	}
	if members == nil {
		p.failGang(g, search, metric)
		return
	}
	for i, w := range g.Wants {
		p.finalize(g, p.job, w, members[i])
	}
	p.result.Plan.Gangs = append(p.result.Plan.Gangs, g.Name)
}

// gangStillRunning reports whether any previous member of the gang has not exited yet.
func (p *planner) gangStillRunning(g *group) bool {
	return slices.ContainsFunc(p.allocs, func(a *cluster.Allocation) bool {
		return a.TaskGroup == g.Name && p.stillRunning(a)
	})
}

// tryGang places all members of a gang as close together as possible. It tries the topology levels from narrowest to
// widest, for example one rack before one zone. At each level, it picks the domain with the least free capacity that
// still holds all members. If the members do not all fit, it places none and returns the failure metrics.
func (p *planner) tryGang(g *group, search *search) (members []*cluster.Allocation, metric *cluster.AllocMetric) {
	defer func() { search.within = nil }()
	n := len(g.Wants)
	var avoid []string
	for _, w := range g.Wants {
		if failed := w.FailedNodes(); len(failed) > 0 {
			avoid = append(avoid, failed[len(failed)-1])
		}
	}
	// best is the largest number of members that fit in one domain.
	best := 0
	where := ""
	for _, target := range g.Spec.Gang.Topology {
		domains, largest, value := p.domains(search, target, n)
		if best, where = largest, fmt.Sprintf(" with %s = %s", target, value); largest == 0 {
			where = ""
		}
		for _, d := range domains {
			search.within = d
			if members, metric = p.occupyAll(g, search, avoid, n); len(members) == n {
				return members, nil
			}
			p.releaseAll(members)
		}
	}
	if !g.Spec.Gang.Required {
		search.within = nil
		if members, metric = p.occupyAll(g, search, avoid, n); len(members) == n {
			return members, nil
		}
		best = len(members)
		where = ""
		p.releaseAll(members)
	}
	if metric == nil { // no domain is large enough
		search.catchUp()
		metric = search.metrics(rejections{})
	}
	metric.DimensionExhausted[fmt.Sprintf("gang: %d of %d members fit at once%s", min(best, n), n, where)] += max(1,
		metric.NodesExhausted)
	metric.NodesExhausted = max(1, metric.NodesExhausted)
	return nil, metric
}

// occupyAll tentatively places up to n members. If fewer fit, metric explains why the next one failed.
func (p *planner) occupyAll(
	g *group, search *search, avoid []string, n int,
) (members []*cluster.Allocation, metric *cluster.AllocMetric) {
	for len(members) < n {
		if p.canceled() {
			return members, search.metrics(rejections{})
		}
		e := p.excess(g.minUsage)
		if e == nil {
			p.counts.flush()
			h, m := search.best(avoid, p.counts.onJob, p.counts.onGroup[g.Name])
			if h == nil {
				return members, m
			}
			var a *cluster.Allocation
			if a, e = p.occupy(g, search, h, m); e == nil {
				members = append(members, a)
			}
		}
		if e != nil {
			m := search.metrics(rejections{})
			m.QuotaExhausted = e.reasons
			p.quota = e.allowance.Quota
			return members, m
		}
	}
	return members, nil
}

func (p *planner) releaseAll(members []*cluster.Allocation) {
	for _, a := range members {
		p.release(a)
	}
}

// sortMembers sorts members by topology, so that members with consecutive indexes run as close together as possible.
func (p *planner) sortMembers(g *group, members []*cluster.Allocation) {
	key := func(a *cluster.Allocation) (key []string) {
		h := p.byID[a.NodeID]
		for _, target := range slices.Backward(g.Spec.Gang.Topology) {
			value, _ := constraint.Resolve(target, h.node)
			key = append(key, value)
		}
		return append(key, h.node.ID)
	}
	slices.SortStableFunc(members, func(a, b *cluster.Allocation) int { return slices.Compare(key(a), key(b)) })
}

// A domain is the set of hosts that have the same value for an attribute, for example one rack.
type domain struct {
	*property
	value    int32
	capacity int // number of members that fit; counting stops well above the gang's size
}

// domains returns the domains that may fit n members, smallest first. It also returns the capacity and attribute
// value of the largest domain.
func (p *planner) domains(search *search, target string, n int) (out []*domain, largest int, value string) {
	p.counts.flush()
	search.catchUp()
	prop := p.property(target)
	capacities := make([]int, len(prop.values))
	for i := range search.list {
		k := &search.list[i]
		host := k.host.index
		v := prop.valueOf[host]
		if v < 0 || capacities[v] >= 4*n {
			continue
		}
		if k.exhausted != "" || p.counts.rejection(search, search.demand.group.Name, host) != admitted {
			continue
		}
		capacities[v] += search.countFits(k.host, n)
	}
	for v, capacity := range capacities {
		if capacity > largest {
			largest = capacity
			value = prop.values[v]
		}
		if capacity >= n {
			out = append(out, &domain{prop, int32(v), capacity})
		}
	}
	slices.SortFunc(out, func(a, b *domain) int {
		return cmp.Or(cmp.Compare(a.capacity, b.capacity), cmp.Compare(prop.values[a.value], prop.values[b.value]))
	})
	return out[:min(len(out), maxDomains)], largest, value
}

// countFits returns how many allocations fit on h together, up to limit.
func (s *search) countFits(h *host, limit int) (n int) {
	if s.demand.onePerHost() {
		limit = 1
	}
	var taken []*cluster.Allocation
	for ; n < limit && s.demand.exhausted(h) == ""; n++ {
		r, err := s.demand.take(h, fmt.Sprint(n), nil)
		if err != nil {
			break
		}
		a := &cluster.Allocation{Namespace: s.demand.team, AllocatedResources: r}
		h.usage.Add(a)
		h.devicesAt = 0
		taken = append(taken, a)
	}
	for _, a := range taken {
		h.usage.Remove(a)
	}
	h.devicesAt = 0
	return n
}

// outside reports whether the host is excluded from the search or is not in its domain.
func (s *search) outside(host int) bool {
	if s.only != nil {
		return s.only.index != host
	}
	excluded := s.without != nil && s.without.index == host
	return excluded || s.within != nil && s.within.valueOf[host] != s.within.value
}

// failGang records that a gang does not fit.
func (p *planner) failGang(g *group, search *search, metric *cluster.AllocMetric) {
	p.result.Queued[g.Name] += len(g.Wants)
	metric.CoalescedFailures += len(g.Wants) - 1
	if len(metric.QuotaExhausted) > 0 && p.turn == nil { // preemption cannot help
		p.result.Failed[g.Name] = metric
		return
	}
	p.addUnplaced(g, search, g.Wants, metric)
}
