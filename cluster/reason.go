package cluster

import "strings"

// A Reason is the code beside a description. Programs read the code, and people read the description. A description
// that no program acts on has no code. Unlike a Cause, a reason does not say who is responsible.
type Reason string

// Why the servers stop an allocation.
const (
	ReasonNotNeeded   Reason = "not-needed"
	ReasonUpdating    Reason = "updating"
	ReasonMigrating   Reason = "migrating"
	ReasonDrained     Reason = "drained"
	ReasonLost        Reason = "lost"
	ReasonRescheduled Reason = "rescheduled"
	ReasonRequeued    Reason = "requeued"
	ReasonLeavingHost Reason = "leaving-host"
	ReasonUnfitDevice Reason = "unfit-device"
	ReasonReconnected Reason = "reconnected"
	ReasonGangRestart Reason = "gang-restart"
	ReasonGangFailed  Reason = "gang-failed"
)

// Why an evaluation waits or has ended, and why a deployment has failed.
const (
	ReasonAfter        Reason = "after"
	ReasonAfterFailed  Reason = "after-failed"
	ReasonChildLimit   Reason = "child-limit"
	ReasonGroupLimit   Reason = "group-limit"
	ReasonPaused       Reason = "paused"
	ReasonSuperseded   Reason = "superseded"
	ReasonFailedByUser Reason = "failed-by-user"
)

// What a node reports.
const (
	ReasonStoring   Reason = "storing"    // of an allocation, which gives up the devices of its CheckpointTask
	ReasonIdle      Reason = "idle"       // of an allocation
	ReasonNotStored Reason = "not-stored" // of a task event
	ReasonShutdown  Reason = "shutdown"   // of an Interruption
)

// DetailReason is the key of the Reason in TaskEvent.Details.
const DetailReason = "reason"

// frozenTexts holds the descriptions that stand for the reasons in the records of 0.3.0, and in a region that still
// has a server of that release. Never change them. A final "*" stands for details.
var frozenTexts = []struct {
	reason Reason
	text   string
}{
	{ReasonNotNeeded, "alloc not needed due to job update"},
	{ReasonUpdating, "alloc is being updated due to job update"},
	{ReasonMigrating, "alloc is being migrated"},
	{ReasonDrained, "alloc is stopped since its node is draining, and will not be replaced"},
	{ReasonLost, "alloc is lost since its node is down"},
	{ReasonRescheduled, "alloc was rescheduled because it failed"},
	{ReasonRequeued, "alloc was requeued because of the platform"},
	{ReasonLeavingHost, "alloc is being migrated since its host is shutting down"},
	{ReasonUnfitDevice, "alloc is being moved off an unhealthy device"},
	{ReasonReconnected, "alloc not needed due to disconnected client reconnect"},
	{ReasonGangRestart, "alloc is stopped since its gang is restarting"},
	{ReasonGangFailed, "alloc is stopped since its gang has failed"},

	{ReasonAfter, "waiting for the success of job *"},
	{ReasonAfterFailed, "not run, because *"},
	{ReasonChildLimit, "waiting for other children of job *"},
	{ReasonGroupLimit, "waiting for other groups of the job*"},
	{ReasonPaused, "replacements are paused: *"},
	{ReasonSuperseded, "cancelled: a newer evaluation of the job was processed"},
	{ReasonFailedByUser, "Deployment marked as failed*"},

	{ReasonStoring, "The task has exited; storing its files"},
	{ReasonIdle, "A lifecycle task ended the group, but the job must keep running"},
	{ReasonNotStored, "the checkpoint directory is not stored*"},
	{ReasonShutdown, "the host is shutting down"},
}

// Text returns the start of a description from which 0.3.0 also understands r.
func (r Reason) Text() string {
	for _, f := range frozenTexts {
		if f.reason == r {
			return strings.TrimSuffix(f.text, "*")
		}
	}
	return ""
}

// Or returns r. If that is "", it returns the reason that the description stands for in 0.3.0, or "".
func (r Reason) Or(description string) Reason {
	if r != "" || description == "" {
		return r
	}
	for _, f := range frozenTexts {
		start, hasDetails := strings.CutSuffix(f.text, "*")
		if description == start || (hasDetails && strings.HasPrefix(description, start)) {
			return f.reason
		}
	}
	return ""
}

// StopReason returns why the servers have stopped the allocation, or "".
func (a *Allocation) StopReason() Reason { return a.DesiredReason.Or(a.DesiredDescription) }

// Reason returns the reason for the evaluation's status, or "".
func (e *Evaluation) Reason() Reason { return e.StatusReason.Or(e.StatusDescription) }

// Reason returns the reason for the deployment's status, or "".
func (d *Deployment) Reason() Reason { return d.StatusReason.Or(d.StatusDescription) }

// EventReason returns the reason of a task event with the given Details and DisplayMessage, or "".
func EventReason(details map[string]string, message string) Reason {
	return Reason(details[DetailReason]).Or(message)
}

// Awaited returns the version in MLflow whose request waits for an evaluation, or "". In 0.3.0, only Problem had it.
func (a LinkedAlias) Awaited() string {
	if start, waits := strings.CutSuffix(a.Problem, " waits for an evaluation"); waits && a.Waiting == "" {
		return strings.TrimPrefix(start, "MLflow's version ")
	}
	return a.Waiting
}
