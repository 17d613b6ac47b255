package cluster

import (
	"encoding/json"
	"fmt"

	"github.com/rxvision/rxvision/cluster/internal/engine/codec"
)

// Kind is the first byte of a log entry. Kinds are append-only: a number is
// never reused. A server that encounters an unknown kind must stop.
type Kind byte

// Command kinds.
const (
	KindRegisterNode       Kind = 1
	KindUpdateNodeStatus   Kind = 2
	KindUpdateEligibility  Kind = 3
	KindUpdateDrain        Kind = 4
	KindRegisterJob        Kind = 5
	KindDeregisterJob      Kind = 6
	KindUpdateEvals        Kind = 7
	KindApplyPlans         Kind = 8
	KindUpdateAllocs       Kind = 9
	KindUpdateTransitions  Kind = 10
	KindUpdateDeployment   Kind = 11
	KindCreateModelVersion Kind = 12
	KindSetAlias           Kind = 13
	KindSetSchedulerConfig Kind = 14
	KindReap               Kind = 15
	KindDeregisterNode     Kind = 16
	KindSetJobStability    Kind = 17
	KindRegisterServer     Kind = 18
	KindRemoveServer       Kind = 19
	KindSetAutopilotConfig Kind = 20

	KindBootstrapACL      Kind = 21
	KindUpsertACLPolicies Kind = 22
	KindDeleteACLPolicies Kind = 23
	KindUpsertACLTokens   Kind = 24
	KindDeleteACLTokens   Kind = 25
	KindCreateIntroToken  Kind = 26
	KindUseIntroToken     Kind = 27
	KindDeleteIntroTokens Kind = 28
	KindSetFleetHold      Kind = 29
	KindSetClusterMeta    Kind = 31
	KindDispatchJob       Kind = 32
	KindLaunchJob         Kind = 33

	KindUpsertNamespaces  Kind = 34
	KindDeleteNamespaces  Kind = 35
	KindUpsertQuotas      Kind = 36
	KindDeleteQuotas      Kind = 37
	KindTagVersion        Kind = 38
	KindPromoteDeployment Kind = 39
	KindOrderDevice       Kind = 40
	KindScaleJob          Kind = 41

	KindUpsertNodePools Kind = 49
	KindDeleteNodePools Kind = 50

	KindDeleteEvals Kind = 110
	KindStartEpoch  Kind = 120
	KindRecordCosts Kind = 130

	KindSetModelNamespaces Kind = 51

	KindUpsertHostVolume  Kind = 52
	KindDeleteHostVolume  Kind = 53
	KindDeleteVolumeClaim Kind = 54

	KindUpsertCSIVolume     Kind = 70
	KindDeleteCSIVolume     Kind = 71
	KindUpdateCSIAttachment Kind = 72

	KindAddRootKey         Kind = 80
	KindUpdateRootKey      Kind = 81
	KindDeleteRootKey      Kind = 82
	KindPutVariable        Kind = 83
	KindDeleteVariable     Kind = 84
	KindUpdateVariableLock Kind = 85
	KindRekeyVariables     Kind = 86

	KindUpsertACLRole       Kind = 90
	KindDeleteACLRole       Kind = 91
	KindUpsertAuthMethod    Kind = 92
	KindDeleteAuthMethod    Kind = 93
	KindUpsertBindingRule   Kind = 94
	KindDeleteBindingRule   Kind = 95
	KindCreateOneTimeToken  Kind = 96
	KindDeleteOneTimeTokens Kind = 97
	KindRekeySecrets        Kind = 98
)

// Command is a change to the State. The proposer fills in its Stamp.
type Command interface {
	kind() Kind
	stamp() *Stamp
}

// Stamp is the metadata that a proposer adds to each command. RequestID, a UUID, makes retries idempotent. Time, in
// unix nanoseconds, is the only clock available to the rules.
//
// The Rules field is the version of the rules that the entry was written for. EncodeCommand sets it. Even a newer
// server applies the entry under that version, because later entries depend on the entry's exact outcome.
type Stamp struct {
	RequestID string
	Time      int64
	Rules     uint64 // see CurrentRules
}

func (s *Stamp) stamp() *Stamp { return s }

// StampOf returns a command's stamp for the proposer to fill in.
func StampOf(c Command) *Stamp { return c.stamp() }

