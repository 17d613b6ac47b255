package api

import (
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// jobView is the API representation of a job. It adds the fields that Nomad always sends. The Go client decodes them
// into pointers, which tools dereference or use to detect features.
type jobView struct {
	*cluster.Job
	Update                   cluster.UpdateStrategy
	ParentID                 string
	Dispatched               bool
	DispatchIdempotencyToken string
	ConsulNamespace          string
	VaultNamespace           string
	NomadTokenID             string
}

// showJob returns the API representation of j. As in Nomad, the job's Update holds only Stagger and MaxParallel. Each
// group stores its complete update block, so the values come from the first group. They are zero if any group has no
// such block, because that group would inherit them when a client resubmits the job.
func showJob(j *cluster.Job) *jobView {
	view := &jobView{
		Job: j, ParentID: j.ParentID, Dispatched: j.Dispatched, DispatchIdempotencyToken: j.DispatchIdempotencyToken,
	}
	missing := slices.ContainsFunc(j.TaskGroups, func(g *cluster.TaskGroup) bool { return g.Update == nil })
	if len(j.TaskGroups) > 0 && !missing {
		first := j.TaskGroups[0].Update
		view.Update = cluster.UpdateStrategy{Stagger: first.Stagger, MaxParallel: first.MaxParallel}
	}
	return view
}
