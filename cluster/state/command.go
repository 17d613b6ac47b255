package state

import (
	"fmt"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/internal/codec"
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

	KindClaimConsulName Kind = 140

	KindPutModelLink Kind = 180
	KindPutMLflowRun Kind = 181

	KindSetModelNamespaces  Kind = 51
	KindDeleteModel         Kind = 55
	KindExpireModelVersions Kind = 56
	KindForgetArtifacts     Kind = 57

	KindStartModelEvaluation  Kind = 190
	KindFinishModelEvaluation Kind = 191
	KindSetAliasRequirement   Kind = 192
	KindFinishJobOutput       Kind = 193

	KindAdjustJob Kind = 210

	KindReportCheckpoint  Kind = 170
	KindDeleteCheckpoints Kind = 171
	KindPutFolder         Kind = 172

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
	case KindAdjustJob:
		return new(AdjustJob)
	case KindSetJobStability:
		return new(SetJobStability)
	case KindCreateModelVersion:
		return new(CreateModelVersion)
	case KindSetAlias:
		return new(SetAlias)
	case KindStartModelEvaluation:
		return new(StartModelEvaluation)
	case KindFinishJobOutput:
		return new(FinishJobOutput)
	case KindFinishModelEvaluation:
		return new(FinishModelEvaluation)
	case KindSetAliasRequirement:
		return new(SetAliasRequirement)
	case KindDeleteModel:
		return new(DeleteModel)
	case KindExpireModelVersions:
		return new(ExpireModelVersions)
	case KindForgetArtifacts:
		return new(ForgetArtifacts)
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
	case KindPutModelLink:
		return new(PutModelLink)
	case KindPutMLflowRun:
		return new(PutMLflowRun)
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
	case KindReportCheckpoint:
		return new(ReportCheckpoint)
	case KindDeleteCheckpoints:
		return new(DeleteCheckpoints)
	case KindPutFolder:
		return new(PutFolder)
	case KindUpsertHostVolume:
		return new(UpsertHostVolume)
	case KindDeleteHostVolume:
		return new(DeleteHostVolume)
	case KindDeleteVolumeClaim:
		return new(DeleteVolumeClaim)
	case KindClaimConsulName:
		return new(ClaimConsulName)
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
		return codec.Encode(func(b []byte) []byte { return codec.Store(append(b, byte(KindApplyPlans)), c) })
	case *UpdateAllocs:
		c.pack()
		return codec.Encode(func(b []byte) []byte { return codec.Store(append(b, byte(KindUpdateAllocs)), c) })
	}
	return codec.Marshal([]byte{byte(c.kind())}, c)
}

// EntrySize returns the number of bytes that part adds to a log entry. The part is a *Plan, or an *Allocation that
// holds a node's update. Like EncodeCommand, EntrySize packs allocations in place.
func (s *Snapshot) EntrySize(part any) int {
	switch v := part.(type) {
	case *cluster.Plan:
		packPlan(v)
		return codec.Size(func(b []byte) []byte { return codec.Store(b, v) })
	case *cluster.Allocation:
		packReport(v)
		return codec.Size(func(b []byte) []byte { return codec.Store(b, v) })
	}
	panic(fmt.Sprintf("%T is not part of a command", part)) // a bug
}

// packPlan packs the allocations that the plan places. This halves the log entry's size, and Apply then does not have
// to pack them.
func packPlan(p *cluster.Plan) {
	for _, a := range p.Place {
		a.Pack()
	}
}

func (c *ApplyPlans) pack() {
	for _, p := range c.Plans {
		packPlan(p)
	}
}

func (c *UpdateAllocs) pack() {
	for _, a := range c.Allocs {
		packReport(a)
	}
}

// packReport drops all but the newest MaxTaskEvents events of each task in an allocation update, then packs the update.
func packReport(a *cluster.Allocation) {
	a.TaskStates = trimTaskStates(a.TaskStates)
	a.Pack()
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
	if err := codec.Unmarshal(entry[1:], c, shared, short); err != nil {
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
	Err            *cluster.Error // the command was rejected and changed nothing
	EvalID         string
	JobModifyIndex uint64
	JobID          string `json:",omitempty"` // the dispatched or launched child, if any
	Version        uint64 // version of the model or job that was created; see also SetAlias
	Plans          []PlanResult
	Updated        bool    // for SetSchedulerConfig: false if the index did not match
	Reverted       *uint64 `json:",omitempty"` // UpdateDeployment: the version the job was reverted to, if any
	Skipped        string  `json:",omitempty"` // LaunchJob: why the namespace refused a scheduled launch
}

// MaxResults limits the results that are kept for retries.
const MaxResults = 100_000