// RegisterNode creates or refreshes a node. A known node keeps its status and eligibility, except that a down node
// becomes ready. A registration with an outdated Revision is ignored.
type RegisterNode struct {
	Stamp
	Node    *Node
	KeyHash string // hash of the node's key, which must match its enrollment; "" skips the check
}

// UpdateNodeStatus sets the status of nodes. When a node goes down, its jobs are evaluated and its allocations are
// marked lost. When the node returns, blocked evaluations are retried. If the servers are still waiting for a node to
// reconnect (see Snapshot.Awaited), it becomes disconnected instead of down.
type UpdateNodeStatus struct {
	Stamp
	Updates []NodeStatusUpdate
}

// NodeStatusUpdate is one node's new status. If Index is nonzero and differs from the node's ModifyIndex, the update is
// ignored. This keeps a stale update from affecting a node that has since reconnected.
type NodeStatusUpdate struct {
	NodeID, Status, Message string
	Index                   uint64
}

// UpdateEligibility makes a node eligible or ineligible for new allocations.
type UpdateEligibility struct {
	Stamp
	NodeID, Eligibility string
}

// UpdateDrain starts draining a node, or stops the drain if Strategy is nil.
type UpdateDrain struct {
	Stamp
	NodeID       string
	Strategy     *DrainStrategy
	MarkEligible bool
	Complete     bool // the drain ended because the node is empty
	Meta         map[string]string
}

// DeregisterNode deletes a node (Nomad: node purge).
type DeregisterNode struct {
	Stamp
	NodeID string
}

// RegisterJob atomically creates a job version and its evaluation. Periodic and parameterized jobs get no evaluation.
// If the specification has not changed, the job keeps its Version and JobModifyIndex. Each onnx task is pinned to a
// specific model version, and the job is rejected if a model is unknown.
type RegisterJob struct {
	Stamp
	Job            *Job
	Submission     *JobSubmission
	EnforceIndex   bool
	JobModifyIndex uint64 // checked if EnforceIndex is set; 0: the job must not exist
	PreserveCounts bool
	EvalID         string
	EvalPriority   int // 0: the job's priority

	// Ensembles lists the model versions that are defined inside the job. If the job is accepted, they are recorded in
	// the order listed. They have no version numbers until then, so tasks refer to them by DigestRef.
	Ensembles []*ModelVersion `json:",omitempty"`

	// PreserveResources keeps the resources of the tasks that the job already has, except for their ports.
	PreserveResources bool `json:",omitempty"`
}

// DeregisterJob stops a job by creating a version with Stop set. With Purge, it deletes the job.
type DeregisterJob struct {
	Stamp
	Namespace, JobID string
	Purge            bool
	EvalID           string
	EvalPriority     int
	NoShutdownDelay  bool
}

// UpdateEvals creates or updates evaluations.
type UpdateEvals struct {
	Stamp
	Evals []*Evaluation
}

// ApplyPlans commits plans after checking that they fit their nodes. The Result lists each plan's rejected nodes.
type ApplyPlans struct {
	Stamp
	Plans []*Plan
}

// UpdateAllocs carries allocation updates from nodes. Only ID, NodeID, Epoch, ClientStatus, ClientDescription,
// TaskStates, DeploymentStatus, Revision, Serving and Checkpoints are read. Each update is compared with the stored
// allocation. It is ignored if its Epoch is older, its Revision is not newer, or its NodeID differs.
type UpdateAllocs struct {
	Stamp
	// NodeID identifies the sender. Updates to other nodes' allocations are ignored. NodeID is "" if the proposer has
	// already verified that each update comes from the allocation's own node.
	NodeID string
	Allocs []*Allocation
}

// UpdateTransitions sets desired transitions (alloc stop, drain) and creates evaluations.
type UpdateTransitions struct {
	Stamp
	Transitions map[string]DesiredTransition // by allocation ID
	Evals       []*Evaluation
}

// UpdateDeployment sets a deployment's status, allocation health or canary analysis progress.
type UpdateDeployment struct {
	Stamp
	Update *DeploymentStatusUpdate // an empty Status leaves the status unchanged
	EvalID string                  // evaluation to create, "" for none
	// Healthy and Unhealthy list the IDs of allocations whose health an operator has set.
	Healthy   []string `json:",omitempty"`
	Unhealthy []string `json:",omitempty"`
	// Trials advances the canary analyses of groups.
	Trials []*CanaryAnalysisUpdate `json:",omitempty"`
}

