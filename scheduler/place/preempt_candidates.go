package place

import (
	"cmp"
	"math"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/device"
)

// protection returns the kind of obstacle that prevents in.Job from preempting o, or "" if there is none. If the
// obstacle is a minimum run time, it also returns the expiry time.
func (v *View) protection(in *Input, o *occupant, mayReclaim bool) (kind string, until cluster.Time) {
	lower := o.priority+PriorityGap <= in.Job.Priority
	switch {
	case o.system:
		return cluster.ObstacleSystem, 0
	case o.policy.Never, lower && in.Job.Finite() && o.job != nil && urgent(o.job) && v.reader.TakesTurns(o.job):
		return cluster.ObstacleNever, 0
	case !lower && !v.reclaimable(o, mayReclaim), v.mustSpare(in.Job, o):
		return cluster.ObstaclePriority, 0
	case o.policy.MinRuntime > 0:
		if free := o.started.Add(o.policy.MinRuntime); free > in.Now {
			return cluster.ObstacleMinRuntime, free
		}
	}
	return "", 0
}

// reclaimable reports whether o can be preempted to recover borrowed quota.
func (v *View) reclaimable(o *occupant, mayReclaim bool) bool {
	return o.policy.Reclaim && mayReclaim && v.usesBorrowed(o)
}

// A projection is a host as it will be after its stopping allocations have exited.
type projection struct {
	*host
	version uint32     // version of the source host
	source  *occupancy // occupancy of the source host
	mix     *Mix       // the view's mix when the projection was made
	levels  []level    // by ascending priority; computed on first use
}

// valid reports whether x was computed from h's current version and the given occupancy and mix.
func (x *projection) valid(h *host, occ *occupancy, m *Mix) bool {
	return x.version == h.version && x.source == occ && x.mix == m
}

// A level is the capacity that a projection would have free after evicting everything up to a given priority. It
// ignores preemption policies.
type level struct {
	priority          int // highest evicted priority
	end               int // occupancy.byPriority[:end] lists the evicted occupants
	cpu, memory, disk int64
	devices           []device.Capacity
}

// levelAt returns the highest level at or below priority, or nil if there is none.
func (x *projection) levelAt(priority int) (highest *level) {
	if x.levels == nil {
		x.levels = x.computeLevels()
	}
	for i := range x.levels {
		if x.levels[i].priority > priority {
			break
		}
		highest = &x.levels[i]
	}
	return highest
}

// free returns the host's free CPU, memory and disk.
func (x *projection) free() level {
	cpu, memory, disk := x.node.Available()
	return level{cpu: cpu - x.usage.CPU, memory: memory - x.usage.Memory, disk: disk - x.usage.Disk}
}

// computeLevels returns one level per priority on the host, in ascending order.
func (x *projection) computeLevels() []level {
	occ := x.source
	out := make([]level, 0, 4)
	l := x.free()
	devices := x.freeDevices()
	uses := make([]cluster.DeviceUsage, len(devices))
	for i, r := range devices {
		uses[i] = x.usage.Devices[r.ID]
	}
	for n, at := range occ.byPriority {
		o := &occ.occupants[at]
		l.priority = o.priority
		l.release(o, uses)
		if n+1 == len(occ.byPriority) || occ.occupants[occ.byPriority[n+1]].priority > o.priority {
			l.end = n + 1
			l.devices = slices.Clone(devices)
			for i := range devices {
				l.devices[i].SetUse(uses[i])
			}
			out = append(out, l)
		}
	}
	return out
}

// release adds o's resources to the level's free capacity, and subtracts o's devices from the given usage.
func (l *level) release(o *occupant, uses []cluster.DeviceUsage) {
	l.cpu += o.usage.CPU
	l.memory += o.usage.Memory
	l.disk += o.usage.Disk
	for _, x := range o.holds {
		u := &uses[x.at]
		u.Whole -= x.use.Whole
		u.Shares -= x.use.Shares
		u.Milli -= x.use.Milli
		u.MiB -= x.use.MiB
	}
}

