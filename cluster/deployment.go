package cluster

import "time"

// Deployment statuses as Nomad's API names them.
const (
	DeploymentRunning    = "running"
	DeploymentPaused     = "paused"
	DeploymentFailed     = "failed"
	DeploymentSuccessful = "successful"
	DeploymentCancelled  = "cancelled"
)

// Descriptions of deployment statuses.
const (
	DeploymentDescRunning          = "Deployment is running"
	DeploymentDescSuccessful       = "Deployment completed successfully"
	DeploymentDescStoppedJob       = "Cancelled because job is stopped"
	DeploymentDescNewerJob         = "Cancelled due to newer version of job"
	DeploymentDescFailedAllocs     = "Failed due to unhealthy allocations"
	DeploymentDescProgressDeadline = "Failed due to progress deadline"
	DeploymentDescPaused           = "Deployment is paused"
	DeploymentDescNeedsPromotion   = "Deployment is running but requires manual promotion"
	DeploymentDescAutoPromotion    = "Deployment is running pending automatic promotion"
)

// Deployment is the rollout of one job version.
type Deployment struct {
	ID                 string
	Namespace          string
	JobID              string
	JobVersion         uint64
	JobModifyIndex     uint64
	JobSpecModifyIndex uint64
	JobCreateIndex     uint64
	IsMultiregion      bool
	TaskGroups         map[string]*DeploymentState
	Status             string
	StatusDescription  string
	StatusReason       Reason `json:",omitempty"`
	CreateIndex        uint64
	ModifyIndex        uint64
	CreateTime         int64
	ModifyTime         int64
}

// JobKey returns the key of the deployment's job.
func (d *Deployment) JobKey() JobKey { return JobKey{d.Namespace, d.JobID} }

// Active reports whether the deployment is running or paused.
func (d *Deployment) Active() bool {
	return d.Status == DeploymentRunning || d.Status == DeploymentPaused
}

// Unpromoted reports whether the group has running or planned canaries that await promotion. If no allocations of the
// old version are left, the scheduler places the new version without canaries, and no promotion is needed.
func (g *DeploymentState) Unpromoted() bool {
	wantsCanaries := g != nil && g.DesiredCanaries > 0 && !g.Promoted
	return wantsCanaries && (len(g.PlacedCanaries) > 0 || g.HealthyAllocs < g.DesiredTotal)
}

// AwaitsPromotion reports whether the deployment runs no canary analysis, and waits until a user promotes it.
func (d *Deployment) AwaitsPromotion() (manual bool) {
	for _, g := range d.TaskGroups { // order does not matter
		if !g.Unpromoted() {
			continue
		}
		if g.Trial != nil {
			return false
		}
		manual = manual || !g.AutoPromote
	}
	return manual && d.Status == DeploymentRunning
}

// RunningDescription returns the status description of a running deployment, including the state of its canaries.
func (d *Deployment) RunningDescription() string {
	if progress := d.DescribeAnalyses(); progress != "" {
		return progress
	}
	description := DeploymentDescRunning
	for _, g := range d.TaskGroups { // order does not matter
		switch {
		case !g.Unpromoted():
		case !g.AutoPromote:
			return DeploymentDescNeedsPromotion
		default:
			description = DeploymentDescAutoPromotion
		}
	}
	return description
}

// DeploymentState is one group's progress.
type DeploymentState struct {
	AutoRevert        bool
	AutoPromote       bool
	Promoted          bool
	ProgressDeadline  time.Duration
	RequireProgressBy Time
	DesiredCanaries   int
	DesiredTotal      int
	PlacedCanaries    []string // allocation IDs
	PlacedAllocs      int
	HealthyAllocs     int
	UnhealthyAllocs   int
	// Trial is the progress of the group's canary analysis. Without an analysis it is nil, and the canaries serve only
	// requests that are explicitly addressed to them.
	Trial *CanaryAnalysisState `json:",omitempty"`
}

// Canary analysis metrics. Gateways report them as per-second rates under the analysis ID (see internal/fleet/pb).
const (
	MetricCanaryResponses = "canary_answers"   // responses from canaries
	MetricCanaryErrors    = "canary_errors"    // canary errors, excluding client errors
	MetricCanarySlow      = "canary_slow"      // canary responses slower than SlowAfter
	MetricCanaryCompared  = "canary_compared"  // requests served by both the old version and a canary
	MetricCanaryDifferent = "canary_different" // compared requests whose responses differ
)
