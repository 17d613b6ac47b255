package state

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state/internal/engine"
)

// Entry is a log entry: a command encoded by EncodeCommand and its log index.
type Entry struct {
	Index uint64
	Data  []byte
}

// Apply applies the log entry at index. If the command is rejected, nothing changes and Result.Err holds the reason.
// Apply returns an error only if the entry cannot be decoded, in which case the server must stop. If a command repeats
// an earlier request ID, Apply returns the original result and changes nothing.
func (s *State) Apply(index uint64, entry []byte) (Result, error) {
	res, err := s.ApplyBatch([]Entry{{index, entry}})
	if err != nil {
		return Result{}, err
	}
	return res[0], nil
}

// ApplyBatch applies entries in order, like Apply, and makes them visible to readers atomically. If an entry cannot
// be decoded, ApplyBatch commits the preceding entries and returns their results along with the error.
func (s *State) ApplyBatch(entries []Entry) ([]Result, error) {
	b := s.begin()
	defer b.commit()
	out := make([]Result, 0, len(entries))
	for _, e := range entries {
		res, err := b.apply(e)
		if err != nil {
			return out, fmt.Errorf("log index %d: %w", e.Index, err)
		}
		out = append(out, res)
	}
	return out, nil
}

// batch is a write in progress. It modifies a private view of the tables, which readers see only after the commit.
type batch struct {
	*view
	state   *State
	edit    engine.Edit
	changes []engine.Change
	entries []appliedEntry
	touched []string // index table entries that changed
}

func (s *State) begin() *batch {
	s.edits++
	now := s.hub.current.Load()
	return &batch{
		view:  &view{hub: s.hub, rows: slices.Clone(now.rows), index: slices.Clone(now.index), results: now.results},
		state: s, edit: s.edits, entries: s.entries[:0],
	}
}

func (b *batch) commit() {
	b.hub.publish(b)
	b.state.entries = b.entries
}

func (b *batch) apply(e Entry) (Result, error) {
	cmd, err := decodeCommand(e.Data, b.state.shared)
	if err != nil {
		return Result{}, err
	}
	stamp := cmd.stamp()
	if stamp.RequestID != "" {
		if at, ok := b.state.resultPos[stamp.RequestID]; ok {
			return b.results.at(at).Result, nil
		}
	}
	t := &tx{
		Snapshot: &Snapshot{txn: b.view, abandoned: b.state.abandoned}, batch: b, index: e.Index, stamp: *stamp,
		dirty: map[cluster.JobKey]bool{},
	}
	before := len(b.changes)
	res, rejected := t.apply(cmd)
	if rejected != nil {
		b.undo(before)
		t.touched = nil
		res = Result{Err: rejected}
	}
	b.entries = append(b.entries, appliedEntry{e.Index, cmd.kind(), *stamp, before, len(b.changes), len(e.Data)})
	res.Index = e.Index
	if stamp.RequestID != "" {
		b.keep(resultEntry{RequestID: stamp.RequestID, Seq: b.state.seq + 1, Result: res})
		t.touch(TableResults)
	}
	for _, name := range t.touched {
		b.setIndex(name, e.Index)
		if !slices.Contains(b.touched, name) {
			b.touched = append(b.touched, name)
		}
	}
	return res, nil
}

// keep stores a result for retries. If the result queue is full, it evicts the oldest result.
func (b *batch) keep(e resultEntry) {
	b.state.seq = e.Seq
	b.state.resultPos[e.RequestID] = b.results.next
	b.results.add(e)
	if b.results.next-b.results.first > b.state.maxResults {
		delete(b.state.resultPos, b.results.drop())
	}
}

// rows returns a table for writing.
func (b *batch) rows(t *Table) *engine.Rows {
	r := b.view.rows[t.number].Writable(b.edit)
	b.view.rows[t.number] = r
	return r
}

// write stores a record, or deletes it if record is nil, and appends the change to b.changes. It returns the previous
// record.
func (b *batch) write(t *Table, key string, record any) (old any) {
	old = b.store(t, key, record)
	if old != nil || record != nil {
		b.changes = append(b.changes, engine.Change{Table: t.schema, Key: key, Old: old, New: record})
	}
	return old
}

// store is like write, but does not append to b.changes.
func (b *batch) store(t *Table, key string, record any) (old any) {
	if record == nil {
		old = b.rows(t).Delete(key)
	} else {
		old = b.rows(t).Put(key, record)
	}
	b.recount(t, old, record)
	return old
}

