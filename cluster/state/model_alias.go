package state

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// TableAliasMoves holds the history of aliases.
const TableAliasMoves = "alias_moves"

var aliasMoveTable = &Table{
	Name: TableAliasMoves, Record: 208, New: func() any { return new(cluster.AliasMove) },
	key: func(v any) string { m := v.(*cluster.AliasMove); return m.Model + sep + seq(m.Index) + sep + m.Alias },
}

// SetAlias points an alias at a version, or removes it when Version is 0 and Rollback is not set. The same log entry
// gives every job that follows the alias a new version, and adds a cluster.AliasMove to the history.
//
// It is rejected with CodeConflict if Expect does not match, and with CodeInvalid if the version has failed its trial,
// would break clients or misses the alias's requirement.
// It is rejected with CodePending while an evaluation for that is missing.
// If neither the alias nor a job changes, nothing is recorded. Result.Version is the Index of the alias's latest move,
// or 0 if it has none.
type SetAlias struct {
	Stamp
	Model, Alias string
	Version      uint64

	By       string  `json:",omitempty"` // who asks, for the history
	Force    bool    `json:",omitempty"` // accept a version that breaks clients
	Rollback bool    `json:",omitempty"` // ignore Version, and undo the promotion of the current version
	Expect   *uint64 `json:",omitempty"` // the version that the alias must point at now; 0: it must not exist
	// MayRunIn lists the namespaces in which the sender may submit jobs, or holds cluster.AllNamespaces. A version with a
	// program needs the owner's, and reaches only the jobs of those.
	MayRunIn []string `json:",omitempty"`
}

func (*SetAlias) kind() Kind { return KindSetAlias }

func (c *SetAlias) mayRunIn(namespace string) bool {
	return slices.Contains(c.MayRunIn, namespace) || slices.Contains(c.MayRunIn, cluster.AllNamespaces)
}

// AliasMoves returns the history of a model's aliases, newest first.
func (s *Snapshot) AliasMoves(ws WatchSet, model string) []*cluster.AliasMove {
	return reverse(list[cluster.AliasMove](s.txn, ws, TableAliasMoves, "id_prefix", model, ""))
}

// LatestAliasMove returns the move that gave an alias its current value, or nil if the history lacks it.
func (s *Snapshot) LatestAliasMove(ws WatchSet, model, alias string) *cluster.AliasMove {
	for _, move := range s.AliasMoves(ws, model) {
		if move.Alias == alias {
			return move
		}
	}
	return nil
}

// rollbackTarget returns the version that the alias had before its current one was promoted, or 0 if that is unknown.
// Repeated rollbacks thus go further back, instead of returning to a version that was rolled back.
func (s *Snapshot) rollbackTarget(m *cluster.Model, alias string) uint64 {
	for _, move := range s.AliasMoves(nil, m.Name) {
		promoted := move.Kind == cluster.MovePromote && move.Status != cluster.MoveRolledBack
		if move.Alias == alias && promoted && move.To == m.Aliases[alias] && move.Fallback != move.To {
			return move.Fallback
		}
	}
	return 0
}

func (t *tx) setAlias(c *SetAlias) (Result, *cluster.Error) {
	m := t.Model(nil, c.Model)
	if m == nil {
		return Result{}, cluster.Errorf(cluster.CodeNotFound, "model %q is not registered", c.Model)
	}
	if err := cluster.ValidAlias(c.Alias); err != nil {
		return Result{}, cluster.Errorf(cluster.CodeInvalid, "%s", err)
	}
	move, rejected := t.requestedMove(m, c)
	if rejected == nil {
		rejected = t.checkRequirement(m, move)
	}
	if rejected != nil {
		return Result{}, rejected
	}
	followers := t.aliasFollowers(m, c.Alias)
	if move.To == 0 && len(followers) > 0 {
		return Result{}, cluster.Errorf(cluster.CodeConflict,
			"alias %q of model %q is followed by %s: stop the job or point it elsewhere first",
			c.Alias, c.Model, describeJob(followers[0], m))
	}

	before := t.Footprint(m.Namespace)
	t.putAlias(m, c.Alias, move.To)
	if rejected := t.checkGrowth(before); rejected != nil { // only a new alias takes space
		return Result{}, rejected
	}
	if t.stamp.Rules < thirdRules {
		return Result{}, t.repinAll(followers)
	}
	t.startMove(m, move, followers, func(j *cluster.Job) bool { return c.mayRunIn(j.Namespace) })
	if latest := t.LatestAliasMove(nil, c.Model, c.Alias); latest != nil {
		return Result{Version: latest.Index}, nil
	}
	return Result{}, nil
}

