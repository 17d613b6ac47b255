package place

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// General reasons why a Forecast has no start time.
const (
	WhyNothing    = "the job is not waiting for capacity"
	WhyNoNode     = "no existing node can run the job"
	WhyUndeclared = "allocations with a run time limit (rx_max_run_duration) will not free enough capacity; " +
		"the others may run forever"
)

// A Forecast predicts when and where a waiting job will start. It assumes that allocations with rx_max_run_duration
// run for exactly that long, that all others run forever, and that no new jobs arrive.
type Forecast struct {
	// Known is false if no prediction is possible. In that case Why holds the reason and the other fields are empty.
	Known bool
	Why   string
	// Start is the earliest time, not before Input.Now, at which the first missing allocation fits. For a gang or an
	// all_at_once job, all allocations must fit.
	Start  cluster.Time
	Places []Slot
	// Awaits lists the sorted IDs of the allocations that must finish by Start.
	Awaits []string
}

// A Slot is the forecast placement of one allocation.
type Slot struct {
	TaskGroup string
	Name      string // JOB.GROUP[INDEX]
	NodeID    string
	At        cluster.Time                // when the capacity becomes free
	Resources *cluster.AllocatedResources // the resources it would get
	Awaits    []string                    // IDs of allocations on the node that finish by Forecast.Start

	host *host
}

// Forecast predicts when in.Job's missing allocations can start. It places nothing and does not call in.NewID.
// Placements from this view's earlier plans count as in use.
func (v *View) Forecast(in Input) Forecast {
	v.reserve(in.Now)
	return v.forecast(in)
}

func (v *View) forecast(in Input) Forecast {
	stopped := in.Job == nil || in.Job.Stop
	if stopped || in.Job.Spawns() || in.Job.PerNode() {
		return Forecast{Why: WhyNothing}
	}
	p := v.newPlanner(in)
	p.applyClaims(in)
	// The job's start time is not known yet, so assume that its run overlaps every reservation.
	p.applyReservations(in, 0)
	p.loadDeployment()
	groups := p.reconcile()
	if wait, failure := p.checkTurn(); wait.text+failure.text != "" {
		return Forecast{Why: wait.text + failure.text}
	}
	f := Forecast{Why: WhyNothing}
	f.Known = in.Job.AllAtOnce
	taken := map[int][]*cluster.Allocation{} // slots of earlier groups, by host index
	for _, g := range groups {
		if g.Spec == nil || len(g.Wants) == 0 {
			continue
		}
		n := 1
		if g.Spec.Gang != nil || in.Job.AllAtOnce {
			n = len(g.Wants)
		}
		slots, why := p.forecastGroup(g, n, taken)
		switch {
		case slots == nil && in.Job.AllAtOnce:
			return Forecast{Why: why}
		case slots == nil && !f.Known:
			f.Why = why
		case slots == nil:
		case in.Job.AllAtOnce:
			f.Start = max(f.Start, latest(slots))
			f.Places = append(f.Places, slots...)
			for _, s := range slots {
				taken[s.host.index] = append(taken[s.host.index],
					&cluster.Allocation{ID: s.Name, AllocatedResources: s.Resources})
			}
		case !f.Known || latest(slots) < f.Start:
			f.Known = true
			f.Start = latest(slots)
			f.Places = slots
		}
	}
	if len(f.Places) == 0 {
		return Forecast{Why: f.Why}
	}
	f.Why = ""
	for i := range f.Places {
		s := &f.Places[i]
		for _, d := range v.departures(s.host, in.Now) {
			if d.at <= f.Start {
				s.Awaits = append(s.Awaits, d.alloc.ID)
			}
		}
		f.Awaits = append(f.Awaits, s.Awaits...)
	}
	slices.Sort(f.Awaits)
	f.Awaits = slices.Compact(f.Awaits)
	return f
}

