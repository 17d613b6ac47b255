package cluster

import (
	"fmt"
	"strconv"
	"strings"
	"time"
)

// MaxGang limits the size of a gang, whose placements must fit in one log entry.
const MaxGang = 384

// Gang makes a group's allocations run together or not at all. It is configured by the group's meta keys rx_gang,
// rx_topology and rx_topology_required.
type Gang struct {
	// Topology lists node attributes that describe a node's location, from the narrowest to the widest. For example,
	// with ${meta.rack} and ${meta.zone}, the scheduler tries to place all members in one rack, and failing that, in
	// one zone.
	Topology []string
	// Required makes the gang wait unless all of its nodes have the same value for at least the widest attribute. If
	// Required is false, Topology is only a preference.
	Required bool
}

// GangPort is the label of the port at which a gang's members reach each other. Every gang gets such a port, unless its
// network mode is none.
const GangPort = "rx_gang"

// GangInterface is the name of the interface that connects the members of a gang, if they have network namespaces.
const GangInterface = "gang0"

// GangAddress returns a member's IP address on GangInterface, in the subnet 198.19.254.0/23. That subnet is never
// routed (RFC 2544).
func GangAddress(rank int) string { return fmt.Sprintf("198.19.%d.%d", 254+(rank+1)/256, (rank+1)%256) }

// GangMembers describes the allocations that were placed together.
type GangMembers struct {
	ID        string   // of the allocation with rank 0
	Addresses []string // of each rank's GangPort, as IP:PORT
}

// SavesOnStop reports whether the group is a gang or has checkpoints. Its main tasks then get the same signal and grace
// period at every stop as at a preemption.
func (g *TaskGroup) SavesOnStop() bool { return g.Gang != nil || g.Checkpoints != nil }

// Default and maximum grace period between a preemption notice and the kill signal.
const (
	DefaultPreemptGrace = 30 * time.Second
	MaxPreemptGrace     = time.Hour
)

// PreemptPolicy controls how a group's allocations are preempted. It is configured by the group's meta keys
// rx_preemptible, rx_movable, rx_min_runtime, rx_preempt_grace and rx_preempt_signal.
type PreemptPolicy struct {
	Never bool `json:",omitempty"` // never preempted
	// Reclaim allows even a job of equal priority to preempt the allocations in order to take back borrowed quota.
	Reclaim    bool          `json:",omitempty"`
	Move       bool          `json:",omitempty"` // may be migrated to make room, or to empty a node
	MinRuntime time.Duration `json:",omitempty"` // minimum run time before preemption
	Grace      time.Duration `json:",omitempty"` // from the notice to the kill signal; 0: DefaultPreemptGrace
	Signal     string        `json:",omitempty"` // signal sent as the notice; "": SIGTERM
}

// PreemptGrace returns how long the group's allocations may run after a preemption notice. In a group that saves its
// work, the default is at least the longest kill timeout of the main tasks.
func (g *TaskGroup) PreemptGrace() time.Duration {
	if g.Preempt != nil && g.Preempt.Grace > 0 {
		return min(g.Preempt.Grace, MaxPreemptGrace)
	}
	grace := DefaultPreemptGrace
	for _, t := range g.Tasks {
		if g.SavesOnStop() && t.Lifecycle == nil {
			grace = max(grace, t.KillTimeout)
		}
	}
	return grace
}

// Claim reserves resources for a future allocation while other allocations still hold them. A claim is stored in an
// evaluation. Until that evaluation finishes, jobs of equal or lower priority cannot use the resources.
type Claim struct {
	AllocID    string // ID of the future allocation
	Name       string // JOB.GROUP[INDEX]
	TaskGroup  string
	JobVersion uint64
	NodeID     string
	Resources  *AllocatedResources
	Awaits     []string // IDs of allocations that still hold the resources
	Preempts   []string // IDs of allocations preempted for the claim, on any node
}

// Limits on the checkpoints that an allocation reports.
const (
	MaxCheckpoints    = 64 // per allocation; each task has at most one
	MaxCheckpointPath = 1024
)

// Checkpoint is a point from which a task can resume, as reported by the task.
type Checkpoint struct {
	Step int64
	Time Time
	Path string // as reported; at most MaxCheckpointPath bytes
}

// LastCheckpoint returns the time of the newest checkpoint that the allocation reported or resumed from, or 0.
func (a *Allocation) LastCheckpoint() (at Time) {
	for _, c := range a.Checkpoints {
		at = max(at, c.Time)
	}
	return at
}

// IndexOf returns INDEX from an allocation name JOB.GROUP[INDEX], or -1 if there is none. In a gang, the index is the
// member's rank.
func IndexOf(name string) int {
	open := strings.LastIndexByte(name, '[')
	if open < 0 || !strings.HasSuffix(name, "]") {
		return -1
	}
	i, err := strconv.Atoi(name[open+1 : len(name)-1])
	if err != nil {
		return -1
	}
	return i
}
