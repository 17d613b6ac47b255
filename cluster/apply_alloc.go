package cluster

import (
	"cmp"
	"slices"
)

// applyPlan commits the parts of a plan that still fit. If the placements on a node no longer fit, all of the plan's
// changes on that node are rejected and the evaluation stays open.
func (t *tx) applyPlan(p *Plan) PlanResult {
	res := PlanResult{EvalID: p.EvalID}
	eval := t.Eval(nil, p.EvalID)
	closed := eval == nil || eval.Terminal()
	if closed || (p.EvalEpoch != 0 && p.EvalEpoch != eval.ModifyIndex) {
		res.Stale = true
		return res
	}
	job := t.JobVersion(nil, JobKey{p.Namespace, p.JobID}, p.JobVersion)
	if job == nil && len(p.Place) > 0 || !t.hasJobVersions(p) {
		res.Stale = true
		return res
	}
	if t.nodeReconnected(p) || t.victimsChanged(p) {
		res.Stale = true
		return res
	}
	place := map[string][]*Allocation{}
	for _, a := range p.Place {
		place[a.NodeID] = append(place[a.NodeID], a)
	}
	rejected := map[string]bool{}
	var allowance *Allowance
	throttled := false // the parent's limit on parallel children is reached
	if len(place) > 0 {
		allowance = t.Allowance(p.Namespace, t.usageOf)
		throttled = !t.tryStart(job)
	}
	claims := plannedClaims{}
	for _, nodeID := range sortedKeys(place) {
		reason := t.fit(nodeID, place[nodeID])
		blocked := fitChecked && reason != "" || throttled
		blocked = blocked || !t.admitClaims(place[nodeID], claims)
		if blocked || allowance != nil && !t.grant(allowance, job, place[nodeID]) {
			rejected[nodeID] = true
			res.Refused = append(res.Refused, nodeID)
		}
	}
	res.Refused = append(res.Refused, rejectGangs(p, rejected)...)
	if (p.AllAtOnce || p.preempts()) && len(rejected) > 0 {
		return res
	}
	if p.Deployment != nil {
		t.putDeployment(p.Deployment, nil)
	}
	for _, u := range p.DeploymentUpdates {
		t.setDeploymentStatus(u)
	}
	for _, s := range p.Stop {
		if a := t.Alloc(nil, s.AllocID); a != nil && !rejected[a.NodeID] {
			t.stopAlloc(a, s)
		}
	}
	for _, a := range p.Place {
		if !rejected[a.NodeID] {
			t.placeAlloc(a, t.versionOf(a, job))
		}
	}
	if len(rejected) == 0 {
		t.putEvals(p.Evals)
	}
	t.evalPreempted(p)
	t.giveUpNodes(p)
	return res
}

// hasJobVersions reports whether the state still has all the older job versions used by the plan's placements.
func (t *tx) hasJobVersions(p *Plan) bool {
	return !slices.ContainsFunc(p.Place, func(a *Allocation) bool {
		return a.JobVersion != p.JobVersion && t.JobVersion(nil, a.JobKey(), a.JobVersion) == nil
	})
}

// versionOf returns the job version of a placed allocation, which is normally the plan's version. The exception is an
// allocation that replaces another while canaries await promotion. The replacement runs its predecessor's version.
func (t *tx) versionOf(a *Allocation, job *Job) *Job {
	if a.JobVersion != job.Version {
		return t.JobVersion(nil, a.JobKey(), a.JobVersion)
	}
	return job
}

// nodeReconnected reports whether the plan marks an allocation as lost or unknown even though its node has since
// reconnected. Such an allocation is still running, so the plan must not start a duplicate elsewhere.
func (t *tx) nodeReconnected(p *Plan) bool {
	for _, s := range p.Stop {
		if s.ClientStatus == "" {
			continue
		}
		if a := t.Alloc(nil, s.AllocID); a != nil && !a.ClientTerminal() {
			if n := t.Node(nil, a.NodeID); n != nil && !n.Silent() {
				return true
			}
		}
	}
	return false
}