func latest(slots []Slot) (at cluster.Time) {
	for _, s := range slots {
		at = max(at, s.At)
	}
	return at
}

// forecastGroup returns the earliest slots for n allocations of g. If they never fit, it returns nil and the reason.
func (p *planner) forecastGroup(g *group, n int, taken map[int][]*cluster.Allocation) (slots []Slot, why string) {
	by := minUsage(p.job, g.Spec)
	by.Add(by.Clone(), int64(n-1))
	if e := p.excess(by); e != nil {
		return nil, "quota " + e.allowance.Quota + " is exhausted"
	}

	slots, why = p.earliestSlots(g, n, taken)
	for i := range slots {
		slots[i].TaskGroup, slots[i].Name, slots[i].Awaits = g.Name, g.Wants[i].Name, nil
	}
	return slots, why
}

// earliestSlots is like forecastGroup, but ignores the quota. Each slot awaits only the allocations that it has to.
func (p *planner) earliestSlots(g *group, n int, taken map[int][]*cluster.Allocation) (slots []Slot, why string) {
	search := p.groupSearch(g)
	search.catchUp()
	if len(search.list) == 0 {
		return nil, WhyNoNode
	}
	var all []Slot
	for i := range search.list {
		all = append(all, p.slots(&search.list[i], search, n, taken)...)
	}
	slices.SortFunc(all, func(a, b Slot) int {
		return cmp.Or(
			cmp.Compare(a.At, b.At), cmp.Compare(len(a.Awaits), len(b.Awaits)),
			cmp.Compare(mix(search.seed^a.host.hash), mix(search.seed^b.host.hash)),
			cmp.Compare(a.host.index, b.host.index),
		)
	})
	if slots = p.choose(g, search, p.sameDomain(g, all, n), n); slots == nil {
		return nil, WhyUndeclared
	}
	return slots, ""
}

// sameDomain keeps only the slots in one topology domain, such as a rack, if the group is a gang that requires this. It
// picks the domain that is first to have n free slots, and preserves the order of the slots. For other groups, it
// returns all slots.
func (p *planner) sameDomain(g *group, all []Slot, n int) []Slot {
	gang := g.Spec.Gang
	if gang == nil || !gang.Required || len(gang.Topology) == 0 {
		return all
	}
	prop := p.property(gang.Topology[len(gang.Topology)-1])
	seen := make([]int, len(prop.values))
	for _, s := range all {
		v := prop.valueOf[s.host.index]
		if v < 0 {
			continue
		}
		if seen[v]++; seen[v] == n {
			return slices.DeleteFunc(slices.Clone(all), func(s Slot) bool { return prop.valueOf[s.host.index] != v })
		}
	}
	return nil
}

// choose returns the first n slots that satisfy distinct_hosts and distinct_property, or nil if there are too few.
func (p *planner) choose(g *group, search *search, all []Slot, n int) (chosen []Slot) {
	p.counts.flush()
	for _, s := range all {
		i := s.host.index
		if p.counts.rejection(search, g.Name, i) != admitted {
			continue
		}
		p.counts.addPlanned(s.NodeID, g.Name)
		p.counts.flush()
		if chosen = append(chosen, s); len(chosen) == n {
			return chosen
		}
	}
	return nil
}

