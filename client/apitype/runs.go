package apitype

// Runs is the response to GET /v1/runs.
type Runs struct {
	Runs    []Run  // newest first
	More    bool   // older runs follow
	Loading bool   // some metrics are missing yet: repeat the request
	Warning string `json:",omitempty"`
}

// A Run is a batch job. Until it ends, its Result is StatusWaiting or StatusRunning.
type Run struct {
	JobResult
	Owner   string  // who submitted it
	Command string  // shortened, and only for display
	GPUs    float64 // of all groups together
	// Metrics holds the last values in event files or else in MLflow. A sweep has ranges, such as "0.1 to 0.4".
	Metrics map[string]string `json:",omitempty"`
}

// RunCurves is the response to GET /v1/runs/curves/:job.
type RunCurves struct {
	Items   []ItemCurves
	Total   int  // items of the run; the parameter offset selects later ones
	Loading bool // some files are not read to their end yet: repeat the request
	Ended   bool // the curves no longer change
}

// ItemCurves holds the scalars in the TensorBoard files of one working directory.
type ItemCurves struct {
	Item     string            // the group, and /INDEX if it has several directories
	Values   map[string]string // of a sweep's item
	Curves   []Curve           // by tag, and then by folder
	MoreTags bool              // the parameter limit has cut the list
	Restarts []int64           // each start but the first, in Unix milliseconds
	Warning  string            `json:",omitempty"`
}

// A Curve holds the points of one tag, by step. A long curve is a sample that includes its first and last point.
type Curve struct {
	Folder string // of the event files, which TensorBoard calls a run
	Tag    string
	Steps  []int64
	Times  []int64    // Unix milliseconds
	Values []*float32 // nil stands for NaN or an infinity
}

// ItemUsage is an entry in the response to GET /v1/runs/usage/:job.
type ItemUsage struct {
	Item     string
	Attempts [][]UsageSample // of each allocation, oldest first
}

// A UsageSample describes a task's use of resources during a period.
type UsageSample struct {
	Time         int64  // start of the period, in Unix milliseconds
	MemoryMiB    int64  // highest
	GPUPercent   *int64 `json:",omitempty"` // mean of the task's GPUs
	GPUMemoryMiB *int64 `json:",omitempty"` // highest sum of the task's GPUs
}

// RunFolder is the response to GET /v1/runs/files/:job.
type RunFolder struct {
	Items   []string  // all of the run
	Files   []RunFile // folders first, and then by name
	Omitted int       // entries beyond the limit
	Live    bool      // the list is from the node, and not from a stored state
}

// A RunFile is an entry of a folder.
type RunFile struct {
	Name      string
	Dir, Link bool
	Size      int64 // bytes
	Modified  int64 // Unix milliseconds
}