// PromoteDeployment promotes a deployment's canaries. All canaries of a promoted group must be healthy.
type PromoteDeployment struct {
	Stamp
	DeploymentID string
	Groups       []string // empty: all groups with canaries
	EvalID       string
}

// ScaleJob changes a group's count within the limits of its scaling policy. If Count is nil, the command only records a
// scaling event, which explains why the count was not changed.
type ScaleJob struct {
	Stamp
	Namespace, JobID string
	Group            string
	Count            *int64 // nil: unchanged
	Message          string
	Error            bool
	Meta             json.RawMessage `json:",omitempty"` // an object
	JobModifyIndex   uint64          // must match the job's; 0 skips the check
	EvalID           string
}

// TagVersion adds or removes a job version tag (Nomad: job tag). Tagged versions are retained.
type TagVersion struct {
	Stamp
	Namespace, JobID string
	Name             string
	Description      string
	Version          *uint64 // nil: the current one
	Unset            bool
}

// SetJobStability marks a job version stable or not.
type SetJobStability struct {
	Stamp
	Namespace, JobID string
	Version          uint64
	Stable           bool
}

// CreateModelVersion adds the next version of a model, creating the model if needed. If the model already has a
// version with the same digest, that version is returned.
type CreateModelVersion struct {
	Stamp
	Version     *ModelVersion // Version 0: assign the next number
	Description string
	Namespace   string `json:",omitempty"` // owner, if the model is new
}

// SetAlias points an alias at a version, or removes it when Version is 0.
type SetAlias struct {
	Stamp
	Model, Alias string
	Version      uint64
}

// SetSchedulerConfig replaces the scheduler settings. If CheckIndex is set, the current ModifyIndex must equal Index.
type SetSchedulerConfig struct {
	Stamp
	Config     *SchedulerConfiguration
	CheckIndex bool
	Index      uint64
}

// Reap deletes terminal records by ID and skips live ones.
type Reap struct {
	Stamp
	Evals, Allocs, Deployments []string
	Jobs                       []JobKey
	Versions                   []JobVersionKey // a job's current version is skipped
	Nodes                      []string        // must be down and empty, or enrolled but never registered
}

func (*RegisterNode) kind() Kind       { return KindRegisterNode }
func (*UpdateNodeStatus) kind() Kind   { return KindUpdateNodeStatus }
func (*UpdateEligibility) kind() Kind  { return KindUpdateEligibility }
func (*UpdateDrain) kind() Kind        { return KindUpdateDrain }
func (*DeregisterNode) kind() Kind     { return KindDeregisterNode }
func (*RegisterJob) kind() Kind        { return KindRegisterJob }
func (*DeregisterJob) kind() Kind      { return KindDeregisterJob }
func (*UpdateEvals) kind() Kind        { return KindUpdateEvals }
func (*ApplyPlans) kind() Kind         { return KindApplyPlans }
func (*UpdateAllocs) kind() Kind       { return KindUpdateAllocs }
func (*UpdateTransitions) kind() Kind  { return KindUpdateTransitions }
func (*UpdateDeployment) kind() Kind   { return KindUpdateDeployment }
func (*SetJobStability) kind() Kind    { return KindSetJobStability }
func (*PromoteDeployment) kind() Kind  { return KindPromoteDeployment }
func (*TagVersion) kind() Kind         { return KindTagVersion }
func (*ScaleJob) kind() Kind           { return KindScaleJob }
func (*CreateModelVersion) kind() Kind { return KindCreateModelVersion }
func (*SetAlias) kind() Kind           { return KindSetAlias }
func (*SetSchedulerConfig) kind() Kind { return KindSetSchedulerConfig }
func (*Reap) kind() Kind               { return KindReap }

