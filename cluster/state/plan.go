package state

import (
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/internal/sorted"
)

// ApplyPlans commits plans after checking that they fit their nodes. The Result lists each plan's rejected nodes.
type ApplyPlans struct {
	Stamp
	Plans []*cluster.Plan
}

func (*ApplyPlans) kind() Kind { return KindApplyPlans }

// PlanResult is the outcome of one plan in ApplyPlans.
type PlanResult struct {
	EvalID  string
	Stale   bool     // the plan was out of date and had no effect
	Refused []string // node IDs on which the plan did not fit
}

// MaxCoalescedEvals limits how many evaluations a plan completes in addition to its own.
const MaxCoalescedEvals = 256

// AnsweredBy is a prefix of Evaluation.StatusDescription. If the plan for evaluation A also completes evaluation B, the
// description of B is this prefix followed by the ID of A.
const AnsweredBy = "answered by evaluation "

// applyPlans commits plans in order.
func (t *tx) applyPlans(c *ApplyPlans) (results []PlanResult) {
	for _, p := range c.Plans {
		res := t.applyPlan(p)
		if !res.Stale && len(res.Refused) == 0 {
			t.completeCoalesced(p)
		}
		results = append(results, res)
	}
	return results
}

// completeCoalesced completes the evaluations in p.Answers. Each gets a copy of the outcome of the plan's own
// evaluation, so that clients waiting on it see the result. An evaluation stays open if it changed after the scheduler
// took its snapshot, because the plan may not reflect the change.
func (t *tx) completeCoalesced(p *cluster.Plan) {
	e := t.Eval(nil, p.EvalID)
	if e == nil || e.ModifyIndex != t.index { // the plan has left its own evaluation open
		return
	}
	blocked := e.BlockedEval
	switch e.Status {
	case cluster.EvalStatusComplete:
	case cluster.EvalStatusBlocked:
		blocked = e.ID
	default:
		return
	}
	var completed []*cluster.Evaluation
	for _, id := range p.Answers[:min(len(p.Answers), MaxCoalescedEvals)] {
		other := t.Eval(nil, id)
		sibling := other != nil && other.ID != e.ID && other.JobKey() == e.JobKey()
		if !sibling || !other.Coalescible() || other.ModifyIndex > e.SnapshotIndex {
			continue
		}
		c := *other
		c.Status = cluster.EvalStatusComplete
		c.StatusDescription = AnsweredBy + e.ID
		c.BlockedEval = blocked
		c.QueuedAllocations = e.QueuedAllocations
		c.FailedTGAllocs = e.FailedTGAllocs
		c.SnapshotIndex = e.SnapshotIndex
		if e.DeploymentID != "" {
			c.DeploymentID = e.DeploymentID
		}
		completed = append(completed, &c)
	}
	t.putEvals(completed)
}

