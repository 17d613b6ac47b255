package state

import (
	"cmp"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/internal/sorted"
)

// UpdateAllocs carries allocation updates from nodes, with the fields that AdmitReport keeps. Each update is compared
// with the stored allocation. It is ignored if its Epoch is older, its Revision is not newer, or its NodeID differs.
type UpdateAllocs struct {
	Stamp
	// NodeID identifies the sender. Updates to other nodes' allocations are ignored. NodeID is "" if the proposer has
	// already verified that each update comes from the allocation's own node.
	NodeID string
	Allocs []*cluster.Allocation
}

// UpdateTransitions sets desired transitions (alloc stop, drain) and creates evaluations.
type UpdateTransitions struct {
	Stamp
	Transitions map[string]cluster.DesiredTransition // by allocation ID
	Evals       []*cluster.Evaluation
}

func (*UpdateAllocs) kind() Kind      { return KindUpdateAllocs }
func (*UpdateTransitions) kind() Kind { return KindUpdateTransitions }

// Alloc returns an unpacked allocation by its full ID. List methods return packed allocations; see
// Allocation.Unpacked.
func (s *Snapshot) Alloc(ws WatchSet, id string) *cluster.Allocation {
	if a := first[cluster.Allocation](s.txn, ws, TableAllocs, "id", id); a != nil {
		return a.Unpacked()
	}
	return nil
}

// NodeOf returns an allocation's node ID, or "" if the allocation does not exist.
func (s *Snapshot) NodeOf(allocID string) string {
	if a := first[cluster.Allocation](s.txn, nil, TableAllocs, "id", allocID); a != nil {
		return a.NodeID
	}
	return ""
}

// Allocs returns the allocations whose ID starts with prefix, sorted by ID.
func (s *Snapshot) Allocs(ws WatchSet, prefix string) []*cluster.Allocation {
	return list[cluster.Allocation](s.txn, ws, TableAllocs, "id_prefix", prefix)
}

// AllocsByJob returns a job's allocations, including those of purged jobs with the same key.
func (s *Snapshot) AllocsByJob(ws WatchSet, k cluster.JobKey) []*cluster.Allocation {
	return list[cluster.Allocation](s.txn, ws, TableAllocs, "job", k.Namespace, k.ID)
}

// AllocsByNode returns a node's allocations, terminal ones included.
func (s *Snapshot) AllocsByNode(ws WatchSet, nodeID string) []*cluster.Allocation {
	return list[cluster.Allocation](s.txn, ws, TableAllocs, "node", nodeID)
}

// AllocsHolding returns the allocations that hold resources on a node.
func (s *Snapshot) AllocsHolding(ws WatchSet, nodeID string) []*cluster.Allocation {
	return list[cluster.Allocation](s.txn, ws, TableAllocs, "holds", nodeID)
}

// AllocsByEval returns the allocations that an evaluation placed.
func (s *Snapshot) AllocsByEval(ws WatchSet, evalID string) []*cluster.Allocation {
	return list[cluster.Allocation](s.txn, ws, TableAllocs, "eval", evalID)
}

// AllocsByDeployment returns a deployment's allocations.
func (s *Snapshot) AllocsByDeployment(ws WatchSet, id string) []*cluster.Allocation {
	return list[cluster.Allocation](s.txn, ws, TableAllocs, "deployment", id)
}

// AllocsServing returns the allocations that serve a model ("": any model), sorted by model.
func (s *Snapshot) AllocsServing(ws WatchSet, model string) []*cluster.Allocation {
	if model == "" {
		return list[cluster.Allocation](s.txn, ws, TableAllocs, "serving_prefix", "")
	}
	return list[cluster.Allocation](s.txn, ws, TableAllocs, "serving", model)
}

