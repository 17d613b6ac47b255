package cluster

import (
	"slices"
	"strings"

	"github.com/hashicorp/go-memdb"

	"github.com/rxvision/rxvision/cluster/internal/engine"
	"github.com/rxvision/rxvision/cluster/internal/engine/codec"
)

// WatchSet records what a caller has read from a Snapshot. Its Watch method blocks until any of that data changes. A
// nil WatchSet records nothing.
type WatchSet = memdb.WatchSet

// Table names. A blocking query passes them to Snapshot.Index to wait for a table to change.
const (
	TableIndex         = "index"
	TableNodes         = "nodes"
	TableJobs          = "jobs"
	TableJobVersions   = "job_versions"
	TableSubmissions   = "job_submissions"
	TableSummaries     = "job_summaries"
	TableEvals         = "evals"
	TableAllocs        = "allocs"
	TableDeployments   = "deployments"
	TableModels        = "models"
	TableModelVersions = "model_versions"
	TableScheduler     = "scheduler_config"
	TableResults       = "results"
	TableFleetHold     = "fleet_hold"
	TableServers       = "servers"
	TableAutopilot     = "autopilot_config"
	TableClusterMeta   = "cluster_meta"

	TablePeriodicLaunches = "periodic_launches"
	TableScalingEvents    = "scaling_events"
)

// IndexCapacity can be passed to Snapshot.Index in place of a table name. The result is the last log index at which
// capacity may have become available. That index advances when an allocation finishes, a node joins or changes, a limit
// rises, or a reservation is released.
const IndexCapacity = "capacity"

// Table describes one table of the state. The Record field is the byte that identifies the table's records in a
// snapshot file. If Nomad has the same table, the byte has the same value as in Nomad. The New function returns an
// empty record.
type Table struct {
	Name   string
	Record byte
	New    func() any
	key    func(any) string
	// by defines the secondary indexes. Each function returns the value under which a record is indexed, or "" to leave
	// the record out of that index.
	by    map[string]func(any) string
	pack  func(*codec.Interner, any) // optional; compacts a record before it is stored
	ended func(any) (int64, bool)    // see engine.Schema.Ended

	number int // position in allTables
	schema *engine.Schema
}

// newSchema describes the table to the engine.
func (t *Table) newSchema() *engine.Schema {
	s := &engine.Schema{
		Name:  t.Name,
		Key:   t.key,
		Ended: t.ended,
		Encode: func(record any) []byte {
			return codec.Encode(func(b []byte) []byte { return AppendStored(b, record) })
		},
		Decode: func(data []byte) (any, error) {
			record := t.New()
			return record, unmarshal(data, record, nil, true)
		},
	}
	for _, name := range sortedKeys(t.by) {
		s.Indexes = append(s.Indexes, engine.Index{Name: name, Value: t.by[name]})
	}
	return s
}

// IndexEntry holds the index of the last log entry that changed a table. These entries make up the index table.
type IndexEntry struct {
	Table string
	Index uint64
}

const sep = "\x00"

// seq zero-pads n so that lexical order matches numeric order.
func seq(n uint64) string {
	var b [20]byte
	for i := len(b) - 1; i >= 0; i-- {
		b[i] = '0' + byte(n%10)
		n /= 10
	}
	return string(b[:])
}

