package cluster

import (
	"bytes"
	"encoding/json"
	"fmt"
	"iter"
	"maps"
	"math"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster/internal/codec"
)

// Job types (Nomad: job specification, type).
const (
	JobTypeService  = "service"
	JobTypeBatch    = "batch"
	JobTypeSystem   = "system"
	JobTypeSysBatch = "sysbatch"
)

// Job statuses as Nomad's API names them.
const (
	JobStatusPending = "pending"
	JobStatusRunning = "running"
	JobStatusDead    = "dead"
)

// DefaultNamespace and DefaultNodePool apply unless a job specifies otherwise. NodePoolAll is the built-in pool that
// contains every node.
const (
	DefaultNamespace = "default"
	DefaultNodePool  = "default"
	NodePoolAll      = "all"
)

// DefaultPriority is the default job priority. Priorities range from 1 to 100; higher runs first.
const DefaultPriority = 50

// Job is one version of a workload, with defaults filled in. Package jobspec builds it from a user's submission. Its
// JSON uses the field names of Nomad's API.
type Job struct {
	Region      string
	Namespace   string
	ID          string
	Name        string
	Type        string
	Priority    int
	AllAtOnce   bool
	Datacenters []string // globs
	NodePool    string
	Constraints []*Constraint
	TaskGroups  []*TaskGroup
	Meta        map[string]string
	// Affinities and Spreads apply to every group, in addition to the group's own.
	Affinities []*Affinity `json:",omitempty"`
	Spreads    []*Spread   `json:",omitempty"`
	// Fields for parent and child jobs; see child.go.
	Periodic                 *PeriodicConfig         `json:",omitempty"`
	ParameterizedJob         *ParameterizedJobConfig `json:",omitempty"`
	ParentID                 string                  `json:",omitempty"` // set on dispatched and launched jobs
	Dispatched               bool                    `json:",omitempty"` // descends from a parameterized job
	DispatchIdempotencyToken string                  `json:",omitempty"`
	Payload                  []byte                  `json:",omitempty"` // dispatch payload; at most MaxPayload bytes
	VersionTag               *JobVersionTag          `json:",omitempty"` // set by TagVersion

	UI *JobUI `json:",omitempty"`
	// After lists the batch jobs of the namespace that must succeed before this one starts.
	After []string `json:",omitempty"`
	// Request is the apitype.JobRequest from which the planner wrote the job, as JSON. An edit removes it.
	Request string `json:",omitempty"`
	// Output is set if the servers register the job's files as a model version. It is not part of the specification.
	Output *JobOutput `json:",omitempty"`
	// Submitter is the ACLToken.Holder who submitted this version, or "" without access control. It is not part of the
	// specification. Stopping or scaling a job keeps it.
	Submitter string `json:",omitempty"`
	// PriorityGranted is true if an operator has given this version a priority above its team's maximum.
	PriorityGranted bool `json:",omitempty"`

	// The remaining fields are set when commands are applied.
	Stop              bool
	Status            string
	StatusDescription string
	Stable            bool
	Version           uint64
	SubmitTime        int64  // unix nanoseconds
	CreateIndex       uint64 // log index of the first registration
	ModifyIndex       uint64 // log index of the last change, including status
	JobModifyIndex    uint64 // log index of the last specification change
}

// JobUI holds the text and links that user interfaces show for a job (Nomad: ui block).
type JobUI struct {
	Description string
	Links       []*JobLink
}

// JobLink is a link in a JobUI.
type JobLink struct{ Label, URL string }

// Group returns the task group of that name, or nil.
func (j *Job) Group(name string) *TaskGroup {
	for _, g := range j.TaskGroups {
		if g.Name == name {
			return g
		}
	}
	return nil
}

// Key returns the job's primary key.
func (j *Job) Key() JobKey { return JobKey{j.Namespace, j.ID} }

// JobKey identifies a job within a region.
type JobKey struct{ Namespace, ID string }

// Constraint restricts the nodes or devices that a workload may use (Nomad: constraint block).
type Constraint struct {
	LTarget string
	RTarget string
	Operand string
}

// String renders the constraint as Nomad's placement failures do: `${attr.kernel.name} = linux`.
func (c *Constraint) String() string {
	return c.LTarget + " " + c.Operand + " " + c.RTarget
}

