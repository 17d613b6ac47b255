package sim

import (
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Limits on user actions.
const (
	jobNames   = 16
	modelNames = 3
	userTries  = 5

	// drainTimeout is how long an operator waits before canceling a drain that has no deadline. Such a drain can block
	// forever on a group whose replacements do not fit.
	drainTimeout = 10 * time.Minute
)

// user is a simulated client. It talks to random servers, so its reads may be stale.
type user struct {
	w *world
	n int
}

func newUser(w *world, n int) *user { return &user{w: w, n: n} }

// action is a weighted user action. Its callback returns nil if the action does not apply right now.
type action struct {
	weight int
	do     func(u *user, snap *state.Snapshot) state.Command
}

// actions covers every kind of command except those issued by the leader or by agents.
var actions = []action{
	{30, (*user).register},
	{25, (*user).scale},
	{8, (*user).stop},
	{4, (*user).evaluate},
	{6, (*user).stopAlloc},
	{3, (*user).eligibility},
	{3, (*user).orderDevice},
	{4, (*user).drain},
	{2, (*user).purgeNode},
	{3, (*user).deployment},
	{3, (*user).promote},
	{1, (*user).setHealth},
	{2, (*user).tag},
	{1, (*user).stability},
	{4, (*user).pushModel},
	{4, (*user).alias},
	{3, (*user).deleteModel},
	{2, (*user).evaluateModel},
	{1, (*user).schedulerConfig},
	{1, (*user).nodePool},
	{4, (*user).deleteEval},
	{2, (*user).recordCosts},
	{1, (*user).autopilotConfig},
	{1, (*user).registerServer},
	{1, (*user).removeServer},
	{1, (*user).clusterMeta},
	{1, (*user).bootstrapACL},
	{1, (*user).upsertPolicies},
	{1, (*user).deletePolicies},
	{1, (*user).upsertTokens},
	{1, (*user).deleteTokens},
	{3, (*user).changeRole},
	{6, (*user).changeAuthMethod},
	{3, (*user).changeOneTimeToken},
	{4, (*user).parentJob},
	{6, (*user).dispatch},
	{2, (*user).launch},
	{2, (*user).tenancy},
	{1, (*user).consulName},
	{3, (*user).checkpoint},
	{1, (*user).mlflow},
	{4, (*user).createVolume},
	{2, (*user).deleteVolume},
	{2, (*user).deleteVolumeClaim},
	{4, (*user).changeCSIVolume},
	{4, (*user).settleAttachment},
	{3, (*user).changeKeyring},
	{5, (*user).changeVariable},
	{2, (*user).introduce},
	{2, (*user).enroll},
	{1, (*user).deleteIntroductions},
}

// act performs a random action, waits for the response and schedules the next action.
func (u *user) act() {
	w := u.w
	if w.quiesced {
		return
	}
	next := func() { w.after(w.upTo(2*w.profile.actEvery), u.act) }
	s := w.anyServer()
	if !s.up || s.paused {
		next()
		return
	}
	total := 0
	for _, a := range actions {
		total += a.weight
	}
	n := w.rnd.IntN(total)
	for _, a := range actions {
		if n -= a.weight; n >= 0 {
			continue
		}
		cmd := u.adoptFairShare(s.state.Snapshot())
		if cmd == nil {
			cmd = a.do(u, s.state.Snapshot())
		}
		if cmd == nil {
			next()
			return
		}
		w.propose(outside, cmd, userTries, w.anyServer, func(state.Result, error) { next() })
		return
	}
}

// tidy undoes anything that would keep work from draining, such as pauses and quotas. It repeats until the run ends.
func (u *user) tidy() {
	w := u.w
	next := func() { w.after(time.Second, u.tidy) }
	s := w.caughtUpLeader()
	if s == nil {
		next()
		return
	}
	snap := s.state.Snapshot()
	var cmds []state.Command
	if c := snap.SchedulerConfig(nil); c.PauseEvalBroker || c.RejectJobRegistration {
		cmds = append(cmds, &state.SetSchedulerConfig{
			Config: &cluster.SchedulerConfiguration{SchedulerAlgorithm: "binpack"},
		})
	}
	if snap.Namespace(nil, cluster.DefaultNamespace).Quota != "" {
		cmds = append(cmds, &state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: cluster.DefaultNamespace}}})
	}
	for _, d := range snap.ActiveDeployments(nil) {
		if d.Status == cluster.DeploymentPaused {
			cmds = append(cmds, &state.UpdateDeployment{
				Update: &cluster.DeploymentStatusUpdate{
					DeploymentID: d.ID, Status: cluster.DeploymentRunning, StatusDescription: cluster.DeploymentDescRunning,
				},
				EvalID: w.newID(),
			})
		} else if promotable(snap, d) {
			cmds = append(cmds, &state.PromoteDeployment{DeploymentID: d.ID, EvalID: w.newID()})
		}
	}
	for _, j := range snap.LaunchingJobs(nil) {
		cmds = append(cmds, &state.DeregisterJob{Namespace: j.Namespace, JobID: j.ID, EvalID: w.newID()})
	}
	for _, n := range snap.Nodes(nil, "") {
		d := n.DrainStrategy
		openEnded := n.Drain && d != nil && d.Deadline == 0
		if openEnded && s.clock() > d.StartedAt.Add(drainTimeout) {
			cmds = append(cmds, &state.UpdateDrain{NodeID: n.ID, MarkEligible: true})
		}
		if !n.Drain && n.SchedulingEligibility != cluster.NodeEligible {
			cmds = append(cmds, &state.UpdateEligibility{NodeID: n.ID, Eligibility: cluster.NodeEligible})
		}
	}
	left := len(cmds)
	if left == 0 {
		w.after(5*time.Second, u.tidy)
		return
	}
	for _, c := range cmds {
		w.propose(outside, c, 50, w.anyServer, func(state.Result, error) {
			if left--; left == 0 {
				next()
			}
		})
	}
}

