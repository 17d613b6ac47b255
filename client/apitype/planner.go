package apitype

import (
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// A JobRequest asks the servers' planner for a job. Exactly one of its kinds, from Run to Package, must be set.
//
// A data location is folder/NAME@ID for an uploaded folder, s3://BUCKET/PREFIX, s3::https://HOST/BUCKET/PREFIX or
// job/RUN/PATH. In a check, it may be empty for a folder that has yet to be uploaded.
type JobRequest struct {
	Resources Resources `json:",omitzero"`
	Queue     bool      `json:",omitempty"` // accept a job that fits on no existing node

	Run      *RunRequest      `json:",omitempty"`
	Batch    *BatchRequest    `json:",omitempty"`
	Deploy   *DeployRequest   `json:",omitempty"`
	Evaluate *EvaluateRequest `json:",omitempty"`
	Optimize *OptimizeRequest `json:",omitempty"`
	Convert  *ConvertRequest  `json:",omitempty"`
	Package  *PackageRequest  `json:",omitempty"`
}

// Resources holds what each task of a job needs. A zero value selects the default. So does nil, except that a
// deployment then keeps its earlier value.
type Resources struct {
	GPUs         *float64 `json:",omitempty"` // a whole number, or a share of one such as 0.5
	GPUModel     *string  `json:",omitempty"` // words of the GPU's name, such as "A100"
	GPUMemoryMiB *int     `json:",omitempty"` // the least memory of each whole GPU
	Cores        *int     `json:",omitempty"` // reserved for the task alone
	CPU          *int     `json:",omitempty"` // in MHz, instead of Cores; the task may use more
	MemoryMiB    *int     `json:",omitempty"`
	NodePool     *string  `json:",omitempty"`
	Spot         *bool    `json:",omitempty"` // allow spot nodes
}

// JobOptions holds the settings that runs and batch predictions share.
type JobOptions struct {
	Name     string            `json:",omitempty"` // ID of the new job; default: one with a random suffix
	Priority int               `json:",omitempty"`
	Env      map[string]string `json:",omitempty"`
	Secrets  []string          `json:",omitempty"` // paths of variables whose items become environment variables
	After    []string          `json:",omitempty"` // IDs of jobs that must succeed first
	NoBorrow bool              `json:",omitempty"` // stay within the team's quota, so that no other team preempts it

	TimeLimit time.Duration `json:",omitempty"` // of each item or worker, from its start; default: the team's
}

// A JobAdjustment is the body of PUT /v1/job/:job/adjust. It changes a run without a restart. A zero value keeps its
// setting.
type JobAdjustment struct {
	Priority  int           `json:",omitempty"`
	TimeLimit time.Duration `json:",omitempty"` // of each group, from its start
	StopGroup string        `json:",omitempty"` // a group to stop, such as an item of a sweep
}

// MetaCommit is the key in a run's meta block with the Git commit of its code.
const MetaCommit = cluster.CommitKey

// A RunRequest asks for a command to run in a copy of a folder, like `rxvision run`.
type RunRequest struct {
	JobOptions
	Command      []string
	Code         string               `json:",omitempty"` // an uploaded folder
	Project      string               `json:",omitempty"` // the start of the default Name
	Commit       string               `json:",omitempty"` // of the code, in Git
	Requirements string               `json:",omitempty"` // path in the code of the file that lists Python packages
	Image        string               `json:",omitempty"` // of a container
	Data         []cluster.DataSource `json:",omitempty"`
	Nodes        int                  `json:",omitempty"` // copies that start together; default 1
	Listens      bool                 `json:",omitempty"` // the command has ports, which other tenants must not reach
	HostNetwork  bool                 `json:",omitempty"` // use the node's network, for which a team needs a grant

	// Interactive makes the command wait for `rxvision run -i`, and end when that client leaves.
	Interactive bool `json:",omitempty"`

	Mounts []Mount `json:",omitempty"`

	Python      string   `json:",omitempty"` // a version or a range, such as "3.10"; default: the project's
	Extras      []string `json:",omitempty"` // the project's optional dependencies to install
	With        []string `json:",omitempty"` // further packages, each as in a file of requirements
	Setup       string   `json:",omitempty"` // a shell command that ends the installation; its result is cached
	CPUFallback bool     `json:",omitempty"` // a run with GPUs may have a PyTorch that cannot use them

	Sweep    []string `json:",omitempty"` // values for {NAME} in the command, each as NAME=A,B,C or NAME=1..5
	Parallel int      `json:",omitempty"` // items of the sweep that run at a time; default: all

	Resume     string   `json:",omitempty"` // RUN or RUN/ITEM, whose files this run starts with
	ResumeArgs []string `json:",omitempty"` // added to the command if files were restored
	ResumeIf   string   `json:",omitempty"` // pattern of a path that ResumeArgs need
	Scratch    []string `json:",omitempty"` // folders that are never stored

	StuckAfter   time.Duration `json:",omitempty"` // time without a sign of work that raises an alert; default: none
	RestartStuck bool          `json:",omitempty"`
}

// A Mount shows a host volume to a run.
type Mount struct {
	Path     string // absolute, or like the name of a source of data
	Volume   string
	Folder   string `json:",omitempty"` // in the volume; default: all of it
	Writable bool   `json:",omitempty"`
}

// BatchOutputDir is the folder in a batch job's stored files that holds its rows, unless they go to a bucket.
const BatchOutputDir = "output"

// A BatchRequest asks for a model to run over many inputs, like `rxvision batch`.
type BatchRequest struct {
	JobOptions
	Model    string // NAME, NAME@ALIAS or NAME:VERSION
	Input    string `json:",omitempty"` // a data location
	Table    string `json:",omitempty"` // the only file to read in an uploaded Input
	Source   string `json:",omitempty"` // where an uploaded Input came from; an output takes rows from only one
	Output   string `json:",omitempty"` // a location in a bucket; default: BatchOutputDir
	Previous string `json:",omitempty"` // an uploaded copy of an earlier job's BatchOutputDir, to continue from
	Format   string `json:",omitempty"` // of the output: "parquet" (default) or "jsonl"

	Task      string `json:",omitempty"` // default: the model's own
	Options   string `json:",omitempty"` // the photo options as a URL query, such as "top_k=3"
	Columns   string `json:",omitempty"` // of a table, separated by commas: what the model reads
	ID        string `json:",omitempty"` // column of a table that is copied to the output
	Workers   int    `json:",omitempty"` // default 1
	MaxErrors *int   `json:",omitempty"` // percent of the inputs that may fail; default 10
}

// DefaultAlias is the alias that a deployed job follows by default.
const DefaultAlias = "production"

// A DeployRequest asks for the job that serves a model, like `rxvision model deploy`. It keeps the earlier settings
// that it does not name. It moves no alias: see DeployPlan for the order of the steps.
type DeployRequest struct {
	Model    string
	Alias    string `json:",omitempty"`
	Replicas string `json:",omitempty"` // a number, or a range such as 0:10
	// Version is a number, VersionCurrent or VersionNext. By default, a running job gets the newest version unless the
	// request names other settings.
	Version string `json:",omitempty"`
	// Program is that of VersionNext, if it will have one.
	Program *cluster.ModelProgram `json:",omitempty"`
	// Secrets holds the paths of variables whose items become environment variables of a version's program. Nil keeps
	// the earlier ones, and a single empty path removes them.
	Secrets []string `json:",omitempty"`
}

// Values of DeployRequest.Version.
const (
	VersionCurrent = "current" // the alias's version, or else the newest
	VersionNext    = "next"    // in a check: a version that has yet to be pushed
)

// An EvaluateRequest asks for a model's scores on labeled data, like `rxvision model evaluate`. The servers record the
// result with the version. The job runs in the model's namespace, so the request must be sent there.
type EvaluateRequest struct {
	Model    string                     // NAME, NAME@ALIAS or NAME:VERSION
	Data     string                     `json:",omitempty"` // a data location
	Secrets  []string                   `json:",omitempty"` // paths of the variables whose AWS_* items open a bucket
	Settings cluster.EvaluationSettings `json:",omitzero"`

	Workers    int  `json:",omitempty"` // tasks that share the inputs; default 1
	NewClasses bool `json:",omitempty"` // accept data with classes that the model lacks
}

// Recipes lists the ways to quantize a model. Those with the library's defaults are tried only on request.
var Recipes = []string{"static", "dynamic", "static-defaults", "dynamic-defaults"}

// An OptimizeRequest asks for a faster version, like `rxvision model optimize`. The servers register it.
type OptimizeRequest struct {
	EvaluateRequest
	cluster.Optimization
}

// A ConvertRequest asks for weights to be exported to ONNX. The servers register the export as a version of Model.
type ConvertRequest struct {
	Model       string
	Kind        string            // the library and task, such as "classify", "timm" or "text-embeddings"
	Weights     string            `json:",omitempty"` // an uploaded folder or job/RUN/PATH, with the model's settings
	WeightBytes int64             `json:",omitempty"` // decides the default memory
	Source      string            `json:",omitempty"` // where the weights came from, such as hf://ORG/MODEL@COMMIT
	Description string            `json:",omitempty"` // of the model
	Parameters  map[string]string `json:",omitempty"` // for its config.pbtxt

	// LibraryVersion is the version that a checkpoint of the kind ConvertUltralytics states, such as 8.4.1.
	LibraryVersion string `json:",omitempty"`

	JobID, AllocID string `json:",omitempty"` // the version's origin; default: the conversion itself
}

// ConvertUltralytics is the ConvertRequest.Kind of a .pt file of Ultralytics. The job runs the code in that file.
const ConvertUltralytics = "ultralytics"

// A PackageRequest asks for a version that brings its own server. A job pins and installs its packages, and the
// servers register them with the model's files. The request must be sent to the model's namespace.
type PackageRequest struct {
	Model   string
	Program cluster.ModelProgram
	// Added holds small files that list the packages, by path. Without them, the job runs in Location.
	Added map[string]string `json:",omitempty"`

	// Files lists the model's files, which must have been uploaded as for the push of a folder. Otherwise, they are in
	// Location: an uploaded folder, or job/RUN/PATH. Paths then selects among them; the default is all.
	Files    []cluster.ModelFile `json:",omitempty"`
	Location string              `json:",omitempty"`
	Paths    []string            `json:",omitempty"`

	Source      string `json:",omitempty"` // where the files came from, such as hf://ORG/MODEL@COMMIT
	Description string `json:",omitempty"` // of the model

	JobID, AllocID string `json:",omitempty"` // the version's origin; default: the run of Location, or else this job
}

// A JobPlan is the planner's response.
type JobPlan struct {
	Namespace, JobID string
	Notices          []string `json:",omitempty"` // for people
	Model            string   `json:",omitempty"` // that the job runs, unless it follows an alias
	Version          uint64   `json:",omitempty"` // of Model

	Unfit    *UnfitError `json:",omitempty"` // only after a check: a submission would be refused
	HCL      string      `json:",omitempty"` // only for print: the job file
	EvalID   string      `json:",omitempty"` // only after a submission
	Existing bool        `json:",omitempty"` // nothing was submitted, because job JobID does or did the same work
	Deploy   *DeployPlan `json:",omitempty"`
}

// An UnfitError reports that a job would not fit even if all nodes were empty.
type UnfitError struct {
	Text        string
	Explanation *cluster.Explanation
}

func (e *UnfitError) Error() string { return e.Text }
