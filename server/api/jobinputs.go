package api

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/jobspec"
)

// pinInputs adds to a job what its namespace decides. It checks that the jobs and files that the job names exist.
func (s *Server) pinInputs(r *request, j *cluster.Job) (problems jobspec.Problems, _ error) {
	hasWorkspace := func(g *cluster.TaskGroup) bool { return g.Workspace != nil }
	namesOthers := j.After != nil || slices.ContainsFunc(j.TaskGroups, hasWorkspace)
	if namesOthers {
		if err := s.catchUp(r); err != nil {
			return nil, err
		}
	}
	snap := s.cfg.Store.State().Snapshot()
	n := snap.Namespace(nil, j.Namespace)
	if n == nil {
		return nil, nil // the registration reports it
	}
	r.grantPriority(snap, j)
	for _, g := range j.TaskGroups {
		applyNamespaceLimits(n, j, g)
		problems = append(problems, checkStopTime(n, g)...)
		problems = append(problems, checkRunTime(n, j, g)...)
	}
	if !namesOthers || !r.may(acl.SubmitJob, j.Namespace, "") { // validation must not reveal what exists
		return problems, nil
	}

	if err := snap.PinData(j); err != nil {
		return jobspec.Problems{{Path: "job", Text: err.Error()}}, nil
	}
	for _, id := range slices.Clone(j.After) {
		problem, err := s.checkAfter(r, snap, j, id)
		if err != nil {
			return nil, err
		}
		if problem != "" {
			problems = append(problems, jobspec.Problem{Path: "meta." + cluster.MetaAfter, Text: problem})
		}
	}
	checked := map[string]bool{} // the items of a sweep share their inputs
	for _, g := range j.TaskGroups {
		for _, ref := range g.Workspace.Inputs() {
			if checked[ref] {
				continue
			}
			checked[ref] = true
			if problem := checkInput(snap, j, g, ref); problem != "" {
				keys := map[string]string{g.Workspace.Code: cluster.MetaCode, g.Workspace.Resume: cluster.MetaResume}
				path := "group." + g.Name + ".meta." + cmp.Or(keys[ref], cluster.MetaData)
				problems = append(problems, jobspec.Problem{Path: path, Text: problem})
			}
		}
	}
	return problems, nil
}

func applyNamespaceLimits(n *cluster.Namespace, j *cluster.Job, g *cluster.TaskGroup) {
	if g.Workspace != nil {
		g.Workspace.Tenant = n.CreateIndex
	}
	if j.Finite() {
		n.LimitRunTime(g)
		n.LimitGPUIdle(g)
	}
}

// checkRunTime refuses a group that asks for more time than its namespace allows. It reads the meta key, because
// applyNamespaceLimits has capped MaxRunDuration.
func checkRunTime(n *cluster.Namespace, j *cluster.Job, g *cluster.TaskGroup) jobspec.Problems {
	asked, _ := time.ParseDuration(g.Meta[cluster.MetaMaxRunDuration]) // validated with the job
	problem := n.RunTimeProblem(asked)
	if problem == "" || !j.Finite() {
		return nil
	}
	return jobspec.Problems{{Path: "group." + g.Name + ".meta." + cluster.MetaMaxRunDuration, Text: problem}}
}

// checkStopTime refuses a group that asks for a longer stop than its namespace allows. Jobs that are already stored
// are not checked, so that they can still be scaled and moved. Their nodes enforce the limit.
func checkStopTime(n *cluster.Namespace, g *cluster.TaskGroup) jobspec.Problems {
	limit := n.MaxStopTime()
	if limit == 0 || g.RequestedStopTime() <= limit {
		return nil
	}
	text := fmt.Sprintf("may take %s to stop, but namespace %q allows at most %s: "+
		"lower shutdown_delay, kill_timeout, %s or %s, or ask an operator to raise %s",
		g.RequestedStopTime(), n.Name, limit, cluster.MetaPreemptGrace, cluster.MetaModelDrain, cluster.MetaMaxStopTime)
	return jobspec.Problems{{Path: "group." + g.Name, Text: text}}
}