// undo rolls back b.changes[from:].
func (b *batch) undo(from int) {
	for i := len(b.changes) - 1; i >= from; i-- {
		c := &b.changes[i]
		b.store(tableByName[c.Table.Name], c.Key, c.Old)
	}
	clear(b.changes[from:])
	b.changes = b.changes[:from]
}

// tx is one command's transaction: reads through Snapshot see its own writes.
type tx struct {
	*Snapshot
	batch   *batch
	index   uint64
	stamp   Stamp
	ids     int
	dirty   map[cluster.JobKey]bool // jobs whose status must be derived again
	touched []string                // index table entries to update
	usage   map[string]*Usage       // pending usage by namespace
	// started counts the child jobs that this command has started. Starting a child increments two counters: the
	// child's own and its parent's. See tryStart.
	started map[cluster.JobKey]int
}

// Alloc returns an allocation without unpacking it, because rules rarely need the packed fields.
func (t *tx) Alloc(ws WatchSet, id string) *cluster.Allocation {
	return first[cluster.Allocation](t.txn, ws, TableAllocs, "id", id)
}

// put inserts or replaces a record and marks its table as changed.
func (t *tx) put(table string, v any) {
	tbl := tableByName[table]
	key := tbl.key(v)
	if key == "" {
		panic(fmt.Sprintf("state: a record of table %s has no key: %+v", table, v)) // a validation bug
	}
	if tbl.pack != nil {
		tbl.pack(t.batch.state.shared, v)
	}
	old := t.batch.write(tbl, key, v)
	t.charge(tbl, old, v)
	t.measure(tbl, old, v)
	t.touch(table)
}

// delete removes a record and marks its table as changed.
func (t *tx) delete(table string, v any) {
	tbl := tableByName[table]
	key := tbl.key(v)
	if old := t.batch.write(tbl, key, nil); old != nil {
		t.charge(tbl, old, nil)
		t.measure(tbl, old, nil)
	}
	t.touch(table)
}

// touch marks a table as changed. If the command succeeds, the table's IndexEntry is set to the command's log index.
func (t *tx) touch(name string) {
	if !slices.Contains(t.touched, name) {
		t.touched = append(t.touched, name)
	}
}

// newID derives a unique ID from the request ID. Every replica derives the same sequence of IDs.
func (t *tx) newID() string {
	t.ids++
	sum := sha256.Sum256(fmt.Appendf(nil, "%s/%d/%d", t.stamp.RequestID, t.index, t.ids))
	h := hex.EncodeToString(sum[:16])
	return h[:8] + "-" + h[8:12] + "-" + h[12:16] + "-" + h[16:20] + "-" + h[20:]
}

