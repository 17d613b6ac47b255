package device

import (
	"math/bits"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/scheduler/place/constraint"
)

// A Workload is the expected distribution of device requests, against which fragmentation is measured. The zero value
// is empty. It is safe for concurrent use after the last call to Add.
type Workload struct {
	classes []class

	// sizes lists the distinct amounts that classes request from one device, such as half a GPU. Many classes have the
	// same size.
	sizes []Request

	total int64 // sum of the classes' weights
}

// A class is one kind of allocation in a Workload.
type class struct {
	request     *Request
	count       int64 // devices per allocation
	size        int   // index into Workload.sizes
	cpu, memory float64
	weight      int64
}

// Add adds a class of allocations with the given device request, CPU (MHz) and memory (MiB). The weight is the
// relative frequency of the class. Classes are numbered from 0 in the order they are added.
func (w *Workload) Add(r *Request, cpu, memory, weight int64) {
	w.classes = append(w.classes, class{
		request: r,
		count:   int64(r.Count),
		size:    w.size(r),
		cpu:     float64(max(cpu, 1)),
		memory:  float64(max(memory, 1)),
		weight:  weight,
	})
	w.total += weight
}

// Total returns the sum of all weights.
func (w *Workload) Total() int64 { return w.total }

// size returns the index of a's per-device size in w.sizes, adding it if necessary.
func (w *Workload) size(a *Request) int {
	i := slices.IndexFunc(w.sizes, func(o Request) bool { return o.Milli == a.Milli && o.MiB == a.MiB })
	if i < 0 {
		i = len(w.sizes)
		w.sizes = append(w.sizes, Request{Milli: a.Milli, MiB: a.MiB})
	}
	return i
}

// maxGroups limits the device groups per node that count toward fragmentation.
const maxGroups = 64

func scoredGroups(n *cluster.Node) []*cluster.NodeDeviceResource {
	groups := n.NodeResources.Devices
	return groups[:min(len(groups), maxGroups)]
}

// Reach returns one bit set per class. Each set holds the device groups that the class could use if node n were
// empty. The feasible callback reports whether the node meets a class's other requirements.
func (w *Workload) Reach(n *cluster.Node, matcher constraint.Matcher, feasible func(class int) bool) []uint64 {
	reach := make([]uint64, len(w.classes))
	for i := range w.classes {
		if !feasible(i) {
			continue
		}
		for g, group := range scoredGroups(n) {
			if w.classes[i].request.Feasible(group, matcher) {
				reach[i] |= 1 << g
			}
		}
	}
	return reach
}

// priceShare is the weight of a GPU's price relative to fragmentation. A higher weight keeps more scarce GPUs free for
// the workloads that require their model. In exchange, it pushes flexible workloads onto other nodes even where they
// cause more fragmentation.
const priceShare = 0.25

// Prices returns the price per thousandth of a device, indexed by node and device group. The reach argument holds the
// result of Reach for each node.
//
// Each class raises the price of the devices that it can use. The increase is proportional to the class's demand
// divided by the number of those devices. A rare GPU model that many allocations require is therefore expensive, and
// workloads that have a choice avoid it.
func (w *Workload) Prices(nodes []*cluster.Node, reach [][]uint64) [][]int64 {
	prices := make([][]int64, len(nodes))
	supply := make([]int64, len(w.classes))
	requested := make([]int64, len(w.classes))
	all := int64(0)
	total := int64(0)
	healthy := func(g *cluster.NodeDeviceResource) (n int64) {
		for _, d := range g.Instances {
			if d.Available() {
				n++
			}
		}
		return n
	}
	for k, node := range nodes {
		for g, group := range scoredGroups(node) {
			n := healthy(group)
			all += n
			for i, groups := range reach[k] {
				if groups>>g&1 == 1 {
					if supply[i] == 0 {
						s := &w.classes[i]
						requested[i] = s.weight * s.count * s.request.dominantShare(group.MemoryMiB())
						total += requested[i]
					}
					supply[i] += n
				}
			}
		}
	}
	if total == 0 {
		return prices
	}
	each := make([]int64, len(w.classes)) // each class's contribution to the price of a GPU it can use
	for i := range each {
		if supply[i] > 0 {
			demand := priceShare * float64(w.total) * float64(requested[i]) / float64(total)
			each[i] = int64(demand * float64(all) / float64(supply[i]))
		}
	}
	for k, node := range nodes {
		prices[k] = make([]int64, len(scoredGroups(node)))
		for i, groups := range reach[k] {
			for ; groups != 0; groups &= groups - 1 {
				prices[k][bits.TrailingZeros64(groups)] += each[i]
			}
		}
	}
	return prices
}

// growthStep is the change in fragmentation, in thousandths of a GPU, that is worth one score point.
const growthStep = 32

// Score converts a change in fragmentation cost to a score from 0 to 1000, where 500 means no change. The scale is the
// same for nodes of all sizes. An increase of 16 GPUs or more scores 0, and an equally large decrease scores 1000.
func (w *Workload) Score(growth int64) int64 {
	if w.total == 0 {
		return maxScore / 2
	}
	step := w.total * growthStep
	level := growth / step
	if growth%step < 0 {
		level--
	}
	return min(max(maxScore/2-level, 0), maxScore)
}
