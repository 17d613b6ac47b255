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
	Submitted, Started, Finished cluster.Time
	// Expires is when the history deletes the job. It is set only if the result was read from the history.
	Expires cluster.Time `json:",omitempty"`
}

// JobHistory is the response to GET /v1/history/job/:job.
type JobHistory struct {
	JobResult
	Job         any // as in GET /v1/job/:job
	Allocations any // as in GET /v1/job/:job/allocations
}
