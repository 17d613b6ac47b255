package cluster

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Kinds of alias moves.
const (
	MovePromote      = "promote"
	MoveRollback     = "rollback"           // requested by a user
	MoveAutoRollback = "automatic rollback" // after a failed deployment in the owner's namespace
	MoveRemove       = "remove"
)

// Statuses of an AliasMove, and of each AliasRollout in it.
const (
	MoveRunning    = "running"
	MoveSuccessful = "successful"
	MoveFailed     = "failed"      // a deployment failed, and its job keeps the previous version
	MoveRolledBack = "rolled back" // only for a move: it failed, and an automatic rollback followed
	MoveSuperseded = "superseded"  // the alias moved again before the rollout ended
	MoveCancelled  = "cancelled"   // the job was stopped or pointed elsewhere
	MoveUpdated    = "updated"     // only for a rollout: the job has the version, but no deployment tests it
)

// Limits on the history of a model's aliases.
const (
	MaxAliasMoves    = 100 // finished moves per model
	MaxAliasRollouts = 256 // jobs per move; further jobs follow the alias without being tracked
	MaxAliasActor    = 256 // bytes of AliasMove.By
)

// AliasMove is one change of an alias, with the rollouts that it started.
type AliasMove struct {
	Model, Alias string
	Index        uint64 // the log index of the change; it identifies the move among those of its alias
	Time         int64  // unix nanoseconds
	Kind         string // such as MovePromote
	By           string // who requested it; "" if unknown or automatic
	Forced       bool   // the new version breaks clients, and the request overrode the check
	From, To     uint64 // model versions; 0: the alias does not exist
	// Fallback is the version that a rollback returns to. It differs from From if that was still being rolled out.
	Fallback uint64
	// Status is decided by the jobs in the owner's namespace, or by all jobs if the owner has none.
	Status      string
	Rollouts    []*AliasRollout
	ModifyIndex uint64
}

// AliasRollout is the part that one job has in an AliasMove.
type AliasRollout struct {
	Namespace, JobID string
	JobVersion       uint64 // the version that the move created
	Owner            bool   // the job is in the namespace that owned the model at the time
	From             uint64 // the model version that the job returns to if its deployment fails
	Status           string
	Description      string // why the deployment failed
}

// JobKey returns the key of the rollout's job.
func (r *AliasRollout) JobKey() JobKey { return JobKey{r.Namespace, r.JobID} }

// Running returns the job's unfinished rollout, or nil. The move may be nil.
func (m *AliasMove) Running(job JobKey) *AliasRollout {
	if m == nil {
		return nil
	}
	for _, r := range m.Rollouts {
		if r.Status == MoveRunning && r.JobKey() == job {
			return r
		}
	}
	return nil
}

// Finished reports whether all rollouts have ended, including those that do not decide the move's status.
func (m *AliasMove) Finished() bool {
	return !slices.ContainsFunc(m.Rollouts, func(r *AliasRollout) bool { return r.Status == MoveRunning })
}

// PreprocessProperty is the property of a model version that takes images. It describes how they become tensors.
const PreprocessProperty = "rxvision.preprocess"

// BreakingChanges lists why clients of version old could not call v unchanged. New outputs and wider input shapes break
// nothing.
func (v *ModelVersion) BreakingChanges(old *ModelVersion) (changes []string) {
	compare := func(side string, before, after []TensorSpec, fits func(was, now int64) bool) {
		for _, was := range before {
			i := slices.IndexFunc(after, func(t TensorSpec) bool { return t.Name == was.Name })
			switch {
			case i < 0:
				changes = append(changes, fmt.Sprintf("%s %q is gone", side, was.Name))
			case after[i].Datatype != was.Datatype || !slices.EqualFunc(was.Shape, after[i].Shape, fits):
				changes = append(changes, fmt.Sprintf("%s %q changes from %s to %s", side, was.Name, was.form(), after[i].form()))
			}
		}
	}

	compare("input", old.Inputs, v.Inputs, func(was, now int64) bool { return now < 0 || now == was })
	for _, in := range v.Inputs {
		if !slices.ContainsFunc(old.Inputs, func(t TensorSpec) bool { return t.Name == in.Name }) {
			changes = append(changes, fmt.Sprintf("input %q is new", in.Name))
		}
	}
	// A dynamic size of an output is only unknown, and usually follows the input.
	compare("output", old.Outputs, v.Outputs, func(was, now int64) bool { return was < 0 || now < 0 || now == was })
	if was, now := old.Program(), v.Program(); was != nil && now != nil && was.Protocol != now.Protocol {
		changes = append(changes, fmt.Sprintf("its protocol changes from %s to %s", was.Protocol, now.Protocol))
	}
	if old.Properties[PreprocessProperty] != "" && v.Properties[PreprocessProperty] == "" {
		changes = append(changes, "it takes no images")
	}
	return changes
}

// form returns the tensor's type and shape, such as FP32[-1,10].
func (t TensorSpec) form() string {
	sizes := make([]string, len(t.Shape))
	for i, size := range t.Shape {
		sizes[i] = strconv.FormatInt(size, 10)
	}
	return t.Datatype + "[" + strings.Join(sizes, ",") + "]"
}