// slots returns the first n slots that become free on k, each with the allocations that must finish first.
func (p *planner) slots(k *candidate, search *search, n int, taken map[int][]*cluster.Allocation) (out []Slot) {
	leaving := p.departures(k.host, p.in.Now)
	if p.turn != nil {
		leaving = p.turn.departuresFor(k.host, leaving)
	}
	if k.exhausted != "" && len(leaving) == 0 {
		return nil
	}
	if search.demand.onePerHost() {
		n = 1
	}
	h := k.host.with(p.usage(k.host))
	for _, a := range taken[k.host.index] {
		h.usage.Add(a)
	}
	at := p.in.Now
	var gone []string
	claimSets := p.appliedClaims(k.host)
	for len(out) < n {
		if search.demand.exhausted(h) == "" {
			r, err := search.demand.take(h, fmt.Sprint(p.in.Eval.ID, len(out)), nil)
			if err != nil {
				return out
			}
			id := fmt.Sprint("seat ", len(out))
			h.usage.Add(&cluster.Allocation{ID: id, Namespace: search.demand.team, AllocatedResources: r})
			h.devicesAt = 0
			h.fragmentation = fragmentation{}
			out = append(out, Slot{NodeID: h.node.ID, At: at, Resources: r, Awaits: gone, host: k.host})
			continue
		}
		if len(gone) == len(leaving) {
			return out
		}
		d := leaving[len(gone)]
		at = max(at, d.at)
		gone = append(gone, d.alloc.ID)
		h.usage.Remove(d.alloc)
		// The exit may free claimed resources. Count those as in use again, so that this job cannot take them.
		for i := range claimSets {
			r := &claimSets[i]
			h.usage.Remove(r.remainder)
			r.remainder = p.remainderOf(r, gone)
			h.usage.Add(r.remainder)
		}
		h.devicesAt = 0
		h.fragmentation = fragmentation{}
	}
	return out
}

// appliedClaims returns copies of the claims and reservations that currently count as in use on h.
func (v *View) appliedClaims(h *host) (list []claimSet) {
	for _, s := range v.claimSets {
		if s.counted && s.host == h {
			list = append(list, *s)
		}
	}
	for _, s := range v.reservations.list {
		if s.counted && s.host == h {
			list = append(list, *s)
		}
	}
	return list
}

// A departure is the expected finish of an allocation.
type departure struct {
	at       cluster.Time // finish time, or 0 if it is relative to the current time
	duration int64        // nanoseconds from now; used if the finish time is 0
	alloc    *cluster.Allocation
}

// departures returns the known departures from h, earliest first. It assumes that stopping and overdue allocations
// finish promptly, and that pending allocations start now.
func (v *View) departures(h *host, now cluster.Time) []departure {
	if occ := v.occupancyOf(h); h.leavingOf != occ {
		h.leaving = h.leaving[:0]
		h.leavingOf = occ
		for _, o := range occ.occupants {
			if d, known := v.departure(o.Allocation); known {
				h.leaving = append(h.leaving, d)
			}
		}
	}
	if len(h.leaving) == 0 && len(h.planned) == 0 {
		return nil
	}
	out := slices.Clone(h.leaving)
	for _, a := range h.planned {
		if a.JobID != "" { // skip the placeholders for claimed capacity
			if d, known := v.departure(a); known {
				out = append(out, d)
			}
		}
	}
	for i := range out {
		d := &out[i]
		if d.at == 0 {
			d.at = now + cluster.Time(d.duration)
		}
		d.at = max(d.at, now)
	}
	slices.SortFunc(out, func(a, b departure) int {
		return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.alloc.ID, b.alloc.ID))
	})
	return out
}

// departure returns when an allocation is expected to finish. It returns false unless the allocation has a run time
// limit or is stopping.
func (v *View) departure(a *cluster.Allocation) (departure, bool) {
	job := v.reader.JobVersion(nil, a.JobKey(), a.JobVersion)
	if job == nil || job.CreateIndex != a.JobCreateIndex {
		return departure{}, false
	}
	g := job.Group(a.TaskGroup)
	switch {
	case g == nil:
		return departure{}, false
	case a.ServerTerminal():
		return departure{duration: int64(g.MaxShutdownTime()), alloc: a}, true
	case g.MaxLifetime() == 0:
		return departure{}, false
	}
	d := departure{duration: int64(g.MaxLifetime()), alloc: a}
	if started := g.RunStartedAt(a.Unpacked().TaskStates); started != 0 {
		d.at = started.Add(g.MaxLifetime())
	}
	return d, true
}