// Affinity is a preference for matching nodes or devices (Nomad: affinity block,
// https://developer.hashicorp.com/nomad/docs/job-specification/affinity).
type Affinity struct {
	LTarget string
	RTarget string
	Operand string
	Weight  int // relative weight, -100 to 100 but not 0; negative values avoid matches
}

// Spread distributes a group's allocations over the values of a node attribute (Nomad: spread block,
// https://developer.hashicorp.com/nomad/docs/job-specification/spread).
type Spread struct {
	Attribute    string
	Weight       int             // relative weight, 0 to 100
	SpreadTarget []*SpreadTarget // empty: spread evenly
}

// SpreadTarget is the desired percentage of allocations for one attribute value. Values without a target share the
// remainder evenly.
type SpreadTarget struct {
	Value   string
	Percent int
}

// TaskGroup is a set of tasks placed together on one node, Count times.
type TaskGroup struct {
	Name             string
	Count            int
	Constraints      []*Constraint
	Tasks            []*Task
	RestartPolicy    *RestartPolicy
	ReschedulePolicy *ReschedulePolicy
	EphemeralDisk    *EphemeralDisk
	// Update controls rollouts and is nil for batch jobs. System jobs use only its MaxParallel and Stagger fields. If a
	// system job has no Update, all of its allocations may be updated at once.
	Update         *UpdateStrategy
	Migrate        *MigrateStrategy
	Networks       []*NetworkResource
	Meta           map[string]string
	ShutdownDelay  *time.Duration
	Disconnect     *DisconnectStrategy // nil: allocations are lost when their node goes down
	Affinities     []*Affinity         `json:",omitempty"`
	Spreads        []*Spread           `json:",omitempty"`
	Gang           *Gang               `json:",omitempty"` // nil: the allocations are placed one by one
	Preempt        *PreemptPolicy      `json:",omitempty"` // nil: defaults
	Scaling        *ScalingPolicy      `json:",omitempty"` // nil: manual scaling without limits
	Services       []*Service          `json:",omitempty"` // in addition to the tasks' services
	MaxRunDuration time.Duration       `json:",omitempty"` // run time limit, see RunStartedAt; 0: none
	Checkpoints    *CheckpointPolicy   `json:",omitempty"` // nil: the group has no checkpoint directory
	Workspace      *Workspace          `json:",omitempty"`
	Watchdog       *Watchdog           `json:",omitempty"`
	// Trial configures canary analysis. If it is nil, canaries serve only requests that are explicitly addressed to
	// them.
	Trial *CanaryAnalysis `json:",omitempty"`

	Volumes map[string]*VolumeRequest `json:",omitempty"` // by name

	// TimesAllTasks makes MaxRunDuration count from the start of any task, so that a prestart task cannot evade it.
	TimesAllTasks bool `json:",omitempty"`
	// Stopped is true if a user has stopped only this group. It keeps its Count, which a gang needs to save its files.
	Stopped bool `json:",omitempty"`
}

// Task returns the task of that name, or nil.
func (g *TaskGroup) Task(name string) *Task {
	for _, t := range g.Tasks {
		if t.Name == name {
			return t
		}
	}
	return nil
}

// Task is one process (tree) of a task group.
type Task struct {
	Name          string
	Driver        string
	User          string
	Config        json.RawMessage // the driver's own block as canonical JSON (sorted keys)
	Env           map[string]string
	Constraints   []*Constraint
	Resources     *Resources
	RestartPolicy *RestartPolicy
	Meta          map[string]string
	KillTimeout   time.Duration
	KillSignal    string
	LogConfig     *LogConfig
	Artifacts     []*Artifact
	Templates     []*Template
	Vault         *Vault    `json:",omitempty"`
	Secrets       []*Secret `json:",omitempty"`
	Leader        bool
	ShutdownDelay time.Duration
	// Kind links the task to a service of the mesh; see MeshKind.
	Kind string `json:",omitempty"`
	// CSIPluginConfig is nil unless the task is a CSI plugin.
	CSIPluginConfig *TaskCSIPlugin `json:",omitempty"`
	Actions         []*Action      `json:",omitempty"`
	// Model is the model that the task serves, or nil. A task with a Model uses the onnx driver or has a Server.
	Model  *ModelRef    `json:",omitempty"`
	Server *ModelServer `json:",omitempty"`
	// Features is nil unless gateways fill inputs of the model from a feature store.
	Features *TaskFeatures `json:",omitempty"`
	// Affinities apply to the whole group.
	Affinities []*Affinity `json:",omitempty"`
	// DispatchPayload names the file that a dispatched job's payload is written to; nil: none.
	DispatchPayload *DispatchPayloadConfig `json:",omitempty"`
	Lifecycle       *TaskLifecycle         `json:",omitempty"` // nil: one of the main tasks
	Services        []*Service             `json:",omitempty"`
	VolumeMounts    []*VolumeMount         `json:",omitempty"`
	Identity        *WorkloadIdentity      `json:",omitempty"` // settings of the default identity; see LookupIdentity
	Identities      []*WorkloadIdentity    `json:",omitempty"` // named identities
}

