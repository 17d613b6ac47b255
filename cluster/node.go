package cluster

import "time"

// Node statuses and eligibilities as Nomad's API names them.
const (
	NodeStatusInit         = "initializing"
	NodeStatusReady        = "ready"
	NodeStatusDown         = "down"
	NodeStatusDisconnected = "disconnected"

	NodeEligible   = "eligible"
	NodeIneligible = "ineligible"
)

// Node is a host that an agent owns.
type Node struct {
	ID                    string
	Name                  string
	Datacenter            string
	NodePool              string
	NodeClass             string
	HTTPAddr              string // always empty, because servers reach an agent over the stream that it opened
	Attributes            map[string]string
	Meta                  map[string]string
	HostNetworks          map[string]*HostNetwork `json:",omitempty"` // by name
	NodeResources         *NodeResources
	ReservedResources     *NodeReservedResources
	Drivers               map[string]*DriverInfo
	Status                string
	StatusDescription     string
	StatusUpdatedAt       int64 // unix seconds
	SchedulingEligibility string
	Drain                 bool
	DrainStrategy         *DrainStrategy
	LastDrain             *DrainMetadata
	Events                []*NodeEvent
	DeviceOrders          map[string]*DeviceOrder `json:",omitempty"` // by device ID, at most MaxDeviceOrders
	Interruption          *Interruption           `json:",omitempty"` // notice received by the agent, if any
	// Revision is the sequence number of the node's last registration, or 0 if the agent sent none.
	Revision    uint64
	CreateIndex uint64
	ModifyIndex uint64

	HostVolumes  map[string]*StaticVolume `json:",omitempty"` // by name
	CSIInstances []*CSIInstance           `json:",omitempty"` // at most one for each plugin and role

	// InGrace is true while a disconnected node has been silent too briefly for any of its allocations to be lost.
	InGrace bool `json:",omitempty"`
}

// Revision returns a sequence number for an agent's reports. Reports sent through different servers may reach the log
// out of order, and the rules use this number to drop outdated ones.
//
// The run argument identifies one run of the agent process. The agent derives this number from its start time, and
// saves it to ensure that a later run never gets a lower one. The change argument counts the changes within the run.
func Revision(run uint64, change uint32) uint64 { return run<<32 | uint64(change) }

// AttrLowDisk is set on nodes whose disk is nearly full, and describes the shortage. Such nodes get no new
// allocations.
const AttrLowDisk = "rx.disk.low"

// AttrRestarting is set by an agent that exits and leaves its tasks running. The next agent registers without it.
const AttrRestarting = "rx.restarting"

// Ready reports whether new allocations may be placed on the node.
func (n *Node) Ready() bool {
	return n.Status == NodeStatusReady && n.SchedulingEligibility == NodeEligible && !n.Drain
}

// Silent reports whether the node is down or disconnected.
func (n *Node) Silent() bool {
	return n.Status == NodeStatusDown || n.Status == NodeStatusDisconnected
}

// Gone reports whether the node is silent and its grace period is over.
func (n *Node) Gone() bool { return n.Silent() && !n.InGrace }

// Restarting reports whether the node's agent has announced its restart.
func (n *Node) Restarting() bool { return n.Attributes[AttrRestarting] != "" }

// NodeResources describes a node's total resources.
type NodeResources struct {
	Cpu            NodeCPU
	Memory         NodeMemory
	Disk           NodeDisk
	Networks       []*NetworkResource
	Devices        []*NodeDeviceResource
	MinDynamicPort int
	MaxDynamicPort int
}

// NodeCPU describes a node's CPU. CpuShares is the total MHz of all cores.
type NodeCPU struct {
	CpuShares          int64
	TotalCpuCores      uint16
	ReservableCpuCores []uint16
	NUMACores          []int `json:",omitempty"` // number of cores in each NUMA node; nil if there is only one
}

// CoreMHz returns the MHz of one core.
func (c *NodeCPU) CoreMHz() int64 { return c.CpuShares / int64(max(c.TotalCpuCores, 1)) }

// NodeMemory is a node's memory in MiB.
type NodeMemory struct{ MemoryMB int64 }

// NodeDisk is a node's disk for task directories in MiB.
type NodeDisk struct{ DiskMB int64 }

// NodeReservedResources describes the resources withheld from placement.
type NodeReservedResources struct {
	Cpu      struct{ CpuShares int64 }
	Memory   struct{ MemoryMB int64 }
	Disk     struct{ DiskMB int64 }
	Networks struct{ ReservedHostPorts string }
}