func (t *tx) stopAlloc(old *cluster.Allocation, s *cluster.AllocStop) {
	if old.ServerTerminal() && s.ClientStatus == "" {
		return
	}
	a := *old
	if s.DesiredStatus != "" {
		a.DesiredStatus = s.DesiredStatus
		a.DesiredDescription = s.DesiredDescription
		a.DesiredReason = sinceFifth(t, s.DesiredReason)
	}
	if !old.Terminal() && t.stamp.Rules >= fifthRules {
		a.Cause = s.Cause
	}
	if s.FollowupEvalID != "" {
		a.FollowupEvalID = s.FollowupEvalID
	}
	if s.PreemptedBy != "" {
		a.PreemptedByAllocation = s.PreemptedBy
	}
	switch {
	case old.ClientTerminal():
	case s.ClientStatus == cluster.AllocClientUnknown: // keep a.Serving, because gateways may still reach the allocation
		if old.ClientStatus != cluster.AllocClientUnknown {
			a.UnknownSince = cluster.Time(t.stamp.Time)
		}
		a.ClientStatus = cluster.AllocClientUnknown
		a.ClientDescription = cluster.AllocUnknownDescription
		a.ClientReason = ""
	case s.ClientStatus != "":
		a.ClientStatus = s.ClientStatus
		a.Serving = nil
		a.UnknownSince = 0
	}
	t.putAlloc(&a, old, true)
	if kept := t.Alloc(nil, s.Keeps); kept != nil && kept.NextAllocation != "" {
		k := *kept
		k.NextAllocation = ""
		t.putAlloc(&k, kept, false)
	}
}

// placeAlloc stores a new allocation or an in-place update. An update preserves the fields reported by the node.
func (t *tx) placeAlloc(a *cluster.Allocation, job *cluster.Job) {
	old := t.Alloc(nil, a.ID)
	a.JobVersion = job.Version
	a.JobCreateIndex = job.CreateIndex
	if old == nil {
		a.CreateIndex = t.index
		a.Epoch = t.index
		a.CreateTime = t.stamp.Time
		a.Revision = 0
		a.Cause = ""
		a.ClientStatus = cluster.AllocClientPending
		a.Serving = initialServing(job, a.TaskGroup)
		a.NetworkStatus = nil
		a.CopyTaskStates(&cluster.Allocation{}) // none yet
		t.claimVolumes(a, job)
		if prev := t.Alloc(nil, a.PreviousAllocation); a.PreviousAllocation != "" && prev != nil {
			p := *prev
			p.NextAllocation = a.ID
			t.putAlloc(&p, prev, false)
		}
	} else {
		a.CreateIndex = old.CreateIndex
		a.Epoch = old.Epoch
		a.CreateTime = old.CreateTime
		a.Revision = old.Revision
		a.ClientStatus = old.ClientStatus
		a.ClientDescription = old.ClientDescription
		a.ClientReason = old.ClientReason
		a.Progress = old.Progress
		a.CopyTaskStates(old)
		a.Serving = old.Serving
		a.NetworkStatus = old.NetworkStatus
		a.UnknownSince = old.UnknownSince
		a.Checkpoints = old.Checkpoints
		a.Cause = old.Cause
		if old.Storing() && t.stamp.Rules >= fourthRules { // the plan may be older than the release of its devices
			a.AllocatedResources = old.AllocatedResources
		}
		// Keep the stored transition, because it may have been requested after the plan was made.
		a.DesiredTransition = old.DesiredTransition
		if old.PreemptedByAllocation != "" {
			a.DesiredStatus = old.DesiredStatus
			a.DesiredDescription = old.DesiredDescription
			a.DesiredReason = old.DesiredReason
			a.PreemptedByAllocation = old.PreemptedByAllocation
		}
	}
	t.putAlloc(a, old, true)
	if old == nil || old.DeploymentID != a.DeploymentID {
		t.countPlaced(a)
	}
}

// putAlloc stores an allocation. The desired argument is true if the allocation's desired state changed.
func (t *tx) putAlloc(a, old *cluster.Allocation, desired bool) {
	a.ModifyIndex = t.index
	a.ModifyTime = t.stamp.Time
	if desired {
		a.AllocModifyIndex = t.index
	}
	if desired && old != nil && t.stamp.Rules >= sixthRules {
		a.StopIndex = old.StoppedAt()
	}
	t.put(TableAllocs, a)
	if old != nil && old.Occupies() && !a.Occupies() {
		if t.stamp.Rules >= sixthRules {
			t.touch(TableSummaries) // a purged job has no summary, but may leave JobsWithStopping now
		}
		t.touch(IndexCapacity)
		t.releaseGPUs(old)
		t.recordUse(old)
	}
	if old == nil || old.Occupies() != a.Occupies() {
		t.updateClaims(a)
	}
	from := ""
	if old != nil {
		from = old.ClientStatus
	}
	t.count(a, from, a.ClientStatus)
	t.dirty[a.JobKey()] = true
	sameDeployment := old != nil && old.DeploymentID == a.DeploymentID
	if sameDeployment && liveAndHealthy(old) && !liveAndHealthy(a) {
		t.uncountHealthy(a)
	}
}