// ModelRef identifies the model that a task serves. Reference is the text from `config { model }` or from rx_model:
// NAME (the newest version), NAME@ALIAS or NAME:VERSION. Registering the job pins the reference, which means that the
// resolved Version and Digest are stored in the job version. Moving an alias therefore never changes the model of a
// running allocation.
type ModelRef struct {
	Reference string
	Name      string
	Alias     string
	Version   uint64
	Digest    string // sha256:<hex> of the artifact
	Size      int64  // bytes of the artifact
	Manifest  bool   `json:",omitempty"` // the artifact is a ModelManifest
}

// Pin pins r to version v.
func (r *ModelRef) Pin(v *ModelVersion) {
	r.Version = v.Version
	r.Digest = v.Digest
	r.Size = v.Size
	r.Manifest = v.Manifest != nil
}

// RestartPolicy controls how often a task is restarted in place (Nomad: restart block).
type RestartPolicy struct {
	Attempts        int
	Interval        time.Duration
	Delay           time.Duration
	Mode            string // fail or delay
	RenderTemplates bool
}

// ReschedulePolicy controls when a failed allocation is replaced (Nomad: reschedule block).
type ReschedulePolicy struct {
	Attempts      int
	Interval      time.Duration
	Delay         time.Duration
	DelayFunction string // constant, exponential or fibonacci
	MaxDelay      time.Duration
	Unlimited     bool
}

// Values of DisconnectStrategy.Reconcile as Nomad's API names them.
const (
	ReconcileBestScore       = "best_score"
	ReconcileLongestRunning  = "longest_running"
	ReconcileKeepOriginal    = "keep_original"
	ReconcileKeepReplacement = "keep_replacement"
)

// DisconnectStrategy controls what happens to allocations when their node loses contact with the servers (Nomad:
// disconnect block, https://developer.hashicorp.com/nomad/docs/job-specification/disconnect).
type DisconnectStrategy struct {
	// LostAfter is how long allocations keep the status "unknown" before they are marked lost. Zero means forever, and
	// is allowed only if Replace is false.
	LostAfter time.Duration
	Replace   bool   // start replacements for unknown allocations
	Reconcile string // whether the original or the replacement survives a reconnect

	// StopOnClientAfter is how long a disconnected node keeps running the allocations before it stops them. No
	// replacements start before then. If nil, the allocations keep running.
	StopOnClientAfter *time.Duration `json:",omitempty"`
}

// ReplacesUnknown reports whether replacements are started for unknown allocations.
func (d *DisconnectStrategy) ReplacesUnknown() bool { return d.Replace && d.StopOnClientAfter == nil }

// UnknownFor returns how long the group's allocations on a disconnected node keep the status "unknown" before they are
// marked lost; 0 means forever. The period is normally LostAfter. If StopOnClientAfter is set, the period instead lasts
// until the node is certain to have stopped the allocations.
func (g *TaskGroup) UnknownFor() time.Duration {
	switch d := g.Disconnect; {
	case d == nil:
		return 0
	case d.StopOnClientAfter != nil:
		return *d.StopOnClientAfter + g.MaxShutdownTime() + time.Second // +1s, because 0 would mean forever
	default:
		return d.LostAfter
	}
}

// EphemeralDisk is the task directories' size in MiB (Nomad: ephemeral_disk block).
type EphemeralDisk struct {
	Sticky  bool
	Migrate bool
	SizeMB  int
}