// describeJob names a job that uses a model. It does not reveal the job IDs of a namespace other than the owner's.
func describeJob(j *cluster.Job, m *cluster.Model) string {
	if j.Namespace != m.Namespace {
		return fmt.Sprintf("a job of namespace %q", j.Namespace)
	}
	return fmt.Sprintf("job %q", j.ID)
}

// requestedMove checks c, and returns the move that it asks for.
func (t *tx) requestedMove(m *cluster.Model, c *SetAlias) (*cluster.AliasMove, *cluster.Error) {
	current := m.Aliases[c.Alias]
	move := &cluster.AliasMove{
		Model: m.Name, Alias: c.Alias, Kind: cluster.MovePromote, From: current, To: c.Version,
		Fallback: t.stableVersion(m, c.Alias),
		By:       strings.ToValidUTF8(c.By[:min(len(c.By), cluster.MaxAliasActor)], ""),
	}

	switch {
	case c.Expect != nil && *c.Expect != current:
		return nil, cluster.Errorf(cluster.CodeConflict,
			"alias %q of model %q has moved meanwhile, from version %d to %d: see `rxvision model history %s`",
			c.Alias, m.Name, *c.Expect, current, m.Name)
	case c.Rollback && current == 0:
		return nil, cluster.Errorf(cluster.CodeNotFound, "model %q has no alias %q", m.Name, c.Alias)
	case c.Rollback:
		move.Kind = cluster.MoveRollback
		if move.To = t.rollbackTarget(m, c.Alias); move.To == 0 {
			return nil, cluster.Errorf(cluster.CodeInvalid,
				"alias %q of model %q has no version before %d in its history: choose one with `rxvision model promote`",
				c.Alias, m.Name, current)
		}
	case c.Version == 0:
		move.Kind = cluster.MoveRemove
		return move, nil
	}

	v := t.ModelVersion(nil, m.Name, move.To)
	if v == nil {
		return nil, errNoVersion(cluster.CodeNotFound, m.Name, move.To, m.LastNumber(), m.LatestVersion)
	}
	served := t.ModelVersion(nil, m.Name, move.Fallback)
	if t.stamp.Rules < thirdRules {
		return move, nil
	}
	if v.Program() != nil && !c.mayRunIn(m.Owner()) {
		return nil, cluster.Errorf(cluster.CodeForbidden, "Permission denied: version %d of model %q is code, so moving "+
			"an alias to it needs submit-job in namespace %q", v.Version, m.Name, m.Owner())
	}
	if rejected := t.checkLoadable(m, c.Alias, v); rejected != nil {
		return nil, rejected
	}
	changes, rejected := t.breakingChanges(m, c.Alias, served, v)
	if rejected != nil || move.To == current {
		return move, rejected
	}
	goesBack := c.Rollback || move.To == move.Fallback || t.servedBefore(m, c.Alias, move.To)
	if t.stamp.Rules >= fifthRules && !goesBack {
		if rejected := t.checkTrial(v); rejected != nil {
			return nil, rejected
		}
		changes = append(changes, v.LostAnswers(cmp.Or(served, v))...)
	}

	move.Forced = changes != nil
	if move.Forced && !c.Force {
		const maxListed = 8
		return nil, cluster.Errorf(cluster.CodeInvalid,
			"version %d of model %q would break the clients of alias %q, which call version %d: %.1000s; "+
				"use another alias, or add --force if the clients are ready",
			v.Version, m.Name, c.Alias, served.Version, strings.Join(changes[:min(len(changes), maxListed)], ", "))
	}
	return move, nil
}

