package cluster

import (
	"fmt"
	"maps"
	"slices"

	"github.com/rxvision/rxvision/cluster/internal/sorted"
)

// NodeUsage sums the resources that allocations hold on a node. Both the scheduler and the state use it to check
// whether allocations fit.
type NodeUsage struct {
	Node              *Node
	CPU, Memory, Disk int64
	Devices           map[string]DeviceUsage // devices in use, by ID
	ports             []*PortMapping         // host ports in use, sorted by number
	list              []holding              // allocations counted by Sync
	problems          []string
	writers           map[volumeKey]volumeWriters
	csi               map[csiKey]int // requests for each CSI volume
	numa              []int64        // reserved cores by NUMA node
	held              NodeHoldings
	heldBy            map[string]NodeHoldings // by namespace
}

// DeviceUsage sums the usage of one device.
type DeviceUsage struct {
	Whole  int   // tasks that hold the whole device
	Shares int   // tasks that hold a share
	Milli  int64 // total thousandths of all shares
	MiB    int64 // total memory of all shares
}

// Conflict describes how the device is overcommitted, ignoring memory. It returns "" if there is no conflict.
func (d DeviceUsage) Conflict() string {
	switch {
	case d.Whole > 1, d.Whole == 1 && d.Shares > 0:
		return "is held twice"
	case d.Milli > WholeMilli:
		return fmt.Sprintf("is overcommitted: %d of %d thousandths allocated", d.Milli, WholeMilli)
	}
	return ""
}

// Conflicts returns the ports, volumes and devices that are assigned in conflicting ways. It does not compare usage
// with the node's capacity.
func (u *NodeUsage) Conflicts() []string {
	out := slices.Concat(u.problems, u.volumeConflicts())
	for _, id := range sorted.Keys(u.Devices) {
		if c := u.Devices[id].Conflict(); c != "" {
			out = append(out, "device "+id+" "+c)
		}
	}
	return out
}

// PortConflict reports whether a port was added twice. Remove does not clear the conflict.
func (u *NodeUsage) PortConflict() bool { return len(u.problems) > 0 }

// Equal reports whether u and v count the same CPU, memory, disk, devices, ports and addresses.
func (u *NodeUsage) Equal(v *NodeUsage) bool {
	return u.CPU == v.CPU && u.Memory == v.Memory && u.Disk == v.Disk &&
		maps.Equal(u.Devices, v.Devices) && slices.Equal(u.ports, v.ports) && maps.Equal(u.heldBy, v.heldBy)
}

// WholeMilli is one whole device in thousandths.
const WholeMilli = 1000

// holding is an allocation's ID and resources. Unlike an *Allocation, it does not keep the whole record in memory.
type holding struct {
	id, namespace string
	res           *AllocatedResources
}

func holdingOf(a *Allocation) holding { return holding{a.ID, a.Namespace, a.AllocatedResources} }

// NewNodeUsage returns an empty usage for n.
func NewNodeUsage(n *Node) *NodeUsage { return &NodeUsage{Node: n, Devices: map[string]DeviceUsage{}} }

// Clone returns an independent copy of the usage. The copy does not remember the list that was last passed to Sync.
func (u *NodeUsage) Clone() *NodeUsage {
	return &NodeUsage{
		Node: u.Node, CPU: u.CPU, Memory: u.Memory, Disk: u.Disk,
		Devices: maps.Clone(u.Devices), ports: slices.Clone(u.ports), problems: slices.Clone(u.problems),
		writers: maps.Clone(u.writers), csi: maps.Clone(u.csi), numa: slices.Clone(u.numa),
		held: u.held, heldBy: maps.Clone(u.heldBy),
	}
}

// Sync updates the usage from a list of allocations, which must be sorted by ID. It compares the list with the one from
// the previous call, adds the new allocations and subtracts the missing ones.
//
// A recorded port conflict cannot be subtracted. If u has one, Sync first resets u to empty and returns true. The reset
// also discards any allocations that the caller counted with Add.
func (u *NodeUsage) Sync(n *Node, list []*Allocation) (reset bool) {
	u.Node = n
	if len(u.problems) > 0 {
		*u = *NewNodeUsage(n)
		reset = true
	}
	var added []holding // applied after all removals
	i := 0
	for j := 0; j < len(list); {
		h := holdingOf(list[j])
		switch {
		case i < len(u.list) && u.list[i] == h: // unchanged, the common case
			i++
			j++
		case i < len(u.list) && u.list[i].id <= h.id:
			u.remove(u.list[i])
			u.list = slices.Delete(u.list, i, i+1)
		default:
			added = append(added, h)
			u.list = slices.Insert(u.list, i, h)
			i++
			j++
		}
	}
	for _, h := range u.list[i:] {
		u.remove(h)
	}
	clear(u.list[i:])
	u.list = u.list[:i]
	for _, h := range added {
		u.add(h)
	}
	return reset
}

// Add counts an allocation's resources.
func (u *NodeUsage) Add(a *Allocation) { u.add(holdingOf(a)) }

// Remove subtracts an allocation that was added.
func (u *NodeUsage) Remove(a *Allocation) { u.remove(holdingOf(a)) }

