package state

import (
	"fmt"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// GangMembers returns the gang that was placed together with an allocation, or nil if the allocation is not in a gang.
// The address of a member that has been deleted is empty.
func (s *Snapshot) GangMembers(a *cluster.Allocation) *cluster.GangMembers {
	j := s.JobOf(a)
	if j == nil || j.Group(a.TaskGroup).Gang == nil {
		return nil
	}
	members := &cluster.GangMembers{Addresses: make([]string, j.Group(a.TaskGroup).Count)}
	for _, member := range s.AllocsByJob(nil, a.JobKey()) {
		rank := cluster.IndexOf(member.Name)
		together := member.TaskGroup == a.TaskGroup && member.CreateIndex == a.CreateIndex
		if !together || rank < 0 || rank >= len(members.Addresses) {
			continue
		}
		if p, ok := member.LookupPort("", cluster.GangPort); ok {
			if strings.Contains(p.HostIP, ":") {
				p.HostIP = "[" + p.HostIP + "]"
			}
			members.Addresses[rank] = fmt.Sprintf("%s:%d", p.HostIP, p.Value)
		}
		if rank == 0 {
			members.ID = member.ID
		}
	}
	return members
}

// preempts reports whether the plan evicts allocations of other jobs.
func preempts(p *cluster.Plan) bool {
	for _, s := range p.Stop {
		if s.PreemptedBy != "" {
			return true
		}
	}
	return false
}

// victimsChanged reports whether any of the plan's preemption victims has stopped or been updated since planning. If
// so, the preemption may be unnecessary, or may cost more than the scheduler assumed.
func (t *tx) victimsChanged(p *cluster.Plan) bool {
	var seen uint64 // the scheduler's snapshot index
	for _, e := range p.Evals {
		if e.ID == p.EvalID {
			seen = e.SnapshotIndex
		}
	}
	for _, s := range p.Stop {
		if s.PreemptedBy == "" {
			continue
		}
		a := t.Alloc(nil, s.AllocID)
		gone := a == nil || a.Terminal()
		if gone || seen != 0 && a.AllocModifyIndex > seen {
			return true
		}
	}
	return false
}

// rejectGangs rejects all of a gang's nodes if any of them is rejected. A newly rejected node may also host a member of
// another gang, so the process repeats until nothing changes.
func rejectGangs(p *cluster.Plan, rejected map[string]bool) (more []string) {
	for again := len(p.Gangs) > 0 && len(rejected) > 0; again; {
		again = false
		for _, group := range p.Gangs {
			broken := false
			for _, a := range p.Place {
				broken = broken || a.TaskGroup == group && rejected[a.NodeID]
			}
			if !broken {
				continue
			}
			for _, a := range p.Place {
				if a.TaskGroup == group && !rejected[a.NodeID] {
					rejected[a.NodeID] = true
					again = true
					more = append(more, a.NodeID)
				}
			}
		}
	}
	return more
}

// evalPreempted evaluates each job whose allocations the plan preempted.
func (t *tx) evalPreempted(p *cluster.Plan) {
	var jobs []cluster.JobKey
	for _, s := range p.Stop {
		if s.PreemptedBy != "" {
			if a := t.Alloc(nil, s.AllocID); a != nil {
				jobs = append(jobs, a.JobKey())
			}
		}
	}
	t.evalJobs(jobs, cluster.TriggerPreemption, nil)
}

// Claims returns the open evaluations that have claims.
func (s *Snapshot) Claims() []*cluster.Evaluation {
	return list[cluster.Evaluation](s.txn, nil, TableEvals, "claims_prefix", "")
}