func (u *user) jobID() string { return fmt.Sprintf("job-%d", u.w.rnd.IntN(jobNames)) }

func someJob(u *user, snap *state.Snapshot) *cluster.Job {
	if jobs := snap.Jobs(nil, "*", ""); len(jobs) > 0 {
		return pick(u.w, jobs)
	}
	return nil
}

func someNode(u *user, snap *state.Snapshot) *cluster.Node {
	if nodes := snap.Nodes(nil, ""); len(nodes) > 0 {
		return pick(u.w, nodes)
	}
	return nil
}

// register submits a job, half of the time by compare-and-set.
func (u *user) register(snap *state.Snapshot) state.Command {
	w := u.w
	j := u.job(u.jobID(), snap)
	cmd := &state.RegisterJob{
		Job: j, EvalID: w.newID(), EnforceIndex: w.chance(500), PreserveCounts: w.chance(100),
		Submission: &cluster.JobSubmission{Source: "job " + j.ID, Format: "hcl2"},
	}
	if old := snap.Job(nil, j.Key()); old != nil {
		cmd.JobModifyIndex = old.JobModifyIndex
	}
	return cmd
}

// scale changes a job's count, by compare-and-set as `nomad job scale` does.
func (u *user) scale(snap *state.Snapshot) state.Command {
	w := u.w
	old := someJob(u, snap)
	if old == nil || old.Stop {
		return nil
	}
	if w.chance(300) {
		n := int64(w.rnd.IntN(6))
		return &state.ScaleJob{
			Namespace: old.Namespace, JobID: old.ID, Group: pick(w, old.TaskGroups).Name, Count: &n, EvalID: w.newID(),
			JobModifyIndex: old.JobModifyIndex,
		}
	}
	j := cluster.Clone(old)
	pick(w, j.TaskGroups).Count = w.rnd.IntN(6)
	return &state.RegisterJob{Job: j, EvalID: w.newID(), EnforceIndex: true, JobModifyIndex: old.JobModifyIndex}
}