// covers reports whether l covers d, checking each resource and device request independently.
func (l *level) covers(d *demand) bool {
	if l.cpu < d.cpu || l.memory < d.memory || l.disk < d.disk {
		return false
	}
	for i := range d.devices {
		request := &d.devices[i]
		n := uint64(0)
		for j := range l.devices {
			if request.Fits(&l.devices[j]) {
				n++
			}
		}
		if n < request.Count {
			return false
		}
	}
	return true
}

// project returns h as it will be after pending stops. The result is normally cached on the host for other plans to
// reuse. If h is in pr.modified, the result is specific to this plan and is cached in pr instead.
func (pr *preemptor) project(h *host) *projection {
	if projected := pr.projections[h.index]; projected != nil {
		return projected
	}
	occ := pr.occupancyOf(h)
	modified := pr.modified[h.index]
	if cached := h.projection; !modified && cached != nil && cached.valid(h, occ, pr.mix) {
		return cached
	}
	projected := &projection{host: h.with(pr.future(h)), version: h.version, source: occ, mix: pr.mix}
	if modified {
		pr.projections[h.index] = projected
	} else {
		h.projection = projected
	}
	return projected
}

// An estimate is a host where preemption may succeed, with a lower bound on the cost.
type estimate struct {
	*host
	affinity int32 // node affinity score
	minCost  cost  // see preemptor.minCost
}

// estimates returns the hosts where preemption may succeed, cheapest first. Estimating is much faster than selecting
// victims.
func (pr *preemptor) estimates() (out []estimate) {
	highest := pr.maxVictimPriority()
	lowest := pr.lowestPriorities()
	for i, at := range pr.search.at {
		if at < 0 {
			continue
		}
		k := &pr.search.list[at]
		if k.exhausted != "" && lowest[i] > highest && !pr.modified[i] {
			continue // full, with nothing to evict
		}
		h := k.host
		if pr.search.outside(h.index) || pr.counts.rejection(pr.search, pr.group.Name, h.index) != admitted {
			continue
		}
		if least, possible := pr.minCost(k); possible {
			out = append(out, estimate{h, k.affinity, least})
		}
	}
	slices.SortStableFunc(out, func(a, b estimate) int { return a.minCost.compare(b.minCost) })
	return out
}

// maxVictimPriority returns the highest priority that may be preempted.
func (pr *preemptor) maxVictimPriority() int {
	switch {
	case !pr.mayEvict:
		return math.MinInt
	case pr.relax >= relaxPriority, pr.rights != nil:
		return math.MaxInt
	case pr.mayReclaim:
		return pr.in.Job.Priority
	}
	return pr.in.Job.Priority - PriorityGap
}

// minCost returns a lower bound on the cost of preempting on k, and whether preemption can succeed there.
//
// It simulates evicting occupants, lowest priority first, until enough capacity is free. Suppose that evicting
// everything at priority 10 is not enough, but adding priority 20 is. Any solution then needs a victim of priority 20
// or higher, so the bound is the cost of the cheapest occupant at priority 20.
func (pr *preemptor) minCost(k *candidate) (least cost, possible bool) {
	occ := pr.occupancyOf(k.host)
	demand := pr.search.demand
	mayFreeUp := occ.ending || pr.vacated[k.host.index] || pr.modified[k.host.index]
	projected := pr.project(k.host)
	if (k.exhausted == "" || mayFreeUp) && demand.exhausted(projected.host) == "" {
		return cost{}, true
	}
	evictable := projected.levelAt(pr.maxVictimPriority())
	if evictable == nil || !evictable.covers(demand) {
		return cost{}, false
	}
	if pr.rights != nil { // its tiers do not follow the priorities
		return cost{priority: tierBorrower}, true
	}

	devices := projected.freeDevices()
	var freed level // set up at the first victim, because many hosts have none
	started := false
	for n := 0; n < evictable.end; {
		priority := occ.occupants[occ.byPriority[n]].priority
		found := false
		for ; n < evictable.end && occ.occupants[occ.byPriority[n]].priority == priority; n++ {
			victim := &occ.occupants[occ.byPriority[n]]
			if !pr.inScope(victim) || !pr.preemptible(victim) {
				continue
			}
			if !started {
				started = true
				freed = projected.free()
				pr.uses = pr.uses[:0]
				for _, dev := range devices {
					pr.uses = append(pr.uses, projected.usage.Devices[dev.ID])
				}
			}
			freed.release(victim, pr.uses)
			lost := victim.lost(pr.in.Now) * max(victim.milli, 1)
			single := cost{priority: priority, owned: 1, lost: lost, devices: victim.milli, n: 1}
			if pr.usesBorrowed(victim) {
				single.owned = 0
			}
			if !found || single.compare(least) < 0 {
				least = single
				found = true
			}
		}
		if !found {
			continue
		}
		freed.devices = append(pr.devices[:0], devices...)
		pr.devices = freed.devices
		for i := range devices {
			freed.devices[i].SetUse(pr.uses[i])
		}
		if freed.covers(demand) {
			return least, true
		}
	}
	return cost{}, false
}