// Tables lists all tables in the order in which a snapshot holds them.
var Tables = []*Table{
	{
		Name: TableIndex, Record: 2, New: func() any { return new(IndexEntry) },
		key: func(v any) string { return v.(*IndexEntry).Table },
	},
	{
		Name: TableNodes, Record: 0, New: func() any { return new(Node) },
		key: func(v any) string { return v.(*Node).ID },
		by: map[string]func(any) string{
			"pool": func(v any) string { return poolOrDefault(v.(*Node).NodePool) },
			"csi": func(v any) string {
				if n := v.(*Node); len(n.CSIInstances) > 0 {
					return n.ID
				}
				return ""
			},
		},
	},
	{
		Name: TableJobs, Record: 1, New: func() any { return new(Job) },
		key: func(v any) string { j := v.(*Job); return j.Namespace + sep + j.ID },
		by: map[string]func(any) string{
			"launches": func(v any) string {
				if j := v.(*Job); j.Launches() {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
			"pernode": func(v any) string {
				if j := v.(*Job); j.PerNode() && !j.Stop && !j.Spawns() {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
			"limited": func(v any) string {
				if j := v.(*Job); j.RunLimited() && !j.Stop {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
			"scaled": func(v any) string {
				if j := v.(*Job); j.scales() && !j.Stop && !j.Spawns() {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
			"serves": func(v any) string {
				if j := v.(*Job); j.serves() && !j.Stop && !j.Spawns() {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
			"runs": func(v any) string { // running children, by parent
				if j := v.(*Job); j.ParentID != "" && j.Status == JobStatusRunning {
					return j.Namespace + sep + j.ParentID
				}
				return ""
			},
			"token": func(v any) string {
				if j := v.(*Job); j.DispatchIdempotencyToken != "" {
					return j.Namespace + sep + j.ParentID + sep + j.DispatchIdempotencyToken
				}
				return ""
			},
		},
	},
	{
		Name: TableJobVersions, Record: 9, New: func() any { return new(Job) },
		key: func(v any) string { j := v.(*Job); return j.Namespace + sep + j.ID + sep + seq(j.Version) },
		by: map[string]func(any) string{
			"services": func(v any) string {
				if j := v.(*Job); j.hasServices() {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
		},
	},
	{
		Name: TableSubmissions, Record: 29, New: func() any { return new(JobSubmission) },
		key: func(v any) string {
			s := v.(*JobSubmission)
			return s.Namespace + sep + s.JobID + sep + seq(s.Version)
		},
	},
	{
		Name: TableSummaries, Record: 7, New: func() any { return new(JobSummary) },
		key:  func(v any) string { s := v.(*JobSummary); return s.Namespace + sep + s.JobID },
		pack: func(x *codec.Interner, v any) { v.(*JobSummary).share(x) },
	},
	{
		Name: TableEvals, Record: 3, New: func() any { return new(Evaluation) },
		key:   func(v any) string { return v.(*Evaluation).ID },
		ended: func(v any) (int64, bool) { e := v.(*Evaluation); return e.ModifyTime, e.Terminal() },
		by: map[string]func(any) string{
			"job": func(v any) string { e := v.(*Evaluation); return e.Namespace + sep + e.JobID },
			"open": func(v any) string { // by last change; see OpenEvalsFrom
				if e := v.(*Evaluation); !e.Terminal() {
					return seq(e.ModifyIndex)
				}
				return ""
			},
			"short": func(v any) string { // in queue order; see EvalsWaitingForCapacity
				if e := v.(*Evaluation); e.WaitsForCapacity() {
					return seq(uint64(maxPriority-min(e.Priority, maxPriority))) + seq(e.CreateIndex)
				}
				return ""
			},
			"claims": func(v any) string {
				if e := v.(*Evaluation); len(e.Claims) > 0 && !e.Terminal() {
					return e.ID
				}
				return ""
			},
		},
	},
	{
		Name: TableAllocs, Record: 4, New: func() any { return new(Allocation) },
		key:  func(v any) string { return v.(*Allocation).ID },
		pack: func(_ *codec.Interner, v any) { v.(*Allocation).pack() },
		by: map[string]func(any) string{
			"job":  func(v any) string { a := v.(*Allocation); return a.Namespace + sep + a.JobID },
			"node": func(v any) string { return v.(*Allocation).NodeID },
			"holds": func(v any) string {
				if a := v.(*Allocation); a.Occupies() {
					return a.NodeID
				}
				return ""
			},
			"eval":       func(v any) string { return v.(*Allocation).EvalID },
			"deployment": func(v any) string { return v.(*Allocation).DeploymentID },
			"serving": func(v any) string {
				if s := v.(*Allocation).Serving; s != nil {
					return s.Model
				}
				return ""
			},
		},
	},
	{
		Name: TableDeployments, Record: 10, New: func() any { return new(Deployment) },
		key:   func(v any) string { return v.(*Deployment).ID },
		ended: func(v any) (int64, bool) { d := v.(*Deployment); return d.ModifyTime, !d.Active() },
		by: map[string]func(any) string{
			"job": func(v any) string { d := v.(*Deployment); return d.Namespace + sep + d.JobID },
			"active": func(v any) string {
				if d := v.(*Deployment); d.Active() {
					return d.Status
				}
				return ""
			},
		},
	},
	{
		Name: TableModels, Record: 200, New: func() any { return new(Model) },
		key: func(v any) string { return v.(*Model).Name },
	},
	{
		Name: TableModelVersions, Record: 201, New: func() any { return new(ModelVersion) },
		key: func(v any) string { m := v.(*ModelVersion); return m.Model + sep + seq(m.Version) },
		by: map[string]func(any) string{
			"origin": func(v any) string {
				if o := v.(*ModelVersion).Origin; o != nil {
					return o.Namespace + sep + o.JobID
				}
				return ""
			},
		},
	},
	{
		Name: TableScheduler, Record: 13, New: func() any { return new(SchedulerConfiguration) },
		key: func(any) string { return "config" },
	},
	{
		Name: TableFleetHold, Record: 206, New: func() any { return new(FleetHold) },
		key: func(any) string { return "hold" },
	},
	aclPolicyTable,
	aclTokenTable,
	introTokenTable,
	enrollmentTable,
	{
		Name: TableServers, Record: 203, New: func() any { return new(Server) },
		key: func(v any) string { return v.(*Server).ID },
	},
	{
		Name: TableAutopilot, Record: 205, New: func() any { return new(AutopilotConfig) },
		key: func(any) string { return "config" },
	},
	{
		Name: TableClusterMeta, Record: 14, New: func() any { return new(ClusterMeta) },
		key: func(any) string { return "meta" },
	},
	{
		Name: TablePeriodicLaunches, Record: 6, New: func() any { return new(PeriodicLaunch) },
		key: func(v any) string { l := v.(*PeriodicLaunch); return l.Namespace + sep + l.ID },
	},
	namespaceTable,
	quotaTable,
	aclRoleTable,
	authMethodTable,
	bindingRuleTable,
	sealedSecretTable,
	oneTimeTokenTable,
	rootKeyTable,
	variableTable,
	nodePoolTable,
	hostVolumeTable,
	csiVolumeTable,
	csiAttachmentTable,
	volumeClaimTable,
	costLedgerTable,
	costTable,
	gpuHoldingTable,
	{
		Name: TableScalingEvents, Record: 19, New: func() any { return new(JobScaling) },
		key: func(v any) string { s := v.(*JobScaling); return s.Namespace + sep + s.JobID },
	},
	{
		Name: TableResults, Record: 202, New: func() any { return new(resultEntry) },
		key: func(v any) string { return v.(*resultEntry).RequestID },
	},
}

// allTables lists Tables followed by the derived tables, which snapshots omit.
var allTables = append(slices.Clip(Tables), usageTable)

// tableByName indexes allTables. Its initializer also sets each table's number and schema.
var tableByName = func() map[string]*Table {
	byName := map[string]*Table{}
	for i, t := range allTables {
		t.number = i
		t.schema = t.newSchema()
		byName[t.Name] = t
	}
	return byName
}()

// State is a region's replicated state. Apply and ApplyBatch must be called from a single goroutine. Snapshot is safe
// for concurrent use.
type State struct {
	hub        *hub
	abandoned  chan struct{}
	entries    []appliedEntry // reused by every batch
	edits      engine.Edit    // writes so far
	seq        uint64         // sequence number of the newest result
	resultPos  map[string]int // request ID → position in the results
	maxResults int            // maximum number of results
	shared     *codec.Interner
	nodeUsages map[string]*NodeUsage // usage cache by node ID
}

// NewState returns an empty state.
func NewState() *State {
	s := &State{
		hub: newHub(), abandoned: make(chan struct{}), resultPos: map[string]int{}, maxResults: MaxResults,
		shared: codec.NewInterner(internBits), nodeUsages: map[string]*NodeUsage{},
	}
	v := &view{hub: s.hub}
	for _, t := range allTables {
		v.rows = append(v.rows, engine.NewRows(tableByName[t.Name].schema))
	}
	s.hub.current.Store(v)
	return s
}

// Abandon wakes every blocking query on this state and ends all subscriptions. It is called when a restored snapshot
// replaces the state.
func (s *State) Abandon() {
	close(s.abandoned)
	s.hub.feed.End(ErrAbandoned)
}

// Snapshot returns a consistent view that later commands do not change.
func (s *State) Snapshot() *Snapshot {
	return &Snapshot{txn: s.hub.current.Load(), abandoned: s.abandoned}
}

// Snapshot is a consistent view of a State and is safe for concurrent use. Its records are shared and must not be
// modified. Most read methods take an optional WatchSet, which fires when the method's result changes. Lookups return
// nil for missing records.
type Snapshot struct {
	txn       *view
	abandoned <-chan struct{}
	pending   []*ModelVersion // see WithPendingVersion
}

// Abandoned returns a channel that is closed when the underlying state is replaced.
func (s *Snapshot) Abandoned() <-chan struct{} { return s.abandoned }

// Index returns the last log index at which any of the given tables changed. If no tables are given, it considers all.
func (s *Snapshot) Index(ws WatchSet, tables ...string) uint64 {
	var max uint64
	if len(tables) == 0 {
		for _, e := range s.txn.index {
			if e.Index > max {
				max = e.Index
			}
		}
		if ws != nil {
			s.txn.watchIndex(ws, "", true)
		}
		return max
	}
	for _, t := range tables {
		if i := s.txn.indexOf(t); i > max {
			max = i
		}
		if ws != nil {
			s.txn.watchIndex(ws, t, false)
		}
	}
	return max
}

// Node returns a node by its full ID.
func (s *Snapshot) Node(ws WatchSet, id string) *Node {
	return first[Node](s.txn, ws, TableNodes, "id", id)
}

// Nodes returns the nodes whose ID starts with prefix, sorted by ID.
func (s *Snapshot) Nodes(ws WatchSet, prefix string) []*Node {
	return list[Node](s.txn, ws, TableNodes, "id_prefix", prefix)
}

// Job returns the current version of a job.
func (s *Snapshot) Job(ws WatchSet, k JobKey) *Job {
	return first[Job](s.txn, ws, TableJobs, "id", k.Namespace, k.ID)
}

// Jobs returns the jobs in a namespace ("*" for all) whose ID starts with prefix, sorted by namespace and ID.
func (s *Snapshot) Jobs(ws WatchSet, namespace, prefix string) []*Job {
	if namespace != "*" {
		return list[Job](s.txn, ws, TableJobs, "id_prefix", namespace, prefix)
	}
	all := list[Job](s.txn, ws, TableJobs, "id_prefix", "")
	if prefix == "" {
		return all
	}
	var out []*Job
	for _, j := range all {
		if strings.HasPrefix(j.ID, prefix) {
			out = append(out, j)
		}
	}
	return out
}

// JobVersion returns one version of a job.
func (s *Snapshot) JobVersion(ws WatchSet, k JobKey, version uint64) *Job {
	return first[Job](s.txn, ws, TableJobVersions, "id", k.Namespace, k.ID, seq(version))
}

// JobVersions returns the stored versions of a job, newest first.
func (s *Snapshot) JobVersions(ws WatchSet, k JobKey) []*Job {
	return reverse(list[Job](s.txn, ws, TableJobVersions, "id_prefix", k.Namespace, k.ID, ""))
}

// Submission returns the source of a job version.
func (s *Snapshot) Submission(ws WatchSet, k JobKey, version uint64) *JobSubmission {
	return first[JobSubmission](s.txn, ws, TableSubmissions, "id", k.Namespace, k.ID, seq(version))
}

// Summary returns a job's counts.
func (s *Snapshot) Summary(ws WatchSet, k JobKey) *JobSummary {
	return first[JobSummary](s.txn, ws, TableSummaries, "id", k.Namespace, k.ID)
}

// Eval returns an evaluation by its full ID.
func (s *Snapshot) Eval(ws WatchSet, id string) *Evaluation {
	return first[Evaluation](s.txn, ws, TableEvals, "id", id)
}

// Evals returns the evaluations whose ID starts with prefix, sorted by ID.
func (s *Snapshot) Evals(ws WatchSet, prefix string) []*Evaluation {
	return list[Evaluation](s.txn, ws, TableEvals, "id_prefix", prefix)
}

// EvalsByJob returns a job's evaluations.
func (s *Snapshot) EvalsByJob(ws WatchSet, k JobKey) []*Evaluation {
	return list[Evaluation](s.txn, ws, TableEvals, "job", k.Namespace, k.ID)
}

// OpenEvalsByJob returns a job's non-terminal evaluations.
func (s *Snapshot) OpenEvalsByJob(k JobKey) (open []*Evaluation) {
	q := newQuery(TableEvals, "job", []string{k.Namespace, k.ID})
	s.txn.rows[q.table.number].ScanStored(q.Query, func(stored any) bool {
		if e, ok := stored.(*Evaluation); ok { // skips terminal evaluations, which are stored as *engine.Frozen
			open = append(open, e)
		}
		return true
	})
	return open
}

// Ended holds the ID of a terminal record and its finish time in Unix nanoseconds.
type Ended struct {
	ID string
	At int64
}

// EndedEvals lists a job's terminal evaluations without decoding them.
func (s *Snapshot) EndedEvals(k JobKey) []Ended { return s.txn.ended(TableEvals, k) }

// EndedDeployments lists a job's terminal deployments without decoding them.
func (s *Snapshot) EndedDeployments(k JobKey) []Ended { return s.txn.ended(TableDeployments, k) }

// OpenEvals returns the pending and blocked evaluations, ordered by last change.
func (s *Snapshot) OpenEvals(ws WatchSet) []*Evaluation {
	return list[Evaluation](s.txn, ws, TableEvals, "open_prefix", "")
}

// OpenEvalsFrom returns the open evaluations that were modified at or after the given log index. A reader can use it to
// fetch only what changed since an older snapshot. The watch set fires when any open evaluation changes or finishes,
// and may fire spuriously.
func (s *Snapshot) OpenEvalsFrom(ws WatchSet, index uint64) (open []*Evaluation) {
	q := newQuery(TableEvals, "open_prefix", nil)
	rows := s.txn.rows[q.table.number]
	rows.ScanFrom(q.Index, seq(index), func(record any) bool {
		open = append(open, record.(*Evaluation))
		return true
	})
	// The secondary index "open" is keyed by ModifyIndex, so it changes whenever an open evaluation does. The watch can
	// therefore compare that index instead of the records.
	if ws != nil {
		s.txn.hub.watch(ws, q, func(now *view) bool {
			return rows.SameIndex(now.rows[q.table.number], q.Index)
		})
	}
	return open
}

// Alloc returns an unpacked allocation by its full ID. List methods return packed allocations; see
// Allocation.Unpacked.
func (s *Snapshot) Alloc(ws WatchSet, id string) *Allocation {
	if a := first[Allocation](s.txn, ws, TableAllocs, "id", id); a != nil {
		return a.Unpacked()
	}
	return nil
}

// NodeOf returns an allocation's node ID, or "" if the allocation does not exist.
func (s *Snapshot) NodeOf(allocID string) string {
	if a := first[Allocation](s.txn, nil, TableAllocs, "id", allocID); a != nil {
		return a.NodeID
	}
	return ""
}

// Allocs returns the allocations whose ID starts with prefix, sorted by ID.
func (s *Snapshot) Allocs(ws WatchSet, prefix string) []*Allocation {
	return list[Allocation](s.txn, ws, TableAllocs, "id_prefix", prefix)
}

// AllocsByJob returns a job's allocations, including those of purged jobs with the same key.
func (s *Snapshot) AllocsByJob(ws WatchSet, k JobKey) []*Allocation {
	return list[Allocation](s.txn, ws, TableAllocs, "job", k.Namespace, k.ID)
}

// AllocsByNode returns a node's allocations, terminal ones included.
func (s *Snapshot) AllocsByNode(ws WatchSet, nodeID string) []*Allocation {
	return list[Allocation](s.txn, ws, TableAllocs, "node", nodeID)
}

// AllocsHolding returns the allocations that hold resources on a node.
func (s *Snapshot) AllocsHolding(ws WatchSet, nodeID string) []*Allocation {
	return list[Allocation](s.txn, ws, TableAllocs, "holds", nodeID)
}

// AllocsByEval returns the allocations that an evaluation placed.
func (s *Snapshot) AllocsByEval(ws WatchSet, evalID string) []*Allocation {
	return list[Allocation](s.txn, ws, TableAllocs, "eval", evalID)
}

// AllocsByDeployment returns a deployment's allocations.
func (s *Snapshot) AllocsByDeployment(ws WatchSet, id string) []*Allocation {
	return list[Allocation](s.txn, ws, TableAllocs, "deployment", id)
}

// AllocsServing returns the allocations that serve a model ("": any model), sorted by model.
func (s *Snapshot) AllocsServing(ws WatchSet, model string) []*Allocation {
	if model == "" {
		return list[Allocation](s.txn, ws, TableAllocs, "serving_prefix", "")
	}
	return list[Allocation](s.txn, ws, TableAllocs, "serving", model)
}

// serves reports whether any task of the job serves a model.
func (j *Job) serves() bool {
	return slices.ContainsFunc(j.TaskGroups, func(g *TaskGroup) bool {
		return g != nil && slices.ContainsFunc(g.Tasks, func(t *Task) bool { return t != nil && t.Model != nil })
	})
}

// JobsServing returns the active jobs that serve models, even if they have no allocations.
func (s *Snapshot) JobsServing(ws WatchSet) []*Job {
	return list[Job](s.txn, ws, TableJobs, "serves_prefix")
}

// Deployment returns a deployment by its full ID.
func (s *Snapshot) Deployment(ws WatchSet, id string) *Deployment {
	return first[Deployment](s.txn, ws, TableDeployments, "id", id)
}

// Deployments returns the deployments whose ID starts with prefix, sorted by ID.
func (s *Snapshot) Deployments(ws WatchSet, prefix string) []*Deployment {
	return list[Deployment](s.txn, ws, TableDeployments, "id_prefix", prefix)
}

// ActiveDeployments returns the running and paused deployments.
func (s *Snapshot) ActiveDeployments(ws WatchSet) []*Deployment {
	return list[Deployment](s.txn, ws, TableDeployments, "active_prefix", "")
}

// DeploymentsByJob returns a job's deployments.
func (s *Snapshot) DeploymentsByJob(ws WatchSet, k JobKey) []*Deployment {
	return list[Deployment](s.txn, ws, TableDeployments, "job", k.Namespace, k.ID)
}

// LatestDeployment returns the job's newest deployment.
func (s *Snapshot) LatestDeployment(ws WatchSet, k JobKey) *Deployment {
	var latest *Deployment
	for _, d := range s.DeploymentsByJob(ws, k) {
		if latest == nil || d.CreateIndex > latest.CreateIndex {
			latest = d
		}
	}
	return latest
}

// Model returns a model by name.
func (s *Snapshot) Model(ws WatchSet, name string) *Model {
	return first[Model](s.txn, ws, TableModels, "id", name)
}

// Models returns all models, sorted by name.
func (s *Snapshot) Models(ws WatchSet) []*Model {
	return list[Model](s.txn, ws, TableModels, "id_prefix", "")
}

// ModelVersion returns one version of a model.
func (s *Snapshot) ModelVersion(ws WatchSet, model string, version uint64) *ModelVersion {
	return first[ModelVersion](s.txn, ws, TableModelVersions, "id", model, seq(version))
}

// ModelVersions returns a model's versions, newest first.
func (s *Snapshot) ModelVersions(ws WatchSet, model string) []*ModelVersion {
	return reverse(list[ModelVersion](s.txn, ws, TableModelVersions, "id_prefix", model, ""))
}

// SchedulerConfig returns the scheduler settings, or the defaults if never set.
func (s *Snapshot) SchedulerConfig(ws WatchSet) *SchedulerConfiguration {
	if c := first[SchedulerConfiguration](s.txn, ws, TableScheduler, "id", "config"); c != nil {
		return c
	}
	return &SchedulerConfiguration{SchedulerAlgorithm: "binpack"}
}

// TableOf returns the table with the given record byte, or nil.
func TableOf(record byte) *Table {
	for _, t := range Tables {
		if t.Record == record {
			return t
		}
	}
	return nil
}