// updateAllocs merges a node's allocation updates and ignores stale ones. If an allocation's health changes, its
// deployment is updated. The job is evaluated when an allocation fails or leaves the "unknown" status.
func (t *tx) updateAllocs(c *UpdateAllocs) {
	var failed, progressed, reconnected []cluster.JobKey
	advanced := map[string]bool{} // deployments that made progress
	for _, u := range c.Allocs {
		old := t.Alloc(nil, u.ID)
		if old == nil || !c.accepts(u, old) {
			continue
		}
		a := *old
		a.ClientStatus = u.ClientStatus
		a.ClientDescription = u.ClientDescription
		a.ClientReason = sinceFifth(t, u.ClientReason)
		a.Progress = sinceFifth(t, u.Progress)
		a.UnknownSince = 0
		if u.Revision != 0 {
			a.Revision = u.Revision
		}
		a.CopyTaskStates(u)
		a.TaskStates = trimTaskStates(a.TaskStates)
		a.Serving = mergeServing(old.Serving, u.Serving)
		if u.NetworkStatus != nil && len(cluster.Marshal(u.NetworkStatus)) <= maxNetworkStatus {
			a.NetworkStatus = u.NetworkStatus
		}
		if len(u.Checkpoints) > 0 && len(u.Checkpoints) <= cluster.MaxCheckpoints {
			a.Checkpoints = u.Checkpoints
		}
		if a.ClientTerminal() {
			a.Serving = nil
		}
		if a.ClientTerminal() && t.stamp.Rules >= fifthRules {
			a.Cause = cmp.Or(old.Cause, u.Cause)
			// The gang was stopped when a peer noticed that this member was gone, before this node could say why.
			if old.Cause == cluster.CauseGang && u.Cause == cluster.CauseShutdown {
				a.Cause = u.Cause
				failed = append(failed, a.JobKey())
			}
		}
		if old.ClientStatus == cluster.AllocClientUnknown {
			t.cancelDisconnectEval(&a)
		}
		health := mergeHealth(&a, u.DeploymentStatus, t.index, cluster.Time(t.stamp.Time))
		if a.Storing() && t.stamp.Rules >= fourthRules {
			a.AllocatedResources = t.withoutExitedDevices(&a)
		}
		freed := a.AllocatedResources != old.AllocatedResources
		if freed {
			t.touch(IndexCapacity)
			t.releaseGPUs(old)
			t.recordUse(old)
		}
		t.putAlloc(&a, old, freed) // the node has to learn that the devices are free
		switch {
		case health == nil || !t.countHealth(&a, *health):
		case *health:
			advanced[a.DeploymentID] = true
		default:
			progressed = append(progressed, a.JobKey())
		}
		if old.ClientStatus == cluster.AllocClientUnknown && !a.ServerTerminal() {
			reconnected = append(reconnected, a.JobKey())
		} else if !a.ServerTerminal() && t.exitedEarly(&a) {
			failed = append(failed, a.JobKey())
		}
	}
	t.evalJobs(reconnected, cluster.TriggerReconnect, nil)
	t.evalJobs(failed, cluster.TriggerAllocFailure, nil)
	for _, id := range sorted.Keys(advanced) {
		if d := t.Deployment(nil, id); t.unfinished(d) {
			progressed = append(progressed, d.JobKey())
		}
	}
	t.evalJobs(progressed, cluster.TriggerDeploymentWatcher, nil)
}

// accepts reports whether update u may be applied to the stored allocation old.
func (c *UpdateAllocs) accepts(u, old *cluster.Allocation) bool {
	wrongSender := c.NodeID != "" && old.NodeID != c.NodeID
	wrongNode := u.NodeID != "" && old.NodeID != u.NodeID
	if wrongSender || wrongNode {
		return false
	}
	staleEpoch := u.Epoch != 0 && u.Epoch < old.Epoch
	staleRevision := u.Revision != 0 && u.Revision <= old.Revision
	if staleEpoch || staleRevision {
		return false
	}
	return !old.ClientTerminal() && u.ClientStatus != cluster.AllocClientUnknown
}

