package state

import (
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// RegisterServer creates or refreshes a server's record.
type RegisterServer struct {
	Stamp
	Server *cluster.Server
}

// RemoveServer deletes a server's record, or marks it as departed if Left is set.
type RemoveServer struct {
	Stamp
	ID    string
	Left  bool
	Start string // used with Left; see Server.Start
}

// SetAutopilotConfig replaces the autopilot settings. If CheckIndex is set, the current ModifyIndex must equal Index.
type SetAutopilotConfig struct {
	Stamp
	Config     *cluster.AutopilotConfig
	CheckIndex bool
	Index      uint64
}

// SetClusterMeta sets the cluster ID, which cannot be changed later.
type SetClusterMeta struct {
	Stamp
	ClusterID string
	// FairShare makes the region follow the fair-share policy. A region from 0.4.0 repeats the command to adopt it.
	FairShare bool `json:",omitempty"`
}

// StartEpoch hands the region over to the servers of another site. It deletes all server records and replaces the
// cluster ID, so that the old servers and the new ones reject each other. A standby applies it when it is promoted,
// before it starts Raft.
type StartEpoch struct {
	Stamp
	Epoch     uint64 // must be higher than ClusterMeta.Epoch
	ClusterID string
}

func (*StartEpoch) kind() Kind         { return KindStartEpoch }
func (*RegisterServer) kind() Kind     { return KindRegisterServer }
func (*RemoveServer) kind() Kind       { return KindRemoveServer }
func (*SetAutopilotConfig) kind() Kind { return KindSetAutopilotConfig }
func (*SetClusterMeta) kind() Kind     { return KindSetClusterMeta }

// Server returns a server's record by its full ID.
func (s *Snapshot) Server(ws WatchSet, id string) *cluster.Server {
	return first[cluster.Server](s.txn, ws, TableServers, "id", id)
}

// Servers returns all servers sorted by ID, including those that have left.
func (s *Snapshot) Servers(ws WatchSet) []*cluster.Server {
	return list[cluster.Server](s.txn, ws, TableServers, "id_prefix", "")
}

// Timeline returns an ID that changes whenever the cluster is restored from a backup. Log indexes are comparable only
// within one timeline, where the same index means the same records on every server. The result is "" until the cluster
// has an ID.
func (s *Snapshot) Timeline(ws WatchSet) string {
	meta := s.ClusterMeta(ws)
	if meta == nil {
		return ""
	}
	return fmt.Sprintf("%s/%d", meta.ClusterID, meta.ModifyIndex)
}

// Epoch returns the epoch that the last promotion of a standby claimed, or 0 if there was no promotion.
func (s *Snapshot) Epoch(ws WatchSet) uint64 {
	if meta := s.ClusterMeta(ws); meta != nil {
		return meta.Epoch
	}
	return 0
}

// AutopilotConfig returns the autopilot settings, or the defaults if never set.
func (s *Snapshot) AutopilotConfig(ws WatchSet) *cluster.AutopilotConfig {
	if c := first[cluster.AutopilotConfig](s.txn, ws, TableAutopilot, "id", "config"); c != nil {
		return c
	}
	return cluster.DefaultAutopilotConfig()
}

// ClusterMeta returns the cluster's identity, or nil until the first leader has set it.
func (s *Snapshot) ClusterMeta(ws WatchSet) *cluster.ClusterMeta {
	return first[cluster.ClusterMeta](s.txn, ws, TableClusterMeta, "id", "meta")
}

func (t *tx) registerServer(c *RegisterServer) *cluster.Error {
	if c.Server == nil || c.Server.ID == "" || c.Server.RaftAddr == "" {
		return cluster.Errorf(cluster.CodeInvalid, "a server needs an ID and a Raft address")
	}
	s := *c.Server
	s.CreateIndex = t.index
	s.ModifyIndex = t.index
	if old := t.Server(nil, s.ID); old != nil {
		s.CreateIndex = old.CreateIndex
		same := *old
		if same.ModifyIndex = t.index; same == s {
			return nil
		}
	}
	t.put(TableServers, &s)
	return nil
}

// removeServer applies a RemoveServer command. An unknown server is not an error, because a server can be a Raft member
// without ever having registered in the state.
func (t *tx) removeServer(c *RemoveServer) {
	old := t.Server(nil, c.ID)
	if old == nil {
		return
	}
	if !c.Left {
		t.delete(TableServers, old)
		return
	}
	s := *old
	s.Left = true
	s.Start = c.Start
	s.ModifyIndex = t.index
	t.put(TableServers, &s)
	var oldest *cluster.Server
	left := 0
	for _, s := range t.Servers(nil) {
		if !s.Left {
			continue
		}
		if left++; oldest == nil || s.ModifyIndex < oldest.ModifyIndex {
			oldest = s
		}
	}
	if left > cluster.MaxLeftServers {
		t.delete(TableServers, oldest)
	}
}

func (t *tx) setAutopilotConfig(c *SetAutopilotConfig) (Result, *cluster.Error) {
	if c.Config == nil || c.Config.LastContactThreshold < 0 || c.Config.ServerStabilizationTime < 0 {
		return Result{}, cluster.Errorf(cluster.CodeInvalid, "autopilot durations must not be negative")
	}
	old := first[cluster.AutopilotConfig](t.txn, nil, TableAutopilot, "id", "config")
	var current uint64
	if old != nil {
		current = old.ModifyIndex
	}
	if c.CheckIndex && c.Index != current {
		return Result{}, nil
	}
	cfg := *c.Config
	cfg.CreateIndex = t.index
	cfg.ModifyIndex = t.index
	if old != nil {
		cfg.CreateIndex = old.CreateIndex
	}
	t.put(TableAutopilot, &cfg)
	return Result{Updated: true}, nil
}

func (t *tx) setClusterMeta(c *SetClusterMeta) *cluster.Error {
	if c.ClusterID == "" {
		return cluster.Errorf(cluster.CodeInvalid, "a cluster needs an ID")
	}
	if c.FairShare {
		t.adoptFairShare() // rolled back if the ID is wrong
	}
	if old := t.ClusterMeta(nil); old != nil {
		if old.ClusterID == c.ClusterID {
			return nil
		}
		return cluster.Errorf(cluster.CodeConflict, "this cluster already has ID %s", old.ClusterID)
	}
	t.put(TableClusterMeta, &cluster.ClusterMeta{
		ClusterID: c.ClusterID, CreateTime: t.stamp.Time, CreateIndex: t.index, ModifyIndex: t.index,
	})
	return nil
}

func (t *tx) startEpoch(c *StartEpoch) *cluster.Error {
	if c.ClusterID == "" {
		return cluster.Errorf(cluster.CodeInvalid, "a cluster needs an ID")
	}
	if current := t.Epoch(nil); c.Epoch <= current {
		return cluster.Errorf(cluster.CodeConflict, "epoch %d is not newer than the region's epoch %d", c.Epoch, current)
	}
	t.put(TableClusterMeta, &cluster.ClusterMeta{
		ClusterID: c.ClusterID, Epoch: c.Epoch, Rules: t.stamp.Rules,
		CreateTime: t.stamp.Time, CreateIndex: t.index, ModifyIndex: t.index,
	})
	for _, s := range t.Servers(nil) {
		t.delete(TableServers, s)
	}
	return nil
}

// IsMembershipRecord reports whether a marshaled record describes the servers or the cluster ID. Restoring a backup
// skips such records, so that the cluster keeps its current servers and ID.
func IsMembershipRecord(t *Table, record []byte) bool {
	switch t.Name {
	case TableServers, TableClusterMeta:
		return true
	case TableIndex:
		var e IndexEntry
		return cluster.Unmarshal(record, &e) == nil && (e.Table == TableServers || e.Table == TableClusterMeta)
	}
	return false
}

// Membership calls fn for every membership record (see IsMembershipRecord), so that the caller can copy the records
// into a restored state. The ClusterMeta record is passed with a higher ModifyIndex, which changes the result of
// Snapshot.Timeline after the restore.
func (s *Snapshot) Membership(fn func(t *Table, record []byte) error) error {
	for _, server := range s.Servers(nil) {
		if err := fn(tableByName[TableServers], cluster.Marshal(server)); err != nil {
			return err
		}
	}
	// This log index is newer than any in the current state, but no newer than the one that the restore will get.
	next := s.Index(nil) + 1
	meta := s.ClusterMeta(nil)
	if meta != nil {
		m := *meta
		m.ModifyIndex = next
		if err := fn(tableByName[TableClusterMeta], cluster.Marshal(&m)); err != nil {
			return err
		}
	}
	for _, table := range []string{TableServers, TableClusterMeta} {
		index := s.Index(nil, table)
		if table == TableClusterMeta && meta != nil {
			index = next
		}
		if index > 0 {
			if err := fn(tableByName[TableIndex], cluster.Marshal(&IndexEntry{Table: table, Index: index})); err != nil {
				return err
			}
		}
	}
	return nil
}

func (t *tx) setFleetHold(c *SetFleetHold) *cluster.Error {
	old := t.FleetHold(nil)
	if c.Hold == nil {
		if old == nil {
			return nil
		}
		t.delete(TableFleetHold, old)
		t.touch(IndexCapacity) // replacements that the hold had paused may now be placed
		away := slices.DeleteFunc(t.Nodes(nil, ""), func(n *cluster.Node) bool {
			return n.Status != cluster.NodeStatusDisconnected
		})
		t.evalNodes(away, cluster.TriggerNodeUpdate)
		return nil
	}
	if c.Hold.Reason == "" {
		return cluster.Errorf(cluster.CodeInvalid, "a hold on replacements needs a reason")
	}
	h := *c.Hold
	h.Since = cluster.Time(t.stamp.Time)
	h.CreateIndex = t.index
	h.ModifyIndex = t.index
	if old != nil {
		h.Since = old.Since
		h.CreateIndex = old.CreateIndex
	}
	t.put(TableFleetHold, &h)
	return nil
}

// SetFleetHold sets the hold, or releases it if Hold is nil. Updating an existing hold preserves FleetHold.Since.
// Releasing the hold evaluates every job with live allocations on a disconnected node.
type SetFleetHold struct {
	Stamp
	Hold *cluster.FleetHold
}

func (*SetFleetHold) kind() Kind { return KindSetFleetHold }

// FleetHold returns the hold on replacements, or nil if there is none.
func (s *Snapshot) FleetHold(ws WatchSet) *cluster.FleetHold {
	return first[cluster.FleetHold](s.txn, ws, TableFleetHold, "id", "hold")
}