// checkTrial rejects a version that has failed its trial. So it does for a pipeline with such a step, unless the
// pipeline itself has answered.
func (s *Snapshot) checkTrial(v *cluster.ModelVersion) *cluster.Error {
	versions := []*cluster.ModelVersion{v}
	if outcome, _ := v.TrialOutcome(); outcome != cluster.TrialPassed {
		for _, step := range v.Steps() {
			versions = append(versions, cmp.Or(s.ModelVersion(nil, step.Name, step.Version), v))
		}
	}

	for _, v := range versions {
		if outcome, _ := v.TrialOutcome(); outcome == cluster.TrialFailed {
			return cluster.Errorf(cluster.CodeInvalid, "%s", v.TrialWarning())
		}
	}
	return nil
}

// MoveWarnings returns what the person who has moved an alias should know: that its version was not tried, and that
// requests pause. The move may be nil.
func (s *Snapshot) MoveWarnings(move *cluster.AliasMove) (warnings []string) {
	if move == nil {
		return nil
	}
	v := s.ModelVersion(nil, move.Model, move.To)
	if v != nil && move.Kind != cluster.MoveRollback && v.TrialWarning() != "" {
		warnings = append(warnings, v.TrialWarning())
	}

	servesModel := func(t *cluster.Task) bool { return t.Serves() && t.Model.Name == move.Model }
	pauses := func(g *cluster.TaskGroup) bool {
		hasCanary := g.Update != nil && g.Update.Canary > 0
		return g.Count == 1 && !hasCanary && slices.ContainsFunc(g.Tasks, servesModel)
	}
	for _, rollout := range move.Rollouts {
		if j := s.Job(nil, rollout.JobKey()); j != nil && rollout.Owner && slices.ContainsFunc(j.TaskGroups, pauses) {
			return append(warnings, "the model pauses while its only replica is replaced; two replicas avoid the pause")
		}
	}
	return warnings
}

// checkTrials calls checkTrial for each version that the workers of a job with pinned models would serve.
func (s *Snapshot) checkTrials(j *cluster.Job) *cluster.Error {
	for _, g := range j.TaskGroups {
		for _, task := range g.Tasks {
			if j.Finite() || task.Model == nil || task.MountsModel() {
				continue
			}
			v := s.ModelVersion(nil, task.Model.Name, task.Model.Version)
			if rejected := s.checkTrial(cmp.Or(v, new(cluster.ModelVersion))); rejected != nil {
				return rejected
			}
		}
	}
	return nil
}

// checkLoadable rejects a version that a task which follows the alias cannot serve. Another namespace's task that runs
// the versions' programs cannot prevent a move; see whyKept.
func (s *Snapshot) checkLoadable(m *cluster.Model, alias string, v *cluster.ModelVersion) *cluster.Error {
	for _, j := range s.aliasFollowers(m, alias) {
		for _, task := range followingTasks(j, m.Name, alias) {
			decides := j.Namespace == m.Owner() || !task.RunsProgram()
			if err := task.CheckLoadable(v); err != nil && decides {
				return cluster.Errorf(cluster.CodeInvalid, "%s follows alias %q: %v", describeJob(j, m), alias, err)
			}
		}
	}
	return nil
}

// followingTasks returns the tasks of j that refer to a model by an alias.
func followingTasks(j *cluster.Job, model, alias string) (tasks []*cluster.Task) {
	for _, g := range j.TaskGroups {
		for _, task := range g.Tasks {
			if task.Model != nil && task.Model.Name == model && task.Model.Alias == alias {
				tasks = append(tasks, task)
			}
		}
	}
	return tasks
}

// putAlias stores a model with one alias changed. Version 0 removes the alias.
func (t *tx) putAlias(m *cluster.Model, alias string, version uint64) {
	n := *m
	n.ModifyIndex = t.index
	n.Aliases = map[string]uint64{}
	maps.Copy(n.Aliases, m.Aliases)
	n.Aliases[alias] = version
	if version == 0 {
		delete(n.Aliases, alias)
	}
	t.put(TableModels, &n)
}

// repinAll resolves all model references of jobs again, as an alias move did before thirdRules.
func (t *tx) repinAll(jobs []*cluster.Job) *cluster.Error {
	for _, old := range jobs {
		j := cluster.Clone(old)
		if rejected := t.PinModels(j); rejected != nil {
			return rejected
		}
		t.updateJob(j, old)
	}
	return nil
}

