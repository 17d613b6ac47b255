package place

import (
	"fmt"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place/device"
	"github.com/rxvision/rxvision/scheduler/place/reconcile"
)

// tenants tracks namespace usage, including this view's placements.
type tenants struct {
	usage      map[string]*state.Usage     // only namespaces with placements
	allowances map[string]*state.Allowance // a nil entry means no quota
	started    map[cluster.JobKey]int      // started child jobs, by parent
	borrowed   map[string][]state.Borrowed // by namespace, as of the snapshot
}

func (v *View) usageOf(namespace string) *state.Usage {
	if u := v.tenants.usage[namespace]; u != nil {
		return u
	}
	return v.reader.Usage(nil, namespace)
}

// allowance returns the resources that a namespace may use, or nil if it has no quota.
func (v *View) allowance(namespace string) *state.Allowance {
	a, known := v.tenants.allowances[namespace]
	if !known {
		a = v.reader.Allowance(namespace, v.usageOf)
		v.tenants.allowances[namespace] = a
	}
	return a
}

// An excess describes a request that exceeds a quota.
type excess struct {
	allowance *state.Allowance
	by        *state.Usage // the requested usage
	reasons   []string
	lasting   bool // it would remain after the stop of the allocation that is being replaced
}

// excess checks additional usage against the job's quota. It returns nil if the usage is allowed.
func (p *planner) excess(by *state.Usage) *excess { return p.excessWith(by, nil) }

// excessOn is like excess for resources that have been chosen on a host.
func (p *planner) excessOn(h *host, res *cluster.AllocatedResources) *excess {
	var gpus []string
	if p.turn != nil {
		gpus = gpuIDs(h.node.ID, res)
	}
	by := state.NewUsage(p.job.Namespace, res, p.job.Preemptible())
	if e := p.excessWith(by, gpus); e != nil || !p.isTeamsSystemJob(p.job) {
		return e
	}
	return p.takeSystemGPUs(by, gpuIDs(h.node.ID, res))
}

func (p *planner) excessWith(by *state.Usage, gpus []string) *excess {
	if p.turn != nil {
		if e := p.turn.exceeds(by, gpus); e != nil {
			return e
		}
	}
	a := p.allowance(p.job.Namespace)
	if reasons := a.Exceeded(by); reasons != nil {
		return &excess{allowance: a, by: by, reasons: reasons}
	}
	return nil
}

// charge adds a placement to the namespace's usage (times = 1) or removes it (times = -1).
func (p *planner) charge(placed *cluster.Allocation, times int64) {
	v, a := p.View, p.allowance(p.job.Namespace)
	if a == nil {
		return // without a quota, usage need not be tracked
	}
	by := state.NewUsage(p.job.Namespace, placed.AllocatedResources, p.job.Preemptible())
	u := v.usageOf(by.Namespace).Clone()
	u.Add(by, times)
	v.tenants.usage[by.Namespace] = u
	if a.Shared {
		// Other namespaces can borrow from this quota, so their allowances change too.
		clear(v.tenants.allowances)
	} else {
		delete(v.tenants.allowances, by.Namespace)
	}
}

// minUsage returns the minimum quota usage of one allocation of g. Device models are unknown until a node is chosen.
func minUsage(job *cluster.Job, g *cluster.TaskGroup) *state.Usage {
	res := &cluster.AllocatedResources{Tasks: map[string]*cluster.AllocatedTaskResources{}}
	for _, t := range g.Tasks {
		if t.Resources == nil {
			continue
		}
		r := &cluster.AllocatedTaskResources{}
		r.Cpu.CpuShares = int64(t.Resources.CPU)
		r.Memory.MemoryMB = int64(t.Resources.MemoryMB)
		for _, a := range device.Requests(t) {
			d := state.DeviceNamed(a.Name)
			if a.SelectsSlices() {
				continue // the profile, under which a slice counts, is unknown until the device is chosen
			}
			if a.Shared() && a.Milli == 0 {
				// This share requests only memory. Its fraction of a device is unknown until the device is chosen.
				continue
			}
			d.Milli = a.Milli
			d.MiB = a.MiB
			if !a.Shared() {
				d.DeviceIDs = make([]string, a.Count)
			}
			r.Devices = append(r.Devices, d)
		}
		res.Tasks[t.Name] = r
	}
	return state.NewUsage(job.Namespace, res, job.Preemptible())
}

// holdBack records that w exceeds the quota. If stopping w.Prev would free enough quota, w.Prev is stopped first and
// w waits for it to exit. Otherwise w.Prev keeps running.
func (p *planner) holdBack(g *group, search *search, w reconcile.Want, e *excess) {
	p.result.Queued[g.Name]++
	if w.Prev != nil && !w.Prev.ClientTerminal() && !AwaitsRoom(w.Prev) && !e.lasting {
		was := p.reader.JobVersion(nil, w.Prev.JobKey(), w.Prev.JobVersion)
		less := e.by.Clone()
		less.Add(state.NewUsage(less.Namespace, w.Prev.AllocatedResources, was != nil && was.Preemptible()), -1)
		if e.allowance.Exceeded(less) == nil {
			p.deferred = true
			if w.Stop != "" {
				p.left -= stopBytes
				p.addStop(w.Prev, w.StopPrev())
			}
			return
		}
	}
	if w.Stop != "" {
		p.adjustCount(w.Prev, 1)
	}
	p.quota = e.allowance.Quota
	metric := search.metric
	metric.QuotaExhausted = e.reasons
	if p.turn != nil { // it may preempt its own team's runs
		p.addUnplaced(g, search, []reconcile.Want{w}, &metric)
		return
	}
	if first := p.result.Failed[g.Name]; first != nil {
		first.CoalescedFailures++
		return
	}
	p.result.Failed[g.Name] = &metric
}

