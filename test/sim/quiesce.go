package sim

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place"
)

// quiesce stops faults and load. It restarts the servers and nodes that are down. A simulated operator then resumes
// anything that users left paused.
func (w *world) quiesce() {
	w.note("calm")
	w.quiesced = true
	w.faults.stop()
	w.profile = faultFree(w.profile)
	clear(w.net.cut)
	for _, s := range w.servers {
		s.paused = false
		s.full = false
		s.slow = 0
		s.lag = 0
		s.skew = 0
		if !s.up {
			s.boot()
		}
	}
	for _, n := range w.nodes {
		n.skew = 0
		if n.up {
			n.startAgent()
		} else {
			n.boot(false)
		}
	}
	w.users[0].tidy()
}

// caughtUpLeader returns a leader that has applied its entire log, or nil.
func (w *world) caughtUpLeader() *server {
	for _, s := range w.servers {
		if s.role == leader && s.leaderLoop != nil && s.applied == s.last() {
			return s
		}
	}
	return nil
}

// drained returns nil if the cluster has reached a steady state. Otherwise the error describes the outstanding work.
func (w *world) drained() error {
	s := w.caughtUpLeader()
	if s == nil {
		return errors.New("no leader has applied its entire log")
	}
	for _, p := range w.servers {
		if p.applied != s.applied {
			return fmt.Errorf("%s has applied %d of %d", p, p.applied, s.applied)
		}
	}
	snap := s.state.Snapshot()
	if snap.FleetHold(nil) != nil {
		return errors.New("replacements are paused")
	}
	for _, e := range snap.OpenEvals(nil) {
		if e.Status != cluster.EvalStatusBlocked {
			return fmt.Errorf("evaluation %s of job %s (%s) is %s%s",
				e.ID, e.JobID, e.TriggeredBy, e.Status, dumpJob(snap, e.JobKey()))
		}
	}
	for _, d := range snap.ActiveDeployments(nil) {
		if waitsForCapacity(snap, d) {
			continue
		}
		return fmt.Errorf("deployment %s of job %s is %s%s", d.ID, d.JobID, d.Status, dumpJob(snap, d.JobKey()))
	}
	for _, n := range w.nodes {
		if err := n.drained(snap); err != nil {
			return fmt.Errorf("%s: %w", n, err)
		}
	}
	for _, a := range snap.Allocs(nil, "") {
		if err := w.settled(snap, a); err != nil {
			return err
		}
	}
	for _, j := range snap.Jobs(nil, "*", "") {
		if err := w.satisfied(s, snap, j); err != nil {
			return err
		}
	}
	return nil
}

// waitsForCapacity reports whether a deployment is blocked and has no deadline running. No deadline is running if each
// unfinished group either has placed nothing yet or has canaries awaiting promotion.
func waitsForCapacity(snap *state.Snapshot, d *cluster.Deployment) bool {
	for _, g := range d.TaskGroups {
		canaries := g.Unpromoted() && g.HealthyAllocs >= g.DesiredCanaries
		if g.HealthyAllocs < g.DesiredTotal && g.RequireProgressBy != 0 && !canaries {
			return false
		}
	}
	return blocked(snap, d.JobKey()) != nil
}

// blocked returns a job's blocked evaluation, or nil.
func blocked(snap *state.Snapshot, k cluster.JobKey) *cluster.Evaluation {
	for _, e := range snap.EvalsByJob(nil, k) {
		if e.Status == cluster.EvalStatusBlocked {
			return e
		}
	}
	return nil
}