func (u *NodeUsage) add(h holding) {
	u.count(h, 1)
	u.countDevices(h, 1)
	u.countVolumes(h, 1)
	h.ports(func(p *PortMapping) {
		if u.Collides(*p) {
			u.problems = append(u.problems,
				fmt.Sprintf("port %d of allocation %s is held by another allocation", p.Value, h.id))
		}
		i, _ := u.portsNumbered(p.Value)
		u.ports = slices.Insert(u.ports, i, p)
	})
}

func (u *NodeUsage) remove(h holding) {
	u.count(h, -1)
	u.countDevices(h, -1)
	u.countVolumes(h, -1)
	h.ports(func(p *PortMapping) {
		start, held := u.portsNumbered(p.Value)
		if i := slices.IndexFunc(held, func(q *PortMapping) bool { return *p == *q }); i >= 0 {
			u.ports = slices.Delete(u.ports, start+i, start+i+1)
		}
	})
}

// portsNumbered returns the ports in use with the given port number, and the index in u.ports at which they start.
func (u *NodeUsage) portsNumbered(port int) (start int, held []*PortMapping) {
	start, _ = slices.BinarySearchFunc(u.ports, port, func(p *PortMapping, port int) int { return p.Value - port })
	end := start
	for end < len(u.ports) && u.ports[end].Value == port {
		end++
	}
	return start, u.ports[start:end]
}

// Port reports whether a host port is held on any address.
func (u *NodeUsage) Port(port int) bool {
	_, held := u.portsNumbered(port)
	return len(held) > 0
}

// Collides reports whether p collides with a held port.
func (u *NodeUsage) Collides(p PortMapping) bool {
	_, held := u.portsNumbered(p.Value)
	return slices.ContainsFunc(held, func(q *PortMapping) bool { return p.Collides(*q) })
}

func (u *NodeUsage) count(h holding, by int64) {
	if h.res == nil {
		return
	}
	var cpu, memory Overlap
	for name, t := range h.res.Tasks {
		l := h.res.TaskLifecycles[name]
		cpu.Add(l, t.Cpu.CpuShares)
		memory.Add(l, t.Memory.MemoryMB)
	}
	u.CPU += by * cpu.Peak()
	u.Memory += by * (memory.Peak() + h.res.Shared.CompanionMB)
	u.Disk += by * h.res.Shared.DiskMB
	u.countNUMA(h.res, by)
	u.countHoldings(h, by)
}

func (u *NodeUsage) countDevices(h holding, by int) {
	if h.res == nil {
		return
	}
	for _, t := range h.res.Tasks {
		for _, d := range t.Devices {
			for _, id := range d.DeviceIDs {
				use := u.Devices[id]
				if d.Shared() {
					use.Shares += by
				} else {
					use.Whole += by
				}
				use.Milli += int64(by) * d.Milli
				use.MiB += int64(by) * d.MiB
				if use == (DeviceUsage{}) {
					delete(u.Devices, id)
				} else {
					u.Devices[id] = use
				}
			}
		}
	}
}

func (h holding) ports(fn func(*PortMapping)) {
	if h.res == nil {
		return
	}
	for i := range h.res.Shared.Ports {
		fn(&h.res.Shared.Ports[i])
	}
}

// Available returns the node's resources minus the reserved ones.
func (n *Node) Available() (cpu, memory, disk int64) {
	r := n.NodeResources
	if r == nil {
		return 0, 0, 0
	}
	cpu, memory, disk = r.Cpu.CpuShares, r.Memory.MemoryMB, r.Disk.DiskMB
	if reserved := n.ReservedResources; reserved != nil {
		cpu -= reserved.Cpu.CpuShares
		memory -= reserved.Memory.MemoryMB
		disk -= reserved.Disk.DiskMB
	}
	return cpu, memory, disk
}

// Overcommit describes the first overcommitted resource: a port, a volume, cpu, memory, disk or a device. It returns
// "" if everything fits.
func (u *NodeUsage) Overcommit() string {
	if len(u.problems) > 0 {
		return u.problems[0]
	}
	if conflicts := u.volumeConflicts(); len(conflicts) > 0 {
		return conflicts[0]
	}
	cpu, ram, disk := u.Node.Available()
	switch {
	case u.CPU > cpu:
		return "cpu"
	case u.Memory > ram:
		return "memory"
	case u.Disk > disk:
		return "disk"
	case len(u.numa) > 0 && slices.ContainsFunc(u.FreeCores(u.Node), func(free int64) bool { return free < 0 }):
		return "cores of a NUMA node"
	}
	return u.DeviceOvercommit()
}

// DeviceOvercommit describes the first overcommitted device, or returns "".
func (u *NodeUsage) DeviceOvercommit() string {
	if len(u.Devices) == 0 {
		return ""
	}
	memory := map[string]int64{}
	for _, g := range u.Node.NodeResources.Devices {
		for _, d := range g.Instances {
			memory[d.ID] = g.MemoryMiB()
		}
	}
	for _, id := range sorted.Keys(u.Devices) {
		mib, has := memory[id]
		switch use := u.Devices[id]; {
		case !has:
			return "device " + id + " is not on the node"
		case use.Conflict() != "":
			return "device " + id + " " + use.Conflict()
		case use.MiB > mib:
			return fmt.Sprintf("device %s: %d MiB of its %d are held", id, use.MiB, mib)
		}
	}
	return ""
}
