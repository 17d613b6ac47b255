package cluster

// How an agent relays a task's calls to MLflow through a server.
const (
	// MLflowPrefix precedes MLflow's own paths on an agent's connection to the HTTP API.
	MLflowPrefix = "/mlflow"
	// MLflowRunHeader marks a request to create a run that asks for the job's run. Its value is "true", or the ID of a
	// run that is to be replaced if MLflow has lost it. In a response, it has the run's ID.
	MLflowRunHeader = "X-Rxvision-Job-Run"
	// MLflowUnsentHeader marks an error response to a request that MLflow has not seen.
	MLflowUnsentHeader = "X-Rxvision-Unsent"
)

// ModelLink connects a model to a registered model in MLflow. The model need not exist yet.
type ModelLink struct {
	Model     string
	Namespace string // owns the model, and has the registered model in its workspace
	Name      string // of the registered model
	// Aliases holds the aliases as they were when the two registries were last reconciled. A side that differs from this
	// has been changed since.
	Aliases     map[string]LinkedAlias
	Synced      bool   // the registries have been reconciled at least once
	Problem     string // why they cannot be reconciled now; "" if they can
	Epoch       uint64 // of the state, when they were last reconciled
	CreateIndex uint64
	ModifyIndex uint64
}

// PromotedSince reports whether a site has been promoted since the link was last reconciled, given the current epoch.
// MLflow may then have lost its last changes.
func (l *ModelLink) PromotedSince(epoch uint64) bool { return l.Synced && epoch > max(l.Epoch, 1) }

// LinkedAlias is an alias in both registries.
type LinkedAlias struct {
	Version uint64        // 0: the model lacks the alias
	MLflow  MLflowVersion // the zero value: the registered model lacks the alias
	Problem string        // why the last change was refused or undone; "" if it was not
	Waiting string        `json:",omitempty"` // see Awaited
}

// MLflowVersion identifies a version in MLflow. Its number is not enough, because MLflow reuses numbers after a restore
// and after a registered model is deleted.
type MLflowVersion struct {
	Version string
	Source  string // URI of the files
	Created int64  // unix milliseconds
}

// MLflowImport records that a model version has the files of a version in MLflow, and where that came from. The job,
// allocation and checkpoint are taken from tags in MLflow, and are empty if unknown.
type MLflowImport struct {
	Namespace    string
	Name         string // of the registered model
	From         MLflowVersion
	RunID        string
	JobID        string
	AllocID      string
	CheckpointID string
}

// MaxMLflowImports limits the imports that a model version records. It has several if equal files are registered again.
const MaxMLflowImports = 16

// MLflowRun is a job's run in MLflow. The record is deleted once MLflow has the run's final status.
type MLflowRun struct {
	Namespace string
	JobID     string
	RunID     string
	// Key is equal for the allocations that share the run. At most one run of a job has the key and no Status.
	Key         string
	Status      string // FINISHED, FAILED or KILLED; "" until the outcome is known
	EndTime     int64  // unix nanoseconds; set with Status
	CreateIndex uint64
	ModifyIndex uint64
}
