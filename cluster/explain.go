package cluster

// The types in this file explain why a job is waiting, or what would happen if it were registered. They are never
// stored: the scheduler computes them from one snapshot and the API returns them.

// MaxExplained limits each list in an explanation. Fields such as MoreRuns count the omitted items.
const MaxExplained = 10

// Explanation describes a job's running and waiting allocations and the scheduler's next plan for it. The job need
// not be registered.
type Explanation struct {
	Namespace, JobID, Type string
	Status                 string // "" if the job is not registered
	Version                uint64 // the job version being explained
	Priority               int
	Stop                   bool `json:",omitempty"` // the job is stopped
	// Spawns is "periodic" or "parameterized" if the job creates child jobs instead of running allocations itself.
	Spawns      string `json:",omitempty"`
	Index       uint64 // index of the snapshot
	Time        Time   // when the explanation was computed
	Groups      []*GroupStatus
	Waits       []*Wait           `json:",omitempty"` // reasons for waiting other than capacity
	Preempts    []*Victim         `json:",omitempty"` // allocations that the next plan preempts
	Evaluations []*OpenEvaluation `json:",omitempty"` // oldest first
	Queue       *QueuePosition    `json:",omitempty"` // nil: not in the scheduler's queue
	Quota       *QuotaStatus      `json:",omitempty"` // nil: the namespace has no quota
}

// GroupStatus describes the allocations of one task group.
type GroupStatus struct {
	Name     string
	Desired  int
	Running  int  // number of running allocations
	Starting int  `json:",omitempty"` // placed, not running yet
	Ending   int  `json:",omitempty"` // asked to stop, not yet finished
	Unknown  int  `json:",omitempty"` // on disconnected nodes
	Done     int  `json:",omitempty"` // completed and not to be replaced
	Failed   int  `json:",omitempty"` // failed, and not replaced (yet)
	Gang     bool `json:",omitempty"`

	Runs     []*NodeShare `json:",omitempty"` // nodes with running or starting allocations
	MoreRuns int          `json:",omitempty"` // nodes omitted from Runs

	Queued     int             // allocations that cannot be placed now
	Places     []*PlannedAlloc `json:",omitempty"` // planned placements, including claims
	MorePlaces int             `json:",omitempty"`

	Failure   *AllocMetric    `json:",omitempty"` // metrics of the first failed placement
	Nodes     *NodeCounts     `json:",omitempty"` // set if Queued > 0
	Filters   []*NodeReason   `json:",omitempty"` // why nodes could not run the group even if they were empty
	Shortages []*Shortage     `json:",omitempty"` // every resource that the remaining nodes are short of
	Unfit     []*UnfitDevice  `json:",omitempty"` // matching devices that are out of service
	MoreUnfit int             `json:",omitempty"`
	Holders   []*Holder       `json:",omitempty"` // jobs that hold the scarce resources
	Others    *Holder         `json:",omitempty"` // sum of the jobs omitted from Holders
	Preempt   *PreemptVerdict `json:",omitempty"`
	Start     *Start          `json:",omitempty"` // nil: no allocation is waiting
}

// NodeShare counts a group's allocations on one node.
type NodeShare struct {
	NodeID, NodeName string
	Allocs           int
	Since            Time // start of the earliest allocation
}

// PlannedAlloc is an allocation that the next plan places.
type PlannedAlloc struct {
	Name             string
	NodeID, NodeName string
	Devices          []*PlannedDevice `json:",omitempty"`
	CPU, MemoryMB    int64
	Ports            []int        `json:",omitempty"`
	Scores           []*NodeScore `json:",omitempty"` // the best-scoring nodes, starting with the chosen one
	Claim            bool         `json:",omitempty"` // waits for other allocations to release the resources
	Awaits           int          `json:",omitempty"` // allocations that must finish first
}

// PlannedDevice is a device, or a share of one.
type PlannedDevice struct {
	ID      string
	Kind    string // VENDOR/TYPE/NAME
	Ordinal int    // position among the node's devices of this vendor and type
	// Milli and MiB are the size of a share, in thousandths and in memory. Both are 0 for a whole device.
	Milli int64 `json:",omitempty"`
	MiB   int64 `json:",omitempty"`
}

// NodeCounts counts the region's nodes by the reason why they cannot run a group. If several reasons apply to a node,
// only the first is counted.
type NodeCounts struct {
	Total       int
	NotReady    map[string]int `json:",omitempty"` // by reason: down, disconnected, initializing, ineligible, draining
	OtherPool   int            `json:",omitempty"`
	OtherCenter int            `json:",omitempty"` // in another datacenter
	Filtered    int            `json:",omitempty"`
	Full        int            `json:",omitempty"` // feasible, but out of capacity
	Free        int            `json:",omitempty"` // have capacity for one more allocation
}