// alreadyLeaving reports whether an allocation will free its resources without a new eviction. That is the case if it
// was already preempted, or if it belongs to this job and is stopping.
func (pr *preemptor) alreadyLeaving(a *cluster.Allocation) bool {
	return evicted(a) || pr.evictions[a.ID] ||
		a.JobKey() == pr.in.Eval.JobKey() && (a.ServerTerminal() || pr.stopping[a.ID])
}

// inScope reports whether o is a live allocation of another job that is not already being stopped. o.job must be set.
func (pr *preemptor) inScope(o *occupant) bool {
	if o.ended || pr.stopping[o.ID] {
		return false
	}
	return !pr.evictions[o.ID] && !pr.victimIDs[o.ID] && o.JobKey() != pr.in.Eval.JobKey()
}

// preemptible reports whether o may be preempted. If a minimum run time protects o, the method records when the
// protection ends.
func (pr *preemptor) preemptible(o *occupant) bool {
	if pr.updated[o.ID] {
		return false // o is stale: an earlier plan from this view updated it in place
	}
	if pr.rights != nil {
		tier, _ := pr.rights.tierOf(o)
		free := o.started.Add(o.policy.MinRuntime)
		// A minimum run time protects against priorities, but cannot prolong a loan or delay a model.
		if tier >= tierOutranked && !urgent(pr.in.Job) && o.policy.MinRuntime > 0 && free > pr.in.Now {
			pr.noteProtection(free, o.NodeID)
			return false
		}
		return tier != tierNone
	}
	if pr.mayReclaim && o.policy.Reclaim {
		pr.dependsOn(o.Namespace)
	}
	kind, until := pr.protection(pr.in, o, pr.mayReclaim)
	pr.noteProtection(until, o.NodeID)
	return pr.relax.ignores(kind)
}

// noteProtection tracks the earliest expiry of a minimum run time, and its node. It ignores a zero time.
func (pr *preemptor) noteProtection(until cluster.Time, node string) {
	if until != 0 && (pr.protectedUntil == 0 || until < pr.protectedUntil) {
		pr.protectedUntil = until
		pr.protectedNode = node
	}
}

// cheapest returns a minimal set of units to evict from h so that the demand fits, or nil if there is none. It selects
// victims twice and keeps the cheaper result. The first attempt takes the cheapest units first. The second takes the
// lowest priority first, and the largest units first within a priority.
func (pr *preemptor) cheapest(h *host) (best []*unit) {
	if !pr.mayEvict {
		return nil
	}
	units := pr.victimCandidates(h)
	if len(units) == 0 {
		return nil
	}
	inOrder := func(order func(a, b *unit) int) {
		list := slices.Clone(units)
		slices.SortStableFunc(list, order)
		chosen := pr.selectVictims(h, list)
		if chosen != nil && (best == nil || costOf(chosen).compare(costOf(best)) < 0) {
			best = chosen
		}
	}
	inOrder(func(a, b *unit) int { return a.cost().compare(b.cost()) })
	inOrder(func(a, b *unit) int {
		return cmp.Or(cmp.Compare(a.priority, b.priority), cmp.Compare(b.size, a.size), cmp.Compare(a.lost, b.lost))
	})
	return best
}

