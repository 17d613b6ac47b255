package cluster

// Parameterized and periodic jobs have child jobs instead of allocations. A parameterized job creates a child on
// request, which is called a dispatch. A periodic job creates children on a schedule, which is called a launch.
//
// A child is an ordinary job that starts as a copy of its parent. Updating or stopping the parent does not affect the
// child. If a job is both parameterized and periodic, each dispatch creates a periodic child.
//
// https://developer.hashicorp.com/nomad/docs/job-specification/parameterized
// https://developer.hashicorp.com/nomad/docs/job-specification/periodic

// MaxPayload limits the payload of a dispatch, in bytes, as Nomad does.
const MaxPayload = 16 << 10

// Limits on other dispatch parameters, in bytes.
const (
	MaxIDPrefix         = 128
	MaxIdempotencyToken = 1024
)

// Values of ParameterizedJobConfig.Payload as Nomad's API names them.
const (
	PayloadOptional  = "optional"
	PayloadRequired  = "required"
	PayloadForbidden = "forbidden"
)

// PeriodicSpecCron is the only supported schedule type.
const PeriodicSpecCron = "cron"

// PeriodicConfig is a job's launch schedule (Nomad: periodic block).
type PeriodicConfig struct {
	Enabled         bool // false disables both scheduled and manual launches
	SpecType        string
	Spec            string   // a single cron expression, or "" to use Specs
	Specs           []string // cron expressions; the earliest match wins
	ProhibitOverlap bool     // skip a launch while a child is unfinished
	TimeZone        string   // IANA time zone of the expressions
}

// Crons returns the cron expressions.
func (p *PeriodicConfig) Crons() []string {
	if p.Spec != "" {
		return []string{p.Spec}
	}
	return p.Specs
}

// ParameterizedJobConfig declares the inputs of a dispatch (Nomad: parameterized block).
type ParameterizedJobConfig struct {
	Payload      string   // optional, required or forbidden
	MetaRequired []string // meta keys that a dispatch must set
	MetaOptional []string // meta keys that a dispatch may set
}

// DispatchPayloadConfig specifies where a task's payload is written (Nomad: dispatch_payload block).
type DispatchPayloadConfig struct {
	File string // relative to the task's local directory
}

// ChildrenSummary counts a job's children by status. Dead includes deleted children.
type ChildrenSummary struct{ Pending, Running, Dead int64 }

// PeriodicLaunch tracks a periodic job's schedule. The next launch is the first scheduled time after Launch.
type PeriodicLaunch struct {
	Namespace string
	ID        string
	// Launch is when the last launch was due, in Unix nanoseconds. Before the first launch, it is when the schedule
	// started.
	Launch      int64
	CreateIndex uint64
	ModifyIndex uint64
}

// Parameterized reports whether the job is a template for dispatched jobs.
func (j *Job) Parameterized() bool { return j.ParameterizedJob != nil && !j.Dispatched }

// Spawns reports whether the job has children instead of allocations.
func (j *Job) Spawns() bool { return j.Periodic != nil || j.Parameterized() }

// Launches reports whether the job should be launched on schedule. A parameterized job's schedule applies only to its
// dispatched children.
func (j *Job) Launches() bool {
	return j.Periodic != nil && j.Periodic.Enabled && !j.Stop && !j.Parameterized()
}

// MaxParallel limits the value of MetaMaxParallel.
const MaxParallel = 100_000
