package place

import (
	"cmp"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place/device"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// A preemptRequest is everything a preemptor knows about the cluster and the plan in progress.
type preemptRequest struct {
	*View
	unplaced
	in         *Input
	allocs     []*cluster.Allocation        // the job's existing allocations
	claimed    []*cluster.Claim             // the job's claims so far
	counts     *allocCounts                 // the job's allocations per host, for distinct_hosts and distinct_property
	abort      interface{ canceled() bool } // ends a long search early
	mayEvict   bool                         // if false, only capacity that is already being freed is claimed
	mayReclaim bool                         // borrowed capacity may be reclaimed from jobs of equal priority
	rights     *rights                      // in a round, they replace priorities and mayReclaim
}

// A preemptor searches for the cheapest evictions that make room for unplaced allocations. It sees each host as it
// will be once stopping allocations have exited.
//
// A preemptor never writes to the plan; the planner commits the resulting claims and evictions. A successful search
// does, however, add its claims to the job's allocation counts. A caller that discards the result must call uncount to
// remove them.
type preemptor struct {
	preemptRequest
	relax relaxation // protections to ignore; only explanations set it

	// Results.
	claims    []*cluster.Claim // capacity for the unplaced allocations
	victims   []*unit          // what must be evicted to free that capacity
	victimIDs map[string]bool  // IDs of the victims' allocations

	// protectedUntil is set if minimum run times prevented evictions. It is the time at which the first of those
	// allocations becomes preemptible.
	protectedUntil cluster.Time

	protectedNode string   // ID of the protected allocation's node
	borrowers     []string // namespaces whose borrowing affected the result

	// crossHost is set if a gang could not be evicted from one host because a member on another host is protected.
	crossHost bool

	// Search state.
	modified    map[int]bool          // hosts that run the job or that this plan changes
	projections map[int]*projection   // projections of the modified hosts
	counted     []*cluster.Allocation // claims added to the job's allocation counts
	uses        []cluster.DeviceUsage // reused buffer
	devices     []device.Capacity     // reused buffer
}

func newPreemptor(req preemptRequest) *preemptor {
	pr := &preemptor{
		preemptRequest: req,
		projections:    map[int]*projection{},
		modified:       map[int]bool{},
		victimIDs:      map[string]bool{},
	}
	for _, c := range pr.claimed {
		pr.markModified(pr.byID[c.NodeID])
	}
	for _, a := range pr.allocs {
		if a.Occupies() {
			pr.markModified(pr.byID[a.NodeID])
		}
	}
	return pr
}

// run claims capacity for all of pr.wants and reports whether it succeeded. If a gang must run within one domain, such
// as a rack, the domain with the cheapest victims is chosen. A topology that the gang merely prefers is ignored.
func (pr *preemptor) run() bool {
	gang := pr.group.Spec.Gang
	if gang == nil || !gang.Required || len(gang.Topology) == 0 {
		return pr.runWithin(nil)
	}
	prop := pr.property(gang.Topology[len(gang.Topology)-1])
	var best *preemptor
	var within *domain
	for _, d := range pr.candidateDomains(prop) {
		trial := newPreemptor(pr.preemptRequest)
		trial.relax = pr.relax
		if trial.runWithin(d) && (best == nil || costOf(trial.victims).compare(costOf(best.victims)) < 0) {
			best = trial
			within = d
		}
		trial.uncount()
		pr.noteProtection(trial.protectedUntil, trial.protectedNode)
	}
	return best != nil && pr.runWithin(within)
}

// candidateDomains returns up to maxDomains domains in which preemption can free enough capacity for the gang. It
// visits each host at most once, cheapest first, and selects a domain as soon as its visited hosts are enough.
func (pr *preemptor) candidateDomains(prop *property) (out []*domain) {
	pr.counts.flush()
	pr.search.catchUp()
	n := len(pr.wants)
	capacities := make([]int, len(prop.values))
	for _, e := range pr.estimates() {
		if len(out) == maxDomains || pr.abort.canceled() {
			break
		}
		v := prop.valueOf[e.index]
		if v < 0 || capacities[v] == n {
			continue
		}
		capacities[v] += pr.search.countFits(pr.withoutVictims(e.host), n-capacities[v])
		if capacities[v] == n {
			out = append(out, &domain{prop, v, n})
		}
	}
	return out
}

// withoutVictims returns a copy of h as it would be after every permitted eviction.
func (pr *preemptor) withoutVictims(h *host) *host {
	use := pr.project(h).usage.Clone()
	if !pr.mayEvict {
		return h.with(use)
	}
	for _, u := range pr.victimCandidates(h) {
		for _, a := range u.members {
			if a.NodeID == h.node.ID {
				use.Remove(a)
			}
		}
	}
	return h.with(use)
}

// runWithin is like run, but uses only the hosts in domain d, or all hosts if d is nil.
func (pr *preemptor) runWithin(d *domain) bool {
	pr.search.within = d
	defer func() { pr.search.within = nil }()
	pr.search.catchUp()
	if pr.rights != nil && !pr.freeQuota() {
		return false
	}
	for _, w := range pr.wants {
		if pr.abort.canceled() || !pr.claimCheapest(w) {
			pr.uncount()
			return false
		}
	}
	pr.spareVictims()
	if !pr.fitsQuota() {
		pr.uncount()
		return false
	}
	return true
}

// fitsQuota reports whether the claims fit the quota, now that their devices are known. A job may normally borrow
// unused quota from other namespaces. But if it evicts allocations to take back quota that they borrowed, it must stay
// within its own namespace's quota.
func (pr *preemptor) fitsQuota() bool {
	if pr.rights != nil {
		return pr.rights.claimsFit(pr.claims, pr.victims)
	}
	allowance := pr.allowance(pr.in.Job.Namespace)
	if allowance == nil || !pr.mayEvict {
		return true
	}
	usage := &state.Usage{Namespace: pr.in.Job.Namespace}
	for _, c := range slices.Concat(pr.claimed, pr.claims) {
		usage.Add(state.NewUsage(usage.Namespace, c.Resources, pr.in.Job.Preemptible()), 1)
	}
	reclaims := slices.ContainsFunc(pr.victims, func(u *unit) bool {
		return u.priority+PriorityGap > pr.in.Job.Priority
	})
	mayBorrow := !reclaims || pr.relax != relaxNothing
	return allowance.Exceeded(usage) == nil && (mayBorrow || allowance.WithinQuota(usage))
}

// uncount removes the claims from the job's allocation counts.
func (pr *preemptor) uncount() {
	for _, a := range pr.counted {
		pr.counts.add(a, -1)
	}
	pr.counted = nil
}

// An evictionOption is a host on which the demand would fit after some evictions.
type evictionOption struct {
	host    *host
	victims []*unit // empty if pending stops free enough capacity
	cost    cost    // of the victims
	score   int64   // the host's normalized score; higher is better
	tie     uint64  // pseudorandom tie-breaker; lower is better
}

// better reports whether a is preferable to b.
func (a *evictionOption) better(b *evictionOption) bool {
	return cmp.Or(a.cost.compare(b.cost), cmp.Compare(b.score, a.score), cmp.Compare(a.tie, b.tie)) < 0
}

// bestOption returns the host with the cheapest victims for w, if there is one. The node score breaks ties.
func (pr *preemptor) bestOption(w reconcile.Want) (best evictionOption, found bool) {
	for _, e := range pr.hostsFor(w) {
		if found && e.minCost.compare(best.cost) > 0 {
			break // the remaining hosts cost at least as much as this one
		}

		option := evictionOption{host: e.host}
		projected := pr.project(e.host)
		if pr.search.demand.exhausted(projected.host) != "" {
			if option.victims = pr.cheapest(e.host); option.victims == nil {
				continue
			}
		}
		option.cost = costOf(option.victims)
		if found && option.cost.compare(best.cost) > 0 {
			continue // not worth scoring
		}

		scored := candidate{host: projected.host, affinity: e.affinity}
		pr.search.candidates.rate(&scored)
		option.score = int64(scored.sum / max(scored.applied, 1))
		option.tie = mix(pr.search.seed ^ e.host.hash)
		if !found || option.better(&best) {
			best = option
			found = true
		}
	}
	return best, found
}

// claimCheapest claims capacity for w on the best host and records the victims. It reports whether it succeeded.
func (pr *preemptor) claimCheapest(w reconcile.Want) bool {
	pr.counts.flush()
	best, found := pr.bestOption(w)
	if !found {
		return false
	}

	for _, u := range best.victims {
		pr.addVictim(u)
	}
	pr.markModified(best.host)

	id := pr.in.NewID()
	resources, err := pr.search.demand.take(pr.project(best.host).host, id, pr.search.mix)
	if err != nil {
		return false
	}
	a := &cluster.Allocation{ID: id, NodeID: best.host.node.ID, TaskGroup: pr.group.Name, AllocatedResources: resources}
	pr.counts.add(a, 1)
	pr.counted = append(pr.counted, a)
	pr.claims = append(pr.claims, &cluster.Claim{
		AllocID: id, Name: w.Name, TaskGroup: pr.group.Name, JobVersion: pr.in.Job.Version,
		NodeID: best.host.node.ID, Resources: resources,
	})
	pr.markModified(best.host)
	return true
}

func (pr *preemptor) addVictim(u *unit) {
	pr.victims = append(pr.victims, u)
	for _, a := range u.members {
		pr.victimIDs[a.ID] = true
		pr.markModified(pr.byID[a.NodeID])
	}
}

// hostsFor returns the hosts that w may run on, cheapest first.
func (pr *preemptor) hostsFor(w reconcile.Want) []estimate {
	if w.Node == nil {
		return pr.estimates()
	}
	h := pr.byID[w.Node.ID]
	if pr.counts.rejection(pr.search, pr.group.Name, h.index) != admitted {
		return nil
	}
	return []estimate{{host: h}}
}

// markModified records that this plan changes h.
func (pr *preemptor) markModified(h *host) {
	if h != nil {
		pr.modified[h.index] = true
		delete(pr.projections, h.index)
	}
}

// future returns h's usage after pending stops and evictions, including the applicable claims.
func (pr *preemptor) future(h *host) *cluster.NodeUsage {
	use := cluster.NewNodeUsage(h.node)
	occupants := pr.occupancyOf(h).occupants
	for i := range occupants {
		if a := occupants[i].Allocation; !pr.alreadyLeaving(a) && !pr.victimIDs[a.ID] {
			use.Add(a)
		}
	}
	for _, a := range h.planned {
		if a.JobID != "" { // skip the placeholders for claimed capacity
			use.Add(a)
		}
	}
	add := func(c *cluster.Claim) {
		if c.NodeID == h.node.ID {
			use.Add(&cluster.Allocation{ID: c.AllocID, AllocatedResources: c.Resources})
		}
	}
	for _, s := range pr.claimSets {
		if s.counted {
			for _, c := range s.claims {
				add(c)
			}
		}
	}
	for _, s := range pr.reservations.list {
		if s.counted && s.host.index == h.index {
			use.Add(s.remainder)
		}
	}
	for _, c := range pr.claimed {
		add(c)
	}
	for _, c := range pr.claims {
		add(c)
	}
	return use
}

// spareVictims drops victims that turn out to be unnecessary, most expensive first.
func (pr *preemptor) spareVictims() {
	slices.SortStableFunc(pr.victims, func(a, b *unit) int { return b.cost().compare(a.cost()) })
	all := slices.Clone(pr.victims)
	pr.victims = slices.DeleteFunc(pr.victims, func(u *unit) bool {
		isSpared := func(other *unit) bool { return other == u || !pr.victimIDs[other.members[0].ID] }
		if pr.rights != nil && !pr.rights.claimsFit(pr.claims, slices.DeleteFunc(slices.Clone(all), isSpared)) {
			return false
		}
		for _, a := range u.members {
			delete(pr.victimIDs, a.ID)
		}
		for _, a := range u.members {
			onNode := func(c *cluster.Claim) bool { return c.NodeID == a.NodeID }
			h := pr.byID[a.NodeID]
			if h != nil && slices.ContainsFunc(pr.claims, onNode) && pr.future(h).Overcommit() != "" {
				for _, a := range u.members {
					pr.victimIDs[a.ID] = true
				}
				return false
			}
		}
		return true
	})
}

// A unit is a single allocation or a whole gang, which is preempted as one.
type unit struct {
	members  []*cluster.Allocation
	priority int   // their job's priority, or in a round their tier
	borrowed bool  // all members run on borrowed quota
	lost     int64 // work lost: seconds since the last checkpoint × thousandths of a device
	devices  int64 // thousandths of devices held in total
	size     int64 // thousandths of devices held on the host being examined

	// These fields are set only in a round.
	lent bool // see rights.tierOf
	gpus []string
}

// cost is the cost of preempting a set of units. Fields are compared in order.
type cost struct {
	priority int   // highest victim priority
	owned    int   // number of units that do not run on borrowed quota
	lost     int64 // sum of unit.lost
	devices  int64 // device capacity freed, whether needed or not
	n        int   // number of allocations
}

func costOf(units []*unit) (c cost) {
	for _, u := range units {
		x := u.cost()
		c.priority = max(c.priority, x.priority)
		c.owned += x.owned
		c.lost += x.lost
		c.devices += x.devices
		c.n += x.n
	}
	return c
}

func (u *unit) cost() cost {
	c := cost{priority: u.priority, lost: u.lost, devices: u.devices, n: len(u.members)}
	if !u.borrowed {
		c.owned = 1
	}
	return c
}

func (c cost) compare(o cost) int {
	return cmp.Or(
		cmp.Compare(c.priority, o.priority), cmp.Compare(c.owned, o.owned), cmp.Compare(c.lost, o.lost),
		cmp.Compare(c.devices, o.devices), cmp.Compare(c.n, o.n),
	)
}

// relaxation selects the protections that a preemptor ignores.
type relaxation int

const (
	relaxNothing  relaxation = iota
	relaxPolicy              // ignore the groups' preemption policies
	relaxPriority            // ignore priorities as well
)

// ignores reports whether an allocation may be preempted despite an obstacle of the given kind.
func (e relaxation) ignores(kind string) bool {
	switch kind {
	case "":
		return true
	case cluster.ObstacleNever, cluster.ObstacleMinRuntime:
		return e >= relaxPolicy
	case cluster.ObstaclePriority:
		return e >= relaxPriority
	}
	return false
}