// drained checks that the node agrees with its record in the state.
func (n *node) drained(snap *state.Snapshot) error {
	r := snap.Node(nil, n.id)
	switch {
	case !n.agentUp || !n.attached:
		return errors.New("no agent is attached")
	case len(n.queue) > 0:
		return fmt.Errorf("%d reports are unacknowledged", len(n.queue))
	case r == nil || r.Status != cluster.NodeStatusReady:
		return fmt.Errorf("node record is %+v, want a ready node", r)
	case r.Drain:
		for _, a := range snap.AllocsHolding(nil, n.id) {
			return fmt.Errorf("drain (%+v) is waiting for %s%s", *r.DrainStrategy, a.Name, dumpJob(snap, a.JobKey()))
		}
		return errors.New("empty node is still draining")
	}
	stored := cluster.Clone(r.NodeResources)
	record := cluster.Clone(n.record().NodeResources)
	for i, g := range stored.Devices { // ignore fields set by the state machine or an operator
		for k, d := range g.Instances {
			d.UnhealthySince = 0
			if i < len(record.Devices) && k < len(record.Devices[i].Instances) {
				own := record.Devices[i].Instances[k]
				if own.UnhealthySince = 0; r.DeviceOrders[d.ID] != nil {
					d.Healthy = own.Healthy
					d.HealthDescription = own.HealthDescription
				}
			}
		}
	}
	if got, want := cluster.Marshal(stored), cluster.Marshal(record); string(got) != string(want) {
		for i, g := range stored.Devices {
			for k, d := range g.Instances {
				if i < len(record.Devices) && k < len(record.Devices[i].Instances) &&
					!reflect.DeepEqual(d, record.Devices[i].Instances[k]) {
					return fmt.Errorf("the state has device %+v, the node %+v; orders %v",
						*d, *record.Devices[i].Instances[k], r.DeviceOrders[d.ID])
				}
			}
		}
		return errors.New("the state and the node list different devices")
	}
	for _, h := range n.sorted() {
		a := snap.Alloc(nil, h.alloc.ID)
		switch {
		case h.ended:
		case a == nil:
			return fmt.Errorf("%s (%s) is running but missing from the state", h.alloc.Name, h.alloc.ID)
		case a.Terminal():
			return fmt.Errorf("%s (%s) is running, but has desired status %s and client status %s",
				a.Name, a.ID, a.DesiredStatus, a.ClientStatus)
		case !h.running:
			return fmt.Errorf("%s (%s) is not running", a.Name, a.ID)
		}
	}
	return nil
}

// settled checks that an allocation is either finished or running on its node.
func (w *world) settled(snap *state.Snapshot, a *cluster.Allocation) error {
	if a.ClientTerminal() {
		return nil
	}
	for _, n := range w.nodes {
		if n.id != a.NodeID {
			continue
		}
		shouldRun := !a.ServerTerminal() && a.ClientStatus == cluster.AllocClientRunning
		if h := n.allocs[a.ID]; h != nil && h.running && shouldRun {
			return nil
		}
	}
	return fmt.Errorf("allocation %s (%s) on node %s is %s, desired status %s%s",
		a.Name, a.ID, a.NodeID, a.ClientStatus, a.DesiredStatus, dumpJob(snap, a.JobKey()))
}

// satisfied checks that a job has all its allocations, or a recorded reason why not. It also checks that a new
// evaluation would change nothing.
func (w *world) satisfied(s *server, snap *state.Snapshot, j *cluster.Job) error {
	ids := 0
	probe := place.Input{
		Job: j, Now: s.clock(), NewID: func() string { ids++; return fmt.Sprintf("probe-%d", ids) },
		Eval: &cluster.Evaluation{
			ID: "probe", Namespace: j.Namespace, JobID: j.ID, Type: j.Type, Priority: j.Priority,
			Status:      cluster.EvalStatusPending,
			TriggeredBy: cluster.TriggerJobRegister,
		},
	}
	if r := planProbe(snap, probe); !r.Empty() && !preemptsOnly(r.Plan) {
		return fmt.Errorf("job %s has settled, but a fresh evaluation would place %d, stop %d, "+
			"and create the deployment %+v%s",
			j.ID, len(r.Plan.Place), len(r.Plan.Stop), r.Plan.Deployment, dumpJob(snap, j.Key()))
	}
	if j.Stop || j.Spawns() {
		return nil
	}
	if err := checkCanaries(snap, j); err != nil {
		return err
	}
	reason := ""
	if e := blocked(snap, j.Key()); e != nil {
		reason = e.StatusDescription
	}
	d := snap.LatestDeployment(nil, j.Key())
	if d != nil && d.Status == cluster.DeploymentFailed && d.JobVersion == j.Version {
		reason = "its deployment failed"
	}
	if j.PerNode() {
		return checkSystemJob(snap, j, reason)
	}
	for _, g := range j.TaskGroups {
		have := map[string]bool{}
		runs := false
		gangFailed := false
		for _, a := range snap.AllocsByJob(nil, j.Key()) {
			switch {
			case a.TaskGroup != g.Name || a.JobCreateIndex != j.CreateIndex:
			case !a.Terminal():
				have[a.Name] = true
				runs = true
			case a.DesiredTransition.Final() && a.JobVersion == j.Version: // drained
				have[a.Name] = true
				gangFailed = true
			case j.Type == cluster.JobTypeBatch && a.ClientStatus == cluster.AllocClientComplete:
				have[a.Name] = true
			case a.ClientStatus == cluster.AllocClientFailed && a.NextAllocation == "": // no attempts left
				have[a.Name] = true
				gangFailed = true
			}
		}
		if g.Gang != nil {
			// A gang waiting to restart may have members that completed before another was lost.
			if runs && len(have) < g.Count && !gangFailed {
				return fmt.Errorf("gang %s of job %s has %d of its %d members%s",
					g.Name, j.ID, len(have), g.Count, dumpJob(snap, j.Key()))
			}
			if gangFailed { // the other members were stopped
				continue
			}
		}
		if len(have) < g.Count && reason == "" {
			return fmt.Errorf("job %s group %s has %d of %d allocations, and no reason is given%s",
				j.ID, g.Name, len(have), g.Count, dumpJob(snap, j.Key()))
		}
	}
	return nil
}

