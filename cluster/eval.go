package cluster

import "time"

// Evaluation statuses and triggers as Nomad's API names them.
const (
	EvalStatusBlocked  = "blocked"
	EvalStatusPending  = "pending"
	EvalStatusComplete = "complete"
	EvalStatusFailed   = "failed"
	EvalStatusCanceled = "canceled"

	TriggerJobRegister       = "job-register"
	TriggerJobDeregister     = "job-deregister"
	TriggerPeriodicJob       = "periodic-job"
	TriggerNodeUpdate        = "node-update"
	TriggerNodeDrain         = "node-drain"
	TriggerAllocStop         = "alloc-stop"
	TriggerAllocFailure      = "alloc-failure"
	TriggerAllocReschedule   = "alloc-reschedule"
	TriggerQueuedAllocs      = "queued-allocs"
	TriggerDeploymentWatcher = "deployment-watcher"
	TriggerMaxPlans          = "max-plan-attempts"
	TriggerFailedFollowUp    = "failed-follow-up"
	TriggerRollingUpdate     = "rolling-update"
	TriggerReconnect         = "reconnect"
	TriggerMaxDisconnect     = "max-disconnect-timeout"
	TriggerPreemption        = "preemption"
	TriggerScaling           = "job-scaling"
)

// Evaluation asks the scheduler to reconcile a job's allocations with its specification, and records the outcome.
type Evaluation struct {
	ID                string
	Namespace         string
	Priority          int
	Type              string
	TriggeredBy       string
	JobID             string
	JobModifyIndex    uint64
	NodeID            string
	NodeModifyIndex   uint64
	DeploymentID      string
	Status            string
	StatusDescription string
	StatusReason      Reason `json:",omitempty"`
	Wait              time.Duration
	WaitUntil         Time
	NextEval          string
	PreviousEval      string
	BlockedEval       string
	FailedTGAllocs    map[string]*AllocMetric
	PlanAnnotations   *PlanAnnotations
	QueuedAllocations map[string]int
	SnapshotIndex     uint64
	Claims            []*Claim `json:",omitempty"` // placements that a blocked evaluation is waiting for
	// FirstSince is when the job began to collect nodes and quota as the first run of its team, or 0.
	FirstSince        Time `json:",omitempty"`
	CreateIndex       uint64
	ModifyIndex       uint64
	CreateTime        int64
	ModifyTime        int64
	QuotaLimitReached string `json:",omitempty"` // the quota that blocks a placement
}

// JobKey returns the key of the evaluation's job.
func (e *Evaluation) JobKey() JobKey { return JobKey{e.Namespace, e.JobID} }

// Terminal reports whether the evaluation is complete, failed or canceled.
func (e *Evaluation) Terminal() bool {
	switch e.Status {
	case EvalStatusComplete, EvalStatusFailed, EvalStatusCanceled:
		return true
	}
	return false
}

// PlanAnnotations summarizes a plan's changes per group.
type PlanAnnotations struct {
	DesiredTGUpdates map[string]*DesiredUpdates
	PreemptedAllocs  []*PreemptedAlloc `json:",omitempty"` // allocations that the plan would preempt
}

// PreemptedAlloc identifies an allocation that a plan would preempt. Its fields match an allocation list entry.
type PreemptedAlloc struct {
	ID, Namespace, JobID, JobType, TaskGroup string
}

// DesiredUpdates counts a group's changes.
type DesiredUpdates struct {
	Ignore, Place, Migrate, Stop, InPlaceUpdate, DestructiveUpdate, Canary, Preemptions uint64
}

// Plan is the scheduler's proposal for one evaluation. The state may have changed since planning, so Apply checks again
// that the placements fit. It rejects the changes on nodes where they do not, and commits the rest.
type Plan struct {
	EvalID         string
	EvalEpoch      uint64 // ModifyIndex of the plan's evaluation
	Namespace      string
	JobID          string
	JobVersion     uint64
	JobModifyIndex uint64 // identifies the version, whose number can be reused after a purge
	AllAtOnce      bool   // reject the whole plan if any node is rejected
	// Place holds new allocations, and existing ones updated in place.
	Place []*Allocation
	// Stop asks allocations to stop.
	Stop []*AllocStop
	// Deployment is created together with the placements, nil for none.
	Deployment *Deployment
	// DeploymentUpdates changes the status of existing deployments, for example to cancel an older version's rollout.
	DeploymentUpdates []*DeploymentStatusUpdate
	// Evals holds the update to the plan's own evaluation, and any new follow-up or blocked evaluations.
	Evals []*Evaluation
	// Answers lists other evaluations of the job that this plan also completes, at most MaxCoalescedEvals. They must
	// already have been pending in the snapshot that the scheduler planned from.
	Answers []string
	// Gangs lists the groups whose placements are accepted or rejected together.
	Gangs []string `json:",omitempty"`
}

// AllocStop stops one allocation as part of a plan.
type AllocStop struct {
	AllocID            string
	DesiredStatus      string // stop or evict; if empty, only ClientStatus or FollowupEvalID changes
	DesiredDescription string
	DesiredReason      Reason `json:",omitempty"`
	ClientStatus       string // lost or unknown when the node is gone, else empty
	FollowupEvalID     string
	// Keeps is set when a node reconnects and both an original allocation and its replacement are running. AllocID
	// names the one to stop, and Keeps names the survivor. The survivor's NextAllocation is cleared.
	Keeps string
	// PreemptedBy is set if the allocation is evicted to make room for another one. It is the ID that the other
	// allocation will have once it is placed.
	PreemptedBy string `json:",omitempty"`
	// Cause applies unless the allocation has ended, or has been stopped before.
	Cause Cause `json:",omitempty"`
}

// DeploymentStatusUpdate sets a deployment's status.
type DeploymentStatusUpdate struct {
	DeploymentID      string
	Status            string
	StatusDescription string
	StatusReason      Reason `json:",omitempty"`
}

// Coalescible reports whether e can be completed by the plan for another evaluation of the same job. Every plan
// reconciles the whole job, so one plan can serve all evaluations that are ready to run. Blocked evaluations and
// delayed ones, such as an allocation's follow-up evaluation, need their own plan.
func (e *Evaluation) Coalescible() bool {
	return e.Status == EvalStatusPending && e.Wait == 0 && e.WaitUntil == 0
}
