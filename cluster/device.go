package cluster

import "slices"

// Kinds of DeviceOrder, an operator's override of a device's health.
const (
	// DeviceCordon keeps new allocations off a device, regardless of its reported health.
	DeviceCordon = "cordon"
	// DeviceTrust returns an unhealthy device to service until the node's report changes.
	DeviceTrust = "trust"
)

// MaxDeviceOrders limits Node.DeviceOrders.
const MaxDeviceOrders = 256

// DeviceOrder is an operator's override of a device's reported health. The override is stored in the node record, so it
// survives agent restarts. When the override is removed, the device returns to the reported health that is saved here.
type DeviceOrder struct {
	Order             string // DeviceCordon or DeviceTrust
	Move              bool   // for a cordon: also migrate running allocations
	Reason            string // optional, set by the operator
	Since             Time
	Healthy           bool // health as reported by the node
	HealthDescription string
}

// KeptCordon is the cordon of a device whose node has been garbage collected or purged. It returns to the record of the
// next node that reports the device.
type KeptCordon struct {
	DeviceID string
	Order    *DeviceOrder
}

// cordonOnly reports whether o cordons a healthy device without migrating its allocations.
func (o *DeviceOrder) cordonOnly() bool { return o.Order == DeviceCordon && !o.Move && o.Healthy }

// Interconnect levels for NodeDevice.Links. A higher level means a closer connection between two devices. Levels up to
// LinkBoard correspond to the results of NVML's nvmlDeviceGetTopologyCommonAncestor.
const (
	LinkUnknown    = 0 // unknown, or the link from a device to itself
	LinkSystem     = 1 // over the connection between NUMA nodes
	LinkNUMA       = 2 // within a NUMA node, over the connection between host bridges
	LinkHostBridge = 3 // over one host bridge
	LinkSwitches   = 4 // over several PCIe switches
	LinkSwitch     = 5 // over one PCIe switch
	LinkBoard      = 6 // on one board
	LinkNVLink     = 7 // over one NVLink; each additional link adds 1
	LinkMax        = 32
)

// Device returns the node's device with the given ID, or nil.
func (n *Node) Device(id string) *NodeDevice {
	if n.NodeResources == nil {
		return nil
	}
	for _, g := range n.NodeResources.Devices {
		for _, d := range g.Instances {
			if d.ID == id {
				return d
			}
		}
	}
	return nil
}

// Unfit returns the reason why allocations must leave a device, or "" if they may stay. They must leave if the device
// is missing, unhealthy, or cordoned with Move. A plain cordon or a draining device only prevents new placements.
func (n *Node) Unfit(deviceID string) string {
	d := n.Device(deviceID)
	o := n.DeviceOrders[deviceID]
	moved := o != nil && o.Move
	switch {
	case d == nil:
		return "no longer present on the node"
	case d.Healthy, d.Draining && !moved, o != nil && o.cordonOnly():
		return ""
	case d.HealthDescription != "":
		return d.HealthDescription
	}
	return "unhealthy"
}

// Devices calls fn with the ID of each device that the allocation holds, wholly or in
// part, until fn returns false.
func (r *AllocatedResources) Devices(fn func(id string) bool) {
	if r == nil {
		return
	}
	for _, t := range r.Tasks {
		for _, d := range t.Devices {
			for _, id := range d.DeviceIDs {
				if !fn(id) {
					return
				}
			}
		}
	}
}

// UnfitDevice returns the ID of a device that the allocation must leave, and the reason. If there are several such
// devices, it picks the lowest ID. If there are none, both results are empty.
func (n *Node) UnfitDevice(a *Allocation) (id, why string) {
	a.AllocatedResources.Devices(func(held string) bool {
		if reason := n.Unfit(held); reason != "" && (id == "" || held < id) {
			id = held
			why = reason
		}
		return true
	})
	return id, why
}

// DeviceTaken describes a device with NodeDevice.TakenBy, without naming its users.
const DeviceTaken = "in use outside rxvision"

// WithoutOutsideUse returns the node as it would be if no process outside rxvision used its devices.
func (n *Node) WithoutOutsideUse() *Node {
	hasTaken := func(g *NodeDeviceResource) bool {
		return slices.ContainsFunc(g.Instances, func(d *NodeDevice) bool { return d.TakenBy != "" })
	}
	if n.NodeResources == nil || !slices.ContainsFunc(n.NodeResources.Devices, hasTaken) {
		return n
	}

	n = Clone(n)
	for _, g := range n.NodeResources.Devices {
		for _, d := range g.Instances {
			d.TakenBy = ""
		}
	}
	return n
}