// updateJob stores j as the next version of old and evaluates it. It returns nil if the two do not differ.
func (t *tx) updateJob(j, old *cluster.Job) *cluster.Job {
	if cluster.SpecEqual(j, old) {
		return nil
	}
	if j = t.putJob(j, old); !j.Spawns() {
		t.evalJob(j, cluster.TriggerJobRegister, t.newID(), 0)
	}
	return j
}

// aliasFollowers returns the jobs that refer to a model by an alias. It omits stopped jobs, and child jobs, which keep
// the version that they were created with. It also omits jobs that have lost access to the model, so that they cannot
// stop its owner from changing the alias.
func (s *Snapshot) aliasFollowers(m *cluster.Model, alias string) []*cluster.Job {
	var out []*cluster.Job
	for _, j := range s.Jobs(nil, "*", "") {
		if !j.Stop && j.ParentID == "" && m.Allows(j.Namespace) && followedVersion(j, m.Name, alias) != nil {
			out = append(out, j)
		}
	}
	return out
}

// IsFollowed reports whether a move of an alias would update a job.
func (s *Snapshot) IsFollowed(m *cluster.Model, alias string) bool {
	return s.aliasFollowers(m, alias) != nil
}

// followedVersion returns the job's first reference to a model by an alias, or nil.
func followedVersion(j *cluster.Job, model, alias string) *cluster.ModelRef {
	for _, r := range j.Models() {
		if r.Name == model && r.Alias == alias {
			return r
		}
	}
	return nil
}

// pinAlias pins those references of j that follow an alias of v's model to v.
func pinAlias(j *cluster.Job, alias string, v *cluster.ModelVersion) {
	for _, task := range followingTasks(j, v.Model, alias) {
		task.Pin(v)
	}
}

// deploysAlias reports whether a deployment will test a new version of the model behind an alias.
func deploysAlias(j *cluster.Job, model, alias string) bool {
	for g, r := range j.Models() {
		if j.Type == cluster.JobTypeService && g.Rolling() && r.Name == model && r.Alias == alias {
			return true
		}
	}
	return false
}

// mountsNewStep reports whether a task of j would get the files of another model if its alias moved to a pipeline's
// version. Only the steps that the task has now were authorized when the job was submitted.
func (s *Snapshot) mountsNewStep(j *cluster.Job, alias string, to *cluster.ModelVersion) bool {
	for _, g := range j.TaskGroups {
		for _, task := range g.Tasks {
			if !task.MountsModel() || task.Model.Name != to.Model || task.Model.Alias != alias {
				continue
			}
			var has []*cluster.ModelRef
			if from := s.ModelVersion(nil, to.Model, task.Model.Version); from != nil {
				has = from.Steps()
			}
			for _, step := range to.Steps() {
				if !slices.ContainsFunc(has, func(r *cluster.ModelRef) bool { return r.Name == step.Name }) {
					return true
				}
			}
		}
	}
	return false
}

// whyKept returns why a job keeps its version although its alias moves, or "".
func (t *tx) whyKept(j *cluster.Job, alias string, to *cluster.ModelVersion, mayRun bool) string {
	if t.stamp.Rules >= fourthRules && t.mountsNewStep(j, alias, to) {
		return "its task would get the files of further steps: run the job again, with a token that may read them"
	}
	for _, task := range followingTasks(j, to.Model, alias) {
		if !task.RunsProgram() {
			continue
		}
		if err := task.CheckLoadable(to); err != nil {
			return err.Error()
		}
		if !mayRun {
			return "the version is code, and the alias was moved without the right to run code in the job's namespace: " +
				"to accept it, deploy or run the job again"
		}
	}
	return ""
}

