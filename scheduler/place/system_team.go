package place

import (
	"fmt"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place/device"
)

// A job that runs on every node takes no turns, and is never preempted. If it belongs to a team, it must therefore not
// borrow GPUs, and its priority must not count against other teams.

// isTeamsSystemJob reports whether those rules apply to a job.
func (v *View) isTeamsSystemJob(j *cluster.Job) bool {
	return j.PerNode() && v.reader.FairShare() && v.reader.IsTeam(j.Namespace)
}

// mustSpare reports whether those rules keep a job from preempting an occupant.
func (v *View) mustSpare(j *cluster.Job, o *occupant) bool {
	if !v.isTeamsSystemJob(j) || j.OperatorPriority() > 0 {
		return false
	}
	return o.Namespace != j.Namespace && v.reader.TakesTurns(o.job)
}

// systemLimit returns the GPUs that the job's team holds without borrowing, and how many it may hold.
func (p *planner) systemLimit() *gpuLimit {
	if p.firmGPUs != nil {
		return p.firmGPUs
	}

	ledger := &round{View: p.View, snap: p.reader, now: p.in.Now, teams: map[string]*team{}}
	ledger.openLedger(nil)
	t := ledger.team(p.job.Namespace)
	for _, c := range p.held { // order does not matter
		t.remove(c.AllocID) // counted when it is redeemed
	}
	for _, h := range p.hosts {
		for _, a := range h.planned {
			if a.Namespace == t.Name {
				countIDs(t.firmGPUs, gpuIDs(h.node.ID, a.AllocatedResources), 1)
			}
		}
	}
	p.firmGPUs = &gpuLimit{held: t.firmGPUs, most: t.firmLimit}
	return p.firmGPUs
}

// takeSystemGPUs counts the GPUs of a new allocation, or returns the excess if the team would have to borrow them.
func (p *planner) takeSystemGPUs(by *state.Usage, ids []string) *excess {
	if len(ids) == 0 {
		return nil
	}

	l := p.systemLimit()
	more := countMissing(ids, l.held)
	if need := int64(len(l.held)) + more; more > 0 && need > l.most {
		reason := fmt.Sprintf("nvidia/gpu exhausted (%d needed > %d limit for work that does not borrow)", need, l.most)
		return &excess{allowance: &state.Allowance{Quota: p.job.Namespace}, by: by, reasons: []string{reason}}
	}
	countIDs(l.held, ids, 1)
	return nil
}

// wouldBorrow reports whether n more allocations of a team's system job could exceed its systemLimit.
func (p *planner) wouldBorrow(g *group, n int) bool {
	var gpus int64
	for _, task := range g.Spec.Tasks {
		for _, r := range device.Requests(task) {
			if state.DeviceNamed(r.Name).Type == "gpu" {
				gpus += int64(r.Count) * int64(n)
			}
		}
	}
	if gpus == 0 || !p.isTeamsSystemJob(p.job) {
		return false
	}
	l := p.systemLimit()
	return int64(len(l.held))+gpus > l.most
}