func (t *tx) apply(cmd Command) (res Result, rejected *cluster.Error) {
	switch c := cmd.(type) {
	case *RegisterNode:
		rejected = t.registerNode(c)
	case *UpdateNodeStatus:
		t.updateNodeStatus(c)
	case *UpdateEligibility:
		rejected = t.updateEligibility(c)
	case *UpdateDrain:
		rejected = t.updateDrain(c)
	case *DeregisterNode:
		rejected = t.deregisterNode(c)
	case *RegisterJob:
		res, rejected = t.registerJob(c)
	case *DeregisterJob:
		res = t.deregisterJob(c)
	case *UpdateEvals:
		t.putEvals(c.Evals)
	case *ApplyPlans:
		res.Plans = t.applyPlans(c)
	case *UpdateAllocs:
		t.updateAllocs(c)
	case *UpdateTransitions:
		t.updateTransitions(c)
	case *UpdateDeployment:
		res, rejected = t.updateDeployment(c)
	case *AdjustJob:
		res, rejected = t.adjustJob(c)
	case *SetJobStability:
		rejected = t.setJobStability(c)
	case *CreateModelVersion:
		res, rejected = t.createModelVersion(c)
	case *SetAlias:
		res, rejected = t.setAlias(c)
	case *StartModelEvaluation:
		rejected = t.startModelEvaluation(c)
	case *FinishJobOutput:
		rejected = t.finishJobOutput(c)
	case *FinishModelEvaluation:
		rejected = t.finishModelEvaluation(c)
	case *SetAliasRequirement:
		rejected = t.setAliasRequirement(c)
	case *DeleteModel:
		rejected = t.deleteModel(c)
	case *ExpireModelVersions:
		rejected = t.expireModelVersions(c)
	case *ForgetArtifacts:
		t.forgetArtifacts(c)
	case *SetSchedulerConfig:
		res = t.setSchedulerConfig(c)
	case *Reap:
		t.reap(c)
	case *BootstrapACL:
		rejected = t.bootstrapACL(c)
	case *UpsertACLPolicies:
		rejected = t.upsertACLPolicies(c)
	case *DeleteACLPolicies:
		t.deleteACLPolicies(c)
	case *UpsertACLTokens:
		rejected = t.upsertACLTokens(c)
	case *DeleteACLTokens:
		rejected = t.deleteACLTokens(c)
	case *UpsertACLRole:
		rejected = t.upsertACLRole(c)
	case *DeleteACLRole:
		rejected = t.deleteACLRole(c)
	case *UpsertAuthMethod:
		rejected = t.upsertAuthMethod(c)
	case *DeleteAuthMethod:
		rejected = t.deleteAuthMethod(c)
	case *UpsertBindingRule:
		rejected = t.upsertBindingRule(c)
	case *DeleteBindingRule:
		rejected = t.deleteBindingRule(c)
	case *CreateOneTimeToken:
		rejected = t.createOneTimeToken(c)
	case *DeleteOneTimeTokens:
		rejected = t.deleteOneTimeTokens(c)
	case *RekeySecrets:
		t.rekeySecrets(c)
	case *CreateIntroToken:
		rejected = t.createIntroToken(c)
	case *UseIntroToken:
		rejected = t.useIntroToken(c)
	case *DeleteIntroTokens:
		rejected = t.deleteIntroTokens(c)
	case *RegisterServer:
		rejected = t.registerServer(c)
	case *RemoveServer:
		t.removeServer(c)
	case *SetAutopilotConfig:
		res, rejected = t.setAutopilotConfig(c)
	case *StartEpoch:
		rejected = t.startEpoch(c)
	case *SetClusterMeta:
		rejected = t.setClusterMeta(c)
	case *SetFleetHold:
		rejected = t.setFleetHold(c)
	case *DispatchJob:
		res, rejected = t.dispatchJob(c)
	case *LaunchJob:
		res, rejected = t.launchJob(c)
	case *UpsertNamespaces:
		rejected = t.upsertNamespaces(c)
	case *DeleteNamespaces:
		rejected = t.deleteNamespaces(c)
	case *UpsertQuotas:
		rejected = t.upsertQuotas(c)
	case *DeleteQuotas:
		rejected = t.deleteQuotas(c)
	case *PromoteDeployment:
		res, rejected = t.promoteDeployment(c)
	case *ScaleJob:
		res, rejected = t.scaleJob(c)
	case *TagVersion:
		rejected = t.tagVersion(c)
	case *OrderDevice:
		rejected = t.orderDevice(c)
	case *AddRootKey:
		rejected = t.addRootKey(c)
	case *UpdateRootKey:
		rejected = t.updateRootKey(c)
	case *DeleteRootKey:
		rejected = t.deleteRootKey(c)
	case *PutVariable:
		rejected = t.putVariable(c)
	case *DeleteVariable:
		rejected = t.deleteVariable(c)
	case *UpdateVariableLock:
		rejected = t.updateVariableLock(c)
	case *RekeyVariables:
		t.rekeyVariables(c)
	case *UpsertNodePools:
		rejected = t.upsertNodePools(c)
	case *DeleteNodePools:
		rejected = t.deleteNodePools(c)
	case *SetModelNamespaces:
		rejected = t.setModelNamespaces(c)
	case *UpsertCSIVolume:
		rejected = t.upsertCSIVolume(c)
	case *DeleteCSIVolume:
		rejected = t.deleteCSIVolume(c)
	case *UpdateCSIAttachment:
		rejected = t.updateCSIAttachment(c)
	case *DeleteEvals:
		rejected = t.deleteEvals(c)
	case *ReportCheckpoint:
		rejected = t.reportCheckpoint(c)
	case *DeleteCheckpoints:
		rejected = t.deleteCheckpoints(c)
	case *PutFolder:
		rejected = t.putFolder(c)
	case *UpsertHostVolume:
		rejected = t.upsertHostVolume(c)
	case *DeleteHostVolume:
		rejected = t.deleteHostVolume(c)
	case *PutModelLink:
		rejected = t.putModelLink(c)
	case *PutMLflowRun:
		rejected = t.putMLflowRun(c)
	case *DeleteVolumeClaim:
		rejected = t.deleteVolumeClaim(c)
	case *ClaimConsulName:
		rejected = t.claimConsulName(c)
	case *RecordCosts:
		rejected = t.recordCosts(c)
	default:
		panic(fmt.Sprintf("command %T has no rule", cmd))
	}
	if rejected == nil {
		t.deriveJobStatuses()
		t.writeUsage()
	}
	return res, rejected
}
