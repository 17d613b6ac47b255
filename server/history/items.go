package history

import (
	"maps"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Items returns the status of each group of a job, without files and metrics.
func Items(snap *state.Snapshot, j *cluster.Job) []apitype.JobItem {
	byGroup := map[string][]*cluster.Allocation{}
	for _, a := range snap.AllocsOf(j) {
		current := a.JobVersion == j.Version || (j.Stop && a.JobVersion+1 == j.Version) // stopping adds a version
		if current || a.Active() {
			byGroup[a.TaskGroup] = append(byGroup[a.TaskGroup], a)
		}
	}

	items := make([]apitype.JobItem, len(j.TaskGroups))
	for i, g := range j.TaskGroups {
		item := &items[i]
		item.Group = g.Name
		item.Values = Values(g)
		item.Status, item.ExitCode = groupStatus(j, g, byGroup[g.Name])
	}
	return items
}

// Values returns a group's own meta keys, such as the values of a sweep's item.
func Values(g *cluster.TaskGroup) map[string]string {
	values := maps.Clone(g.Meta)
	maps.DeleteFunc(values, func(key, _ string) bool {
		return strings.HasPrefix(key, cluster.MetaPrefix) || key == apitype.MetaSucceeded
	})
	return values
}

func groupStatus(j *cluster.Job, g *cluster.TaskGroup, allocs []*cluster.Allocation) (status string, code *int) {
	if g.Count == 0 && g.Meta[apitype.MetaSucceeded] != "" {
		return apitype.ResultSucceeded, new(0)
	}
	if slices.ContainsFunc(allocs, (*cluster.Allocation).Active) {
		return apitype.StatusRunning, nil
	}
	alone := *j
	alone.TaskGroups = []*cluster.TaskGroup{g}
	status, code = outcome(&alone, allocs)

	// While the job goes on, only a task's own exit is final.
	final := j.Status == cluster.JobStatusDead || g.Count == 0 || g.Stopped
	if !final && (status == apitype.ResultStopped || status == apitype.ResultFailed && awaitsReplacement(allocs[0])) {
		return apitype.StatusWaiting, nil
	}
	return status, code
}

func awaitsReplacement(a *cluster.Allocation) bool {
	return a.ClientStatus != cluster.AllocClientFailed && a.ClientStatus != cluster.AllocClientComplete ||
		a.FollowupEvalID != ""
}