// DefaultDiskMB is the size of an ephemeral_disk that sets none. Nomad's clients fill it in before a submission, so
// a server cannot tell it from a size that the job wrote.
const DefaultDiskMB = 300

// DiskLimit returns the bytes that the group's job allows its files, or math.MaxInt64 if it sets no size.
func (g *TaskGroup) DiskLimit() int64 {
	if g.EphemeralDisk == nil || g.EphemeralDisk.SizeMB == DefaultDiskMB {
		return math.MaxInt64
	}
	return int64(g.EphemeralDisk.SizeMB) << 20
}

// UpdateStrategy controls how a new version replaces the old one (Nomad: update block).
type UpdateStrategy struct {
	Stagger          time.Duration
	MaxParallel      int
	HealthCheck      string // checks, task_states or manual
	MinHealthyTime   time.Duration
	HealthyDeadline  time.Duration
	ProgressDeadline time.Duration
	Canary           int
	AutoRevert       bool
	AutoPromote      bool
}

// MigrateStrategy limits how a drain moves allocations (Nomad: migrate block).
type MigrateStrategy struct {
	MaxParallel     int
	HealthCheck     string
	MinHealthyTime  time.Duration
	HealthyDeadline time.Duration
}

// Resources describes the resources that a task requests.
type Resources struct {
	CPU         int // MHz
	Cores       int
	MemoryMB    int
	MemoryMaxMB int // hard limit if memory is oversubscribed; 0: MemoryMB; or MemoryNoLimit
	DiskMB      int
	Devices     []*RequestedDevice
	Networks    []*NetworkResource `json:",omitempty"` // the task's own ports (deprecated in Nomad)
	NUMA        *NUMA              `json:",omitempty"`
	SecretsMB   int                `json:",omitempty"` // size of the secrets directory; 0: the default
}

// MemoryNoLimit is the value of MemoryMaxMB that lets a task use all of its node's memory.
const MemoryNoLimit = -1

// RequestedDevice requests Count devices named TYPE, VENDOR/TYPE or VENDOR/TYPE/NAME (Nomad: device block). A TYPE that
// ends in -milli or -mib requests a share of a single device, and Count is then in thousandths or MiB. For example,
// nvidia/gpu-milli with a Count of 250 requests a quarter of a GPU.
type RequestedDevice struct {
	Name        string
	Count       uint64
	Constraints []*Constraint
	Affinities  []*Affinity `json:",omitempty"`
}

// Device type suffixes that request a share of one device.
const (
	milliSuffix = "-milli"
	mibSuffix   = "-mib"
)

// Share returns the device name without its -milli or -mib suffix, and the size of the requested share. Both milli and
// mib are 0 if the request is for whole devices.
func (d *RequestedDevice) Share() (device string, milli, mib int64) {
	parts := strings.SplitN(d.Name, "/", 3)
	kind := &parts[min(1, len(parts)-1)]
	if base, ok := strings.CutSuffix(*kind, milliSuffix); ok {
		*kind = base
		milli = int64(d.Count)
	} else if base, ok := strings.CutSuffix(*kind, mibSuffix); ok {
		*kind = base
		mib = int64(d.Count)
	}
	return strings.Join(parts, "/"), milli, mib
}

// CanonicalDevice translates Nomad's name for a MIG slice, "nvidia/gpu/MODEL MIG PROFILE", to the name that nodes
// report, "nvidia/mig-PROFILE/MODEL". It keeps the suffix of a share, and returns all other names unchanged.
func CanonicalDevice(name string) string {
	rest, isGPU := strings.CutPrefix(name, "nvidia/gpu")
	suffix, model, _ := strings.Cut(rest, "/")
	model, profile, isSlice := strings.Cut(model, " MIG ")
	if !isGPU || !isSlice {
		return name
	}
	return "nvidia/mig-" + profile + suffix + "/" + model
}

// GPUs returns the number of GPUs that the task requests. A share counts as one.
func (t *Task) GPUs() (n uint64) {
	if t.Resources == nil {
		return 0
	}
	for _, d := range t.Resources.Devices {
		if _, milli, mib := d.Share(); milli > 0 || mib > 0 {
			return 1
		}
		n += d.Count
	}
	return n
}