// checkParallelLimit returns a note if the job must wait for its siblings.
func (p *planner) checkParallelLimit() note {
	if p.job == nil || p.job.Stop {
		return note{}
	}
	limit, running := p.reader.ParallelChildren(p.job)
	parent := cluster.JobKey{Namespace: p.job.Namespace, ID: p.job.ParentID}
	if running += p.tenants.started[parent]; limit == 0 || running < limit {
		return note{}
	}
	return notef(cluster.ReasonChildLimit, "%q: %d running, limit %d (%s)",
		parent.ID, running, limit, cluster.MetaMaxParallel)
}

// hasQueued reports whether the job has unplaced allocations.
func (p *planner) hasQueued() bool {
	for _, n := range p.result.Queued {
		if n > 0 {
			return true
		}
	}
	return false
}

// countChildStart counts the job against its parent's parallelism limit if the plan places any allocation.
func (p *planner) countChildStart() {
	if p.job == nil || p.hasStarted || len(p.result.Plan.Place)+len(p.result.Earlier) == 0 {
		return
	}
	p.hasStarted = true
	if limit, _ := p.reader.ParallelChildren(p.job); limit > 0 {
		p.tenants.started[cluster.JobKey{Namespace: p.job.Namespace, ID: p.job.ParentID}]++
	}
}

func (v *View) borrowed(namespace string) []state.Borrowed {
	b, known := v.tenants.borrowed[namespace]
	if !known {
		b = v.reader.Borrowed(namespace)
		v.tenants.borrowed[namespace] = b
	}
	return b
}

// mayReclaim reports whether the job may take back lent quota by preempting rx_preemptible jobs of equal priority.
// There are two conditions:
//   - The job's namespace is in a cohort, a set of namespaces that lend each other unused quota.
//   - The namespace's own quota covers the job's claims plus n more allocations of g. Otherwise the job would become a
//     borrower itself, and two jobs could preempt each other forever.
func (p *planner) mayReclaim(g *group, n int) bool {
	a := p.allowance(p.job.Namespace)
	return a != nil && a.Shared && a.WithinQuota(p.claimed(g, n))
}

// excessOfClaims checks the job's claims plus n more allocations of g against the quota. It returns nil if they fit.
func (p *planner) excessOfClaims(g *group, n int) *excess {
	return p.excess(p.claimed(g, n))
}

// claimed returns the usage of the job's claims plus n more allocations of g.
func (p *planner) claimed(g *group, n int) *state.Usage {
	by := g.minUsage.Clone()
	by.Add(g.minUsage, int64(n-1))
	for _, c := range p.claims {
		by.Add(state.NewUsage(p.job.Namespace, c.Resources, p.job.Preemptible()), 1)
	}
	return by
}

// NeverWithinQuota returns the reason why a group could not start even if its namespace held nothing else, or "".
func NeverWithinQuota(snap *state.Snapshot, job *cluster.Job, g *cluster.TaskGroup) string {
	if reason := beyondQuota(snap, job, g); reason != "" {
		return reason
	}
	return beyondUnclaimed(snap, job, g)
}

// beyondUnclaimed returns a reason if a group may use only the GPUs that no quota claims, and those are too few.
func beyondUnclaimed(snap *state.Snapshot, job *cluster.Job, g *cluster.TaskGroup) string {
	quota, _ := snap.GPULimits(job.Namespace)
	lacksQuota := quota == nil && snap.TakesTurns(job) && snap.IsTeam(job.Namespace)
	if !lacksQuota || job.Preemptible() || urgent(job) {
		return ""
	}

	all, whole := requestedGPUs(g)
	if g.Gang != nil {
		whole *= int64(g.Count)
	}
	needed := max(whole, min(all, 1)) // shares may fit on one GPU

	var stated int64
	for _, n := range snap.Namespaces(nil, "") {
		quota, _ := snap.GPULimits(n.Name)
		stated += valueOr(quota, 0)
	}
	installed, mayGrow := installedGPUs(snap)
	unclaimed := max(installed-stated, 0)
	if mayGrow || stated == 0 || needed <= unclaimed {
		return ""
	}
	return fmt.Sprintf("the job can never fit: it does not borrow, its team has no GPU quota, "+
		"and other teams' quotas leave too few GPUs (%d needed > %d unclaimed)", needed, unclaimed)
}

// installedGPUs returns the number of the region's GPUs, including those out of service. It also reports whether more
// can be expected, because there are none yet or the node autoscaler is in use.
func installedGPUs(snap *state.Snapshot) (installed int64, mayGrow bool) {
	for _, n := range snap.Nodes(nil, "") {
		for _, g := range n.NodeResources.Devices {
			if g.Type == "gpu" {
				installed += int64(len(g.Instances))
			}
		}
	}
	return installed, installed == 0 || snap.Namespace(nil, AutoscalerNamespace) != nil
}

// beyondQuota returns a reason if a group alone exceeds its namespace's quota.
func beyondQuota(r Reader, job *cluster.Job, g *cluster.TaskGroup) string {
	by := minUsage(job, g)
	if g.Gang != nil {
		by.Add(by.Clone(), int64(g.Count-1))
	}
	nothing := func(string) *state.Usage { return new(state.Usage) }
	if reasons := r.Allowance(job.Namespace, nothing).Exceeded(by); reasons != nil {
		return "the job can never fit its team's quota: " + reasons[0]
	}
	return ""
}