// startMove updates the followers of an alias that has just been stored, and adds the move to the history. The function
// mayRun reports whether the move may change the code that a job runs.
func (t *tx) startMove(
	m *cluster.Model, move *cluster.AliasMove, followers []*cluster.Job, mayRun func(*cluster.Job) bool,
) {
	followers = slices.DeleteFunc(followers, func(j *cluster.Job) bool {
		return followedVersion(j, m.Name, move.Alias).Version == move.To
	})
	if move.From == move.To && len(followers) == 0 {
		return
	}
	previous := t.LatestAliasMove(nil, m.Name, move.Alias)
	if previous != nil && !previous.Finished() {
		t.changeMove(previous, func(r *cluster.AliasRollout) { r.Status = cluster.MoveSuperseded })
	}

	var own, others []*cluster.AliasRollout
	for _, old := range followers {
		j := old
		to := t.ModelVersion(nil, m.Name, move.To)
		kept := t.whyKept(old, move.Alias, to, mayRun(old))
		if kept == "" {
			j = cluster.Clone(old)
			pinAlias(j, move.Alias, to)
			j = t.updateJob(j, old)
		}
		r := &cluster.AliasRollout{
			Namespace: j.Namespace, JobID: j.ID, JobVersion: j.Version, Status: cluster.MoveUpdated,
			Owner: j.Namespace == m.Owner(),
			From:  followedVersion(old, m.Name, move.Alias).Version,
		}
		if unfinished := previous.Running(j.Key()); unfinished != nil {
			r.From = unfinished.From
		}
		if kept != "" {
			r.Status = cluster.MoveFailed
			r.From = followedVersion(old, m.Name, move.Alias).Version
			r.Description = kept
		} else if deploysAlias(j, m.Name, move.Alias) {
			r.Status = cluster.MoveRunning
		}
		if r.Owner {
			own = append(own, r)
		} else {
			others = append(others, r)
		}
	}
	// A repeated move takes over the rollouts that are still under way.
	if move.From == move.To && previous != nil {
		for _, r := range previous.Rollouts {
			if r.Status == cluster.MoveRunning {
				own = append(own, r)
			}
		}
	}

	all := slices.Concat(own, others)
	move.Rollouts = all[:min(len(all), cluster.MaxAliasRollouts)]
	move.Index = t.index
	move.Time = t.stamp.Time
	t.putMove(move)
	t.trimMoves(m)
}

// changeMove stores a copy of a move in which change has been called on each running rollout.
func (t *tx) changeMove(old *cluster.AliasMove, change func(*cluster.AliasRollout)) *cluster.AliasMove {
	move := cluster.Clone(old)
	for _, r := range move.Rollouts {
		if r.Status == cluster.MoveRunning {
			change(r)
		}
	}
	t.putMove(move)
	return move
}

// putMove derives the status of a move from its rollouts, and stores it.
func (t *tx) putMove(move *cluster.AliasMove) {
	hasOwner := slices.ContainsFunc(move.Rollouts, func(r *cluster.AliasRollout) bool { return r.Owner })
	has := map[string]bool{}
	for _, r := range move.Rollouts {
		if r.Owner || !hasOwner {
			has[r.Status] = true
		}
	}
	switch {
	case move.Status == cluster.MoveRolledBack:
	case has[cluster.MoveRunning]:
		move.Status = cluster.MoveRunning
	case has[cluster.MoveFailed]:
		move.Status = cluster.MoveFailed
	case has[cluster.MoveSuperseded]:
		move.Status = cluster.MoveSuperseded
	case has[cluster.MoveCancelled] && len(has) == 1:
		move.Status = cluster.MoveCancelled
	default:
		move.Status = cluster.MoveSuccessful
	}
	move.ModifyIndex = t.index
	t.put(TableAliasMoves, move)
}

// trimMoves deletes the oldest finished moves of a model. The namespace's limit on state never prevents a move, but
// a namespace at its limit keeps only a short history.
func (t *tx) trimMoves(m *cluster.Model) {
	keep := cluster.MaxAliasMoves
	if t.checkRoom(m.Namespace, t.stamp.Rules) != nil {
		keep = 2
	}
	for i, move := range t.AliasMoves(nil, m.Name) {
		if i >= keep && move.Finished() {
			t.delete(TableAliasMoves, move)
		}
	}
}

// runningMoves returns the moves in which a job has an unfinished rollout.
func (s *Snapshot) runningMoves(j *cluster.Job) (moves []*cluster.AliasMove) {
	if j == nil || j.ParentID != "" {
		return nil
	}
	for _, r := range j.Models() {
		if r.Alias == "" {
			continue
		}
		if move := s.LatestAliasMove(nil, r.Name, r.Alias); move.Running(j.Key()) != nil && !slices.Contains(moves, move) {
			moves = append(moves, move)
		}
	}
	return moves
}