// PlainEnvName replaces each character other than a letter, a digit or a dot with an underscore. Nomad does this in
// the names of the variables that it derives from port labels and meta keys.
func PlainEnvName(name string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case r >= 'a' && r <= 'z', r >= 'A' && r <= 'Z',
			r >= '0' && r <= '9', r == '.':
			return r
		}
		return '_'
	}, name)
}

// LogConfig limits a task's rotated logs (Nomad: logs block).
type LogConfig struct {
	MaxFiles      int
	MaxFileSizeMB int
	Disabled      bool
}

// JobSubmission is the original source text of a job version. It is kept so that `nomad job inspect -hcl` and Terraform
// get the text back byte for byte.
type JobSubmission struct {
	Namespace      string
	JobID          string
	Version        uint64
	Source         string
	Format         string // hcl2 or json
	VariableFlags  map[string]string
	Variables      string
	JobModifyIndex uint64 `json:"JobIndex"`
}

// JobSummary counts a job's allocations by group and client status.
type JobSummary struct {
	JobID       string
	Namespace   string
	Summary     map[string]TaskGroupSummary
	Children    *ChildrenSummary // nil unless the job is periodic or parameterized
	CreateIndex uint64
	ModifyIndex uint64
}

// TaskGroupSummary counts one group's allocations. The Queued field counts those that the last evaluation could not
// place.
type TaskGroupSummary struct {
	Queued, Complete, Failed, Running, Starting, Lost, Unknown int
}

// SpecEqual reports whether two jobs have the same specification. It ignores bookkeeping fields such as Status, Version
// and the log indexes. It does compare the pinned model versions and the Stop field.
func SpecEqual(a, b *Job) bool {
	return a == b || sameSpec(a, b) || bytes.Equal(specBytes(a), specBytes(b))
}

// sameSpec is the fast path of SpecEqual. It reports whether two jobs point to the same nested values, which is the
// case for shallow copies. A false result is inconclusive.
func sameSpec(a, b *Job) bool {
	return a.Region == b.Region &&
		a.Namespace == b.Namespace &&
		a.ID == b.ID &&
		a.Name == b.Name &&
		a.Type == b.Type &&
		a.Priority == b.Priority &&
		a.PriorityGranted == b.PriorityGranted &&
		a.AllAtOnce == b.AllAtOnce &&
		a.NodePool == b.NodePool &&
		a.Stop == b.Stop &&
		len(a.TaskGroups) > 0 &&
		slices.Equal(a.TaskGroups, b.TaskGroups) &&
		slices.Equal(a.Datacenters, b.Datacenters) &&
		slices.Equal(a.Constraints, b.Constraints) &&
		maps.Equal(a.Meta, b.Meta) &&
		slices.Equal(a.Affinities, b.Affinities) &&
		slices.Equal(a.Spreads, b.Spreads) &&
		a.UI == b.UI &&
		a.Request == b.Request &&
		slices.Equal(a.After, b.After) &&
		a.Periodic == b.Periodic &&
		a.ParameterizedJob == b.ParameterizedJob &&
		a.ParentID == b.ParentID &&
		a.Dispatched == b.Dispatched &&
		a.DispatchIdempotencyToken == b.DispatchIdempotencyToken &&
		bytes.Equal(a.Payload, b.Payload)
}

// SpecSize returns the size of the job's encoded specification in bytes. It does not change with the job's status.
func (j *Job) SpecSize() int { return len(specBytes(j)) }

func specBytes(j *Job) []byte {
	c := *j
	c.Status = ""
	c.StatusDescription = ""
	c.Stable = false
	c.Version = 0
	c.SubmitTime = 0
	c.CreateIndex = 0
	c.ModifyIndex = 0
	c.JobModifyIndex = 0
	c.VersionTag = nil
	c.Output = nil
	c.Submitter = ""
	return Marshal(&c)
}

// Intern lets summaries with equal counts share one map.
func (s *JobSummary) Intern(x *codec.Interner) {
	s.Summary = codec.Share(x, s.Summary, func(b []byte, m map[string]TaskGroupSummary) []byte {
		return codec.AppendMap(b, m, func(b []byte, g TaskGroupSummary) []byte { return appendTaskGroupSummary(b, &g) })
	})
}

