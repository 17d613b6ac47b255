package cluster

import (
	"slices"
	"time"
)

// Desired and client statuses of an allocation, as Nomad's API names them.
const (
	AllocDesiredRun   = "run"
	AllocDesiredStop  = "stop"
	AllocDesiredEvict = "evict"

	AllocClientPending  = "pending"
	AllocClientRunning  = "running"
	AllocClientComplete = "complete"
	AllocClientFailed   = "failed"
	AllocClientLost     = "lost"
	AllocClientUnknown  = "unknown"
)

// AllocUnknownDescription is the ClientDescription of an unknown allocation.
const AllocUnknownDescription = "alloc is unknown since its node is disconnected"

// Task states as Nomad's API names them.
const (
	TaskStatePending = "pending"
	TaskStateRunning = "running"
	TaskStateDead    = "dead"
)

// Allocation is one instance of a task group on a node. It refers to its job version and never embeds the job.
type Allocation struct {
	ID                    string
	Namespace             string
	EvalID                string
	Name                  string // JOB.GROUP[INDEX]
	NodeID                string
	NodeName              string
	JobID                 string
	JobVersion            uint64
	JobCreateIndex        uint64
	TaskGroup             string
	AllocatedResources    *AllocatedResources
	Metrics               *AllocMetric
	DesiredStatus         string
	DesiredDescription    string
	DesiredTransition     DesiredTransition
	ClientStatus          string
	ClientDescription     string
	TaskStates            map[string]*TaskState
	DeploymentID          string
	DeploymentStatus      *AllocDeploymentStatus
	FollowupEvalID        string
	PreviousAllocation    string
	NextAllocation        string
	RescheduleTracker     *RescheduleTracker
	PreemptedAllocations  []string
	PreemptedByAllocation string
	// Checkpoints holds each task's latest checkpoint. Until a task reports one, the map holds the checkpoint that the
	// task resumed from.
	Checkpoints map[string]*Checkpoint `json:",omitempty"`
	// The next four fields are set only in the copy that a node receives. StopBy is the deadline of the node's drain
	// or reclamation, if the allocation must stop. MaxStopTime is the namespace's limit, and Purged refers to the job.
	GangMembers *GangMembers  `json:",omitempty"`
	StopBy      Time          `json:",omitempty"`
	MaxStopTime time.Duration `json:",omitempty"`
	Purged      bool          `json:",omitempty"`
	// NetworkStatus is nil until the node reports that it has set up the allocation's own network.
	NetworkStatus *NetworkStatus `json:",omitempty"`
	// Serving describes the model that an onnx task serves. The agent fills in the address and readiness.
	Serving      *Serving
	UnknownSince Time // when ClientStatus became unknown; 0 for any other status
	// Revision is the sequence number of the node's last report on the allocation, or 0 if no report had one.
	Revision uint64
	// Epoch is the log index at which the allocation was placed. Reports that carry an older epoch are ignored.
	Epoch            uint64
	CreateIndex      uint64
	ModifyIndex      uint64
	AllocModifyIndex uint64 // log index of the last change to the desired state
	CreateTime       int64  // unix nanoseconds
	ModifyTime       int64

	// Cause is set by the servers when they stop the allocation, and otherwise by its node when it ends.
	Cause Cause `json:",omitempty"`
	// DesiredReason and ClientReason are the codes of the two descriptions. Read them with StopReason and Storing.
	DesiredReason Reason `json:",omitempty"`
	ClientReason  Reason `json:",omitempty"`
	// Progress holds the last report of the group's LeadTask, or nil.
	Progress *Progress `json:",omitempty"`
	// StopIndex is the log index of the request to stop, once AllocModifyIndex has moved on. Read it with StoppedAt.
	StopIndex uint64 `json:",omitempty"`
	// Standing is nil for the first attempt of a run that has not been first in the queue.
	Standing *Standing `json:",omitempty"`

	packedStates  string `stored:"PackedStates"` // packed TaskStates; see Unpacked
	packedMetrics string `stored:"PackedMetrics"`
}

// JobKey returns the key of the allocation's job.
func (a *Allocation) JobKey() JobKey { return JobKey{a.Namespace, a.JobID} }

// ClientTerminal reports whether the node has finished with the allocation.
func (a *Allocation) ClientTerminal() bool {
	switch a.ClientStatus {
	case AllocClientComplete, AllocClientFailed, AllocClientLost:
		return true
	}
	return false
}

// ServerTerminal reports whether the desired status is stop or evict.
func (a *Allocation) ServerTerminal() bool {
	return a.DesiredStatus == AllocDesiredStop || a.DesiredStatus == AllocDesiredEvict
}