// endRollout ends a job's rollout, and returns the changed move.
func (t *tx) endRollout(move *cluster.AliasMove, job cluster.JobKey, status, description string) *cluster.AliasMove {
	return t.changeMove(move, func(r *cluster.AliasRollout) {
		if r.JobKey() == job {
			r.Status = status
			r.Description = description
		}
	})
}

// abandonRollouts ends the rollouts of job old that no deployment of its next version will decide. For a purged job,
// next is nil. Other changes, such as of the count, leave the decision to the next deployment.
func (t *tx) abandonRollouts(old, next *cluster.Job) {
	for _, move := range t.runningMoves(old) {
		var r *cluster.ModelRef
		if next != nil && !next.Stop {
			r = followedVersion(next, move.Model, move.Alias)
		}
		switch {
		case r == nil || r.Version != move.To:
			t.endRollout(move, old.Key(), cluster.MoveCancelled, "")
		case !deploysAlias(next, move.Model, move.Alias):
			t.endRollout(move, old.Key(), cluster.MoveUpdated, "")
		}
	}
}

// completeRollouts ends the rollouts that a successful deployment has tested.
func (t *tx) completeRollouts(d *cluster.Deployment) {
	for _, move := range t.runningMoves(t.Job(nil, d.JobKey())) {
		if d.JobVersion >= move.Running(d.JobKey()).JobVersion {
			t.endRollout(move, d.JobKey(), cluster.MoveSuccessful, "")
		}
	}
}

// failDeployment reverts the job of a failed deployment if it asks for that, and undoes the alias moves that the
// deployment was rolling out. The caller appends the outcome to the deployment's description.
func (t *tx) failDeployment(d *cluster.Deployment, why string) (reverted *uint64, outcome string) {
	j := t.Job(nil, d.JobKey())
	if j == nil || j.CreateIndex != d.JobCreateIndex || j.Version != d.JobVersion {
		return nil, ""
	}
	moves := t.runningMoves(j)
	for _, move := range moves {
		t.endRollout(move, j.Key(), cluster.MoveFailed, why)
	}

	// The job returns to its previous models with or without auto_revert, because it never asked for the new ones.
	reverted, outcome = t.autoRevert(d)
	if reverted == nil && len(moves) > 0 {
		back := cluster.Clone(j)
		for _, move := range moves {
			pinAlias(back, move.Alias, t.ModelVersion(nil, move.Model, move.Running(j.Key()).From))
		}
		t.updateJob(back, j)
	}

	for _, move := range moves {
		outcome += t.undoMove(move, move.Running(j.Key()))
	}
	return reverted, outcome
}

// undoMove moves an alias back after a rollout has failed in the owner's namespace. It returns a text for the
// deployment's description. An automatic rollback is never undone, so two jobs cannot push an alias back and forth.
func (t *tx) undoMove(move *cluster.AliasMove, failed *cluster.AliasRollout) string {
	m := t.Model(nil, move.Model)
	owner := failed.Namespace == m.Owner()
	if !owner || move.Fallback == move.To || t.ModelVersion(nil, m.Name, move.Fallback) == nil {
		return fmt.Sprintf(" - the job keeps version %d of model %q until alias %q moves again; "+
			"the alias stays at version %d", failed.From, m.Name, move.Alias, move.To)
	}

	undone := cluster.Clone(t.LatestAliasMove(nil, m.Name, move.Alias))
	undone.Status = cluster.MoveRolledBack
	t.putMove(undone)
	t.putAlias(m, move.Alias, move.Fallback)
	followers := slices.DeleteFunc(t.aliasFollowers(m, move.Alias), func(j *cluster.Job) bool {
		return j.Key() == failed.JobKey()
	})
	ranFallback := func(j *cluster.Job) bool {
		return j.Namespace == m.Owner() || slices.ContainsFunc(undone.Rollouts, func(r *cluster.AliasRollout) bool {
			return r.JobKey() == j.Key() && r.From == move.Fallback
		})
	}
	t.startMove(m, &cluster.AliasMove{
		Model: m.Name, Alias: move.Alias, Kind: cluster.MoveAutoRollback,
		From: move.To, To: move.Fallback, Fallback: move.Fallback,
	}, followers, ranFallback)
	return fmt.Sprintf(" - alias %q of model %q is back at version %d", move.Alias, m.Name, move.Fallback)
}
