package place

import (
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// A claimSet holds one evaluation's claims or reservations on one host. For reservations, see reserve.go.
//
// A claim sets resources aside for a future allocation while other allocations still hold them. For example, a job that
// preempts two allocations claims their GPUs. When the first victim exits, competing evaluations still see its GPU as
// in use and cannot take it.
type claimSet struct {
	job       cluster.JobKey
	priority  int
	index     uint64       // reservations only: queue position within the priority
	from      cluster.Time // reservations only: start time
	host      *host
	claims    []*cluster.Claim
	remainder *cluster.Allocation // claimed resources that no allocation holds
	counted   bool                // remainder is included in the host's usage
}

// setClaims replaces a job's claims.
func (v *View) setClaims(job cluster.JobKey, priority int, claims []*cluster.Claim) {
	v.claimSets = slices.DeleteFunc(v.claimSets, func(s *claimSet) bool {
		if s.job == job {
			v.countClaims(s, false)
		}
		return s.job == job
	})
	for _, c := range claims {
		h := v.byID[c.NodeID]
		if h == nil {
			continue
		}
		v.claimSets = addClaim(v.claimSets, claimSet{job: job, priority: priority, host: h}, c)
	}
}

// addClaim adds c to the set for s's job and host, appending s to list if there is no such set.
func addClaim(list []*claimSet, s claimSet, c *cluster.Claim) []*claimSet {
	i := slices.IndexFunc(list, func(x *claimSet) bool { return x.job == s.job && x.host == s.host })
	if i < 0 {
		i = len(list)
		list = append(list, &s)
	}
	list[i].claims = append(list[i].claims, c)
	return list
}

// applyClaims makes claimed and reserved capacity unavailable to in.Eval. A claim applies if it belongs to another
// job with equal or higher priority. In a round, all other jobs' claims apply.
func (v *View) applyClaims(in Input) {
	for _, s := range v.claimSets {
		v.countClaims(s, s.job != in.Eval.JobKey() && (s.priority >= in.Eval.Priority || v.round != nil))
	}
	v.applyReservations(in, runsUntil(in))
}

func (v *View) countClaims(s *claimSet, count bool) {
	switch {
	case count == s.counted:
	case count:
		v.load(s.host)
		if s.remainder == nil {
			s.remainder = v.remainderOf(s, nil)
		}
		v.plan(s.host, s.remainder)
	default:
		v.unplan(s.host, s.remainder)
	}
	s.counted = count
}

// remainderOf returns the part of the claimed resources that is already free. The rest is still held by allocations
// that the claims are waiting for. Allocations in the gone set are assumed to have exited.
func (v *View) remainderOf(s *claimSet, gone []string) *cluster.Allocation {
	claimed := cluster.NewNodeUsage(s.host.node)
	awaited := cluster.NewNodeUsage(s.host.node)
	var awaits []string
	var ports []cluster.PortMapping
	var volumes []cluster.AllocatedVolume
	for _, c := range s.claims {
		claimed.Add(&cluster.Allocation{ID: c.AllocID, AllocatedResources: c.Resources})
		awaits = append(awaits, c.Awaits...)
		volumes = append(volumes, c.Resources.Shared.Volumes...)
		for _, p := range c.Resources.Shared.Ports {
			if !s.host.usage.Collides(p) {
				ports = append(ports, p)
			}
		}
	}
	for _, a := range slices.Concat(v.reader.AllocsHolding(nil, s.host.node.ID), s.host.planned) {
		if slices.Contains(awaits, a.ID) && !slices.Contains(gone, a.ID) {
			awaited.Add(a)
		}
	}
	rest := &cluster.AllocatedTaskResources{}
	rest.Cpu.CpuShares = max(0, claimed.CPU-awaited.CPU)
	rest.Memory.MemoryMB = max(0, claimed.Memory-awaited.Memory)
	for _, id := range sortedIDs(claimed.Devices) {
		c := claimed.Devices[id]
		a := awaited.Devices[id]
		if c.Whole > a.Whole {
			rest.Devices = append(rest.Devices, &cluster.AllocatedDevice{DeviceIDs: []string{id}})
		}
		if milli, mib := max(0, c.Milli-a.Milli), max(0, c.MiB-a.MiB); a.Whole == 0 && (milli > 0 || mib > 0) {
			rest.Devices = append(rest.Devices, &cluster.AllocatedDevice{DeviceIDs: []string{id}, Milli: milli, MiB: mib})
		}
	}
	r := &cluster.AllocatedResources{Tasks: map[string]*cluster.AllocatedTaskResources{"": rest}}
	r.Shared.DiskMB = max(0, claimed.Disk-awaited.Disk)
	r.Shared.Ports = ports
	r.Shared.Volumes = slices.DeleteFunc(volumes, s.host.usage.VolumeBusy)
	return &cluster.Allocation{ID: s.claims[0].AllocID, AllocatedResources: r}
}

func sortedIDs(m map[string]cluster.DeviceUsage) []string {
	ids := make([]string, 0, len(m))
	for id := range m {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids
}

// heldClaims returns the claims of the job's open evaluations, keyed by claimKey. It omits claims that are no
// longer valid.
func (p *planner) heldClaims() map[string]*cluster.Claim {
	claims := map[string]*cluster.Claim{}
	take := func(e *cluster.Evaluation) {
		for _, c := range e.Claims {
			current := p.job != nil && c.JobVersion == p.job.Version
			if h := p.byID[c.NodeID]; current && h != nil && h.node.Ready() {
				claims[p.claimKey(c.Name, c.NodeID)] = c
			}
		}
	}
	for _, e := range p.reader.OpenEvalsByJob(p.in.Eval.JobKey()) {
		take(e)
	}
	take(p.in.Eval)
	return claims
}

// claimKey identifies the allocation that a claim is for. A system job uses the same names on every node.
func (p *planner) claimKey(name, nodeID string) string {
	if p.job.PerNode() {
		return name + " on " + nodeID
	}
	return name
}

// waiting reports whether c is still waiting for an allocation to exit.
func (p *planner) waiting(c *cluster.Claim) bool { return p.awaitsExits(c) || p.turn.awaitsQuota(c) }

// awaitsExits is like waiting for the allocations on the claim's node. In a round, it ignores those that are not
// stopping after all, because the plan that preempted them was rejected.
func (p *planner) awaitsExits(c *cluster.Claim) bool {
	return slices.ContainsFunc(p.reader.AllocsHolding(nil, c.NodeID), func(a *cluster.Allocation) bool {
		return slices.Contains(c.Awaits, a.ID) && (p.round == nil || a.ServerTerminal())
	})
}

// keepClaims carries claims over into this plan and counts them as allocations of the group.
func (p *planner) keepClaims(g *group, claims ...*cluster.Claim) {
	for _, c := range claims {
		p.counts.addPlanned(c.NodeID, g.Name)
	}
	p.addClaims(claims)
}

func (p *planner) addClaims(claims []*cluster.Claim) {
	p.claims = append(p.claims, claims...)
	if t := p.turn; t != nil {
		t.round.countClaimed(p.job, t.standing, claims)
	}
}

// redeem turns a claim into an allocation. It returns nil if the claimed resources are not free or the job's
// constraints no longer allow the node.
func (p *planner) redeem(g *group, search *search, c *cluster.Claim) *cluster.Allocation {
	h := p.byID[c.NodeID]
	if search.at[h.index] < 0 || p.excessOn(h, c.Resources) != nil {
		return nil
	}
	p.counts.flush()
	if p.counts.rejection(search, g.Name, h.index) != admitted {
		return nil
	}
	if !slices.Equal(c.Resources.Shared.Volumes, search.demand.volumesOn(h.node)) {
		return nil
	}
	p.load(h)
	if search.demand.busyCSIVolume(h.node, h.usage) != "" {
		return nil
	}
	for _, port := range c.Resources.Shared.Ports {
		if h.usage.Collides(port) {
			return nil
		}
	}
	a := &cluster.Allocation{ID: c.AllocID, AllocatedResources: c.Resources}
	isOutdated := search.demand.group.Network().Private() && a.NetworkMode() == cluster.NetworkHost
	if isOutdated || search.demand.exhaustedShare(h) != "" {
		return nil
	}
	h.usage.Add(a)
	problem := h.usage.Overcommit()
	h.usage.Remove(a)
	if problem != "" {
		return nil
	}
	search.catchUp()
	k := &search.list[search.at[h.index]]
	metric := search.metrics(rejections{})
	metric.ScoreMetaData = []*cluster.NodeScore{
		{NodeID: h.node.ID, Scores: map[string]int64{}, Norm: int64(k.sum / max(k.applied, 1))},
	}
	placed := p.put(g, h, c.AllocID, c.Resources, metric)
	placed.PreemptedAllocations = c.Preempts
	return placed
}

// redeemGang redeems the claims of all gang members. If any claim fails, it redeems none and returns nil.
func (p *planner) redeemGang(g *group, search *search, claims []*cluster.Claim) (members []*cluster.Allocation) {
	for _, c := range claims {
		a := p.redeem(g, search, c)
		if a == nil {
			p.releaseAll(members)
			return nil
		}
		members = append(members, a)
	}
	return members
}

// claimsOf returns the claim for each of g.Wants, or nil if any is missing.
func (p *planner) claimsOf(g *group) (claims []*cluster.Claim) {
	for _, w := range g.Wants {
		c := p.held[w.Name]
		if c == nil {
			return nil
		}
		claims = append(claims, c)
	}
	return claims
}