// giveUpNodes marks disconnected nodes as down once the servers no longer wait for them (see Awaited). It considers
// only the nodes on which the plan marks an allocation as lost.
func (t *tx) giveUpNodes(p *Plan) {
	if t.FleetHold(nil) != nil {
		return
	}
	for _, s := range p.Stop {
		if s.ClientStatus != AllocClientLost {
			continue
		}
		a := t.Alloc(nil, s.AllocID)
		if a == nil {
			continue
		}
		if n := t.Node(nil, a.NodeID); n != nil && n.Status == NodeStatusDisconnected && !t.awaited(n) {
			t.setNodeStatus(n, NodeStatusDown, "No allocation on the node can reconnect any longer")
		}
	}
}

func sortedKeys[K cmp.Ordered, V any](m map[K]V) []K {
	keys := make([]K, 0, len(m))
	for k := range m {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	return keys
}

// fit returns the reason why the allocations do not fit on a node, or "" if they fit.
func (t *tx) fit(nodeID string, place []*Allocation) string {
	n := t.Node(nil, nodeID)
	if n == nil {
		return "node is gone"
	}
	for _, a := range place {
		switch {
		case t.Alloc(nil, a.ID) != nil: // updated in place
		case !n.Ready():
			return "node is not ready"
		case len(a.Volumes()) > 0 && t.volumesChanged(a, n):
			return "volumes have changed"
		}
	}
	use := t.nodeUsage(n)
	var updated []*Allocation // allocations updated in place
	for _, a := range place {
		if old := t.Alloc(nil, a.ID); old != nil && old.Occupies() {
			updated = append(updated, old)
			use.Remove(old)
		}
	}
	for _, a := range place {
		use.Add(a)
	}
	reason := use.Overcommit()
	for _, a := range place { // restore the cached usage
		use.Remove(a)
	}
	for _, a := range updated {
		use.Add(a)
	}
	if len(use.problems) > 0 {
		delete(t.batch.state.nodeUsages, nodeID) // a port conflict invalidates the cached usage
	}
	return reason
}

// maxCachedNodes limits the number of nodes whose usage is cached.
const maxCachedNodes = 20_000

// nodeUsage returns a node's current usage from the cache. The caller must undo any changes it makes.
func (t *tx) nodeUsage(n *Node) *NodeUsage {
	uses := t.batch.state.nodeUsages
	u := uses[n.ID]
	if u == nil {
		if len(uses) >= maxCachedNodes {
			clear(uses)
		}
		u = NewNodeUsage(n)
		each(t.txn, func(a *Allocation) bool { u.Add(a); return true }, TableAllocs, "holds", n.ID)
		uses[n.ID] = u
	}
	u.node = n
	return u
}

// recount updates the node usage cache after a record changes.
func (b *batch) recount(table *Table, old, now any) {
	if table.Name != TableAllocs {
		return
	}
	previous := holdingOf(old)
	current := holdingOf(now)
	if previous == current {
		return
	}
	count := func(h heldOn, change func(*NodeUsage, holding)) {
		u := b.state.nodeUsages[h.node]
		if u == nil {
			return
		}
		if change(u, h.holding); len(u.problems) > 0 {
			// NodeUsage never clears a port conflict, so drop the cache entry. It is rebuilt on next use.
			delete(b.state.nodeUsages, h.node)
		}
	}
	count(previous, (*NodeUsage).remove)
	count(current, (*NodeUsage).add)
}

// heldOn pairs an allocation's resources with its node.
type heldOn struct {
	node string
	holding
}

// holdingOf returns the resources held by an allocation record, or the zero value if it holds none.
func holdingOf(record any) heldOn {
	a, _ := record.(*Allocation)
	if a == nil || !a.Occupies() {
		return heldOn{}
	}
	return heldOn{a.NodeID, holding{a.ID, a.AllocatedResources}}
}

func (t *tx) stopAlloc(old *Allocation, s *AllocStop) {
	if old.ServerTerminal() && s.ClientStatus == "" {
		return
	}
	a := *old
	if s.DesiredStatus != "" {
		a.DesiredStatus = s.DesiredStatus
		a.DesiredDescription = s.DesiredDescription
	}
	if s.FollowupEvalID != "" {
		a.FollowupEvalID = s.FollowupEvalID
	}
	if s.PreemptedBy != "" {
		a.PreemptedByAllocation = s.PreemptedBy
	}
	switch {
	case old.ClientTerminal():
	case s.ClientStatus == AllocClientUnknown: // keep a.Serving, because gateways may still reach the allocation
		if old.ClientStatus != AllocClientUnknown {
			a.UnknownSince = Time(t.stamp.Time)
		}
		a.ClientStatus = AllocClientUnknown
		a.ClientDescription = AllocUnknownDescription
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
func (t *tx) placeAlloc(a *Allocation, job *Job) {
	old := t.Alloc(nil, a.ID)
	a.JobVersion = job.Version
	a.JobCreateIndex = job.CreateIndex
	if old == nil {
		a.CreateIndex = t.index
		a.Epoch = t.index
		a.CreateTime = t.stamp.Time
		a.Revision = 0
		a.ClientStatus = AllocClientPending
		a.Serving = initialServing(job, a.TaskGroup)
		a.NetworkStatus = nil
		a.TaskStates = nil
		a.packedStates = ""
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
		a.TaskStates = old.TaskStates
		a.packedStates = old.packedStates
		a.Serving = old.Serving
		a.NetworkStatus = old.NetworkStatus
		a.UnknownSince = old.UnknownSince
		a.Checkpoints = old.Checkpoints
		// Keep the stored transition, because it may have been requested after the plan was made.
		a.DesiredTransition = old.DesiredTransition
		if old.PreemptedByAllocation != "" {
			a.DesiredStatus = old.DesiredStatus
			a.DesiredDescription = old.DesiredDescription
			a.PreemptedByAllocation = old.PreemptedByAllocation
		}
	}
	t.putAlloc(a, old, true)
	if old == nil || old.DeploymentID != a.DeploymentID {
		t.countPlaced(a)
	}
}

// putAlloc stores an allocation. The desired argument is true if the allocation's desired state changed.
func (t *tx) putAlloc(a, old *Allocation, desired bool) {
	a.ModifyIndex = t.index
	a.ModifyTime = t.stamp.Time
	if desired {
		a.AllocModifyIndex = t.index
	}
	t.put(TableAllocs, a)
	if old != nil && old.Occupies() && !a.Occupies() {
		t.touch(IndexCapacity)
		t.releaseGPUs(old)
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
	if sameDeployment && old.liveAndHealthy() && !a.liveAndHealthy() {
		t.uncountHealthy(a)
	}
}

// updateAllocs merges a node's allocation updates and ignores stale ones. If an allocation's health changes, its
// deployment is updated. The job is evaluated when an allocation fails or leaves the "unknown" status.
func (t *tx) updateAllocs(c *UpdateAllocs) {
	var failed, progressed, reconnected []JobKey
	advanced := map[string]bool{} // deployments that made progress
	for _, u := range c.Allocs {
		old := t.Alloc(nil, u.ID)
		if old == nil || !c.accepts(u, old) {
			continue
		}
		a := *old
		a.ClientStatus = u.ClientStatus
		a.ClientDescription = u.ClientDescription
		a.UnknownSince = 0
		if u.Revision != 0 {
			a.Revision = u.Revision
		}
		a.TaskStates = trimTaskStates(u.TaskStates)
		a.packedStates = u.packedStates
		a.Serving = mergeServing(old.Serving, u.Serving)
		if u.NetworkStatus != nil && len(Marshal(u.NetworkStatus)) <= maxNetworkStatus {
			a.NetworkStatus = u.NetworkStatus
		}
		if len(u.Checkpoints) > 0 && len(u.Checkpoints) <= MaxCheckpoints {
			a.Checkpoints = u.Checkpoints
		}
		if a.ClientTerminal() {
			a.Serving = nil
		}
		if old.ClientStatus == AllocClientUnknown {
			t.cancelDisconnectEval(&a)
		}
		health := mergeHealth(&a, u.DeploymentStatus, t.index, Time(t.stamp.Time))
		t.putAlloc(&a, old, false)
		switch {
		case health == nil || !t.countHealth(&a, *health):
		case *health:
			advanced[a.DeploymentID] = true
		default:
			progressed = append(progressed, a.JobKey())
		}
		if old.ClientStatus == AllocClientUnknown && !a.ServerTerminal() {
			reconnected = append(reconnected, a.JobKey())
		} else if !a.ServerTerminal() && t.exitedEarly(&a) {
			failed = append(failed, a.JobKey())
		}
	}
	t.evalJobs(reconnected, TriggerReconnect, nil)
	t.evalJobs(failed, TriggerAllocFailure, nil)
	for _, id := range sortedKeys(advanced) {
		if d := t.Deployment(nil, id); t.unfinished(d) {
			progressed = append(progressed, d.JobKey())
		}
	}
	t.evalJobs(progressed, TriggerDeploymentWatcher, nil)
}

// accepts reports whether update u may be applied to the stored allocation old.
func (c *UpdateAllocs) accepts(u, old *Allocation) bool {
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
	return !old.ClientTerminal() && u.ClientStatus != AllocClientUnknown
}

// exitedEarly reports whether an allocation has finished although it should be running. Service and system jobs should
// run until they are stopped, so for them even a successful exit is early.
//
// A restore can cause such an exit. Suppose that a node obeys a stop request, and the servers then restore a snapshot
// from before the request. In the restored state, the allocation should still be running.
func (t *tx) exitedEarly(a *Allocation) bool {
	if a.ClientStatus != AllocClientComplete {
		return a.ClientStatus == AllocClientFailed || a.ClientStatus == AllocClientLost
	}
	j := t.JobVersion(nil, a.JobKey(), a.JobVersion)
	return j != nil && !j.Finite()
}

// cancelDisconnectEval is called when an allocation reconnects. It cancels the evaluation that was scheduled for the
// end of the disconnect timeout. If other allocations relied on the same evaluation, the scheduler creates a new one
// when it reconciles the job.
func (t *tx) cancelDisconnectEval(a *Allocation) {
	if e := t.Eval(nil, a.FollowupEvalID); e != nil && !e.Terminal() {
		c := *e
		c.Status = EvalStatusCanceled
		c.StatusDescription = "cancelled: the node has come back"
		t.putEvals([]*Evaluation{&c})
	}
	a.FollowupEvalID = ""
}

// initialServing returns the endpoint of a new allocation, or nil if the group serves no model. The endpoint is not
// ready yet, so gateways queue the requests for it.
func initialServing(job *Job, group string) *Serving {
	g := job.Group(group)
	if g == nil {
		return nil
	}
	for _, t := range g.Tasks {
		if t.Model != nil {
			return &Serving{Task: t.Name, Model: t.Model.Name, Version: t.Model.Version}
		}
	}
	return nil
}

// mergeServing returns the reported endpoint. If the node reports none, it returns the old endpoint marked not ready.
func mergeServing(old, reported *Serving) *Serving {
	if reported != nil || old == nil {
		return reported
	}
	s := *old
	s.Address = ""
	s.Ready = false
	return &s
}

// trimTaskStates keeps only the newest MaxTaskEvents events of each task.
func trimTaskStates(states map[string]*TaskState) map[string]*TaskState {
	for name, s := range states {
		if s != nil && len(s.Events) > MaxTaskEvents {
			n := *s
			n.Events = s.Events[len(s.Events)-MaxTaskEvents:]
			states[name] = &n
		}
	}
	return states
}

// mergeHealth applies the reported health to the allocation. It returns the new health, or nil if unchanged.
func mergeHealth(a *Allocation, reported *AllocDeploymentStatus, index uint64, now Time) *bool {
	if reported == nil || reported.Healthy == nil {
		return nil
	}
	status := AllocDeploymentStatus{}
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
	for _, id := range sortedKeys(c.Transitions) {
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
		} {
			if *f.from != nil {
				*f.to = *f.from
			}
		}
		t.putAlloc(&a, old, true)
	}
	t.putEvals(c.Evals)
}
