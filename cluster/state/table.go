package state

import (
	"cmp"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/internal/codec"
	"github.com/rxvision/rxvision/cluster/internal/sorted"
	"github.com/rxvision/rxvision/cluster/state/internal/engine"
)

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
			return codec.Encode(func(b []byte) []byte { return cluster.AppendStored(b, record) })
		},
		Decode: func(data []byte) (any, error) {
			record := t.New()
			return record, codec.Unmarshal(data, record, nil, true)
		},
	}
	for _, name := range sorted.Keys(t.by) {
		s.Indexes = append(s.Indexes, engine.Index{Name: name, Value: t.by[name]})
	}
	return s
}

// IndexEntry holds the index of the last log entry that changed a table. These entries make up the index table.
type IndexEntry struct {
	Table string
	Index uint64
}

// sep separates the parts of a key.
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
		Name: TableNodes, Record: 0, New: func() any { return new(cluster.Node) },
		key: func(v any) string { return v.(*cluster.Node).ID },
		by: map[string]func(any) string{
			"pool": func(v any) string { return cmp.Or(v.(*cluster.Node).NodePool, cluster.DefaultNodePool) },
			"csi": func(v any) string {
				if n := v.(*cluster.Node); len(n.CSIInstances) > 0 {
					return n.ID
				}
				return ""
			},
		},
	},
	{
		Name: TableJobs, Record: 1, New: func() any { return new(cluster.Job) },
		key: func(v any) string { j := v.(*cluster.Job); return j.Namespace + sep + j.ID },
		by: map[string]func(any) string{
			"launches": func(v any) string {
				if j := v.(*cluster.Job); j.Launches() {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
			"awaits": func(v any) string {
				if j := v.(*cluster.Job); len(j.After) > 0 && j.Status == cluster.JobStatusPending {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
			"pernode": func(v any) string {
				if j := v.(*cluster.Job); j.PerNode() && !j.Stop && !j.Spawns() {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
			"limited": func(v any) string {
				if j := v.(*cluster.Job); j.RunLimited() && !j.Stop {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
			"scaled": func(v any) string {
				if j := v.(*cluster.Job); jobScales(j) && !j.Stop && !j.Spawns() {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
			"serves": func(v any) string {
				if j := v.(*cluster.Job); servesModels(j) && !j.Stop && !j.Spawns() {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
			"runs": func(v any) string { // running children, by parent
				if j := v.(*cluster.Job); j.ParentID != "" && j.Status == cluster.JobStatusRunning {
					return j.Namespace + sep + j.ParentID
				}
				return ""
			},
			"token": func(v any) string {
				if j := v.(*cluster.Job); j.DispatchIdempotencyToken != "" {
					return j.Namespace + sep + j.ParentID + sep + j.DispatchIdempotencyToken
				}
				return ""
			},
		},
	},
	{
		Name: TableJobVersions, Record: 9, New: func() any { return new(cluster.Job) },
		key: func(v any) string { j := v.(*cluster.Job); return j.Namespace + sep + j.ID + sep + seq(j.Version) },
		by: map[string]func(any) string{
			"services": func(v any) string {
				if j := v.(*cluster.Job); hasServices(j) {
					return j.Namespace + sep + j.ID
				}
				return ""
			},
		},
	},
	{
		Name: TableSubmissions, Record: 29, New: func() any { return new(cluster.JobSubmission) },
		key: func(v any) string {
			s := v.(*cluster.JobSubmission)
			return s.Namespace + sep + s.JobID + sep + seq(s.Version)
		},
	},
	{
		Name: TableSummaries, Record: 7, New: func() any { return new(cluster.JobSummary) },
		key:  func(v any) string { s := v.(*cluster.JobSummary); return s.Namespace + sep + s.JobID },
		pack: func(x *codec.Interner, v any) { v.(*cluster.JobSummary).Intern(x) },
	},
	{
		Name: TableEvals, Record: 3, New: func() any { return new(cluster.Evaluation) },
		key:   func(v any) string { return v.(*cluster.Evaluation).ID },
		ended: func(v any) (int64, bool) { e := v.(*cluster.Evaluation); return e.ModifyTime, e.Terminal() },
		by: map[string]func(any) string{
			"job": func(v any) string { e := v.(*cluster.Evaluation); return e.Namespace + sep + e.JobID },
			"open": func(v any) string { // by last change; see OpenEvalsFrom
				if e := v.(*cluster.Evaluation); !e.Terminal() {
					return seq(e.ModifyIndex)
				}
				return ""
			},
			"short": func(v any) string { // in queue order; see EvalsWaitingForCapacity
				if e := v.(*cluster.Evaluation); e.WaitsForCapacity() {
					return seq(uint64(cluster.MaxPriority-min(e.Priority, cluster.MaxPriority))) + seq(e.CreateIndex)
				}
				return ""
			},
			"claims": func(v any) string {
				if e := v.(*cluster.Evaluation); len(e.Claims) > 0 && !e.Terminal() {
					return e.ID
				}
				return ""
			},
		},
	},
	{
		Name: TableAllocs, Record: 4, New: func() any { return new(cluster.Allocation) },
		key:  func(v any) string { return v.(*cluster.Allocation).ID },
		pack: func(_ *codec.Interner, v any) { v.(*cluster.Allocation).Pack() },
		by: map[string]func(any) string{
			"job":  func(v any) string { a := v.(*cluster.Allocation); return a.Namespace + sep + a.JobID },
			"node": func(v any) string { return v.(*cluster.Allocation).NodeID },
			"holds": func(v any) string {
				if a := v.(*cluster.Allocation); a.Occupies() {
					return a.NodeID
				}
				return ""
			},
			"stopping": func(v any) string {
				if a := v.(*cluster.Allocation); a.Occupies() && a.ServerTerminal() {
					return a.ID
				}
				return ""
			},
			"eval":       func(v any) string { return v.(*cluster.Allocation).EvalID },
			"deployment": func(v any) string { return v.(*cluster.Allocation).DeploymentID },
			"serving": func(v any) string {
				if s := v.(*cluster.Allocation).Serving; s != nil {
					return s.Model
				}
				return ""
			},
		},
	},
	{
		Name: TableDeployments, Record: 10, New: func() any { return new(cluster.Deployment) },
		key:   func(v any) string { return v.(*cluster.Deployment).ID },
		ended: func(v any) (int64, bool) { d := v.(*cluster.Deployment); return d.ModifyTime, !d.Active() },
		by: map[string]func(any) string{
			"job": func(v any) string { d := v.(*cluster.Deployment); return d.Namespace + sep + d.JobID },
			"active": func(v any) string {
				if d := v.(*cluster.Deployment); d.Active() {
					return d.Status
				}
				return ""
			},
		},
	},
	{
		Name: TableModels, Record: 200, New: func() any { return new(cluster.Model) },
		key: func(v any) string { return v.(*cluster.Model).Name },
	},
	{
		Name: TableModelVersions, Record: 201, New: func() any { return new(cluster.ModelVersion) },
		key: func(v any) string { m := v.(*cluster.ModelVersion); return m.Model + sep + seq(m.Version) },
		by: map[string]func(any) string{
			"origin": func(v any) string {
				if o := v.(*cluster.ModelVersion).Origin; o != nil {
					return o.Namespace + sep + o.JobID
				}
				return ""
			},
		},
	},
	{
		Name: TableScheduler, Record: 13, New: func() any { return new(cluster.SchedulerConfiguration) },
		key: func(any) string { return "config" },
	},
	{
		Name: TableFleetHold, Record: 206, New: func() any { return new(cluster.FleetHold) },
		key: func(any) string { return "hold" },
	},
	aclPolicyTable,
	aclTokenTable,
	introTokenTable,
	enrollmentTable,
	keptCordonTable,
	{
		Name: TableServers, Record: 203, New: func() any { return new(cluster.Server) },
		key: func(v any) string { return v.(*cluster.Server).ID },
	},
	{
		Name: TableAutopilot, Record: 205, New: func() any { return new(cluster.AutopilotConfig) },
		key: func(any) string { return "config" },
	},
	{
		Name: TableClusterMeta, Record: 14, New: func() any { return new(cluster.ClusterMeta) },
		key: func(any) string { return "meta" },
	},
	{
		Name: TablePeriodicLaunches, Record: 6, New: func() any { return new(cluster.PeriodicLaunch) },
		key: func(v any) string { l := v.(*cluster.PeriodicLaunch); return l.Namespace + sep + l.ID },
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
	checkpointTable,
	hostVolumeTable,
	csiVolumeTable,
	csiAttachmentTable,
	volumeClaimTable,
	modelLinkTable,
	mlflowRunTable,
	costLedgerTable,
	costTable,
	gpuHoldingTable,
	fairShareTable,
	recentUseTable,
	consulNameTable,
	aliasMoveTable,
	retiredArtifactTable,
	{
		Name: TableScalingEvents, Record: 19, New: func() any { return new(cluster.JobScaling) },
		key: func(v any) string { s := v.(*cluster.JobScaling); return s.Namespace + sep + s.JobID },
	},
	{
		Name: TableResults, Record: 202, New: func() any { return new(resultEntry) },
		key: func(v any) string { return v.(*resultEntry).RequestID },
	},
}

// allTables lists Tables followed by the derived tables, which snapshots omit.
var allTables = append(slices.Clip(Tables), usageTable, footprintTable)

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

// TableOf returns the table with the given record byte, or nil.
func TableOf(record byte) *Table {
	for _, t := range Tables {
		if t.Record == record {
			return t
		}
	}
	return nil
}