// checkAfter returns why j cannot wait for the job with the given ID, or "". It removes the ID from j.After if only the
// history has that job, and it has succeeded.
func (s *Server) checkAfter(r *request, snap *state.Snapshot, j *cluster.Job, id string) (string, error) {
	key := cluster.JobKey{Namespace: j.Namespace, ID: id}
	other := snap.Job(nil, key)
	var ended *history.Run
	switch {
	case other != nil && (!other.Finite() || other.Spawns()):
		return fmt.Sprintf("job %q never ends: name a batch job that is neither periodic nor parameterized", id), nil
	case waitsFor(snap, key, j.ID, map[string]bool{}):
		return fmt.Sprintf("job %q would wait for itself through job %q", j.ID, id), nil
	case other != nil:
		if ended = history.Describe(snap, other); ended == nil {
			return "", nil
		}
	default:
		err := s.openHistory(r)
		if err == nil {
			ended, err = s.cfg.History.Get(r.Context(), key, 0)
		}
		if errors.Is(err, history.ErrNotFound) {
			return fmt.Sprintf("namespace %q has no job %q: submit that one first", j.Namespace, id), nil
		}
		if err != nil {
			return "", err
		}
		if j.After = slices.DeleteFunc(j.After, func(name string) bool { return name == id }); len(j.After) == 0 {
			j.After = nil
		}
	}
	if ended.Result != apitype.ResultSucceeded {
		return fmt.Sprintf("job %q has already ended, with the result %q: run it again first", id, ended.Result), nil
	}
	return "", nil
}

// waitsFor reports whether a job is the one with the given ID, or waits for it through any chain.
func waitsFor(snap *state.Snapshot, job cluster.JobKey, id string, seen map[string]bool) bool {
	j := snap.Job(nil, job)
	if job.ID == id || j == nil || seen[job.ID] {
		return job.ID == id
	}
	seen[job.ID] = true
	return slices.ContainsFunc(j.After, func(next string) bool {
		return waitsFor(snap, cluster.JobKey{Namespace: job.Namespace, ID: next}, id, seen)
	})
}

// checkInput returns why a group cannot use a stored tree, or "".
func checkInput(snap *state.Snapshot, j *cluster.Job, g *cluster.TaskGroup, ref string) string {
	key, c, err := snap.Input(j.Namespace, ref)
	comesLater := slices.ContainsFunc(j.After, func(id string) bool {
		return strings.HasPrefix(ref+"/", cluster.JobPrefix+id+"/")
	})
	switch {
	case comesLater && cluster.CodeOf(err) == cluster.CodeNotFound:
		return ""
	case err != nil:
		return err.Error()
	case !comesLater && !strings.HasSuffix(ref, "@"+c.ID()) && stillWrites(snap, key):
		return fmt.Sprintf("job %q has not ended: wait for it with --after (%s), or name its present files as %s@%s",
			key.JobID, cluster.MetaAfter, ref, c.ID())
	}

	ranks := 1
	if g.Gang != nil {
		ranks = g.Count
	}
	if ref == g.Workspace.Resume && c.Ranks != ranks && g.Count > 0 {
		return fmt.Sprintf("%s ran on %d nodes, and cannot be resumed on %d, because frameworks then skip work "+
			"silently: keep the number, or read its files as data", ref, c.Ranks, ranks)
	}
	if c.Kind != cluster.KindFolder { // the ranks of a job may have stored the same files
		return ""
	}
	size, _ := c.Size()
	var largest int64
	for _, n := range snap.Nodes(nil, "") {
		if n.NodeResources != nil {
			largest = max(largest, n.NodeResources.Disk.DiskMB)
		}
	}
	if largest > 0 && size>>20 > largest {
		return fmt.Sprintf("%s has %d MiB, but the largest disk of a node has %d MiB: use a volume with --mount",
			ref, size>>20, largest)
	}
	return ""
}

// stillWrites reports whether the group of a set of checkpoints runs, or will run again.
func stillWrites(snap *state.Snapshot, key cluster.CheckpointKey) bool {
	j := snap.Job(nil, cluster.JobKey{Namespace: key.Namespace, ID: key.JobID})
	return j != nil && slices.ContainsFunc(history.Items(snap, j), func(item apitype.JobItem) bool {
		return item.Group == key.Group && (item.Status == apitype.StatusRunning || item.Status == apitype.StatusWaiting)
	})
}