// Terminal reports whether the allocation has finished or has been asked to stop.
func (a *Allocation) Terminal() bool { return a.ServerTerminal() || a.ClientTerminal() }

// Occupies reports whether the allocation still holds resources on its node. Even after a request to stop, an
// allocation holds its resources until it is complete, failed or lost.
func (a *Allocation) Occupies() bool { return !a.ClientTerminal() }

// Storing reports whether the allocation's work has ended, and it only waits until its files are stored.
func (a *Allocation) Storing() bool {
	return a.ClientStatus == AllocClientRunning && a.ClientReason.Or(a.ClientDescription) == ReasonStoring
}

// Serving is the endpoint at which gateways reach an allocation's model.
type Serving struct {
	Task    string
	Model   string
	Version uint64
	Address string // host:port of the worker; "" until the agent reports it
	Ready   bool   // probed by the agent
}

// AllocatedResources describes the resources assigned to an allocation.
type AllocatedResources struct {
	Tasks          map[string]*AllocatedTaskResources
	Shared         AllocatedSharedResources
	TaskLifecycles map[string]*TaskLifecycle `json:",omitempty"` // by task name; determines which tasks run concurrently
}

// AllocatedTaskResources describes the resources assigned to one task.
type AllocatedTaskResources struct {
	Cpu      AllocatedCPU
	Memory   AllocatedMemory
	Devices  []*AllocatedDevice
	Networks []*NetworkResource `json:",omitempty"`
	// NUMACores holds the number of cores to reserve in each NUMA node. It is nil if the node has only one.
	NUMACores []int `json:",omitempty"`
}

// AllocatedCPU is a task's CPU allocation in MHz.
type AllocatedCPU struct{ CpuShares int64 }

// AllocatedMemory is a task's memory allocation in MiB. If MemoryMaxMB is 0, the limit is MemoryMB.
type AllocatedMemory struct{ MemoryMB, MemoryMaxMB int64 }

// AllocatedDevice is a set of whole devices from one device group, or a share of one device.
type AllocatedDevice struct {
	Vendor, Type, Name string
	DeviceIDs          []string
	// Milli is the size of a share, in thousandths of the device. It is 0 for whole devices and for shares that specify
	// only memory.
	Milli     int64 `json:",omitempty"`
	MiB       int64 `json:",omitempty"` // memory of the share
	MemoryMiB int64 `json:",omitempty"` // total memory per device; 0 if unknown
}

// Shared reports whether d is a share of a device.
func (d *AllocatedDevice) Shared() bool { return d.Milli > 0 || d.MiB > 0 }

// AllocatedSharedResources describes the resources that all tasks of an allocation share.
type AllocatedSharedResources struct {
	DiskMB   int64
	Networks []*NetworkResource
	Ports    []PortMapping     // includes task-level ports; see Allocation.Ports
	Volumes  []AllocatedVolume `json:",omitempty"` // sorted by name

	// CompanionMB is memory that the allocation holds on its node, beside that of its tasks. See Namespace.CompanionMB.
	CompanionMB int64 `json:",omitempty"`
}

// DesiredTransition asks the scheduler to move, stop or replace an allocation.
type DesiredTransition struct {
	Migrate         *bool
	Reschedule      *bool
	ForceReschedule *bool
	NoShutdownDelay *bool
	// AwaitRoom keeps a migrating replica running until there is room for its replacement.
	AwaitRoom *bool `json:",omitempty"`
}

// Final reports whether the allocation must stop without being replaced. A drain stops batch work this way.
func (t DesiredTransition) Final() bool {
	return t.Migrate != nil && *t.Migrate && t.Reschedule != nil && !*t.Reschedule
}

// AllocDeploymentStatus is an allocation's health within its deployment.
type AllocDeploymentStatus struct {
	Healthy     *bool
	Timestamp   Time
	Canary      bool // runs alongside the old version until its deployment is promoted
	ModifyIndex uint64
}

// Canary reports whether the allocation is a canary that has not been promoted.
func (a *Allocation) Canary() bool { return a.DeploymentStatus != nil && a.DeploymentStatus.Canary }

// ServingReady reports whether the allocation serves a model that is ready for requests.
func (a *Allocation) ServingReady() bool { return a.Serving != nil && a.Serving.Ready }

// RescheduleTracker records the replacements that led to this allocation.
type RescheduleTracker struct {
	Events         []*RescheduleEvent // at most MaxRescheduleEvents
	LastReschedule string
	Requeued       *Requeued `json:",omitempty"` // requeues add no events
}

// MaxRescheduleEvents limits RescheduleTracker.Events; the oldest are dropped first.
const MaxRescheduleEvents = 5