// A Filter is the code of a NodeReason.
type Filter string

// The values of Filter.
const (
	FilterMissingDrivers Filter = "missing-drivers"
	FilterMissingDevices Filter = "missing-devices"
	FilterDistinct       Filter = "distinct" // distinct_hosts or distinct_property
	FilterOther          Filter = "other"
)

// NodeReason is a reason why some nodes were filtered out.
type NodeReason struct {
	Code     Filter `json:",omitempty"`
	Reason   string // in Nomad's wording
	Nodes    int
	Examples []string `json:",omitempty"` // node names
}

// Shortage describes an exhausted resource. Free and Total are summed over the affected nodes.
type Shortage struct {
	What     string   // cpu, memory, disk, a requested device name, or a port problem
	Unit     string   // MHz, MiB, devices, milli; "" where there is no amount
	Nodes    int      // number of affected nodes
	Examples []string `json:",omitempty"`
	Asked    int64    // requested per allocation
	// Most is the largest amount that is free on a single node. If the group requests a share of a device, it is the
	// largest amount that is free on a single device.
	Most  int64
	Free  int64
	Total int64
}

// UnfitDevice is a device that is out of service.
type UnfitDevice struct {
	NodeID, NodeName, DeviceID string
	Order                      string `json:",omitempty"` // "cordon" if cordoned by an operator
	Why                        string
}

// Holder is a job that holds resources which a waiting group needs, on nodes that could run the group. Namespace and
// JobID are empty if the caller is not allowed to see them.
type Holder struct {
	Namespace, JobID string
	Jobs             int  `json:",omitempty"` // number of jobs, if several are merged
	Hidden           bool `json:",omitempty"` // the caller may not see the namespace, so names are omitted
	Own              bool `json:",omitempty"` // the job being explained
	Claim            bool `json:",omitempty"` // the job has claimed the resources but is not running yet
	// Reserved is true if the scheduler has set the resources aside for the job from a future time, which is in the
	// Since field. Jobs that will finish before then may still use the resources.
	Reserved      bool `json:",omitempty"`
	Priority      int
	Allocs, Nodes int
	Milli         int64       `json:",omitempty"` // thousandths of the scarce devices
	CPU, MemoryMB int64       `json:",omitempty"` // set only if the waiting group is short of them
	DiskMB        int64       `json:",omitempty"`
	Ports         int         `json:",omitempty"`
	Since         Time        // actual or planned start of the earliest allocation
	Until         Time        `json:",omitempty"` // when the last allocation is due to finish; 0 if unknown
	Preemptible   int         // allocations that could be preempted
	Obstacles     []*Obstacle `json:",omitempty"` // why the rest cannot be preempted
}

// Join merges o into h. It clears Nodes, because the combined node count is unknown.
func (h *Holder) Join(o *Holder) {
	h.Jobs += max(o.Jobs, 1)
	h.Nodes = 0
	h.Allocs += o.Allocs
	h.Milli += o.Milli
	h.CPU += o.CPU
	h.MemoryMB += o.MemoryMB
	h.DiskMB += o.DiskMB
	h.Ports += o.Ports
	h.Preemptible += o.Preemptible
	h.Priority = max(h.Priority, o.Priority)
}

// Reasons why an allocation cannot be preempted.
const (
	ObstaclePriority   = "priority"      // its job's priority is not low enough
	ObstacleNever      = MetaPreemptible // rx_preemptible is false
	ObstacleMinRuntime = MetaMinRuntime  // its minimum runtime has not elapsed
	ObstacleSystem     = "system"        // it runs on every node
	ObstacleEnding     = "ending"        // it is already stopping
	ObstacleOwn        = "own"           // it belongs to the same job
	ObstacleSwitch     = "switch"        // preemption is off for the job type; see Obstacle.What
	ObstacleAllAtOnce  = "all_at_once"   // all_at_once jobs never preempt
)

// Obstacle is a reason why some allocations cannot be preempted.
type Obstacle struct {
	Kind   string
	What   string `json:",omitempty"`
	Allocs int    `json:",omitempty"`
	Until  Time   `json:",omitempty"` // earliest expiry of a temporary obstacle
}

// PreemptVerdict describes whether preemption could free capacity for one more allocation, or for a whole gang.
type PreemptVerdict struct {
	Helps     bool        // removing some allocations would free enough capacity
	Obstacles []*Obstacle `json:",omitempty"` // why those allocations are not preempted
	Victims   []*Victim   `json:",omitempty"` // the cheapest allocations to preempt
	TooLarge  bool        `json:",omitempty"` // search skipped: too many nodes
}

