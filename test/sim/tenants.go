package sim

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place"
)

// tenancy makes a random change to namespaces or quotas. It may set, change or remove the default namespace's quota
// or maximum priority. It may also transfer a model to a namespace, possibly without sharing it.
func (u *user) tenancy(snap *state.Snapshot) state.Command {
	w := u.w
	name := fmt.Sprintf("quota-%d", w.rnd.IntN(2))
	switch spare := "spare"; {
	case w.chance(100):
		owner := []string{cluster.DefaultNamespace, spare}[w.rnd.IntN(2)]
		return &state.SetModelNamespaces{
			Model: u.modelName(), Namespace: owner, Allowed: []string{cluster.AllNamespaces}[w.rnd.IntN(2):],
		}
	case w.chance(150):
		return &state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: spare}}}
	case snap.Namespace(nil, spare) != nil && w.chance(300):
		return &state.DeleteNamespaces{Names: []string{spare}}
	case w.chance(200):
		return &state.DeleteQuotas{Names: []string{name}}
	case snap.Quota(nil, name) != nil && w.chance(600):
		n := &cluster.Namespace{Name: cluster.DefaultNamespace}
		if w.chance(500) {
			n.Quota = name
		}
		if w.chance(200) {
			n.Meta = map[string]string{cluster.MetaMaxPriority: "50"}
		}
		return &state.UpsertNamespaces{Namespaces: []*cluster.Namespace{n}}
	}
	cpu := int64(500 + w.rnd.IntN(4000))
	gpus := int64(w.rnd.IntN(6))
	return &state.UpsertQuotas{Quotas: []*cluster.Quota{{Name: name, Limits: []*cluster.QuotaLimit{{
		Region: "global", CPU: &cpu, Devices: []*cluster.QuotaDevice{{Name: "nvidia/gpu", Count: gpus}},
	}}}}}
}

// adoptFairShare returns the next step that makes the default namespace a team under the fair-share policy, or nil.
// A third of the seeds take these steps, when some jobs already run.
func (u *user) adoptFairShare(snap *state.Snapshot) state.Command {
	w := u.w
	adopts := !w.cfg.Benign && w.cfg.Seed%3 == 0
	switch {
	case !adopts || w.oracle.commands < w.cfg.Commands/5:
		return nil
	case !snap.FairShare():
		meta := cmp.Or(snap.ClusterMeta(nil), &cluster.ClusterMeta{ClusterID: "cluster-0"})
		return &state.SetClusterMeta{ClusterID: meta.ClusterID, FairShare: true}
	case !snap.IsTeam(cluster.DefaultNamespace):
		return &state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{
			{Name: state.TeamPolicy(cluster.DefaultNamespace, "member"), Rules: `node { policy = "read" }`},
		}}
	}
	return nil
}

// mayPreempt reports whether a job outranks another in the same namespace.
func mayPreempt(snap *state.Snapshot, j, victim *cluster.Job) bool {
	byGap := victim.Priority+place.PriorityGap <= j.Priority
	switch {
	case !snap.TakesTurns(j):
		return byGap
	case victim.ServesModel():
		return byGap && !j.Finite()
	}
	// A preemptible job may have filled the gap before a larger run.
	return j.ServesModel() || victim.Priority < j.Priority || victim.Preemptible()
}

// consulName claims a name in Consul for an allocation. It sometimes picks a reserved name, which is rejected.
func (u *user) consulName(snap *state.Snapshot) state.Command {
	claim := &state.ClaimConsulName{Name: []string{"web", "api", "rxvision"}[u.w.rnd.IntN(3)]}
	if allocs := snap.Allocs(nil, ""); len(allocs) > 0 {
		claim.AllocID = allocs[u.w.rnd.IntN(len(allocs))].ID
	}
	return claim
}

// checkpoint uploads a folder, or opens or deletes the checkpoints of an allocation, whose group may have none.
func (u *user) checkpoint(snap *state.Snapshot) state.Command {
	if u.w.chance(200) {
		part := cluster.CheckpointPart{Manifest: "a", Tree: new(cluster.CheckpointTree)}
		return &state.PutFolder{Namespace: cluster.DefaultNamespace, Name: "code", Parts: []cluster.CheckpointPart{part}}
	}
	if sets := snap.CheckpointSets(nil, cluster.AllNamespaces); u.w.chance(200) {
		if len(sets) == 0 {
			return &state.DeleteCheckpoints{}
		}
		return &state.DeleteCheckpoints{Key: sets[u.w.rnd.IntN(len(sets))].Key, IDs: []string{"a"}}
	}
	report := &state.ReportCheckpoint{Report: cluster.CheckpointReport{Open: true}}
	allocs := snap.Allocs(nil, "")
	if u.w.chance(900) {
		allocs = slices.DeleteFunc(allocs, func(a *cluster.Allocation) bool { return snap.CheckpointGroup(a) == nil })
	}
	if len(allocs) > 0 {
		report.AllocID = allocs[u.w.rnd.IntN(len(allocs))].ID
	}
	return report
}

// nodePool creates, updates or deletes a node pool. It sometimes targets the default pool, which is rejected.
func (u *user) nodePool(*state.Snapshot) state.Command {
	name := []string{"edge", "spare", cluster.DefaultNodePool}[u.w.rnd.IntN(3)]
	if u.w.chance(500) {
		return &state.DeleteNodePools{Names: []string{name}}
	}
	return &state.UpsertNodePools{
		Pools: []*cluster.NodePool{
			{Name: name, SchedulerConfiguration: &cluster.NodePoolScheduler{SchedulerAlgorithm: "spread"}},
		},
	}
}

// checkQuota checks that a plan does not push a namespace further over its quota. Being over quota is not itself an
// error, because quotas can be lowered.
func checkQuota(cmd state.Command, before, after *state.Snapshot) error {
	if _, plans := cmd.(*state.ApplyPlans); !plans {
		return nil
	}
	for _, n := range after.Namespaces(nil, "") {
		was := map[string]int64{}
		for _, b := range before.Borrowed(n.Name) {
			was[b.Name] = b.Amount
		}
		for _, b := range after.Borrowed(n.Name) {
			if b.Amount > was[b.Name] && n.Cohort() == "" {
				return fmt.Errorf("a plan raised the over-quota usage of namespace %s from %d to %d (%s)",
					n.Name, was[b.Name], b.Amount, b.Name)
			}
		}
	}
	return nil
}

// mlflow creates or deletes a link to MLflow, or records or deletes a job's run.
func (u *user) mlflow(snap *state.Snapshot) state.Command {
	if u.w.rnd.IntN(2) == 0 {
		run := &cluster.MLflowRun{Namespace: cluster.DefaultNamespace, JobID: "train", RunID: "r"}
		return &state.PutMLflowRun{Run: run, Delete: len(snap.MLflowRuns()) > 0}
	}
	if l := snap.ModelLink(nil, "linked"); l != nil {
		return &state.PutModelLink{Link: l, Delete: true}
	}
	return &state.PutModelLink{Link: &cluster.ModelLink{Model: "linked", Namespace: cluster.DefaultNamespace}}
}
