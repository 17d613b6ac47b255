package cluster

// MaxNodes limits the number of nodes in a region.
const MaxNodes = 100_000

func (t *tx) registerNode(c *RegisterNode) *Error {
	n := c.Node
	identified := n != nil && n.ID != "" && n.Name != ""
	if !identified || n.NodeResources == nil {
		return Errorf(CodeInvalid, "node registration lacks an ID, a name or resources")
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
	if t.stamp.Rules < containerRules {
		n.dropNUMA()
	}
	if n.ReservedResources == nil {
		n.ReservedResources = &NodeReservedResources{}
	}
	if n.Status == "" {
		n.Status = NodeStatusReady
	}
	n.CreateIndex = t.index
	n.StatusUpdatedAt = t.stamp.Time / 1e9
	if n.SchedulingEligibility == "" {
		n.SchedulingEligibility = NodeEligible
	}
	n.DeviceOrders = nil
	t.joinPool(n)
	if old == nil {
		n.Events = nil
		t.nodeEvent(n, "Node registered", nil)
		if n.Interruption != nil {
			t.interrupt(n, n.Interruption.Reason, n.Interruption.At, nil)
		}
		t.putNode(n)
		t.evalSystem([]*Node{n})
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
	drained := t.applyInterruption(old, n)
	applyDeviceOrders(n)
	t.putNodeWithDevices(old, n)
	if drained {
		t.evalNode(n, TriggerNodeDrain)
	}
	if old.Status != n.Status {
		// Evaluate only jobs that have allocations in the unknown state. Other jobs just keep running, and evaluating
		// them would be costly when a thousand nodes reconnect at the same time.
		var keys []JobKey
		for _, a := range t.AllocsByNode(nil, n.ID) {
			if a.ClientStatus == AllocClientUnknown && !a.ServerTerminal() {
				keys = append(keys, a.JobKey())
			}
		}
		t.evalJobs(keys, TriggerNodeUpdate, func(e *Evaluation) {
			e.NodeID = n.ID
			e.NodeModifyIndex = t.index
		})
	}
	if old.Status != n.Status || len(t.PerNodeJobs(nil)) > 0 && !sameForPlacement(old, n) {
		t.evalSystem([]*Node{n})
	}
	return nil
}

// diskEvent records a node event when the disk becomes nearly full or recovers.
func (t *tx) diskEvent(old, n *Node) {
	previous := old.Attributes[AttrLowDisk]
	current := n.Attributes[AttrLowDisk]
	switch {
	case previous == "" && current != "":
		t.nodeEvent(n, "The disk is nearly full; no new allocations are placed here: "+current, nil)
	case previous != "" && current == "":
		t.nodeEvent(n, "The disk has free space again", nil)
	}
}

func (t *tx) putNode(n *Node) {
	n.ModifyIndex = t.index
	t.put(TableNodes, n)
	t.touch(IndexCapacity)
}

func (t *tx) nodeEvent(n *Node, message string, details map[string]string) {
	events := append([]*NodeEvent(nil), n.Events...)
	events = append(events, &NodeEvent{
		Message: message, Subsystem: "Cluster", Details: details,
		Timestamp: Time(t.stamp.Time), CreateIndex: t.index,
	})
	if len(events) > MaxNodeEvents {
		events = events[len(events)-MaxNodeEvents:]
	}
	n.Events = events
}

// evalNode evaluates every job with live allocations on the node.
//
// If the node is down, disconnected or deleted, it cannot report that an allocation has exited. In that case, evalNode
// also evaluates jobs whose allocations are still stopping, including purged jobs.
func (t *tx) evalNode(n *Node, trigger string) {
	t.evalNodes([]*Node{n}, trigger)
}

// evalNodes is like evalNode for several nodes. A job that runs on more than one of the nodes gets a single evaluation,
// which names the first such node.
//
// During a FleetHold, allocations on disconnected nodes are not replaced, so an evaluation can only show why the job is
// waiting. Jobs that already have an open evaluation are therefore skipped. They are evaluated when the hold ends.
func (t *tx) evalNodes(nodes []*Node, trigger string) {
	held := t.FleetHold(nil) != nil
	seen := map[JobKey]bool{}
	for _, n := range nodes {
		lost := n.Silent() || t.Node(nil, n.ID) == nil
		var keys []JobKey
		for _, a := range t.AllocsByNode(nil, n.ID) {
			affected := !a.Terminal() || lost && !a.ClientTerminal()
			if k := a.JobKey(); !seen[k] && affected {
				seen[k] = true
				if !held || n.Status != NodeStatusDisconnected || !t.hasOpenEval(k) {
					keys = append(keys, k)
				}
			}
		}
		t.evalJobs(keys, trigger, func(e *Evaluation) {
			e.NodeID = n.ID
			e.NodeModifyIndex = t.index
		})
	}
}

// hasOpenEval reports whether the job has an open evaluation.
func (t *tx) hasOpenEval(k JobKey) bool {
	return len(t.OpenEvalsByJob(k)) > 0
}

func (t *tx) updateNodeStatus(c *UpdateNodeStatus) {
	var changed []*Node
	for _, u := range c.Updates {
		old := t.Node(nil, u.NodeID)
		if old == nil {
			continue
		}
		stale := u.Index != 0 && u.Index != old.ModifyIndex
		if stale || old.Status == u.Status {
			continue
		}
		status := u.Status
		if status == NodeStatusDown && t.awaited(old) {
			status = NodeStatusDisconnected
		}
		if status != old.Status {
			changed = append(changed, t.setNodeStatus(old, status, u.Message))
		}
	}
	t.evalNodes(changed, TriggerNodeUpdate)
	t.evalSystem(changed)
}

func (t *tx) setNodeStatus(old *Node, status, message string) *Node {
	n := *old
	n.Status = status
	n.StatusDescription = message
	n.StatusUpdatedAt = t.stamp.Time / 1e9
	if message == "" {
		message = "Node is " + status
	}
	t.nodeEvent(&n, message, nil)
	t.putNode(&n)
	return &n
}

// awaited calls Awaited with the command's time.
func (t *tx) awaited(n *Node) bool { return t.Awaited(n, Time(t.stamp.Time)) }

// Awaited reports whether the servers are still waiting for an unresponsive node to reconnect. Such a node is marked
// disconnected rather than down. The servers wait as long as one of the node's allocations is within its disconnect
// timeout (TaskGroup.UnknownFor).
func (s *Snapshot) Awaited(n *Node, now Time) bool {
	for _, a := range s.AllocsHolding(nil, n.ID) {
		if a.ServerTerminal() || (a.ClientStatus != AllocClientRunning && a.ClientStatus != AllocClientUnknown) {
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

func (t *tx) updateEligibility(c *UpdateEligibility) *Error {
	old := t.Node(nil, c.NodeID)
	if old == nil {
		return Errorf(CodeNotFound, "node not found")
	}
	if c.Eligibility != NodeEligible && c.Eligibility != NodeIneligible {
		return Errorf(CodeInvalid, "invalid scheduling eligibility %q: use %s or %s",
			c.Eligibility, NodeEligible, NodeIneligible)
	}
	if old.Drain && c.Eligibility == NodeEligible {
		return Errorf(CodeConflict, "can not set node's scheduling eligibility to eligible while it is draining")
	}
	if old.SchedulingEligibility == c.Eligibility {
		return nil
	}
	n := *old
	n.SchedulingEligibility = c.Eligibility
	t.nodeEvent(&n, "Node marked as "+c.Eligibility+" for scheduling", nil)
	t.putNode(&n)
	t.evalSystem([]*Node{&n})
	return nil
}

func (t *tx) updateDrain(c *UpdateDrain) *Error {
	old := t.Node(nil, c.NodeID)
	if old == nil {
		return Errorf(CodeNotFound, "node not found")
	}
	n := *old
	now := Time(t.stamp.Time)
	last := &DrainMetadata{StartedAt: now, UpdatedAt: now, Status: "draining", Meta: c.Meta}
	if old.LastDrain != nil && old.Drain {
		last.StartedAt = old.LastDrain.StartedAt
		if c.Meta == nil {
			last.Meta = old.LastDrain.Meta
		}
	}
	switch {
	case c.Strategy != nil && c.Strategy.Interrupted:
		t.interrupt(&n, c.Meta[InterruptedBy], now.Add(c.Strategy.Deadline), c.Meta)
		last = n.LastDrain
	case c.Strategy != nil:
		s := *c.Strategy
		s.StartedAt = now
		if s.Deadline > 0 {
			s.ForceDeadline = now.Add(s.Deadline)
		}
		n.Drain = true
		n.DrainStrategy = &s
		n.SchedulingEligibility = NodeIneligible
		t.nodeEvent(&n, "Node drain strategy set", nil)
	case !old.Drain:
		if c.MarkEligible && old.SchedulingEligibility != NodeEligible {
			n.SchedulingEligibility = NodeEligible
			t.nodeEvent(&n, "Node marked as eligible for scheduling", nil)
			t.putNode(&n)
			t.evalSystem([]*Node{&n})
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
			n.SchedulingEligibility = NodeEligible
		}
		t.nodeEvent(&n, "Node drain canceled", nil)
	}
	n.LastDrain = last
	t.putNode(&n)
	t.evalNode(&n, TriggerNodeDrain)
	t.evalSystem([]*Node{&n})
	return nil
}

func (t *tx) deregisterNode(c *DeregisterNode) *Error {
	n := t.Node(nil, c.NodeID)
	if n == nil {
		return Errorf(CodeNotFound, "node not found")
	}
	t.delete(TableNodes, n)
	t.unenroll(n.ID)
	t.evalNode(n, TriggerNodeUpdate)
	return nil
}