// Victim is an allocation that is, or would be, preempted.
type Victim struct {
	AllocID, Name           string
	Namespace, JobID, Group string
	NodeID, NodeName        string
	Hidden                  bool   `json:",omitempty"`
	For                     string `json:",omitempty"` // the preempting allocation
	Priority                int
	Since                   Time        // when it started
	Checkpoint              *Checkpoint `json:",omitempty"` // latest checkpoint
	LostSeconds             int64       // runtime since the checkpoint, or since the start
	Milli                   int64       // thousandths of devices that it holds
}

// Kinds of Wait.
const (
	WaitPaused   = "scheduler-paused" // the operator has paused scheduling
	WaitHold     = "hold"             // a FleetHold or a node's grace period has paused replacements
	WaitChildren = "children"         // the limit on parallel children or groups is reached
	WaitAfter    = "after"            // a job in rx_after has not ended
	WaitClaims   = "claims"           // other allocations must release the claimed resources
	WaitEnds     = "ends"             // the allocation being replaced has not finished
	WaitDelay    = "delay"            // a delay must elapse, such as a reschedule delay
	WaitPromote  = "promotion"        // canaries wait to be promoted
	WaitHealth   = "health"           // a deployment is waiting for healthy allocations
	WaitHalted   = "deployment"       // a deployment has failed or is paused
	WaitQuota    = "quota"

	WaitUnreachable = "unreachable" // a gateway cannot connect to a replica that is ready
)

// Wait is a reason, other than capacity, why a job or group is waiting.
type Wait struct {
	Kind   string
	Group  string    `json:",omitempty"`
	Until  Time      `json:",omitempty"` // when the wait ends, if known
	Why    string    `json:",omitempty"` // the scheduler's description
	ID     string    `json:",omitempty"` // ID of the deployment or evaluation
	Awaits []*Victim `json:",omitempty"` // for claims: the allocations that must finish
	More   int       `json:",omitempty"` // number omitted from Awaits
}

// OpenEvaluation is a non-terminal evaluation of the job.
type OpenEvaluation struct {
	ID, Status, TriggeredBy, Description string
	CreateTime                           int64
	WaitUntil                            Time `json:",omitempty"`
}

// QueuePosition is a job's current position in the scheduler's queue. Jobs are ordered by priority. At equal priority,
// jobs with a Claim come first. Further ties favor the namespace that uses less of the region, and then the older job.
// Every placement changes a namespace's usage, so it can change the order.
type QueuePosition struct {
	Position    int // 1 is next
	Of          int // number of waiting jobs
	InPriority  int // position among jobs of the same priority
	OfPriority  int
	InNamespace int // position among jobs in the same namespace
	OfNamespace int
	// Share is the fraction of the region that the namespace uses, for the resource where that fraction is largest. It
	// counts recent usage as well as current usage.
	Share     float64
	Held      float64 // like Share, but current usage only
	Blocked   bool    // no capacity; retried when some frees up
	Planning  bool    `json:",omitempty"` // a worker is planning the job
	Attempts  int     `json:",omitempty"` // number of rejected plans
	WaitUntil Time    `json:",omitempty"` // delayed until this time
	Paused    bool    `json:",omitempty"` // the operator has paused scheduling
}

// QuotaStatus describes a namespace's quota and its usage.
type QuotaStatus struct {
	Quota      string
	Cohort     string   `json:",omitempty"`
	Exceeded   []string `json:",omitempty"` // limits that the job would exceed, in Nomad's wording
	Lines      []*QuotaLine
	Namespaces []*QuotaUser // namespaces that share the quota or the cohort
	More       int          `json:",omitempty"` // number omitted from Namespaces
}

// QuotaLine is one limit, in MHz, MiB or thousandths of devices.
type QuotaLine struct {
	Name string // as written in the quota
	// Whole is true if the quota was written in whole devices. The amounts below are still in thousandths.
	Whole   bool `json:",omitempty"`
	Limit   int64
	Ceiling int64 // Limit plus the amount that may be borrowed
	Used    int64
	Firm    int64 // non-preemptible part of Used
}

// QuotaUser is a namespace that uses a quota or its cohort.
type QuotaUser struct {
	Namespace string
	Hidden    bool `json:",omitempty"`
	Quota     string
	Allocs    int64
	Used      map[string]int64 `json:",omitempty"` // nonzero usage by limit name
}

// Start is an estimate of the earliest time at which a group's waiting allocations can start. It is based on how long
// other jobs have declared that they will run.
type Start struct {
	Now bool
	At  Time `json:",omitempty"` // 0 if unknown or if Now is set
	// Because lists the jobs that must finish first. If the start time is unknown, it lists the jobs that hold the
	// resources and have not declared how long they will run.
	Because []*Holder `json:",omitempty"`
	Never   bool      `json:",omitempty"` // the group would not fit even if all nodes were empty
}
