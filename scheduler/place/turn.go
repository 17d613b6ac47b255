package place

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// The beginnings of the descriptions of evaluations that wait for their turn. See also DescParallel.
const (
	DescAfter  = "waiting for the success of job "
	DescGroups = "waiting for other groups of the job"
)

// checkTurn returns why the job must wait for other jobs, or why it can never start. At most one result is not "".
func (p *planner) checkTurn() (wait, failure string) {
	if p.job == nil || p.job.Stop || p.job.After == nil || slices.ContainsFunc(p.allocs, p.reconciler.Current) {
		return p.checkParallelLimit(), ""
	}
	switch id, failure := p.reader.Prerequisites(p.job); {
	case failure != "":
		return "", cluster.DescAfterFailed + failure
	case id != "":
		return fmt.Sprintf("%s%q (%s)", DescAfter, id, cluster.MetaAfter), ""
	}
	return "", ""
}

// planGroups plans each group. Beyond the job's limit on parallel groups, the later ones wait.
func (p *planner) planGroups(groups []*group) {
	limit := 0
	if p.job != nil {
		limit = p.job.GroupLimit()
	}
	running := map[string]bool{} // also the groups that have their turn, and wait for capacity
	for _, a := range p.allocs {
		if limit > 0 && a.Active() {
			running[a.TaskGroup] = true
		}
	}

	jobWait, groupWait := p.waitReason, ""
	for _, g := range groups {
		if p.failure != "" {
			g.Wants = nil
			g.Unnamed = nil
		}
		p.waitReason = jobWait
		switch starts := len(g.Wants) > 0 && !running[g.Name]; {
		case starts && limit > 0 && len(running) >= limit:
			groupWait = fmt.Sprintf("%s: limit %d (%s)", DescGroups, limit, cluster.MetaMaxParallel)
			p.waitReason = cmp.Or(jobWait, groupWait)
		case starts:
			running[g.Name] = true
		}
		p.planGroup(g)
		p.result.Annotations.DesiredTGUpdates[g.Name] = &g.Counts
	}
	p.waitReason = cmp.Or(jobWait, groupWait)
}
