package state

import (
	"cmp"
	"fmt"
	"maps"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// RegisterNode creates or refreshes a node. A known node keeps its status and eligibility, except that a down node
// becomes ready. A registration with an outdated Revision is ignored.
type RegisterNode struct {
	Stamp
	Node    *cluster.Node
	KeyHash string // hash of the node's key, which must match its enrollment; "" skips the check
}

// UpdateNodeStatus sets the status of nodes. When a node goes down, its jobs are evaluated and its allocations are
// marked lost. When the node returns, blocked evaluations are retried. If the servers are still waiting for a node to
// reconnect (see Snapshot.Awaited), it becomes disconnected instead of down.
type UpdateNodeStatus struct {
	Stamp
	Updates []NodeStatusUpdate
}

// NodeStatusUpdate is one node's new status. If Index is nonzero and differs from the node's ModifyIndex, the update is
// ignored. This keeps a stale update from affecting a node that has since reconnected.
type NodeStatusUpdate struct {
	NodeID, Status, Message string
	Index                   uint64

	// InGrace sets Node.InGrace if Status is disconnected.
	InGrace bool `json:",omitempty"`
}

// UpdateEligibility makes a node eligible or ineligible for new allocations.
type UpdateEligibility struct {
	Stamp
	NodeID, Eligibility string
}

// UpdateDrain starts draining a node, or stops the drain if Strategy is nil.
type UpdateDrain struct {
	Stamp
	NodeID       string
	Strategy     *cluster.DrainStrategy
	MarkEligible bool
	Complete     bool // the drain ended because the node is empty
	Meta         map[string]string
}

// DeregisterNode deletes a node (Nomad: node purge).
type DeregisterNode struct {
	Stamp
	NodeID string
}

// SetSchedulerConfig replaces the scheduler settings. If CheckIndex is set, the current ModifyIndex must equal Index.
type SetSchedulerConfig struct {
	Stamp
	Config     *cluster.SchedulerConfiguration
	CheckIndex bool
	Index      uint64
}

func (*RegisterNode) kind() Kind       { return KindRegisterNode }
func (*UpdateNodeStatus) kind() Kind   { return KindUpdateNodeStatus }
func (*UpdateEligibility) kind() Kind  { return KindUpdateEligibility }
func (*UpdateDrain) kind() Kind        { return KindUpdateDrain }
func (*DeregisterNode) kind() Kind     { return KindDeregisterNode }
func (*SetSchedulerConfig) kind() Kind { return KindSetSchedulerConfig }

// Node returns a node by its full ID.
func (s *Snapshot) Node(ws WatchSet, id string) *cluster.Node {
	return first[cluster.Node](s.txn, ws, TableNodes, "id", id)
}

// Nodes returns the nodes whose ID starts with prefix, sorted by ID.
func (s *Snapshot) Nodes(ws WatchSet, prefix string) []*cluster.Node {
	return list[cluster.Node](s.txn, ws, TableNodes, "id_prefix", prefix)
}

// SchedulerConfig returns the scheduler settings, or the defaults if never set.
func (s *Snapshot) SchedulerConfig(ws WatchSet) *cluster.SchedulerConfiguration {
	if c := first[cluster.SchedulerConfiguration](s.txn, ws, TableScheduler, "id", "config"); c != nil {
		return c
	}
	return &cluster.SchedulerConfiguration{SchedulerAlgorithm: "binpack"}
}

func (t *tx) registerNode(c *RegisterNode) *cluster.Error {
	n := c.Node
	if n == nil || n.ID == "" || n.Name == "" || n.NodeResources == nil {
		return cluster.Errorf(cluster.CodeInvalid, "node registration lacks an ID, a name or resources")
	}
	if c.KeyHash != "" {
		if err := t.EnrolledAs(n, c.KeyHash); err != nil {
			return err
		}
	}
	old := t.Node(nil, n.ID)
	if old != nil && n.Revision != 0 && n.Revision < old.Revision {
		return nil // a delayed registration, already superseded
	}
	t.present(n.ID)
	dropNewFields(n, t.stamp.Rules)
	if n.ReservedResources == nil {
		n.ReservedResources = &cluster.NodeReservedResources{}
	}
	if n.Status == "" {
		n.Status = cluster.NodeStatusReady
	}
	n.CreateIndex = t.index
	n.StatusUpdatedAt = t.stamp.Time / 1e9
	if n.SchedulingEligibility == "" {
		n.SchedulingEligibility = cluster.NodeEligible
	}
	n.DeviceOrders = nil
	n.InGrace = false
	t.joinPool(n)
	if old == nil {
		n.Events = nil
		t.nodeEvent(n, "Node registered", nil)
		if n.Interruption != nil {
			t.interrupt(n, n.Interruption.Reason, n.Interruption.At, nil)
		}
		t.restoreCordons(n)
		applyDeviceOrders(n)
		t.putNode(n)
		t.evalSystem([]*cluster.Node{n})
		return nil
	}
	n.CreateIndex = old.CreateIndex
	n.Events = old.Events
	n.SchedulingEligibility = old.SchedulingEligibility
	n.Drain = old.Drain
	n.DrainStrategy = old.DrainStrategy
	n.LastDrain = old.LastDrain
	if old.Status == n.Status {
		n.StatusUpdatedAt = old.StatusUpdatedAt
	} else {
		t.nodeEvent(n, "Node reregistered", nil)
	}
	t.diskEvent(old, n)
	n.DeviceOrders = old.DeviceOrders
	t.restoreCordons(n)
	drained := t.applyInterruption(old, n)
	applyDeviceOrders(n)
	t.putNodeWithDevices(old, n)
	if drained {
		t.evalNode(n, cluster.TriggerNodeDrain)
	}
	if old.Status != n.Status {
		// Evaluate only jobs that have allocations in the unknown state. Other jobs just keep running, and evaluating
		// them would be costly when a thousand nodes reconnect at the same time.
		var keys []cluster.JobKey
		for _, a := range t.AllocsByNode(nil, n.ID) {
			if a.ClientStatus == cluster.AllocClientUnknown && !a.ServerTerminal() {
				keys = append(keys, a.JobKey())
			}
		}
		t.evalJobs(keys, cluster.TriggerNodeUpdate, func(e *cluster.Evaluation) {
			e.NodeID = n.ID
			e.NodeModifyIndex = t.index
		})
	}
	if old.Status != n.Status || len(t.PerNodeJobs(nil)) > 0 && !sameForPlacement(old, n) {
		t.evalSystem([]*cluster.Node{n})
	}
	return nil
}

// diskEvent records a node event when the disk becomes nearly full or recovers.
func (t *tx) diskEvent(old, n *cluster.Node) {
	previous := old.Attributes[cluster.AttrLowDisk]
	current := n.Attributes[cluster.AttrLowDisk]
	switch {
	case previous == "" && current != "":
		t.nodeEvent(n, "The disk is nearly full; no new allocations are placed here: "+current, nil)
	case previous != "" && current == "":
		t.nodeEvent(n, "The disk has free space again", nil)
	}
}

func (t *tx) putNode(n *cluster.Node) {
	n.ModifyIndex = t.index
	t.put(TableNodes, n)
	t.touch(IndexCapacity)
}

func (t *tx) nodeEvent(n *cluster.Node, message string, details map[string]string) {
	events := append([]*cluster.NodeEvent(nil), n.Events...)
	events = append(events, &cluster.NodeEvent{
		Message: message, Subsystem: "Cluster", Details: details,
		Timestamp: cluster.Time(t.stamp.Time), CreateIndex: t.index,
	})
	if len(events) > cluster.MaxNodeEvents {
		events = events[len(events)-cluster.MaxNodeEvents:]
	}
	n.Events = events
}

// evalNode evaluates every job with live allocations on the node.
//
// If the node is down, disconnected or deleted, it cannot report that an allocation has exited. In that case, evalNode
// also evaluates jobs whose allocations are still stopping, including purged jobs.
func (t *tx) evalNode(n *cluster.Node, trigger string) {
	t.evalNodes([]*cluster.Node{n}, trigger)
}

// evalNodes is like evalNode for several nodes. A job that runs on more than one of the nodes gets a single evaluation,
// which names the first such node.
//
// During a FleetHold, allocations on disconnected nodes are not replaced, so an evaluation can only show why the job is
// waiting. Jobs that already have an open evaluation are therefore skipped. They are evaluated when the hold ends.
func (t *tx) evalNodes(nodes []*cluster.Node, trigger string) {
	held := t.FleetHold(nil) != nil
	seen := map[cluster.JobKey]bool{}
	for _, n := range nodes {
		lost := n.Silent() || t.Node(nil, n.ID) == nil
		var keys []cluster.JobKey
		for _, a := range t.AllocsByNode(nil, n.ID) {
			affected := !a.Terminal() || lost && !a.ClientTerminal()
			if k := a.JobKey(); !seen[k] && affected {
				seen[k] = true
				if !held || n.Status != cluster.NodeStatusDisconnected || !t.hasOpenEval(k) {
					keys = append(keys, k)
				}
			}
		}
		t.evalJobs(keys, trigger, func(e *cluster.Evaluation) {
			e.NodeID = n.ID
			e.NodeModifyIndex = t.index
		})
	}
}

// hasOpenEval reports whether the job has an open evaluation.
func (t *tx) hasOpenEval(k cluster.JobKey) bool {
	return len(t.OpenEvalsByJob(k)) > 0
}

func (t *tx) updateNodeStatus(c *UpdateNodeStatus) {
	var changed []*cluster.Node
	for _, u := range c.Updates {
		old := t.Node(nil, u.NodeID)
		if old == nil {
			continue
		}
		if stale := u.Index != 0 && u.Index != old.ModifyIndex; stale {
			continue
		}
		u.InGrace = u.InGrace && u.Status == cluster.NodeStatusDisconnected
		if u.Status == cluster.NodeStatusDown && old.Status != cluster.NodeStatusDown && t.awaited(old) {
			u.Status = cluster.NodeStatusDisconnected
		}
		if u.Status != old.Status || u.InGrace != old.InGrace {
			changed = append(changed, t.setNodeStatus(old, u))
		}
	}
	t.evalNodes(changed, cluster.TriggerNodeUpdate)
	t.evalSystem(changed)
}

func (t *tx) setNodeStatus(old *cluster.Node, u NodeStatusUpdate) *cluster.Node {
	n := *old
	n.Status = u.Status
	n.InGrace = u.InGrace
	n.StatusDescription = u.Message
	n.StatusUpdatedAt = t.stamp.Time / 1e9
	t.nodeEvent(&n, cmp.Or(u.Message, "Node is "+u.Status), nil)
	t.putNode(&n)
	return &n
}

// awaited calls Awaited with the command's time.
func (t *tx) awaited(n *cluster.Node) bool { return t.Awaited(n, cluster.Time(t.stamp.Time)) }

// Awaited reports whether the servers are still waiting for an unresponsive node to reconnect. Such a node is marked
// disconnected rather than down. The servers wait as long as one of the node's allocations is within its disconnect
// timeout (TaskGroup.UnknownFor).
func (s *Snapshot) Awaited(n *cluster.Node, now cluster.Time) bool {
	for _, a := range s.AllocsHolding(nil, n.ID) {
		mayRun := a.ClientStatus == cluster.AllocClientRunning || a.ClientStatus == cluster.AllocClientUnknown
		if a.ServerTerminal() || !mayRun {
			continue
		}
		j := s.JobVersion(nil, a.JobKey(), a.JobVersion)
		if j == nil {
			continue
		}
		if g := j.Group(a.TaskGroup); g == nil || g.UnknownFor() == 0 {
			continue
		} else if a.UnknownSince == 0 || a.UnknownSince.Add(g.UnknownFor()) > now {
			return true
		}
	}
	return false
}

func (t *tx) updateEligibility(c *UpdateEligibility) *cluster.Error {
	old := t.Node(nil, c.NodeID)
	if old == nil {
		return cluster.Errorf(cluster.CodeNotFound, "node not found")
	}
	if c.Eligibility != cluster.NodeEligible && c.Eligibility != cluster.NodeIneligible {
		return cluster.Errorf(cluster.CodeInvalid, "invalid scheduling eligibility %q: use %s or %s",
			c.Eligibility, cluster.NodeEligible, cluster.NodeIneligible)
	}
	if old.Drain && c.Eligibility == cluster.NodeEligible {
		return cluster.Errorf(cluster.CodeConflict,
			"can not set node's scheduling eligibility to eligible while it is draining")
	}
	outlastsNotice := c.Eligibility == cluster.NodeIneligible && old.IneligibleByNotice() && t.stamp.Rules >= fifthRules
	if old.SchedulingEligibility == c.Eligibility && !outlastsNotice {
		return nil
	}
	n := *old
	if outlastsNotice {
		last := *old.LastDrain
		last.Meta = maps.Clone(last.Meta)
		last.Meta[cluster.StaysIneligible] = "true"
		n.LastDrain = &last
	}
	n.SchedulingEligibility = c.Eligibility
	t.nodeEvent(&n, "Node marked as "+c.Eligibility+" for scheduling", nil)
	t.putNode(&n)
	t.evalSystem([]*cluster.Node{&n})
	return nil
}

func (t *tx) updateDrain(c *UpdateDrain) *cluster.Error {
	old := t.Node(nil, c.NodeID)
	if old == nil {
		return cluster.Errorf(cluster.CodeNotFound, "node not found")
	}
	n := *old
	now := cluster.Time(t.stamp.Time)
	last := &cluster.DrainMetadata{StartedAt: now, UpdatedAt: now, Status: "draining", Meta: c.Meta}
	if old.LastDrain != nil && old.Drain {
		last.StartedAt = old.LastDrain.StartedAt
		if c.Meta == nil {
			last.Meta = old.LastDrain.Meta
		}
	}
	switch {
	case c.Strategy != nil && c.Strategy.Interrupted:
		t.interrupt(&n, c.Meta[cluster.InterruptedBy], now.Add(c.Strategy.Deadline), c.Meta)
		last = n.LastDrain
	case c.Strategy != nil:
		s := *c.Strategy
		s.StartedAt = now
		if s.Deadline > 0 {
			s.ForceDeadline = now.Add(s.Deadline)
		}
		n.Drain = true
		n.DrainStrategy = &s
		n.SchedulingEligibility = cluster.NodeIneligible
		var details map[string]string
		if t.stamp.Rules >= thirdRules && c.Meta[cluster.DrainMetaMove] == "true" {
			details = map[string]string{"reason": cluster.Printable(fmt.Sprintf("%.200s", c.Meta["message"]))}
		}
		t.nodeEvent(&n, "Node drain strategy set", details)
		t.resendStopping(n.ID)
	case !old.Drain:
		if c.MarkEligible && old.SchedulingEligibility != cluster.NodeEligible {
			n.SchedulingEligibility = cluster.NodeEligible
			t.nodeEvent(&n, "Node marked as eligible for scheduling", nil)
			t.putNode(&n)
			t.evalSystem([]*cluster.Node{&n})
		}
		return nil
	case c.Complete:
		last.Status = "complete"
		n.Drain = false
		n.DrainStrategy = nil
		t.nodeEvent(&n, "Node drain complete", nil)
	default:
		last.Status = "canceled"
		n.Drain = false
		n.DrainStrategy = nil
		if c.MarkEligible {
			n.SchedulingEligibility = cluster.NodeEligible
		}
		t.nodeEvent(&n, "Node drain canceled", nil)
	}
	n.LastDrain = last
	t.putNode(&n)
	t.evalNode(&n, cluster.TriggerNodeDrain)
	t.evalSystem([]*cluster.Node{&n})
	return nil
}

func (t *tx) deregisterNode(c *DeregisterNode) *cluster.Error {
	n := t.Node(nil, c.NodeID)
	if n == nil {
		return cluster.Errorf(cluster.CodeNotFound, "node not found")
	}
	t.deleteNode(n)
	t.unenroll(n.ID)
	t.evalNode(n, cluster.TriggerNodeUpdate)
	return nil
}

// interrupt drains a node that will be reclaimed. The drain deadline is half the remaining time, which leaves the
// other half for tasks to shut down.
func (t *tx) interrupt(n *cluster.Node, reason string, at cluster.Time, meta map[string]string) {
	now := cluster.Time(t.stamp.Time)
	s := &cluster.DrainStrategy{StartedAt: now}
	if at != 0 {
		s.Interrupted = true
		s.Deadline = max(time.Duration(at-now)/2, 1)
		s.ForceDeadline = now.Add(s.Deadline)
	}
	if meta == nil {
		meta = map[string]string{cluster.InterruptedBy: reason}
	}
	n.Drain = true
	n.DrainStrategy = s
	n.SchedulingEligibility = cluster.NodeIneligible
	n.LastDrain = &cluster.DrainMetadata{StartedAt: now, UpdatedAt: now, Status: "draining", Meta: meta}
	details := map[string]string{"reason": reason}
	if at != 0 {
		details["at"] = at.Std().UTC().Format(time.RFC3339)
	}
	t.nodeEvent(n, "Node is to be interrupted: "+reason, details)
	t.resendStopping(n.ID)
}

// applyInterruption handles a change in the node's interruption notice and reports whether the node's jobs need
// evaluation. A new notice starts a drain. If the notice is withdrawn, for example after a reboot, that drain is
// canceled.
func (t *tx) applyInterruption(old, n *cluster.Node) (drained bool) {
	previous := old.Interruption
	current := n.Interruption
	switch {
	case current != nil && (previous == nil || *previous != *current):
		meta := map[string]string{cluster.InterruptedBy: current.Reason}
		byOperator := old.SchedulingEligibility == cluster.NodeIneligible && !old.IneligibleByNotice()
		if byOperator && t.stamp.Rules >= fifthRules {
			meta[cluster.StaysIneligible] = "true"
		}
		t.interrupt(n, current.Reason, current.At, meta)
		return true
	case current != nil || previous == nil:
		return false // unchanged
	case n.LastDrain == nil || n.LastDrain.Meta[cluster.InterruptedBy] == "":
		return false // an operator has since started another drain; leave it alone
	}
	if old.IneligibleByNotice() {
		n.SchedulingEligibility = cluster.NodeEligible
	}
	if n.Drain {
		n.Drain = false
		n.DrainStrategy = nil
		last := *n.LastDrain
		last.Status = "canceled"
		last.UpdatedAt = cluster.Time(t.stamp.Time)
		n.LastDrain = &last
	}
	t.nodeEvent(n, "Interruption notice withdrawn", nil)
	return true
}

// dropNewFields removes the fields that servers with the given rules drop when they decode the node. Refusing the
// registration instead would keep upgraded agents out until all servers are upgraded.
func dropNewFields(n *cluster.Node, rules uint64) {
	if rules < fifthRules && n.Interruption != nil {
		n.Interruption.Code = ""
	}
	if rules < secondRules {
		n.NodeResources.Cpu.NUMACores = nil
	}
	for _, g := range n.NodeResources.Devices {
		if g == nil {
			continue
		}
		for _, d := range g.Instances {
			if d == nil {
				continue
			}
			if rules < secondRules && d.Locality != nil {
				d.Locality.NUMANode = nil
			}
			if rules < fourthRules {
				d.Draining = false
			}
			if rules < fifthRules {
				d.TakenBy = ""
			}
		}
	}
}

func (t *tx) setSchedulerConfig(c *SetSchedulerConfig) Result {
	old := first[cluster.SchedulerConfiguration](t.txn, nil, TableScheduler, "id", "config")
	var current uint64
	if old != nil {
		current = old.ModifyIndex
	}
	if c.CheckIndex && c.Index != current {
		return Result{}
	}
	cfg := cluster.Clone(c.Config)
	cfg.CreateIndex = t.index
	cfg.ModifyIndex = t.index
	if old != nil {
		cfg.CreateIndex = old.CreateIndex
	}
	t.put(TableScheduler, cfg)
	var previous cluster.PreemptionConfig
	if old != nil {
		previous = old.PreemptionConfig
	}
	if cfg.PreemptionConfig != previous {
		t.touch(IndexCapacity) // blocked evaluations may now be able to preempt
	}
	return Result{Updated: true}
}
