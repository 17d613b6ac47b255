package device

import (
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// Capacity is the unallocated part of one healthy device.
type Capacity struct {
	ID       string
	Group    int32 // index into the node's device groups
	index    int32 // index into the group's instances
	Whole    bool  // the device is entirely free
	Milli    int64 // free compute, in thousandths
	MiB      int64 // free memory
	TotalMiB int64
}

// AppendFree appends the free capacity of each available device of n to out.
func AppendFree(out []Capacity, n *cluster.Node, use *cluster.NodeUsage) []Capacity {
	for i, g := range n.NodeResources.Devices {
		memory := g.MemoryMiB()
		for k, d := range g.Instances {
			if !d.Available() {
				continue
			}
			r := Capacity{ID: d.ID, Group: int32(i), index: int32(k), TotalMiB: memory}
			r.SetUse(use.Devices[d.ID])
			out = append(out, r)
		}
	}
	return out
}

// Near returns free without the devices that match one of the names but are known to be on another NUMA node.
func Near(n *cluster.Node, free []Capacity, names []string, numaNode int) []Capacity {
	return slices.DeleteFunc(slices.Clone(free), func(r Capacity) bool {
		g := n.NodeResources.Devices[r.Group]
		at := g.Instances[r.index].Locality
		far := at != nil && at.NUMANode != nil && *at.NUMANode != numaNode
		return far && slices.ContainsFunc(names, func(name string) bool {
			name, _, _ = (&cluster.RequestedDevice{Name: name}).Share()
			return nameMatches(cluster.CanonicalDevice(name), g) || nameMatches(name, asInNomad(g))
		})
	})
}

// SetUse recomputes the free capacity from the device's usage.
func (r *Capacity) SetUse(use cluster.DeviceUsage) {
	r.Whole = use == cluster.DeviceUsage{}
	r.Milli = cluster.WholeMilli - use.Milli
	r.MiB = r.TotalMiB - use.MiB
	if use.Whole > 0 {
		r.Milli = 0
		r.MiB = 0
	}
}

// take subtracts the requested share from r.
func (r *Capacity) take(a *Request) {
	milli, mib := a.share(r.TotalMiB)
	r.Whole = false
	r.Milli -= milli
	r.MiB -= mib
}

// same reports whether r and o are interchangeable.
func (r *Capacity) same(o *Capacity) bool {
	sameFree := r.Whole == o.Whole && r.Milli == o.Milli && r.MiB == o.MiB
	return r.Group == o.Group && sameFree
}