// newCommand returns an empty command of kind k, or nil if k is unknown.
func newCommand(k Kind) Command {
	switch k {
	case KindRegisterNode:
		return new(RegisterNode)
	case KindUpdateNodeStatus:
		return new(UpdateNodeStatus)
	case KindUpdateEligibility:
		return new(UpdateEligibility)
	case KindUpdateDrain:
		return new(UpdateDrain)
	case KindDeregisterNode:
		return new(DeregisterNode)
	case KindRegisterJob:
		return new(RegisterJob)
	case KindDeregisterJob:
		return new(DeregisterJob)
	case KindUpdateEvals:
		return new(UpdateEvals)
	case KindApplyPlans:
		return new(ApplyPlans)
	case KindUpdateAllocs:
		return new(UpdateAllocs)
	case KindUpdateTransitions:
		return new(UpdateTransitions)
	case KindUpdateDeployment:
		return new(UpdateDeployment)
	case KindSetJobStability:
		return new(SetJobStability)
	case KindCreateModelVersion:
		return new(CreateModelVersion)
	case KindSetAlias:
		return new(SetAlias)
	case KindSetSchedulerConfig:
		return new(SetSchedulerConfig)
	case KindReap:
		return new(Reap)
	case KindBootstrapACL:
		return new(BootstrapACL)
	case KindUpsertACLRole:
		return new(UpsertACLRole)
	case KindDeleteACLRole:
		return new(DeleteACLRole)
	case KindUpsertAuthMethod:
		return new(UpsertAuthMethod)
	case KindDeleteAuthMethod:
		return new(DeleteAuthMethod)
	case KindUpsertBindingRule:
		return new(UpsertBindingRule)
	case KindDeleteBindingRule:
		return new(DeleteBindingRule)
	case KindCreateOneTimeToken:
		return new(CreateOneTimeToken)
	case KindDeleteOneTimeTokens:
		return new(DeleteOneTimeTokens)
	case KindRekeySecrets:
		return new(RekeySecrets)
	case KindUpsertACLPolicies:
		return new(UpsertACLPolicies)
	case KindDeleteACLPolicies:
		return new(DeleteACLPolicies)
	case KindUpsertACLTokens:
		return new(UpsertACLTokens)
	case KindDeleteACLTokens:
		return new(DeleteACLTokens)
	case KindCreateIntroToken:
		return new(CreateIntroToken)
	case KindUseIntroToken:
		return new(UseIntroToken)
	case KindDeleteIntroTokens:
		return new(DeleteIntroTokens)
	case KindRegisterServer:
		return new(RegisterServer)
	case KindRemoveServer:
		return new(RemoveServer)
	case KindSetAutopilotConfig:
		return new(SetAutopilotConfig)
	case KindStartEpoch:
		return new(StartEpoch)
	case KindSetClusterMeta:
		return new(SetClusterMeta)
	case KindSetFleetHold:
		return new(SetFleetHold)
	case KindDispatchJob:
		return new(DispatchJob)
	case KindLaunchJob:
		return new(LaunchJob)
	case KindUpsertNamespaces:
		return new(UpsertNamespaces)
	case KindDeleteNamespaces:
		return new(DeleteNamespaces)
	case KindUpsertQuotas:
		return new(UpsertQuotas)
	case KindDeleteQuotas:
		return new(DeleteQuotas)
	case KindTagVersion:
		return new(TagVersion)
	case KindDeleteEvals:
		return new(DeleteEvals)
	case KindScaleJob:
		return new(ScaleJob)
	case KindPromoteDeployment:
		return new(PromoteDeployment)
	case KindOrderDevice:
		return new(OrderDevice)
	case KindAddRootKey:
		return new(AddRootKey)
	case KindUpdateRootKey:
		return new(UpdateRootKey)
	case KindDeleteRootKey:
		return new(DeleteRootKey)
	case KindPutVariable:
		return new(PutVariable)
	case KindDeleteVariable:
		return new(DeleteVariable)
	case KindUpdateVariableLock:
		return new(UpdateVariableLock)
	case KindRekeyVariables:
		return new(RekeyVariables)
	case KindUpsertNodePools:
		return new(UpsertNodePools)
	case KindDeleteNodePools:
		return new(DeleteNodePools)
	case KindSetModelNamespaces:
		return new(SetModelNamespaces)
	case KindUpsertCSIVolume:
		return new(UpsertCSIVolume)
	case KindDeleteCSIVolume:
		return new(DeleteCSIVolume)
	case KindUpdateCSIAttachment:
		return new(UpdateCSIAttachment)
	case KindUpsertHostVolume:
		return new(UpsertHostVolume)
	case KindDeleteHostVolume:
		return new(DeleteHostVolume)
	case KindDeleteVolumeClaim:
		return new(DeleteVolumeClaim)
	case KindRecordCosts:
		return new(RecordCosts)
	}
	return nil
}

