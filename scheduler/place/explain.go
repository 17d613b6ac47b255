package place

import (
	"cmp"
	"maps"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/device"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// maxVerdictNodes is the largest number of candidate nodes for which Explain simulates preemption. The search examines
// every allocation on every candidate.
const maxVerdictNodes = 2000

// maxExamples limits the example nodes listed for each reason.
const maxExamples = 3

// An explainer derives an explanation from a finished plan. Only Explain uses it.
type explainer struct{ *planner }

// Explain plans an evaluation like Plan and returns the reasons for the outcome. in.Job must not be nil. The caller
// adds the evaluations, queue position and quota status. Explain returns early if in.Canceled returns true.
func (v *View) Explain(in Input) *cluster.Explanation { return explainer{v.runPlanner(in)}.explain() }

func (p explainer) explain() *cluster.Explanation {
	j := p.job
	e := &cluster.Explanation{
		Namespace: j.Namespace, JobID: j.ID, Type: j.Type, Version: j.Version, Priority: j.Priority, Stop: j.Stop,
		Index: p.index, Time: p.in.Now,
	}
	switch {
	case j.Periodic != nil:
		e.Spawns = "periodic"
	case j.Spawns():
		e.Spawns = "parameterized"
	}
	for _, g := range p.groups {
		if p.canceled() {
			return e
		}
		s := p.groupStatus(g)
		if g.Spec == nil && s.Ending+s.Running+s.Starting+s.Unknown == 0 {
			continue // a removed group with only terminal allocations
		}
		e.Groups = append(e.Groups, s)
		e.Waits = append(e.Waits, p.groupWaits(g)...)
	}
	e.Preempts = p.victims()
	e.Waits = append(p.jobWaits(), e.Waits...)
	return e
}

// groupStatus returns the status of g, including the reasons for any failed placement.
func (p explainer) groupStatus(g *group) *cluster.GroupStatus {
	s := &cluster.GroupStatus{Name: g.Name, Queued: p.result.Queued[g.Name], Failure: p.result.Failed[g.Name]}
	if g.Spec != nil {
		s.Desired = g.Spec.Count
		s.Gang = g.Spec.Gang != nil
		if g.search != nil {
			s.Desired = len(g.search.list)
		}
	}
	shares := map[string]*cluster.NodeShare{}
	for _, a := range p.allocs {
		if a.TaskGroup == g.Name {
			p.countAlloc(s, g, a, shares)
		}
	}
	s.Runs = slices.SortedFunc(maps.Values(shares), func(a, b *cluster.NodeShare) int {
		return cmp.Or(cmp.Compare(b.Allocs, a.Allocs), cmp.Compare(a.NodeName, b.NodeName), cmp.Compare(a.NodeID, b.NodeID))
	})
	s.Runs, s.MoreRuns = truncate(s.Runs)
	claimed := p.addPlacements(g, s)
	if g.Spec == nil {
		return s
	}
	if s.Queued <= claimed {
		if s.Failure != nil && p.job.PerNode() { // nothing is queued for nodes that were filtered out
			p.countNodes(s, g.search)
		}
		s.Start = p.startSoon(g, s)
		return s
	}
	search := p.searchOf(g)
	p.countNodes(s, search)
	if s.Failure == nil || len(s.Failure.QuotaExhausted) > 0 {
		s.Start = new(cluster.Start)
		return s // capacity is not the problem
	}
	p.findHolders(s, search)
	s.Start = p.startOf(g, s, search)
	for _, m := range p.missed {
		if m.group == g && p.round == nil { // the verdict describes Nomad's rule
			s.Preempt = p.verdict(m)
			break
		}
	}
	return s
}

// truncate shortens list to cluster.MaxExplained entries and also returns the number dropped.
func truncate[T any](list []T) ([]T, int) {
	n := min(len(list), cluster.MaxExplained)
	return list[:n], len(list) - n
}

// countAlloc counts an allocation in its group's status and in the per-node totals.
func (p explainer) countAlloc(
	s *cluster.GroupStatus, g *group, a *cluster.Allocation, shares map[string]*cluster.NodeShare,
) {
	switch {
	case a.ClientTerminal():
		if g.Spec == nil {
			return
		}
		switch done, failed := p.reconciler.Outcome(a); {
		case done:
			s.Done++
		case failed:
			s.Failed++
		}
		return
	case a.ServerTerminal():
		s.Ending++
		return
	case a.ClientStatus == cluster.AllocClientUnknown:
		s.Unknown++
		return
	case a.ClientStatus == cluster.AllocClientRunning:
		s.Running++
	default:
		s.Starting++
	}
	n := shares[a.NodeID]
	if n == nil {
		n = &cluster.NodeShare{NodeID: a.NodeID, NodeName: a.NodeName, Since: StartTime(a)}
		shares[a.NodeID] = n
	}
	n.Allocs++
	n.Since = min(n.Since, StartTime(a))
}

// addPlacements adds g's planned allocations and claims to s. It returns the number of claims.
func (p explainer) addPlacements(g *group, s *cluster.GroupStatus) (claimed int) {
	add := func(name, nodeID string, r *cluster.AllocatedResources) *cluster.PlannedAlloc {
		if len(s.Places) == cluster.MaxExplained {
			s.MorePlaces++
			return new(cluster.PlannedAlloc)
		}
		slot := p.placementOf(name, nodeID, r)
		s.Places = append(s.Places, slot)
		return slot
	}
	for _, part := range p.result.Parts() {
		for _, a := range part.Place {
			if a.TaskGroup == g.Name && a.CreateIndex == 0 {
				add(a.Name, a.NodeID, a.AllocatedResources).Scores = a.Metrics.ScoreMetaData
			}
		}
	}
	for _, c := range p.claims {
		if c.TaskGroup == g.Name {
			claimed++
			slot := add(c.Name, c.NodeID, c.Resources)
			slot.Claim, slot.Awaits = true, len(p.awaited(c))
		}
	}
	return claimed
}

// awaited returns the allocations that c is still waiting for.
func (p explainer) awaited(c *cluster.Claim) []*cluster.Allocation {
	return slices.DeleteFunc(slices.Clone(p.reader.AllocsHolding(nil, c.NodeID)), func(a *cluster.Allocation) bool {
		return !slices.Contains(c.Awaits, a.ID)
	})
}

func (p explainer) placementOf(name, nodeID string, r *cluster.AllocatedResources) *cluster.PlannedAlloc {
	s := &cluster.PlannedAlloc{Name: name, NodeID: nodeID}
	h := p.byID[nodeID]
	if h != nil {
		s.NodeName = h.node.Name
	}
	var cpu, memory cluster.Overlap
	for _, task := range slices.Sorted(maps.Keys(r.Tasks)) {
		t := r.Tasks[task]
		cpu.Add(r.TaskLifecycles[task], t.Cpu.CpuShares)
		memory.Add(r.TaskLifecycles[task], t.Memory.MemoryMB)
		for _, d := range t.Devices {
			for _, id := range d.DeviceIDs {
				s.Devices = append(s.Devices, &cluster.PlannedDevice{
					ID: id, Kind: d.Vendor + "/" + d.Type + "/" + d.Name, Ordinal: ordinal(h, d, id), Milli: d.Milli, MiB: d.MiB,
				})
			}
		}
	}
	s.CPU, s.MemoryMB = cpu.Peak(), memory.Peak()
	for _, port := range r.Shared.Ports {
		s.Ports = append(s.Ports, port.Value)
	}
	return s
}

// ordinal returns a device's index among the node's devices of the same vendor and type.
func ordinal(h *host, d *cluster.AllocatedDevice, id string) (n int) {
	if h == nil {
		return 0
	}
	for _, g := range h.node.NodeResources.Devices {
		if g.Vendor != d.Vendor || g.Type != d.Type {
			continue
		}
		for _, x := range g.Instances {
			if x.ID == id {
				return n
			}
			n++
		}
	}
	return 0
}

// victims returns the allocations that the plan preempts.
func (p explainer) victims() (out []*cluster.Victim) {
	names := map[string]string{}
	for _, c := range p.claims {
		names[c.AllocID] = c.Name
	}
	for _, part := range p.result.Parts() {
		for _, s := range part.Stop {
			if a := p.alloc(s.AllocID); s.PreemptedBy != "" && a != nil {
				v := p.victim(a)
				v.For = names[s.PreemptedBy]
				out = append(out, v)
			}
		}
	}
	return out
}

// alloc returns the preempted allocation with the given ID, or nil.
func (p explainer) alloc(id string) *cluster.Allocation {
	for _, preempted := range p.result.Annotations.PreemptedAllocs {
		if preempted.ID != id {
			continue
		}
		for _, a := range p.reader.AllocsByJob(nil, cluster.JobKey{Namespace: preempted.Namespace, ID: preempted.JobID}) {
			if a.ID == id {
				return a
			}
		}
	}
	return nil
}

func (p explainer) victim(a *cluster.Allocation) *cluster.Victim {
	v := &cluster.Victim{
		AllocID: a.ID, Name: a.Name, Namespace: a.Namespace, JobID: a.JobID, Group: a.TaskGroup, NodeID: a.NodeID,
		NodeName: a.NodeName,
		Since:    StartTime(a), LostSeconds: p.occupantOf(a).lost(p.in.Now), Milli: devicesOf(a),
	}
	if j := p.reader.JobVersion(nil, a.JobKey(), a.JobVersion); j != nil {
		v.Priority = j.Priority
	}
	for _, task := range slices.Sorted(maps.Keys(a.Checkpoints)) {
		if c := a.Checkpoints[task]; v.Checkpoint == nil || c.Time > v.Checkpoint.Time {
			v.Checkpoint = c
		}
	}
	return v
}

// jobWaits returns the reasons for waiting that apply to the whole job.
func (p explainer) jobWaits() (out []*cluster.Wait) {
	if p.config.PauseEvalBroker {
		out = append(out, &cluster.Wait{Kind: cluster.WaitPaused})
	}
	if p.reconciler.Paused() != nil {
		out = append(out, &cluster.Wait{Kind: cluster.WaitHold, Why: p.pauseReason()})
	}
	if p.wait.reason != "" && p.hasQueued() {
		kind := cluster.WaitChildren
		if p.wait.reason == cluster.ReasonAfter {
			kind = cluster.WaitAfter
		}
		out = append(out, &cluster.Wait{Kind: kind, Why: p.wait.text})
	}
	if p.quota != "" {
		out = append(out, &cluster.Wait{Kind: cluster.WaitQuota, Why: p.quota})
	}
	if p.deferred || p.requeued {
		out = append(out, &cluster.Wait{Kind: cluster.WaitEnds})
	}
	for _, e := range p.followups {
		if e.TriggeredBy == cluster.TriggerPreemption || e.TriggeredBy == cluster.TriggerRollingUpdate {
			out = append(out, &cluster.Wait{Kind: cluster.WaitDelay, Until: e.WaitUntil, Why: e.StatusDescription})
		}
	}
	if d := p.deployment; d != nil && reconcile.Halted(p.deployment) {
		out = append(out, &cluster.Wait{Kind: cluster.WaitHalted, ID: d.ID, Why: d.Status + ": " + d.StatusDescription})
	}
	return out
}

// groupWaits returns the reasons for waiting that are specific to g, other than capacity.
func (p explainer) groupWaits(g *group) (out []*cluster.Wait) {
	if len(g.Delayed) > 0 {
		at := g.Delayed[0].At
		for _, l := range g.Delayed {
			at = min(at, l.At)
		}
		why := DescDelayed
		if cause := p.reconciler.RequeueCause(g.Delayed[0].Alloc); cause != "" {
			why = "requeued, because " + cause.Reason()
		}
		out = append(out, &cluster.Wait{Kind: cluster.WaitDelay, Group: g.Name, Until: at, Why: why})
	}
	var leave []*cluster.Victim
	seen := map[string]bool{}
	for _, c := range p.claims {
		if c.TaskGroup != g.Name {
			continue
		}
		for _, a := range p.awaited(c) {
			if !seen[a.ID] {
				seen[a.ID] = true
				v := p.victim(a)
				v.For = c.Name
				leave = append(leave, v)
			}
		}
	}
	if len(leave) > 0 {
		w := &cluster.Wait{Kind: cluster.WaitClaims, Group: g.Name, Why: DescClaims}
		w.Awaits, w.More = truncate(leave)
		out = append(out, w)
	}
	d := p.deployment
	rollingOut := d != nil && d.Active() && !reconcile.Halted(d)
	if rollingOut && d.TaskGroups[g.Name] != nil {
		switch {
		case g.Canaries > 0 && !d.TaskGroups[g.Name].AutoPromote:
			out = append(out, &cluster.Wait{Kind: cluster.WaitPromote, Group: g.Name, ID: d.ID, Why: d.StatusDescription})
		case g.Canaries > 0, len(g.Destructive) > int(g.Counts.DestructiveUpdate):
			out = append(out, &cluster.Wait{Kind: cluster.WaitHealth, Group: g.Name, ID: d.ID, Why: d.StatusDescription})
		}
	}
	return out
}

// searchOf returns the node search for a group with unplaced allocations. It reflects the state after the plan.
func (p explainer) searchOf(g *group) *search {
	for _, m := range p.missed {
		if m.group == g {
			return m.search
		}
	}
	if g.search != nil {
		return g.search
	}
	return p.groupSearch(g)
}

// countNodes classifies all nodes by their availability to the group, and tallies the filter reasons.
func (p explainer) countNodes(s *cluster.GroupStatus, search *search) {
	p.counts.flush()
	search.catchUp()
	c := &cluster.NodeCounts{Total: len(p.hosts), NotReady: map[string]int{}}
	s.Nodes = c
	filters := map[string]*cluster.NodeReason{}
	countFiltered := func(code cluster.Filter, reason string, h *host) {
		c.Filtered++
		f := filters[reason]
		if f == nil {
			f = &cluster.NodeReason{Code: code, Reason: reason}
			filters[reason] = f
		}
		f.Nodes++
		f.Examples = example(f.Examples, h)
	}
	pool := nodePool(p.job.NodePool)
	for i, h := range p.hosts {
		n := h.node
		switch why := notReady(n); {
		case why != "":
			c.NotReady[why]++
		case !n.InPool(pool):
			c.OtherPool++
		case !cluster.InDatacenters(p.job.Datacenters, n.Datacenter):
			c.OtherCenter++
		case search.at[i] < 0:
			code, reason := search.demand.filterInDetail(n)
			countFiltered(code, reason, h)
		default:
			switch r := p.counts.rejection(search, s.Name, i); {
			case r == rejectedHosts:
				countFiltered(cluster.FilterDistinct, operandDistinctHosts, h)
			case r != admitted:
				countFiltered(cluster.FilterDistinct, operandDistinctProperty, h)
			case search.list[search.at[i]].exhausted != "":
				c.Full++
			default:
				c.Free++
			}
		}
		if notReady(n) == "" && n.InPool(pool) {
			p.addUnfitDevices(s, search.demand, h)
		}
	}
	s.Unfit, s.MoreUnfit = truncate(s.Unfit)
	s.Filters = slices.SortedFunc(maps.Values(filters), func(a, b *cluster.NodeReason) int {
		return cmp.Or(cmp.Compare(b.Nodes, a.Nodes), cmp.Compare(a.Reason, b.Reason))
	})
	s.Filters, _ = truncate(s.Filters)
}

func example(names []string, h *host) []string {
	if len(names) < maxExamples {
		names = append(names, cmp.Or(h.node.Name, h.node.ID))
	}
	return names
}

// notReady returns the reason why n accepts no new allocations, or "" if it accepts them.
func notReady(n *cluster.Node) string {
	switch {
	case n.Status != cluster.NodeStatusReady:
		return n.Status
	case n.Drain:
		return "draining"
	case n.SchedulingEligibility != cluster.NodeEligible:
		return cluster.NodeIneligible
	case n.NodeResources == nil:
		return cluster.NodeStatusInit
	}
	return ""
}

// addUnfitDevices finds the unhealthy, cordoned or taken devices on h that match the demand, and adds them to s.
func (p explainer) addUnfitDevices(s *cluster.GroupStatus, d *demand, h *host) {
	for _, g := range h.node.NodeResources.Devices {
		if !slices.ContainsFunc(d.devices, func(a device.Request) bool { return a.Matches(g, d.matcher) }) {
			continue
		}
		for _, x := range g.Instances {
			if x.Available() {
				continue
			}
			u := &cluster.UnfitDevice{NodeID: h.node.ID, NodeName: h.node.Name, DeviceID: x.ID, Why: x.HealthDescription}
			if x.Healthy {
				u.Why = cluster.DeviceTaken
			}
			if o := h.node.DeviceOrders[x.ID]; o != nil && o.Order == cluster.DeviceCordon {
				u.Order = o.Order
				u.Why = o.Reason
			}
			s.Unfit = append(s.Unfit, u)
		}
	}
}

// verdict determines whether preemption could free enough capacity for m. It also lists the obstacles that currently
// forbid preempting, such as the victims' priority.
func (p explainer) verdict(m unplaced) *cluster.PreemptVerdict {
	v := &cluster.PreemptVerdict{}
	switch {
	case p.job.AllAtOnce:
		v.Obstacles = append(v.Obstacles, &cluster.Obstacle{Kind: cluster.ObstacleAllAtOnce})
	case !p.preemptionEnabled():
		v.Obstacles = append(v.Obstacles, &cluster.Obstacle{Kind: cluster.ObstacleSwitch, What: p.job.Type})
	}
	if v.TooLarge = len(m.search.list) > maxVerdictNodes; v.TooLarge {
		return v
	}
	for e := relaxNothing; e <= relaxPriority; e++ {
		pr := newPreemptor(p.preemptRequest(m, true))
		pr.relax = e
		if !pr.run() {
			continue
		}
		pr.uncount()
		if v.Helps = len(pr.victims) > 0; v.Helps {
			p.addVictims(v, pr)
		}
		break
	}
	return v
}

// addVictims adds t's victims to v, along with the obstacles that protect them.
func (p explainer) addVictims(v *cluster.PreemptVerdict, t *preemptor) {
	protections := map[string]*cluster.Obstacle{}
	for _, u := range t.victims {
		for _, a := range u.members {
			if len(v.Victims) < cluster.MaxExplained {
				v.Victims = append(v.Victims, p.victim(a))
			}
			if o := p.occupantOf(a); o.job != nil {
				kind, until := p.protection(&p.in, o, t.mayReclaim)
				countObstacle(protections, kind, until)
			}
		}
	}
	v.Obstacles = append(v.Obstacles, obstacles(protections)...)
}

// countObstacle counts one allocation under the given kind of obstacle, if any.
func countObstacle(protections map[string]*cluster.Obstacle, kind string, until cluster.Time) {
	if kind == "" {
		return
	}
	o := protections[kind]
	if o == nil {
		o = &cluster.Obstacle{Kind: kind, Until: until}
		protections[kind] = o
	}
	o.Allocs++
	o.Until = min(o.Until, until)
}

func obstacles(protections map[string]*cluster.Obstacle) []*cluster.Obstacle {
	return slices.SortedFunc(maps.Values(protections), func(a, b *cluster.Obstacle) int {
		return cmp.Or(cmp.Compare(b.Allocs, a.Allocs), cmp.Compare(a.Kind, b.Kind))
	})
}
