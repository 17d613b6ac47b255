package place

import "github.com/rxvision/rxvision/cluster"

// Stuck reports whether waiting cannot help n members of a gang. That is the case if they would not fit on the ready
// nodes even after every allocation has left that can finish, scale down, move or be preempted.
//
// Stuck errs on the side of false. For example, it ignores distinct_property.
func (v *View) Stuck(in Input, group string, n int) bool {
	p := v.newPlanner(in)
	g := in.Job.Group(group)
	return !p.fitsBeside(g, p.newSearch(in.Job, g, ""), n, func(h *host) (staying []*cluster.Allocation) {
		occupants := p.occupancyOf(h).occupants
		for i := range occupants {
			if p.stays(&occupants[i]) {
				staying = append(staying, occupants[i].Allocation)
			}
		}
		return staying
	})
}

// stays reports whether o keeps its resources from the planner's job until someone changes a job.
func (p *planner) stays(o *occupant) bool {
	if o.job == nil || o.ended || o.JobKey() == p.job.Key() {
		return false
	}
	g := o.job.Group(o.TaskGroup)
	finishes := o.job.Finite() || g.MaxLifetime() > 0
	scales := g.Scaling != nil && g.Scaling.Enabled
	mayLeave := o.policy.Move || o.Canary()
	if finishes || scales || mayLeave {
		return false
	}
	obstacle, _ := p.protection(&p.in, o, true)
	preemptible := obstacle == "" || obstacle == cluster.ObstacleMinRuntime
	return !preemptible || !p.preemptionEnabled()
}

// fitsBeside reports whether n allocations of g would fit at once if each host ran only the allocations that staying
// returns for it, and nothing outside rxvision. A gang with a required topology must fit in one domain.
func (p *planner) fitsBeside(
	g *cluster.TaskGroup, search *search, n int, staying func(*host) []*cluster.Allocation,
) bool {
	var widest *property
	if gang := g.Gang; gang != nil && gang.Required && len(gang.Topology) > 0 {
		widest = p.property(gang.Topology[len(gang.Topology)-1])
	}
	fit := map[int32]int{} // by domain
	for i := range search.list {
		h := search.list[i].host
		domain := int32(0)
		if widest != nil {
			domain = widest.valueOf[h.index]
		}
		if domain < 0 {
			continue
		}
		usage := cluster.NewNodeUsage(h.node)
		for _, a := range staying(h) {
			usage.Add(a)
		}
		later := h.with(usage)
		later.node = h.node.WithoutOutsideUse()
		fit[domain] += search.countFits(later, n)
		if fit[domain] >= n {
			return true
		}
	}
	return false
}
