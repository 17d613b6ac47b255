package place

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// startSoon estimates the start time of a group whose missing allocations have all been placed or have claimed
// capacity. The group starts as soon as all claimed resources are free. The result is nil if no allocation is missing.
func (p explainer) startSoon(g *group, s *cluster.GroupStatus) *cluster.Start {
	if len(s.Places) == 0 {
		return nil
	}
	start := &cluster.Start{Now: s.Queued == 0}
	for _, c := range p.claims {
		if c.TaskGroup != g.Name {
			continue
		}
		for _, a := range p.awaited(c) {
			start.At = max(start.At, p.in.Now.Add(p.stopTimeout(a)))
		}
	}
	start.Now = start.At == 0
	return start
}

// stopTimeout returns the longest time that an allocation may take to stop, including any preemption notice.
func (p explainer) stopTimeout(a *cluster.Allocation) time.Duration {
	job := p.reader.JobVersion(nil, a.JobKey(), a.JobVersion)
	if job == nil || job.Group(a.TaskGroup) == nil {
		return 0
	}
	g := job.Group(a.TaskGroup)
	if evicted(a) || p.evictions[a.ID] {
		return g.PreemptGrace()
	}
	return g.MaxShutdownTime()
}

// startOf estimates the start of a group that does not fit, based on other allocations' run time limits.
func (p explainer) startOf(g *group, s *cluster.GroupStatus, search *search) *cluster.Start {
	if p.job.PerNode() {
		return p.unknownStart(s)
	}
	n := 1
	if s.Gang || p.job.AllAtOnce {
		n = len(g.Wants)
	}
	if !p.fitsBeside(g.Spec, search, n, func(*host) []*cluster.Allocation { return nil }) {
		return &cluster.Start{Never: !p.awaitsBoot(search.demand)}
	}
	slots, _ := p.forecastGroup(g, n, nil)
	if slots == nil {
		return p.unknownStart(s)
	}
	start := &cluster.Start{At: latest(slots)}
	if start.At <= p.in.Now {
		return &cluster.Start{Now: true}
	}
	jobs := map[cluster.JobKey]*cluster.Holder{}
	seen := map[string]bool{}
	for _, slot := range slots {
		for _, d := range p.departures(slot.host, p.in.Now) {
			if d.at > start.At || seen[d.alloc.ID] {
				continue
			}
			seen[d.alloc.ID] = true
			h := jobs[d.alloc.JobKey()]
			if h == nil {
				h = &cluster.Holder{
					Namespace: d.alloc.Namespace, JobID: d.alloc.JobID, Since: StartTime(d.alloc),
					Own: d.alloc.JobKey() == p.job.Key(),
				}
				if j := p.reader.JobVersion(nil, d.alloc.JobKey(), d.alloc.JobVersion); j != nil {
					h.Priority = j.Priority
				}
				jobs[d.alloc.JobKey()] = h
			}
			h.Allocs++
			h.Milli += devicesOf(d.alloc)
			h.Until = max(h.Until, d.at)
			h.Since = min(h.Since, StartTime(d.alloc))
		}
	}
	start.Because = slices.SortedFunc(maps.Values(jobs), func(a, b *cluster.Holder) int {
		return cmp.Or(cmp.Compare(b.Until, a.Until), cmp.Compare(a.Namespace, b.Namespace), cmp.Compare(a.JobID, b.JobID))
	})
	start.Because, _ = truncate(start.Because)
	return start
}

// awaitsBoot reports whether a node that suits the demand is away for a reboot.
func (p explainer) awaitsBoot(d *demand) bool {
	return slices.ContainsFunc(p.reader.Nodes(nil, ""), func(n *cluster.Node) bool {
		rebooting := n.ShuttingDown() && n.IneligibleByNotice()
		return rebooting && n.InPool(nodePool(p.job.NodePool)) && d.filter(n) == ""
	})
}

// unknownStart returns an estimate with no start time. As the cause, it lists the jobs that hold resources without a
// run time limit.
func (p explainer) unknownStart(s *cluster.GroupStatus) *cluster.Start {
	start := new(cluster.Start)
	for _, h := range s.Holders {
		if h.Until == 0 && !h.Claim {
			start.Because = append(start.Because, h)
		}
	}
	return start
}
