package cluster

// MaxDeletedEvals limits the evaluations in one DeleteEvals command.
const MaxDeletedEvals = 10_000

// DeleteEvals deletes evaluations at an operator's request, including open ones. Scheduling must be paused. If any
// evaluation is missing or still needed, none is deleted.
type DeleteEvals struct {
	Stamp
	IDs []string
}

func (*DeleteEvals) kind() Kind { return KindDeleteEvals }

// CheckEvalsPaused returns an error unless scheduling is paused, which deleting evaluations requires.
func (s *Snapshot) CheckEvalsPaused() *Error {
	if s.SchedulerConfig(nil).PauseEvalBroker {
		return nil
	}
	return Errorf(CodeConflict, "eval broker is enabled: pause it first with "+
		"nomad operator scheduler set-config -pause-eval-broker=true")
}

// EvalNeeded returns the reason why an evaluation may not be deleted, or "" if it may be.
func (s *Snapshot) EvalNeeded(e *Evaluation) string {
	if s.Lineage(e.JobKey()).Eval(e.ID) {
		return "it records the origin of a model"
	}
	if j := s.Job(nil, e.JobKey()); j == nil || j.Stop || j.Status == JobStatusDead {
		return ""
	}
	for _, a := range s.AllocsByEval(nil, e.ID) {
		if !a.ClientTerminal() {
			return "its allocation " + a.ID + " is " + a.ClientStatus
		}
		if a.ClientStatus == AllocClientFailed && a.NextAllocation == "" {
			return "its failed allocation " + a.ID + " has not been replaced"
		}
	}
	return ""
}

func (t *tx) deleteEvals(c *DeleteEvals) *Error {
	if len(c.IDs) > MaxDeletedEvals {
		return Errorf(CodeTooLarge, "cannot delete %d evaluations at once; the limit is %d", len(c.IDs), MaxDeletedEvals)
	}
	if rejected := t.CheckEvalsPaused(); rejected != nil {
		return rejected
	}
	for _, id := range c.IDs {
		e := t.Eval(nil, id)
		if e == nil {
			return Errorf(CodeNotFound, "eval not found: %.40q", id)
		}
		if why := t.EvalNeeded(e); why != "" {
			return Errorf(CodeConflict, "eval %s is not safe to delete: %s", id, why)
		}
	}
	for _, id := range c.IDs {
		e := t.Eval(nil, id)
		if e == nil { // listed twice
			continue
		}
		if !e.Terminal() {
			t.touch(IndexCapacity) // it may have reserved capacity
		}
		t.delete(TableEvals, e)
		t.dirty[e.JobKey()] = true
	}
	return nil
}
