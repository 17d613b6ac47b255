package place

import (
	"cmp"
	"slices"
	"strconv"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// A Need holds the requirements of one allocation, for use with a Bin. It is not safe for concurrent use.
//
// It omits the rules that depend on the rest of the cluster: quotas, the counts of distinct_property, CSI volumes and
// dynamic host volumes.
type Need struct{ demand *demand }

// NewNeed returns the requirements of one allocation of g. The rules for node pools may be nil.
func NewNeed(job *cluster.Job, g *cluster.TaskGroup, pools *cluster.NamespaceNodePools) *Need {
	d := newDemand(job, g)
	d.pools = pools
	for _, r := range g.VolumeRequests() {
		if !r.IsCSI() {
			d.volumes = append(d.volumes, &volumeNeed{request: r, source: r.Source})
		}
	}
	return &Need{d}
}

// Compare orders needs by size: by devices, then by CPU, then by memory.
func (n *Need) Compare(other *Need) int {
	a, b := n.demand, other.demand
	return cmp.Or(cmp.Compare(n.milli(), other.milli()), cmp.Compare(a.cpu, b.cpu), cmp.Compare(a.memory, b.memory))
}

// milli returns the thousandths of devices that n asks for.
func (n *Need) milli() (sum int64) {
	for _, r := range n.demand.devices {
		sum += cmp.Or(r.Milli, int64(r.Count)*cluster.WholeMilli)
	}
	return sum
}

// DependsOnSiblings reports whether the choice of a node depends on where the job's other allocations run.
func (n *Need) DependsOnSiblings() bool { return n.demand.dependsOnSiblings() }

func (d *demand) dependsOnSiblings() bool {
	return d.onePerHost() || len(d.distinct) > 0 || len(spreadsOf(d.job, d.group)) > 0
}

// Share returns an allocation's largest share of n's devices, CPU or memory, from 0 to 1.
func Share(n *cluster.Node, a *cluster.Allocation) float64 {
	h := &NewBin(n).host
	h.usage.Add(a)
	cpu, memory, _ := n.Available()
	devices, _ := h.deviceCount()
	largest := max(share(devicesOf(a), devices*cluster.WholeMilli), share(h.usage.CPU, cpu), share(h.usage.Memory, memory))
	return float64(largest) / thousand
}

// MinUsage returns the least that one allocation of g counts against a quota.
func MinUsage(job *cluster.Job, g *cluster.TaskGroup) *state.Usage { return minUsage(job, g) }

// A Bin is a node that need not exist. It answers which allocations the scheduler could place there together.
type Bin struct {
	host   host
	placed []binEntry
}

type binEntry struct {
	demand *demand
	alloc  *cluster.Allocation
}

// NewBin returns an empty bin for n.
func NewBin(n *cluster.Node) *Bin { return &Bin{host: host{node: n, usage: cluster.NewNodeUsage(n)}} }

// Occupy counts resources that are already in use.
func (b *Bin) Occupy(r *cluster.AllocatedResources) {
	b.host.usage.Add(&cluster.Allocation{AllocatedResources: r})
	b.host.devicesAt = 0
}

// Problem returns the reason why one more allocation does not fit, or "" if it does.
func (b *Bin) Problem(need *Need) string {
	d := need.demand
	if !d.job.Covers(b.host.node) {
		return "another node pool or datacenter"
	}
	if reason := d.filter(b.host.node); reason != "" {
		return reason
	}
	if slices.ContainsFunc(b.placed, func(e binEntry) bool { return d.excludes(e.demand) }) {
		return operandDistinctHosts
	}
	if resource := d.exhausted(&b.host); resource != "" {
		return "exhausted " + resource
	}
	return ""
}

// excludes reports whether distinct_hosts keeps allocations of d and other apart.
func (d *demand) excludes(other *demand) bool {
	sameGroup := d.distinctInGroup && d.group.Name == other.group.Name
	return (d.distinctHosts || sameGroup) && d.job.Key() == other.job.Key()
}

// Add places one allocation and reports whether it fits.
func (b *Bin) Add(need *Need) bool {
	d := need.demand
	if d.exhausted(&b.host) != "" || b.Problem(need) != "" { // the first check is cheaper, and fails more often
		return false
	}
	r, err := d.take(&b.host, strconv.Itoa(len(b.placed)), nil)
	if err != nil {
		return false
	}
	a := &cluster.Allocation{AllocatedResources: r}
	b.host.usage.Add(a)
	b.host.devicesAt = 0
	b.placed = append(b.placed, binEntry{d, a})
	return true
}

// Undo removes the allocation that was added last.
func (b *Bin) Undo() {
	last := len(b.placed) - 1
	b.host.usage.Remove(b.placed[last].alloc)
	b.host.devicesAt = 0
	b.placed = b.placed[:last]
}
