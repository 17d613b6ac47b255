package place

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// A note explains the status of an evaluation.
type note struct {
	reason cluster.Reason
	text   string
}

// notef returns a note whose text is that of the reason, followed by details.
func notef(reason cluster.Reason, format string, args ...any) note {
	return note{reason, reason.Text() + fmt.Sprintf(format, args...)}
}

func (n note) writeTo(e *cluster.Evaluation) {
	e.StatusReason = n.reason
	e.StatusDescription = n.text
}

// checkTurn returns why the job must wait for other jobs, or why it can never start. At most one result is set.
func (p *planner) checkTurn() (wait, failure note) {
	if p.job == nil || p.job.Stop || p.job.After == nil || slices.ContainsFunc(p.allocs, p.reconciler.Current) {
		return p.checkParallelLimit(), note{}
	}
	switch id, failure := p.reader.Prerequisites(p.job); {
	case failure != "":
		return note{}, notef(cluster.ReasonAfterFailed, "%s", failure)
	case id != "":
		return notef(cluster.ReasonAfter, "%q (%s)", id, cluster.MetaAfter), note{}
	}
	return note{}, note{}
}

// limitGroups decides which groups must wait. Beyond the job's limit on parallel groups, the later ones do.
func (p *planner) limitGroups() {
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

	jobWait, groupWait := p.wait, note{}
	for _, g := range p.groups {
		if p.failure.reason != "" {
			g.Wants = nil
			g.Unnamed = nil
		}
		g.wait = jobWait
		switch starts := len(g.Wants) > 0 && !running[g.Name]; {
		case starts && limit > 0 && len(running) >= limit:
			groupWait = notef(cluster.ReasonGroupLimit, ": limit %d (%s)", limit, cluster.MetaMaxParallel)
			g.wait = cmp.Or(jobWait, groupWait)
		case starts:
			running[g.Name] = true
		}
	}
	p.wait = cmp.Or(jobWait, groupWait)
}
