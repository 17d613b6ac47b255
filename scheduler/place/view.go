package place

import "github.com/rxvision/rxvision/cluster"

// Reader is the cluster state that placement reads. *cluster.Snapshot implements it. Placement always passes nil watch
// sets.
//
// NodesVersion, AllocsVersion and HoldingVersions provide opaque values for detecting changes. For example, if
// NodesVersion returns the same value for two snapshots, their nodes are identical.
type Reader interface {
	Index(ws cluster.WatchSet, tables ...string) uint64
	Nodes(ws cluster.WatchSet, prefix string) []*cluster.Node
	AllocsHolding(ws cluster.WatchSet, nodeID string) []*cluster.Allocation
	AllocsByJob(ws cluster.WatchSet, k cluster.JobKey) []*cluster.Allocation
	Job(ws cluster.WatchSet, k cluster.JobKey) *cluster.Job
	JobVersion(ws cluster.WatchSet, k cluster.JobKey, version uint64) *cluster.Job
	LatestDeployment(ws cluster.WatchSet, k cluster.JobKey) *cluster.Deployment
	Eval(ws cluster.WatchSet, id string) *cluster.Evaluation
	OpenEvalsByJob(k cluster.JobKey) []*cluster.Evaluation
	Claims() []*cluster.Evaluation // open evaluations that hold claims
	RunLimited() bool              // whether any job has a run time limit
	EvalsWaitingForCapacity(fn func(e *cluster.Evaluation) bool)
	SchedulerConfig(ws cluster.WatchSet) *cluster.SchedulerConfiguration
	NodePool(ws cluster.WatchSet, name string) *cluster.NodePool
	FleetHold(ws cluster.WatchSet) *cluster.FleetHold
	NodesVersion() any
	AllocsVersion() any
	HoldingVersions(fn func(nodeID string, version any)) // in node ID order
	Usage(ws cluster.WatchSet, namespace string) *cluster.Usage
	Allowance(namespace string, usage func(namespace string) *cluster.Usage) *cluster.Allowance
	Borrowed(namespace string) []cluster.Borrowed
	ParallelChildren(child *cluster.Job) (limit, running int)
	HostVolumesByName(namespace, name string) []*cluster.HostVolume
	CSIVolume(ws cluster.WatchSet, namespace, id string) *cluster.CSIVolume
	CSIClaims(namespace, volumeID string) []cluster.CSIClaim
	GroupVolumeClaims(k cluster.JobKey, group, source string) []*cluster.VolumeClaim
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
