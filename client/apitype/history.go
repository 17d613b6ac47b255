package apitype

import "github.com/rxvision/rxvision/cluster"

// Values of JobResult.Result.
const (
	ResultSucceeded = "succeeded"
	ResultFailed    = "failed"
	ResultStopped   = "stopped"
)

// JobResult describes how a batch job ended. GET /v1/history returns a list of them.
type JobResult struct {
	Namespace, ID, Type string
	Priority            int
	Result              string
	// ExitCode is that of the task that failed, or 0 after a success. It is nil if the job was stopped, or if it failed
	// without a task's exit.
	ExitCode                     *int
	Reason                       string `json:",omitempty"` // why a job has failed without running
	Submitted, Started, Finished cluster.Time
	// Cause is why the last attempt of a failed job has ended.
	Cause cluster.Cause `json:",omitempty"`
	// Expires is when the history deletes the job. It is set only if the result was read from the history.
	Expires cluster.Time `json:",omitempty"`
}

// JobHistory is the response to GET /v1/history/job/:job.
type JobHistory struct {
	JobResult
	Job         any // as in GET /v1/job/:job
	Allocations any // as in GET /v1/job/:job/allocations
}

// Values of JobItem.Status, besides those of JobResult.Result.
const (
	StatusWaiting = "waiting"
	StatusRunning = "running"
)

// MetaSucceeded is the group meta key with which `rxvision job retry` marks a group that need not run again.
const MetaSucceeded = "rxvision_succeeded"

// JobItems is the response to GET /v1/job/:job/items.
type JobItems struct {
	Items   []JobItem
	Warning string `json:",omitempty"`
}

// JobItem describes one group of a job, such as an item of a sweep.
type JobItem struct {
	Group    string
	Values   map[string]string // the group's own meta keys
	Status   string
	ExitCode *int
	Files    []ItemFiles       // the newest of each allocation, or of the gang
	Metrics  map[string]string // the last values in MLflow or else in event files, if they were requested
}

// ItemFiles names a checkpoint.
type ItemFiles struct {
	Checkpoint string
	Bytes      int64
}