// NodeDeviceResource is a group of identical devices on a node.
type NodeDeviceResource struct {
	Vendor     string // nvidia
	Type       string // gpu
	Name       string // the model
	Instances  []*NodeDevice
	Attributes map[string]*Attribute
}

// ID returns VENDOR/TYPE/NAME.
func (d *NodeDeviceResource) ID() string { return d.Vendor + "/" + d.Type + "/" + d.Name }

// MemoryMiB returns the memory per device from the "memory" attribute, or 0 if it is unknown.
func (d *NodeDeviceResource) MemoryMiB() int64 {
	a := d.Attributes["memory"]
	if a != nil && a.Int != nil && (a.Unit == "MiB" || a.Unit == "") {
		return *a.Int
	}
	return 0
}

// Unified reports whether the devices' memory is a part of the node's memory.
func (d *NodeDeviceResource) Unified() bool {
	a := d.Attributes["unified_memory"]
	return a != nil && a.Bool != nil && *a.Bool
}

// NodeDevice is one device; ID is the vendor's UUID.
type NodeDevice struct {
	ID                string
	Healthy           bool
	HealthDescription string
	Locality          *NodeDeviceLocality
	UnhealthySince    Time `json:",omitempty"` // 0 while it is healthy
	// Links describes the connections to the devices in the same NodeDeviceResource. Links[i] is the interconnect
	// level, such as LinkSystem, between this device and Instances[i].
	Links []int `json:",omitempty"`
	// Draining is true for an unhealthy device on which running allocations may finish.
	Draining bool `json:",omitempty"`
	// TakenBy names the processes outside rxvision that use the device, or is "". Only operators may see it.
	TakenBy string `json:",omitempty"`
}

// Available reports whether the device may get new allocations.
func (d *NodeDevice) Available() bool { return d.Healthy && d.TakenBy == "" }

// NodeDeviceLocality is where the device sits on the host.
type NodeDeviceLocality struct {
	PciBusID string
	NUMANode *int `json:",omitempty"` // index into NodeCPU.NUMACores; nil if unknown
}

// Attribute is a typed device attribute; exactly one of the values is set.
type Attribute struct {
	Int    *int64  `json:",omitempty"`
	String *string `json:",omitempty"`
	Bool   *bool   `json:",omitempty"`
	Unit   string
}

// DriverInfo is the status of a task driver as reported by a node.
type DriverInfo struct {
	Attributes        map[string]string
	Detected          bool
	Healthy           bool
	HealthDescription string
	UpdateTime        Time
}

// NodeEvent is one line of a node's history (at most MaxNodeEvents are kept).
type NodeEvent struct {
	Message     string
	Subsystem   string
	Details     map[string]string
	Timestamp   Time
	CreateIndex uint64
}

// MaxNodeEvents limits Node.Events; the oldest are dropped first.
const MaxNodeEvents = 10

// DrainMetaMove is a key in a drain's meta. If it is "true", movable batch allocations with a checkpoint leave at once.
const DrainMetaMove = "rx_move"

// DrainStrategy describes a drain in progress.
type DrainStrategy struct {
	Deadline         time.Duration // 0: none, negative: force now
	IgnoreSystemJobs bool
	ForceDeadline    Time
	StartedAt        Time
	// Interrupted is true if the provider is about to reclaim the node. Even batch jobs then migrate immediately.
	Interrupted bool `json:",omitempty"`
}

// StopBy returns when the node's tasks must have exited, or 0 if there is no deadline.
func (s *DrainStrategy) StopBy() Time {
	switch {
	case s.Deadline < 0:
		return s.StartedAt
	case s.Interrupted: // ForceDeadline is halfway to the reclamation
		return s.ForceDeadline.Add(s.Deadline)
	}
	return s.ForceDeadline
}

// DrainMetadata describes the last drain; Status is draining, complete or canceled.
type DrainMetadata struct {
	StartedAt  Time
	UpdatedAt  Time
	Status     string
	AccessorID string
	Meta       map[string]string
}

// SchedulerConfiguration holds the operator's scheduler settings (Nomad: operator scheduler).
type SchedulerConfiguration struct {
	SchedulerAlgorithm            string // binpack or spread
	PreemptionConfig              PreemptionConfig
	MemoryOversubscriptionEnabled bool
	RejectJobRegistration         bool
	PauseEvalBroker               bool
	CreateIndex                   uint64
	ModifyIndex                   uint64
}

// PreemptionConfig enables preemption per job type.
type PreemptionConfig struct {
	SystemSchedulerEnabled   bool
	SysBatchSchedulerEnabled bool
	BatchSchedulerEnabled    bool
	ServiceSchedulerEnabled  bool
}

// MaxNodes limits the number of nodes in a region.
const MaxNodes = 100_000