// planProbe plans an evaluation. A job that takes turns must leave room for the waiting jobs before it.
func planProbe(snap *state.Snapshot, probe place.Input) *place.Result {
	if !snap.TakesTurns(probe.Job) {
		return place.NewView(snap).Plan(probe)
	}
	inputs := []place.Input{probe}
	for _, j := range snap.Jobs(nil, cluster.AllNamespaces, "") {
		isRival := j.Key() != probe.Job.Key() && snap.TakesTurns(j)
		if e := blocked(snap, j.Key()); isRival && e != nil {
			inputs = append(inputs, place.Input{Job: j, Eval: e, Now: probe.Now, NewID: probe.NewID})
		}
	}
	return place.NewView(snap).PlanRound(snap, probe.Now, inputs, nil).Result(0)
}

// preemptsOnly reports whether a plan does nothing but preempt. A settled job may have such a plan. When a running
// job's priority is lowered, a blocked job may become able to preempt it. The scheduler does not retry the blocked job
// at that point, so only a fresh evaluation finds the preemption.
func preemptsOnly(p *cluster.Plan) bool {
	changesDeployment := p.Deployment != nil || len(p.DeploymentUpdates) > 0
	return len(p.Place) == 0 && !changesDeployment &&
		!slices.ContainsFunc(p.Stop, func(s *cluster.AllocStop) bool { return s.PreemptedBy == "" })
}

// checkSystemJob checks that every eligible node has one live or finished allocation of each group. A non-empty
// reason excuses missing allocations.
func checkSystemJob(snap *state.Snapshot, j *cluster.Job, reason string) error {
	for _, g := range j.TaskGroups {
		live := map[string]int{}
		over := map[string]bool{}
		for _, a := range snap.AllocsByJob(nil, j.Key()) {
			switch {
			case a.TaskGroup != g.Name || a.JobCreateIndex != j.CreateIndex:
			case !a.Terminal():
				live[a.NodeID]++
			case a.ClientStatus == cluster.AllocClientFailed, a.DesiredTransition.Final(),
				j.Finite() && a.ClientStatus == cluster.AllocClientComplete:
				over[a.NodeID] = over[a.NodeID] || a.JobVersion == j.Version
			}
		}
		for _, n := range snap.Nodes(nil, "") {
			if live[n.ID] > 1 {
				return fmt.Errorf("job %s group %s has %d allocations on node %s%s",
					j.ID, g.Name, live[n.ID], n.ID, dumpJob(snap, j.Key()))
			}
			wanted := g.Count > 0 && n.Ready()
			eligible := wanted && j.Covers(n) && feasible(j, g, n)
			missing := live[n.ID] == 0 && !over[n.ID]
			if eligible && missing && reason == "" {
				return fmt.Errorf("job %s group %s is not on node %s, and no reason is given%s",
					j.ID, g.Name, n.ID, dumpJob(snap, j.Key()))
			}
		}
	}
	return nil
}