func (u *user) stop(*state.Snapshot) state.Command {
	w := u.w
	return &state.DeregisterJob{
		Namespace: cluster.DefaultNamespace, JobID: u.jobID(), Purge: w.chance(300), NoShutdownDelay: w.chance(200),
		EvalID: w.newID(),
	}
}

func (u *user) newEval(j *cluster.Job, trigger string) *cluster.Evaluation {
	return &cluster.Evaluation{
		ID: u.w.newID(), Namespace: j.Namespace, JobID: j.ID, Type: j.Type, Priority: j.Priority,
		TriggeredBy: trigger, JobModifyIndex: j.JobModifyIndex, Status: cluster.EvalStatusPending,
	}
}

func (u *user) evaluate(snap *state.Snapshot) state.Command {
	j := someJob(u, snap)
	if j == nil {
		return nil
	}
	return &state.UpdateEvals{Evals: []*cluster.Evaluation{u.newEval(j, cluster.TriggerJobRegister)}}
}

// stopAlloc does the equivalent of `nomad alloc stop` or forces a reschedule.
func (u *user) stopAlloc(snap *state.Snapshot) state.Command {
	allocs := snap.Allocs(nil, "")
	if len(allocs) == 0 {
		return nil
	}
	a := pick(u.w, allocs)
	yes := true
	j := snap.Job(nil, a.JobKey())
	if j == nil {
		return nil
	}
	t := cluster.DesiredTransition{Migrate: &yes}
	if u.w.chance(300) {
		t = cluster.DesiredTransition{ForceReschedule: &yes}
	}
	return &state.UpdateTransitions{
		Transitions: map[string]cluster.DesiredTransition{a.ID: t},
		Evals:       []*cluster.Evaluation{u.newEval(j, cluster.TriggerAllocStop)},
	}
}

func (u *user) eligibility(snap *state.Snapshot) state.Command {
	n := someNode(u, snap)
	if n == nil {
		return nil
	}
	cmd := &state.UpdateEligibility{NodeID: n.ID, Eligibility: cluster.NodeEligible}
	if u.w.chance(300) {
		cmd.Eligibility = cluster.NodeIneligible
	}
	return cmd
}

func (u *user) drain(snap *state.Snapshot) state.Command {
	w := u.w
	n := someNode(u, snap)
	if n == nil {
		return nil
	}
	cmd := &state.UpdateDrain{NodeID: n.ID, MarkEligible: w.chance(800)}
	if w.chance(500) {
		cmd.Strategy = &cluster.DrainStrategy{Deadline: []time.Duration{0, -1, 5 * time.Second, time.Minute}[w.rnd.IntN(4)]}
	}
	return cmd
}

// purgeNode purges a node, usually one that is down.
func (u *user) purgeNode(snap *state.Snapshot) state.Command {
	n := someNode(u, snap)
	if n == nil || n.Status != cluster.NodeStatusDown && !u.w.chance(100) {
		return nil
	}
	return &state.DeregisterNode{NodeID: n.ID}
}

func (u *user) deployment(snap *state.Snapshot) state.Command {
	w, ds := u.w, snap.Deployments(nil, "")
	if len(ds) == 0 {
		return nil
	}
	d := pick(w, ds)
	update := &cluster.DeploymentStatusUpdate{
		DeploymentID: d.ID, Status: cluster.DeploymentFailed, StatusDescription: cluster.ReasonFailedByUser.Text(),
	}
	switch w.rnd.IntN(3) {
	case 0:
		update.Status = cluster.DeploymentPaused
		update.StatusDescription = "Deployment is paused"
	case 1:
		update.Status = cluster.DeploymentRunning
		update.StatusDescription = cluster.DeploymentDescRunning
	}
	return &state.UpdateDeployment{Update: update, EvalID: w.newID()}
}