// RescheduleEvent is one replacement.
type RescheduleEvent struct {
	RescheduleTime int64 // unix nanoseconds
	PrevAllocID    string
	PrevNodeID     string
	Delay          time.Duration
}

// TaskState is the state of a task as reported by its node.
type TaskState struct {
	State       string
	Failed      bool
	Restarts    uint64
	LastRestart Time
	StartedAt   Time
	FinishedAt  Time
	Events      []*TaskEvent // at most MaxTaskEvents
	Network     *TaskNetwork `json:",omitempty"` // from the latest run; nil if the task uses the node's address
}

// Events that the servers interpret.
const (
	EventStarted       = "Started"
	EventShutdownDelay = "Waiting for shutdown delay"
	// EventProvider reports where a model with a GPU runs. EventCPUFallback replaces it if the CPU does the main work.
	EventProvider    = "Execution Provider"
	EventCPUFallback = "CPU Fallback"
	// DetailGroupDelay is set in an EventShutdownDelay that includes the group's delay.
	DetailGroupDelay = "group_delay"
)

// Leaving reports whether the task is running but has begun its shutdown delay, so that its services must be withdrawn.
// The group result is true if that applies to the group's services too. The receiver may be nil.
func (s *TaskState) Leaving() (task, group bool) {
	if s == nil || s.State != TaskStateRunning {
		return false, false
	}
	for _, e := range slices.Backward(s.Events) {
		switch {
		case e == nil:
		case e.Type == EventStarted:
			return false, false
		case e.Type == EventShutdownDelay:
			return true, e.Details[DetailGroupDelay] != ""
		}
	}
	return false, false
}

// MaxTaskEvents limits TaskState.Events; the oldest are dropped first.
const MaxTaskEvents = 10

// TaskEvent is one line of a task's history. Types are Nomad's: Received, Task
// Setup, Downloading Artifacts, Started, Terminated, Restarting, Not Restarting,
// Killing, Killed, Driver Failure, Failed Artifact Download, Failed Validation…
type TaskEvent struct {
	Type           string
	Time           int64 // unix nanoseconds
	DisplayMessage string
	Details        map[string]string
	Message        string
	FailsTask      bool
	ExitCode       int
	Signal         int
}

// AllocMetric records how a placement was chosen, or why it failed.
type AllocMetric struct {
	NodesEvaluated     int
	NodesFiltered      int
	NodesInPool        int
	NodePool           string
	NodesAvailable     map[string]int // by datacenter
	ClassFiltered      map[string]int
	ConstraintFiltered map[string]int
	NodesExhausted     int
	ClassExhausted     map[string]int
	DimensionExhausted map[string]int
	QuotaExhausted     []string
	ScoreMetaData      []*NodeScore
	AllocationTime     time.Duration
	CoalescedFailures  int
}

// NodeScore is one node's score in thousandths; the API shows it as a fraction.
type NodeScore struct {
	NodeID string
	Scores map[string]int64
	Norm   int64
}

// AttrSpot is a node attribute that is "true" if the provider may reclaim the node at short notice. Workloads must
// opt in to such nodes; see MetaSpot.
const AttrSpot = "rx.spot"

// The values of MetaSpot.
const (
	SpotNever   = "never"
	SpotAllow   = "allow"
	SpotRequire = "require"
)

// Spot returns the MetaSpot value that applies to the group.
func (j *Job) Spot(g *TaskGroup) string {
	for _, meta := range []map[string]string{g.Meta, j.Meta} {
		if v := meta[MetaSpot]; v != "" {
			return v
		}
	}
	return SpotNever
}

// Interruption is a provider's notice, relayed by the agent, that a node will be reclaimed. Each new notice drains
// the node.
type Interruption struct {
	Reason string
	At     Time   // when the node will be reclaimed; 0 if the notice is only a warning
	Code   Reason `json:",omitempty"`
}

// InterruptedBy is the drain meta key that holds the reason for an interruption.
const InterruptedBy = "rx_interruption"

// ShuttingDown reports whether the node's agent has announced a shutdown, and the host has not booted since.
func (n *Node) ShuttingDown() bool {
	return n.Interruption != nil && n.Interruption.Code.Or(n.Interruption.Reason) == ReasonShutdown
}

// StaysIneligible is set in the meta of an interruption's drain if an operator also keeps work off the node.
const StaysIneligible = "rx_stays_ineligible"

// IneligibleByNotice reports whether only its interruption notice keeps work off the node.
func (n *Node) IneligibleByNotice() bool {
	if n.Interruption == nil || n.LastDrain == nil {
		return false
	}
	return n.LastDrain.Meta[InterruptedBy] != "" && n.LastDrain.Meta[StaysIneligible] == ""
}