// selectVictims picks victims from the list, in order, until the demand fits. It then revisits the victims in reverse
// order and spares each one whose eviction is unnecessary.
func (pr *preemptor) selectVictims(on *host, units []*unit) []*unit {
	h := pr.project(on).with(pr.project(on).usage.Clone())
	fits := func(u *unit, change func(*cluster.Allocation)) bool {
		for _, a := range u.members {
			if a.NodeID == h.node.ID {
				change(a)
			}
		}
		h.devicesAt = 0
		return pr.search.demand.exhausted(h) == ""
	}
	var chosen []*unit
	for _, u := range units {
		if pr.rights != nil && !pr.rights.affords(u, slices.Concat(pr.victims, chosen)) {
			continue
		}
		chosen = append(chosen, u)
		if !fits(u, h.usage.Remove) {
			continue
		}
		for i := len(chosen) - 2; i >= 0; i-- { // the last unit is always needed
			if fits(chosen[i], h.usage.Add) {
				chosen = slices.Delete(chosen, i, i+1)
			} else {
				fits(chosen[i], h.usage.Remove)
			}
		}
		return chosen
	}

	// A borrower that did not help may have kept a later one from being taken.
	if i := slices.IndexFunc(chosen, func(u *unit) bool { return u.lent }); i >= 0 && len(chosen) < len(units) {
		return pr.selectVictims(on, slices.DeleteFunc(units, func(u *unit) bool { return u == chosen[i] }))
	}
	return nil
}

// victimCandidates returns the preemptible units that hold resources on h.
func (pr *preemptor) victimCandidates(h *host) (units []*unit) {
	gangs := map[string]bool{}
	occupants := pr.occupancyOf(h).occupants
	for i := range occupants {
		resident := &occupants[i]
		outranks := resident.priority > pr.in.Job.Priority && pr.relax < relaxPriority && pr.rights == nil
		if resident.job == nil || outranks || !pr.inScope(resident) {
			continue
		}
		if pr.reader.JobVersion(nil, resident.JobKey(), resident.JobVersion) == nil {
			continue // the job was purged after the occupant was cached
		}

		members := []*occupant{resident}
		if resident.gang {
			key := resident.Namespace + "\x00" + resident.JobID + "\x00" + resident.TaskGroup
			if gangs[key] {
				continue
			}
			gangs[key] = true
			members = pr.gangOf(resident)
		}

		if i := slices.IndexFunc(members, func(m *occupant) bool { return !pr.preemptible(m) }); i < 0 {
			units = append(units, pr.unitOf(h, members...))
		} else if members[i].NodeID != h.node.ID {
			pr.crossHost = true
		}
	}
	return units
}

// gangOf returns the live members of o's gang, on all hosts.
func (pr *preemptor) gangOf(o *occupant) (members []*occupant) {
	for _, a := range pr.reader.AllocsByJob(nil, o.JobKey()) {
		sameVersion := a.JobVersion == o.JobVersion && a.JobCreateIndex == o.JobCreateIndex
		if a.TaskGroup != o.TaskGroup || !sameVersion {
			continue
		}
		if !a.Terminal() && !pr.evictions[a.ID] && !pr.stopping[a.ID] {
			members = append(members, pr.occupantOf(a))
		}
	}
	return members
}

// unitOf returns the unit for members that must be evicted together.
func (pr *preemptor) unitOf(h *host, members ...*occupant) *unit {
	u := &unit{priority: members[0].priority, borrowed: true}
	for _, o := range members {
		u.members = append(u.members, o.Allocation)
		u.borrowed = u.borrowed && pr.usesBorrowed(o)
		u.lost += o.lost(pr.in.Now) * max(o.milli, 1)
		u.devices += o.milli
		if o.NodeID == h.node.ID {
			u.size += o.milli
		}
	}
	if pr.rights != nil {
		pr.rights.weigh(u, members[0])
	}
	return u
}