func (u *user) stability(snap *state.Snapshot) state.Command {
	j := someJob(u, snap)
	if j == nil {
		return nil
	}
	if j.Type == cluster.JobTypeBatch { // such a job has no rollouts, so its stability does not matter
		change := &state.AdjustJob{Namespace: j.Namespace, JobID: j.ID, Priority: 10, EvalID: u.w.newID()}
		if u.w.chance(500) {
			change.Priority = cluster.DefaultPriority
		}
		return change
	}
	return &state.SetJobStability{Namespace: j.Namespace, JobID: j.ID, Version: j.Version, Stable: u.w.chance(500)}
}

func (u *user) modelName() string { return fmt.Sprintf("model-%d", u.w.rnd.IntN(modelNames)) }

// pushModel registers a model version. Half of the time it names an allocation as the origin.
func (u *user) pushModel(snap *state.Snapshot) state.Command {
	var origin *cluster.ModelOrigin
	if j := someJob(u, snap); j != nil && u.w.chance(500) {
		if allocs := snap.AllocsByJob(nil, j.Key()); len(allocs) > 0 {
			origin = &cluster.ModelOrigin{AllocID: pick(u.w, allocs).ID}
		}
	}
	return &state.CreateModelVersion{Version: &cluster.ModelVersion{
		Origin: origin,
		Model:  u.modelName(), Digest: fmt.Sprintf("sha256:%064x", u.w.rnd.IntN(40)), Size: 1 << 20,
		Platform: "onnxruntime_onnx",
		Inputs:   []cluster.TensorSpec{{Name: "x", Datatype: "FP32", Shape: []int64{-1, 784}}},
	}}
}

// alias moves or deletes a model alias.
func (u *user) alias(snap *state.Snapshot) state.Command {
	w := u.w
	cmd := &state.SetAlias{Model: u.modelName(), Alias: "production"}
	if m := snap.Model(nil, cmd.Model); m != nil && !w.chance(100) {
		cmd.Version = 1 + uint64(w.rnd.IntN(int(m.LatestVersion)))
		cmd.Rollback = w.chance(200)
	}
	return cmd
}

// evaluateModel starts or ends an evaluation, or changes what an alias requires.
func (u *user) evaluateModel(snap *state.Snapshot) state.Command {
	name := u.modelName()
	v := snap.ModelVersion(nil, name, 1)
	isRunning := func(e *cluster.ModelEvaluation) bool { return e.Status == cluster.EvaluationRunning }
	if e := v.LastEvaluation(isRunning); e != nil {
		return &state.FinishModelEvaluation{Model: name, Version: 1, JobID: e.JobID, Problem: "simulated"}
	}
	for _, j := range snap.Jobs(nil, cluster.AllNamespaces, "") {
		if j.Output.Pending() {
			return &state.FinishJobOutput{Namespace: j.Namespace, JobID: j.ID, JobIndex: j.CreateIndex, Text: "simulated"}
		}
	}
	if u.w.chance(500) {
		job := u.job(u.jobID(), snap)
		job.Output = &cluster.JobOutput{Model: name}
		return &state.StartModelEvaluation{Model: name, Version: 1, Job: job, EvalID: u.w.newID()}
	}
	cmd := &state.SetAliasRequirement{Model: name, Alias: "guarded"}
	if u.w.chance(300) {
		cmd.Requirement = &cluster.AliasRequirement{Min: new(cluster.PerfectScore)}
	}
	return cmd
}

// deleteModel deletes a model, some of its versions, or the records of deleted files.
func (u *user) deleteModel(snap *state.Snapshot) state.Command {
	switch u.w.rnd.IntN(3) {
	case 0:
		return &state.ForgetArtifacts{Artifacts: snap.RetiredArtifacts(nil)}
	case 1:
		return &state.ExpireModelVersions{Model: u.modelName(), Retention: &cluster.ModelRetention{Versions: 2}}
	}
	return &state.DeleteModel{Model: u.modelName(), Version: uint64(u.w.rnd.IntN(4))}
}

