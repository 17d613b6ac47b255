package capacity

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place"
)

// The rate of arrivals is the median of the last few periods. A single burst, however large, thus predicts nothing.
const (
	arrivalPeriod  = 4 * time.Minute
	arrivalPeriods = 5
)

// An arrival is a recently submitted job that waits, or runs on an autoscaled node.
type arrival struct {
	job    *cluster.Job
	group  *cluster.TaskGroup
	period int // 0 is the latest
}

// arrivals holds one arrival for each job.
type arrivals struct {
	now   cluster.Time
	byJob map[cluster.JobKey]arrival
}

// period returns the number of whole periods since t.
func (as arrivals) period(t int64) int { return int(max(0, int64(as.now)-t) / int64(arrivalPeriod)) }

func (as arrivals) add(j *cluster.Job, g *cluster.TaskGroup) {
	if period := as.period(j.SubmitTime); period < arrivalPeriods && g != nil {
		as.byJob[j.Key()] = arrival{j, g, period}
	}
}

// expected returns the work that will arrive in each node pool within one period, if the recent rate holds. The arrival
// of median size stands for all.
func (as arrivals) expected(q quotas) (all []*Work) {
	byPool := map[string][]arrival{}
	for _, a := range as.byJob {
		byPool[a.job.NodePool] = append(byPool[a.job.NodePool], a)
	}
	for _, pool := range slices.Sorted(maps.Keys(byPool)) {
		list := byPool[pool]
		counts := make([]int, arrivalPeriods)
		for _, a := range list {
			counts[a.period]++
		}
		slices.Sort(counts)
		rate := counts[arrivalPeriods/2]
		if rate == 0 {
			continue
		}

		needs := map[*cluster.Job]*place.Need{}
		for _, a := range list {
			needs[a.job] = place.NewNeed(a.job, a.group, nil)
		}
		slices.SortFunc(list, func(a, b arrival) int {
			return cmp.Or(needs[a.job].Compare(needs[b.job]), cmp.Compare(a.job.CreateIndex, b.job.CreateIndex))
		})
		typical := list[len(list)/2]
		w := workOf(q.snap, typical.job, typical.group)
		w.Count = q.admit(typical.job, typical.group, rate)
		all = append(all, w)
	}
	return all
}

// growAhead makes room for the work that is expected within Policy.LookAhead. That work takes the free part of busy
// nodes first, and never competes with waiting work for a pool's limits.
func (p *planner) growAhead(expected []*item) {
	for _, it := range expected {
		it.options = slices.DeleteFunc(it.options, func(g *group) bool { return p.shortOfNodes(g.pool) })
		if it.left == 0 || len(it.options) == 0 {
			continue
		}
		mark := len(p.journal)
		p.spread(p.busySlots(), it)
		p.spread(slices.DeleteFunc(slices.Clone(p.slots), func(s *slot) bool {
			return !slices.Contains(it.options, s.group)
		}), it)
		p.buy(it, nil)

		for _, c := range p.journal[mark:] {
			if c.item == nil {
				c.slot.group.ahead++
			} else if in := c.slot.instance; in != nil && in.slot == c.slot {
				in.needed = p.Now
			}
		}
	}
}

// expectedItem returns the part of w, which covers one period, that arrives within Policy.LookAhead.
func (p *planner) expectedItem(w Work) *item {
	w.Count = int(time.Duration(w.Count) * p.Policy.LookAhead / arrivalPeriod)
	w.Index = math.MaxUint64 // see slot.before
	it := newItem(&w)
	it.gang = nil
	return it
}

// shortOfNodes reports whether some waiting work fits the pool, but cannot get or use a node.
func (p *planner) shortOfNodes(pl *pool) bool {
	return slices.ContainsFunc(p.items, func(it *item) bool { return (it.left > 0 || it.stalled) && it.fits(pl) })
}

// busySlots returns the free part of the busy nodes that take more work. The oldest comes first, as in the scheduler.
func (p *planner) busySlots() []*slot {
	if p.busy != nil {
		return p.busy
	}
	for _, g := range p.groups {
		for _, in := range g.instances {
			if n := in.node; n != nil && n.Used != nil && n.Ready() && !in.leaving {
				bin := place.NewBin(n.Node)
				bin.Occupy(n.Used)
				p.busy = append(p.busy, &slot{group: g, instance: in, node: n.Node, bin: bin})
			}
		}
	}
	slices.SortStableFunc(p.busy, oldestFirst)
	return p.busy
}

func oldestFirst(a, b *slot) int { return cmp.Compare(a.node.CreateIndex, b.node.CreateIndex) }