// applyPlan commits the parts of a plan that still fit. If the placements on a node no longer fit, all of the plan's
// changes on that node are rejected and the evaluation stays open.
func (t *tx) applyPlan(p *cluster.Plan) PlanResult {
	res := PlanResult{EvalID: p.EvalID}
	eval := t.Eval(nil, p.EvalID)
	closed := eval == nil || eval.Terminal()
	if closed || (p.EvalEpoch != 0 && p.EvalEpoch != eval.ModifyIndex) {
		res.Stale = true
		return res
	}
	job := t.JobVersion(nil, cluster.JobKey{Namespace: p.Namespace, ID: p.JobID}, p.JobVersion)
	jobGone := job == nil && len(p.Place) > 0
	if t.stamp.Rules >= fifthRules && t.LacksJobOf(p) {
		jobGone = true
	}
	if jobGone || !t.hasJobVersions(p) || t.nodeReconnected(p) || t.victimsChanged(p) {
		res.Stale = true
		return res
	}

	// Find the nodes on which the placements no longer fit.
	place := map[string][]*cluster.Allocation{}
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
	for _, nodeID := range sorted.Keys(place) {
		allocs := place[nodeID]
		fits := t.fit(nodeID, allocs) == "" || !fitChecked
		// The order matters: admitClaims and grant record what they admit.
		admitted := fits && !throttled && t.admitClaims(allocs, claims) &&
			(allowance == nil || t.grant(allowance, job, allocs))
		if !admitted {
			rejected[nodeID] = true
			res.Refused = append(res.Refused, nodeID)
		}
	}
	res.Refused = append(res.Refused, rejectGangs(p, rejected)...)
	if (p.AllAtOnce || preempts(p)) && len(rejected) > 0 {
		return res
	}

	// Commit the rest.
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

// LacksJobOf reports whether the job version that a plan was made for is gone. Another job may have taken its ID and
// version number after a purge, but never its log index. While the version exists, no lower number is reused either.
func (s *Snapshot) LacksJobOf(p *cluster.Plan) bool {
	if p.JobModifyIndex == 0 { // the plan cleans up after a purged job
		return false
	}
	job := s.JobVersion(nil, cluster.JobKey{Namespace: p.Namespace, ID: p.JobID}, p.JobVersion)
	return job == nil || job.JobModifyIndex != p.JobModifyIndex
}

// hasJobVersions reports whether the state still has all the older job versions used by the plan's placements.
func (t *tx) hasJobVersions(p *cluster.Plan) bool {
	return !slices.ContainsFunc(p.Place, func(a *cluster.Allocation) bool {
		return a.JobVersion != p.JobVersion && t.JobVersion(nil, a.JobKey(), a.JobVersion) == nil
	})
}

// versionOf returns the job version of a placed allocation, which is normally the plan's version. The exception is an
// allocation that replaces another while canaries await promotion. The replacement runs its predecessor's version.
func (t *tx) versionOf(a *cluster.Allocation, job *cluster.Job) *cluster.Job {
	if a.JobVersion != job.Version {
		return t.JobVersion(nil, a.JobKey(), a.JobVersion)
	}
	return job
}

// nodeReconnected reports whether the plan marks an allocation as lost or unknown even though its node has since
// reconnected. Such an allocation is still running, so the plan must not start a duplicate elsewhere.
func (t *tx) nodeReconnected(p *cluster.Plan) bool {
	for _, s := range p.Stop {
		if s.ClientStatus == "" {
			continue
		}
		if a := t.Alloc(nil, s.AllocID); a != nil && !a.ClientTerminal() {
			n := t.Node(nil, a.NodeID)
			if n != nil && (!n.Silent() || n.InGrace && s.ClientStatus == cluster.AllocClientLost) {
				return true
			}
		}
	}
	return false
}

// giveUpNodes marks disconnected nodes as down once the servers no longer wait for them (see Awaited). It considers
// only the nodes on which the plan marks an allocation as lost.
func (t *tx) giveUpNodes(p *cluster.Plan) {
	if t.FleetHold(nil) != nil {
		return
	}
	for _, s := range p.Stop {
		if s.ClientStatus != cluster.AllocClientLost {
			continue
		}
		a := t.Alloc(nil, s.AllocID)
		if a == nil {
			continue
		}
		n := t.Node(nil, a.NodeID)
		if n != nil && n.Status == cluster.NodeStatusDisconnected && !n.InGrace && !t.awaited(n) {
			t.setNodeStatus(n, NodeStatusUpdate{
				Status: cluster.NodeStatusDown, Message: "No allocation on the node can reconnect any longer",
			})
		}
	}
}

// fit returns the reason why the allocations do not fit on a node, or "" if they fit.
func (t *tx) fit(nodeID string, place []*cluster.Allocation) string {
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
	var updated []*cluster.Allocation // allocations updated in place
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
	if use.PortConflict() {
		delete(t.batch.state.nodeUsages, nodeID) // a port conflict invalidates the cached usage
	}
	return reason
}

// maxCachedNodes limits the number of nodes whose usage is cached.
const maxCachedNodes = 20_000

// nodeUsage returns a node's current usage from the cache. The caller must undo any changes it makes.
func (t *tx) nodeUsage(n *cluster.Node) *cluster.NodeUsage {
	uses := t.batch.state.nodeUsages
	u := uses[n.ID]
	if u == nil {
		if len(uses) >= maxCachedNodes {
			clear(uses)
		}
		u = cluster.NewNodeUsage(n)
		each(t.txn, func(a *cluster.Allocation) bool { u.Add(a); return true }, TableAllocs, "holds", n.ID)
		uses[n.ID] = u
	}
	u.Node = n
	return u
}

// recount updates the node usage cache after a record changes.
func (b *batch) recount(table *Table, old, now any) {
	if table.Name != TableAllocs {
		return
	}
	previous, current := occupying(old), occupying(now)
	if previous != nil && current != nil &&
		previous.NodeID == current.NodeID && previous.AllocatedResources == current.AllocatedResources {
		return
	}

	count := func(a *cluster.Allocation, change func(*cluster.NodeUsage, *cluster.Allocation)) {
		if a == nil {
			return
		}
		u := b.state.nodeUsages[a.NodeID]
		if u == nil {
			return
		}
		change(u, a)
		if u.PortConflict() {
			delete(b.state.nodeUsages, a.NodeID) // it is rebuilt on next use
		}
	}
	count(previous, (*cluster.NodeUsage).Remove)
	count(current, (*cluster.NodeUsage).Add)
}

// occupying returns the record if it is an allocation that holds resources, and nil otherwise.
func occupying(record any) *cluster.Allocation {
	if a, _ := record.(*cluster.Allocation); a != nil && a.Occupies() {
		return a
	}
	return nil
}