func (u *user) schedulerConfig(snap *state.Snapshot) state.Command {
	w := u.w
	return &state.SetSchedulerConfig{
		Config: &cluster.SchedulerConfiguration{
			SchedulerAlgorithm: []string{"binpack", "spread"}[w.rnd.IntN(2)],
			PauseEvalBroker:    w.chance(100), RejectJobRegistration: w.chance(100),
			PreemptionConfig: cluster.PreemptionConfig{
				ServiceSchedulerEnabled: w.chance(500), BatchSchedulerEnabled: w.chance(700),
				SystemSchedulerEnabled: true, SysBatchSchedulerEnabled: true,
			},
		},
		CheckIndex: w.chance(500), Index: snap.SchedulerConfig(nil).ModifyIndex,
	}
}

// deleteEval deletes a finished evaluation while scheduling is paused. Deleting an open one could leave its job
// unplaced for good.
func (u *user) deleteEval(snap *state.Snapshot) state.Command {
	if snap.CheckEvalsPaused() != nil {
		return nil
	}
	finished := slices.DeleteFunc(snap.Evals(nil, ""), func(e *cluster.Evaluation) bool { return !e.Terminal() })
	if len(finished) == 0 {
		return nil
	}
	return &state.DeleteEvals{IDs: []string{pick(u.w, finished).ID}}
}

// recordCosts continues the cost ledger: with a gap at first and after a restore, and otherwise with a charge.
func (*user) recordCosts(snap *state.Snapshot) state.Command {
	ledger := snap.CostLedger(nil)
	if ledger == nil {
		return &state.RecordCosts{Period: 1, To: 1}
	}
	c := &state.RecordCosts{Period: ledger.Period + 1, To: ledger.Through.Add(time.Second)}
	if ledger.Timeline == snap.Timeline(nil) {
		account := cluster.CostAccount{Namespace: cluster.DefaultNamespace, Job: "train"}
		c.Month = "2026-12"
		c.Charges = []cluster.Charge{{Account: account, Time: cluster.GPUTime{Used: 600, Idle: 400}}}
	}
	return c
}

// job returns a random job. Each job is small relative to a node, but together they exceed the cluster's capacity.
func (u *user) job(id string, snap *state.Snapshot) *cluster.Job {
	w := u.w
	j := &cluster.Job{
		Region: "global", Namespace: cluster.DefaultNamespace, ID: id, Name: id, Type: cluster.JobTypeService,
		Priority: w.oneOf(20, 50, 50, 80), Datacenters: []string{"*"}, NodePool: cluster.DefaultNodePool,
		AllAtOnce: w.chance(150),
	}
	switch {
	case w.chance(400):
		j.Type = cluster.JobTypeBatch
	case w.chance(150):
		j.Type = cluster.JobTypeSystem
	case w.chance(100):
		j.Type = cluster.JobTypeSysBatch
	}
	j.AllAtOnce = j.AllAtOnce && !j.PerNode() // as jobspec does
	if w.chance(150) {
		j.Datacenters = []string{"dc1"}
	}
	if w.chance(100) {
		j.Constraints = append(j.Constraints, &cluster.Constraint{
			LTarget: "${attr.rack}", RTarget: fmt.Sprint(w.rnd.IntN(4)), Operand: "!=",
		})
	}
	if w.chance(100) {
		j.Constraints = append(j.Constraints, &cluster.Constraint{Operand: "distinct_hosts", RTarget: "true"})
	}
	for i := range 1 + w.rnd.IntN(2) {
		j.TaskGroups = append(j.TaskGroups, u.group(j, fmt.Sprintf("group%d", i), snap))
	}
	return j
}