// EncodeCommand encodes a log entry under the newest version of the rules. An entry is the kind byte followed by the
// body. Most bodies are encoded by Marshal. Plans and allocation updates use a shorter form that omits zero-valued
// fields. For these commands, EncodeCommand modifies c by packing its allocations (see Allocation.Unpacked).
func EncodeCommand(c Command) []byte { return encodeCommand(c, CurrentRules) }

// EncodeCommand encodes a log entry under the newest version of the rules that all of the region's servers support. If
// the command requires a newer version, the entry uses that version even though some servers cannot apply it. Call
// Supports first to detect this case.
func (s *Snapshot) EncodeCommand(c Command) []byte {
	return encodeCommand(c, max(s.Rules(), minRules(c)))
}

func encodeCommand(c Command, rules uint64) []byte {
	c.stamp().Rules = rules
	switch c := c.(type) {
	case *ApplyPlans:
		c.pack()
		return codec.Encode(func(b []byte) []byte { return storeApplyPlans(append(b, byte(KindApplyPlans)), c) })
	case *UpdateAllocs:
		c.pack()
		return codec.Encode(func(b []byte) []byte { return storeUpdateAllocs(append(b, byte(KindUpdateAllocs)), c) })
	}
	return marshal([]byte{byte(c.kind())}, c)
}

// EntrySize returns the number of bytes that part adds to a log entry. The part is a *Plan, or an *Allocation that
// holds a node's update. Like EncodeCommand, EntrySize packs allocations in place.
func (s *Snapshot) EntrySize(part any) int {
	switch v := part.(type) {
	case *Plan:
		v.pack()
		return codec.Size(func(b []byte) []byte { return storePlan(b, v) })
	case *Allocation:
		v.packReport()
		return codec.Size(func(b []byte) []byte { return storeAllocation(b, v) })
	}
	panic(fmt.Sprintf("%T is not part of a command", part)) // a bug
}

// pack packs the allocations that the plan places. This halves the log entry's size, and Apply then does not have to
// pack them.
func (p *Plan) pack() {
	for _, a := range p.Place {
		a.pack()
	}
}

func (c *ApplyPlans) pack() {
	for _, p := range c.Plans {
		p.pack()
	}
}

func (c *UpdateAllocs) pack() {
	for _, a := range c.Allocs {
		a.packReport()
	}
}

// packReport drops all but the newest MaxTaskEvents events of each task in an allocation update, then packs the update.
func (a *Allocation) packReport() {
	a.TaskStates = trimTaskStates(a.TaskStates)
	a.pack()
}

// DecodeCommand reads a log entry.
func DecodeCommand(entry []byte) (Command, error) { return decodeCommand(entry, nil) }

func decodeCommand(entry []byte, shared *codec.Interner) (Command, error) {
	if len(entry) == 0 {
		return nil, fmt.Errorf("log entry is empty")
	}
	c := newCommand(Kind(entry[0]))
	if c == nil {
		return nil, fmt.Errorf("log entry has unknown kind %d: run the version of rxvision that wrote it, or a newer one",
			entry[0])
	}
	short := c.kind() == KindApplyPlans || c.kind() == KindUpdateAllocs
	if err := unmarshal(entry[1:], c, shared, short); err != nil {
		return nil, err
	}
	if rules := c.stamp().Rules; rules > CurrentRules {
		return nil, fmt.Errorf("log entry uses rules version %d, but this binary supports only up to %d: "+
			"run the version of rxvision that wrote it, or a newer one", rules, CurrentRules)
	}
	return c, nil
}

// Result is the outcome of a command. The last MaxResults results are kept by request ID, so that a retry gets the
// original result.
type Result struct {
	Index          uint64
	Err            *Error // the command was rejected and changed nothing
	EvalID         string
	JobModifyIndex uint64
	JobID          string `json:",omitempty"` // the dispatched or launched child, if any
	Version        uint64 // version of the model or job that was created
	Plans          []PlanResult
	Updated        bool    // for SetSchedulerConfig: false if the index did not match
	Reverted       *uint64 `json:",omitempty"` // UpdateDeployment: the version the job was reverted to, if any
}

// PlanResult is the outcome of one plan in ApplyPlans.
type PlanResult struct {
	EvalID  string
	Stale   bool     // the plan was out of date and had no effect
	Refused []string // node IDs on which the plan did not fit
}

// MaxResults limits the results that are kept for retries.
const MaxResults = 100_000