// exitedEarly reports whether an allocation has finished although it should be running. Service and system jobs should
// run until they are stopped, so for them even a successful exit is early.
//
// A restore can cause such an exit. Suppose that a node obeys a stop request, and the servers then restore a snapshot
// from before the request. In the restored state, the allocation should still be running.
func (t *tx) exitedEarly(a *cluster.Allocation) bool {
	if a.ClientStatus != cluster.AllocClientComplete {
		return a.ClientStatus == cluster.AllocClientFailed || a.ClientStatus == cluster.AllocClientLost
	}
	j := t.JobVersion(nil, a.JobKey(), a.JobVersion)
	return j != nil && !j.Finite()
}

// cancelDisconnectEval is called when an allocation reconnects. It cancels the evaluation that was scheduled for the
// end of the disconnect timeout. If other allocations relied on the same evaluation, the scheduler creates a new one
// when it reconciles the job.
func (t *tx) cancelDisconnectEval(a *cluster.Allocation) {
	if e := t.Eval(nil, a.FollowupEvalID); e != nil && !e.Terminal() {
		c := *e
		c.Status = cluster.EvalStatusCanceled
		c.StatusDescription = "cancelled: the node has come back"
		t.putEvals([]*cluster.Evaluation{&c})
	}
	a.FollowupEvalID = ""
}

// initialServing returns the endpoint of a new allocation, or nil if the group serves no model. The endpoint is not
// ready yet, so gateways queue the requests for it.
func initialServing(job *cluster.Job, group string) *cluster.Serving {
	g := job.Group(group)
	if g == nil {
		return nil
	}
	for _, t := range g.Tasks {
		if t.Serves() {
			return &cluster.Serving{Task: t.Name, Model: t.Model.Name, Version: t.Model.Version}
		}
	}
	return nil
}

// mergeServing returns the reported endpoint. If the node reports none, it returns the old endpoint marked not ready.
func mergeServing(old, reported *cluster.Serving) *cluster.Serving {
	if reported != nil || old == nil {
		return reported
	}
	s := *old
	s.Address = ""
	s.Ready = false
	return &s
}

// trimTaskStates keeps only the newest MaxTaskEvents events of each task.
func trimTaskStates(states map[string]*cluster.TaskState) map[string]*cluster.TaskState {
	for name, s := range states {
		if s != nil && len(s.Events) > cluster.MaxTaskEvents {
			n := *s
			n.Events = s.Events[len(s.Events)-cluster.MaxTaskEvents:]
			states[name] = &n
		}
	}
	return states
}

// mergeHealth applies the reported health to the allocation. It returns the new health, or nil if unchanged.
func mergeHealth(a *cluster.Allocation, reported *cluster.AllocDeploymentStatus, index uint64, now cluster.Time) *bool {
	if reported == nil || reported.Healthy == nil {
		return nil
	}
	status := cluster.AllocDeploymentStatus{}
	if a.DeploymentStatus != nil {
		status = *a.DeploymentStatus
		if status.Healthy != nil && *status.Healthy == *reported.Healthy {
			return nil
		}
	}
	healthy := *reported.Healthy
	status.Healthy = &healthy
	status.Timestamp = reported.Timestamp
	status.ModifyIndex = index
	if status.Timestamp == 0 {
		status.Timestamp = now
	}
	a.DeploymentStatus = &status
	return &healthy
}

func (t *tx) updateTransitions(c *UpdateTransitions) {
	for _, id := range sorted.Keys(c.Transitions) {
		old := t.Alloc(nil, id)
		if old == nil {
			continue
		}
		a := *old
		tr := c.Transitions[id]
		for _, f := range []struct{ to, from **bool }{
			{&a.DesiredTransition.Migrate, &tr.Migrate},
			{&a.DesiredTransition.Reschedule, &tr.Reschedule},
			{&a.DesiredTransition.ForceReschedule, &tr.ForceReschedule},
			{&a.DesiredTransition.NoShutdownDelay, &tr.NoShutdownDelay},
			{&a.DesiredTransition.AwaitRoom, &tr.AwaitRoom},
		} {
			if *f.from != nil {
				*f.to = *f.from
			}
		}
		t.putAlloc(&a, old, true)
	}
	t.putEvals(c.Evals)
}

// maxNetworkStatus limits the encoded size of a NetworkStatus, in bytes.
const maxNetworkStatus = 16 << 10