func (u *user) group(j *cluster.Job, name string, snap *state.Snapshot) *cluster.TaskGroup {
	w := u.w
	t := &cluster.Task{
		Name: "task", Driver: "raw_exec", Config: json.RawMessage(fmt.Sprintf(`{"command":"/bin/v%d"}`, w.rnd.IntN(3))),
		Resources: &cluster.Resources{CPU: w.oneOf(50, 100, 300, 700), MemoryMB: w.oneOf(64, 256, 1024)},
	}
	g := &cluster.TaskGroup{
		Name: name, Count: w.rnd.IntN(5), Tasks: []*cluster.Task{t}, EphemeralDisk: &cluster.EphemeralDisk{SizeMB: 100},
	}
	if w.chance(400) {
		d := &cluster.RequestedDevice{Name: "nvidia/gpu", Count: uint64(w.oneOf(1, 1, 1, 2, 4))}
		t.Resources.Devices = append(t.Resources.Devices, d)
	}
	if w.chance(300) {
		g.Networks = []*cluster.NetworkResource{{Mode: "host", DynamicPorts: []cluster.Port{{Label: "http", To: -1}}}}
		if w.chance(300) {
			g.Networks[0].ReservedPorts = []cluster.Port{{Label: "fixed", Value: 8000 + w.rnd.IntN(3)}}
		}
	}
	if m := snap.Model(nil, u.modelName()); m != nil && w.chance(300) {
		t.Driver = "onnx"
		t.Model = &cluster.ModelRef{Reference: m.Name, Name: m.Name}
		if m.Aliases["production"] != 0 {
			t.Model.Reference = m.Name + "@production"
			t.Model.Alias = "production"
		}
	}
	if w.chance(700) {
		g.ReschedulePolicy = &cluster.ReschedulePolicy{
			Unlimited: true, Delay: w.upTo(3 * time.Second), MaxDelay: 10 * time.Second, DelayFunction: "exponential",
		}
	} else {
		g.ReschedulePolicy = &cluster.ReschedulePolicy{
			Attempts: w.rnd.IntN(3), Interval: time.Minute, Delay: time.Second, DelayFunction: "constant",
		}
	}
	if j.PerNode() {
		g.Count = 1
		g.ReschedulePolicy = nil
		if w.chance(500) {
			g.Update = &cluster.UpdateStrategy{MaxParallel: 1 + w.rnd.IntN(3), Stagger: w.between(time.Second, 5*time.Second)}
		}
		if w.chance(250) {
			g.Disconnect = u.disconnect()
		}
	}
	if j.Type == cluster.JobTypeService {
		if w.chance(800) {
			g.Update = &cluster.UpdateStrategy{
				MaxParallel: 1 + w.rnd.IntN(3), ProgressDeadline: w.between(5*time.Second, 40*time.Second),
			}
			u.addCanaries(g)
		}
		g.Migrate = &cluster.MigrateStrategy{MaxParallel: 1 + w.rnd.IntN(2)}
		if w.chance(250) {
			g.Disconnect = u.disconnect()
		}
	}
	if !j.AllAtOnce && g.Disconnect == nil && w.chance(250) {
		g.Gang = &cluster.Gang{Required: w.chance(300)}
		if w.chance(500) {
			g.Gang.Topology = []string{"${node.unique.id}", "${attr.rack}"}
		}
	}
	if w.chance(200) {
		g.Preempt = &cluster.PreemptPolicy{Never: w.chance(200), MinRuntime: w.upTo(10 * time.Second)}
		g.Preempt.Move = !g.Preempt.Never && w.chance(500)
	}
	if j.Type == cluster.JobTypeBatch && w.chance(400) {
		g.Checkpoints = &cluster.CheckpointPolicy{Keep: 1}
	}
	u.addStorage(j, g)
	return g
}

func (u *user) disconnect() *cluster.DisconnectStrategy {
	w := u.w
	ways := []string{
		cluster.ReconcileBestScore, cluster.ReconcileLongestRunning, cluster.ReconcileKeepOriginal,
		cluster.ReconcileKeepReplacement,
	}
	return &cluster.DisconnectStrategy{
		LostAfter: w.between(2*time.Second, 30*time.Second), Replace: w.chance(600), Reconcile: pick(w, ways),
	}
}
