package place

import (
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/device"
)

// On a node with several NUMA nodes, the scheduler decides how many cores each task reserves in each of them, and the
// agent picks the cores. Tasks without a numa block are included, or their cores would be unaccounted for.

// exhaustedNUMA is the dimension of a node that cannot satisfy affinity = "require".
const exhaustedNUMA = "numa: no single NUMA node has the cores and devices"

// anyNUMANode stands for no particular NUMA node.
const anyNUMANode = -1

// numaTasks returns the group's tasks that reserve cores, the most demanding affinity first.
func numaTasks(g *cluster.TaskGroup) (tasks []*cluster.Task) {
	for _, affinity := range []string{cluster.NUMARequire, cluster.NUMAPrefer, cluster.NUMANone} {
		for _, t := range g.Tasks {
			if t.Resources != nil && t.Resources.Cores > 0 && t.Resources.NUMA.Is(affinity) {
				tasks = append(tasks, t)
			}
		}
	}
	return tasks
}

// A numaPlan divides an allocation among the NUMA nodes of a host.
type numaPlan struct {
	cores   map[string][]int  // by task; see AllocatedTaskResources.NUMACores
	devices []device.Capacity // the free devices to choose from
}

// missesNUMA reports whether h cannot meet a task's affinity of "require".
func (d *demand) missesNUMA(h *host) bool {
	if len(d.numa) == 0 || !d.numa[0].Resources.NUMA.Is(cluster.NUMARequire) {
		return false
	}
	_, ok := d.planNUMA(h)
	return !ok
}

// planNUMA returns the plan for one allocation on h, and reports whether the tasks' requirements are met.
func (d *demand) planNUMA(h *host) (plan numaPlan, ok bool) {
	plan.devices = h.freeDevices()
	if len(d.numa) == 0 {
		return plan, true
	}
	free := h.usage.FreeCores(h.node)
	if len(free) == 0 {
		return plan, true
	}
	// First try to put every task that names devices next to them. Then try again without the tasks that only prefer it.
	for _, affinities := range [][]string{{cluster.NUMARequire, cluster.NUMAPrefer}, {cluster.NUMARequire}} {
		var bound []*cluster.Task
		var names []string
		for _, t := range d.numa {
			if n := t.Resources.NUMA; n != nil && len(n.Devices) > 0 && slices.Contains(affinities, n.Affinity) {
				bound = append(bound, t)
				names = append(names, n.Devices...)
			}
		}
		if bound == nil {
			plan.cores, ok = d.divideCores(free, nil, anyNUMANode)
			return plan, ok
		}
		for home := range free {
			near := device.Near(h.node, plan.devices, names, home)
			if cores, ok := d.divideCores(free, bound, home); ok && d.assigner.Fits(h.node, near) {
				return numaPlan{cores: cores, devices: near}, true
			}
		}
	}
	return plan, false
}

// divideCores assigns free cores to the tasks. The bound tasks must get all of theirs in the NUMA node home.
func (d *demand) divideCores(free []int64, bound []*cluster.Task, home int) (cores map[string][]int, ok bool) {
	cores = map[string][]int{}
	taken := make([]cluster.Overlap, len(free))
	unbound := slices.DeleteFunc(slices.Clone(d.numa), func(t *cluster.Task) bool { return slices.Contains(bound, t) })
	for i, t := range slices.Concat(bound, unbound) {
		room := make([]int, len(free))
		for node := range room {
			room[node] = int(taken[node].Room(t.Lifecycle, free[node]))
		}
		want := t.Resources.Cores
		node := tightest(room, want)
		if i < len(bound) {
			node = home
		}
		share := make([]int, len(free))
		switch {
		case node != anyNUMANode && room[node] >= want:
			share[node] = want
		case i < len(bound), t.Resources.NUMA.Is(cluster.NUMARequire):
			return nil, false
		default:
			for node := range share {
				share[node] = min(want, room[node])
				want -= share[node]
			}
		}
		for node, n := range share {
			taken[node].Add(t.Lifecycle, int64(n))
		}
		cores[t.Name] = share
	}
	return cores, true
}

// tightest returns the NUMA node with the least room that is still enough, or anyNUMANode. Choosing it keeps the
// emptier ones for larger tasks.
func tightest(room []int, want int) int {
	best := anyNUMANode
	for node, n := range room {
		if n >= want && (best == anyNUMANode || n <= room[best]) {
			best = node
		}
	}
	return best
}