// feasible reports whether a node meets the requirements that simulated jobs can have, ignoring capacity.
func feasible(j *cluster.Job, g *cluster.TaskGroup, n *cluster.Node) bool {
	for _, c := range j.Constraints {
		sharesHost := c.Operand == "distinct_hosts" && len(j.TaskGroups) > 1
		excludedRack := c.LTarget == "${attr.rack}" && n.Attributes["rack"] == c.RTarget
		if sharesHost || excludedRack {
			return false
		}
	}
	for _, t := range g.Tasks {
		if d := n.Drivers[t.Driver]; d == nil || !d.Detected || !d.Healthy {
			return false
		}
		for _, d := range t.Resources.Devices {
			healthy := uint64(0)
			for _, g := range n.NodeResources.Devices {
				for _, i := range g.Instances {
					if i.Healthy {
						healthy++
					}
				}
			}
			if healthy < d.Count { // all simulated devices have the same type
				return false
			}
		}
	}
	return true
}

// dumpJob formats all records of a job for a failure message.
func dumpJob(snap *state.Snapshot, k cluster.JobKey) string {
	var b strings.Builder
	line := func(format string, args ...any) { fmt.Fprintf(&b, "\n  "+format, args...) }
	if j := snap.Job(nil, k); j != nil {
		line("job %s %s version %d (created %d, changed %d), stop %t, %s",
			j.Type, j.ID, j.Version, j.CreateIndex, j.JobModifyIndex, j.Stop, j.Status)
		for _, g := range j.TaskGroups {
			line("group %s count %d, update %+v, reschedule %+v, disconnect %+v",
				g.Name, g.Count, g.Update, g.ReschedulePolicy, g.Disconnect)
		}
	}
	nodes := map[string]bool{}
	for _, a := range snap.AllocsByJob(nil, k) {
		if nodes[a.NodeID] {
			continue
		}
		nodes[a.NodeID] = true
		if n := snap.Node(nil, a.NodeID); n != nil {
			line("node %s %s is %s, %s, drain %t (changed %d)",
				n.ID, n.Name, n.Status, n.SchedulingEligibility, n.Drain, n.ModifyIndex)
		} else {
			line("node %s is gone", a.NodeID)
		}
	}
	for _, d := range snap.DeploymentsByJob(nil, k) {
		line("deployment %s of version %d (created %d): %s, %s",
			d.ID, d.JobVersion, d.CreateIndex, d.Status, d.StatusDescription)
		for _, name := range slices.Sorted(maps.Keys(d.TaskGroups)) {
			line("  group %s %+v, progress due %s", name, *d.TaskGroups[name], d.TaskGroups[name].RequireProgressBy.Std())
		}
	}
	for _, a := range snap.AllocsByJob(nil, k) {
		healthy := "unknown"
		if s := a.DeploymentStatus; s != nil && s.Healthy != nil {
			healthy = fmt.Sprint(*s.Healthy)
		}
		line("allocation %s %s version %d of %d (created %d, changed %d) on %s: desired %s (%s), client status %s, "+
			"healthy %s in %q, next %q, transition %s, follow-up %q",
			a.ID, a.Name, a.JobVersion, a.JobCreateIndex, a.CreateIndex, a.ModifyIndex, a.NodeName, a.DesiredStatus,
			a.DesiredDescription, a.ClientStatus,
			healthy, a.DeploymentID, a.NextAllocation, formatTransition(a.DesiredTransition), a.FollowupEvalID)
	}
	for _, e := range snap.EvalsByJob(nil, k) {
		line("evaluation %s by %s (created %d, changed %d): %s, %s, queued %v, failed %d, due %s",
			e.ID, e.TriggeredBy, e.CreateIndex, e.ModifyIndex, e.Status, e.StatusDescription, e.QueuedAllocations,
			len(e.FailedTGAllocs), e.WaitUntil.Std())
	}
	return b.String()
}

func formatTransition(t cluster.DesiredTransition) string {
	b, _ := json.Marshal(t) // cannot fail: all fields are *bool
	return string(b)
}