// Action is a named command that users can run inside a task (Nomad: action block).
type Action struct {
	Name    string
	Command string
	Args    []string
}

// MaxJobAllocs limits a job's total allocations, including canaries. The scheduler places large jobs in several steps.
// The purpose of the limit is to cap the server memory and time that one job can consume.
const MaxJobAllocs = 100_000

// Size returns how many allocations a job asks for: the counts of its groups and their canaries. A job of type system
// or sysbatch has that many on each node.
func (j *Job) Size() int {
	size := 0
	for _, g := range j.TaskGroups {
		if g == nil {
			continue
		}
		size = saturatingAdd(size, g.Count)
		if g.Update != nil {
			size = saturatingAdd(size, g.Update.Canary)
		}
	}
	return size
}

// saturatingAdd returns a+b, capped at math.MaxInt. A negative b counts as 0.
func saturatingAdd(a, b int) int {
	b = max(b, 0)
	if a > math.MaxInt-b {
		return math.MaxInt
	}
	return a + b
}

// PerNode reports whether the job runs each group on every eligible node instead of using a count.
func (j *Job) PerNode() bool { return j.Type == JobTypeSystem || j.Type == JobTypeSysBatch }

// Finite reports whether the job runs to completion.
func (j *Job) Finite() bool { return j.Type == JobTypeBatch || j.Type == JobTypeSysBatch }

// Covers reports whether a node is in the job's datacenters and node pool.
func (j *Job) Covers(n *Node) bool {
	return n.InPool(j.NodePool) && InDatacenters(j.Datacenters, n.Datacenter)
}

// InDatacenters matches a datacenter against a job's globs.
func InDatacenters(globs []string, datacenter string) bool {
	for _, g := range globs {
		if ok, err := path.Match(g, datacenter); g == datacenter || (err == nil && ok) {
			return true
		}
	}
	return false
}

// InPool reports whether a job of that node pool may use the node; "" is the default pool.
func (n *Node) InPool(pool string) bool {
	return pool == NodePoolAll || poolOrDefault(pool) == poolOrDefault(n.NodePool)
}

func poolOrDefault(name string) string {
	if name == "" {
		return DefaultNodePool
	}
	return name
}

// JobVersionTag names a job version and protects it from garbage collection (Nomad: job tag,
// https://developer.hashicorp.com/nomad/docs/commands/job/tag).
type JobVersionTag struct {
	Name        string
	Description string
	TaggedTime  int64 // unix nanoseconds
}

// Limits on tags.
const (
	MaxVersionTags    = 32 // per job; tagged versions are never garbage collected
	MaxTagName        = 128
	MaxTagDescription = 1024
)

// Models yields the model reference of each task that has one, with the task's group.
func (j *Job) Models() iter.Seq2[*TaskGroup, *ModelRef] {
	return func(yield func(*TaskGroup, *ModelRef) bool) {
		for _, g := range j.TaskGroups {
			for _, t := range g.Tasks {
				if t.Model != nil && !yield(g, t.Model) {
					return
				}
			}
		}
	}
}

// Rolling reports whether deployments roll out the changes of the group, provided that its job is a service.
func (g *TaskGroup) Rolling() bool { return g.Update != nil && g.Update.MaxParallel > 0 && g.Count > 0 }

// Detach rewrites each of the job's model references to NAME:VERSION, using the pinned version. A revert needs this
// only while the region has servers that would resolve the references again.
func (j *Job) Detach() error {
	for _, g := range j.TaskGroups {
		for _, t := range g.Tasks {
			if t.Model == nil || t.Model.Version == 0 {
				continue
			}
			ref := fmt.Sprintf("%s:%d", t.Model.Name, t.Model.Version)
			t.Model.Reference = ref
			t.Model.Alias = ""
			if t.Server != nil {
				continue // its config does not name the model
			}
			config := map[string]json.RawMessage{} // preserves number formatting
			err := json.Unmarshal(t.Config, &config)
			if err == nil {
				config["model"], err = json.Marshal(ref)
			}
			if err == nil {
				t.Config, err = json.Marshal(config)
			}
			if err != nil {
				return fmt.Errorf("config of task %s: %w", t.Name, err)
			}
		}
	}
	return nil
}
