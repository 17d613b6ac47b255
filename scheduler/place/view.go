package place

import (
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Reader is the cluster state that placement reads. *state.Snapshot implements it. Placement always passes nil watch
// sets.
//
// NodesVersion, AllocsVersion and HoldingVersions provide opaque values for detecting changes. For example, if
// NodesVersion returns the same value for two snapshots, their nodes are identical.
type Reader interface {
	Index(ws state.WatchSet, tables ...string) uint64
	Nodes(ws state.WatchSet, prefix string) []*cluster.Node
	AllocsHolding(ws state.WatchSet, nodeID string) []*cluster.Allocation
	AllocsByJob(ws state.WatchSet, k cluster.JobKey) []*cluster.Allocation
	Job(ws state.WatchSet, k cluster.JobKey) *cluster.Job
	JobVersion(ws state.WatchSet, k cluster.JobKey, version uint64) *cluster.Job
	LatestDeployment(ws state.WatchSet, k cluster.JobKey) *cluster.Deployment
	Eval(ws state.WatchSet, id string) *cluster.Evaluation
	OpenEvalsByJob(k cluster.JobKey) []*cluster.Evaluation
	Claims() []*cluster.Evaluation // open evaluations that hold claims
	RunLimited() bool              // whether any job has a run time limit
	EvalsWaitingForCapacity(fn func(e *cluster.Evaluation) bool)
	SchedulerConfig(ws state.WatchSet) *cluster.SchedulerConfiguration
	NodePool(ws state.WatchSet, name string) *cluster.NodePool
	Namespace(ws state.WatchSet, name string) *cluster.Namespace
	FleetHold(ws state.WatchSet) *cluster.FleetHold
	NodesVersion() any
	AllocsVersion() any
	HoldingVersions(fn func(nodeID string, version any)) // in node ID order
	Usage(ws state.WatchSet, namespace string) *state.Usage
	Allowance(namespace string, usage func(namespace string) *state.Usage) *state.Allowance
	Borrowed(namespace string) []state.Borrowed
	TakesTurns(j *cluster.Job) bool
	FairShare() bool
	TeamReader
	ParallelChildren(child *cluster.Job) (limit, running int)
	Prerequisites(j *cluster.Job) (waitsFor, failure string)
	HostVolumesByName(namespace, name string) []*cluster.HostVolume
	CSIVolume(ws state.WatchSet, namespace, id string) *cluster.CSIVolume
	CSIClaims(namespace, volumeID string) []cluster.CSIClaim
	GroupVolumeClaims(k cluster.JobKey, group, source string) []*cluster.VolumeClaim
}

// TeamReader is the part of a Reader that only the fair-share policy uses.
type TeamReader interface {
	IsTeam(name string) bool
	GPULimits(namespace string) (quota, most *int64)
	Namespaces(ws state.WatchSet, prefix string) []*cluster.Namespace
	RecentUses() []*cluster.RecentUse
	OpenEvals(ws state.WatchSet) []*cluster.Evaluation
	AllocsOf(j *cluster.Job) []*cluster.Allocation
}

// A View is a snapshot prepared for placement. Each plan sees the placements of earlier plans from the same view, so
// several jobs can be planned on one snapshot without conflicts. A View is not safe for concurrent use.
type View struct {
	*Cache
	// number identifies the view and starts at 1. Cache entries refer to a view by this number, because a pointer to
	// the view would keep the snapshot in memory.
	number    uint64
	reader    Reader
	config    *cluster.SchedulerConfiguration
	fleetHold *cluster.FleetHold // if set, allocations on disconnected nodes are not replaced
	index     uint64

	tenants tenants
	round   *round // nil unless the view plans a round

	claimSets    []*claimSet               // claims of all evaluations
	reservations reservations              // backfill reservations
	lowest       []int                     // see lowestPriorities
	movers       int                       // number of movable allocations; set by lowestPriorities
	failedMoves  map[consolidationKey]bool // cache of failed consolidations
	evictions    map[string]bool           // IDs of allocations preempted by this view's plans
	stopping     map[string]bool           // IDs of allocations stopped by this view's plans
	updated      map[string]bool           // IDs of allocations updated in place by this view's plans
}

// NewView returns a view of r with an empty cache.
func NewView(r Reader) *View { return new(Cache).View(r) }
