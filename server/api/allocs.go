package api

import (
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// allocStub is an allocation in a list.
type allocStub struct {
	ID                    string
	EvalID                string
	Name                  string
	Namespace             string
	NodeID                string
	NodeName              string
	JobID                 string
	JobType               string
	JobVersion            uint64
	TaskGroup             string
	AllocatedResources    *cluster.AllocatedResources `json:",omitempty"`
	DesiredStatus         string
	DesiredDescription    string
	DesiredTransition     cluster.DesiredTransition
	ClientStatus          string
	ClientDescription     string
	Cause                 cluster.Cause     `json:",omitempty"`
	DesiredReason         cluster.Reason    `json:",omitempty"`
	ClientReason          cluster.Reason    `json:",omitempty"`
	Progress              *cluster.Progress `json:",omitempty"`
	TaskStates            map[string]*cluster.TaskState
	DeploymentStatus      *cluster.AllocDeploymentStatus
	FollowupEvalID        string
	PreviousAllocation    string
	NextAllocation        string
	RescheduleTracker     *cluster.RescheduleTracker
	PreemptedAllocations  []string
	PreemptedByAllocation string
	CreateIndex           uint64
	ModifyIndex           uint64
	CreateTime            int64
	ModifyTime            int64
}

// allocFields selects the optional fields of an allocStub.
type allocFields struct{ states, resources bool }

func stubOfAlloc(snap *state.Snapshot, a *cluster.Allocation, f allocFields) *allocStub {
	stub := &allocStub{
		ID: a.ID, EvalID: a.EvalID, Name: a.Name, Namespace: a.Namespace, NodeID: a.NodeID, NodeName: a.NodeName,
		JobID: a.JobID, JobType: jobOf(snap, a).Type, JobVersion: a.JobVersion, TaskGroup: a.TaskGroup,
		DesiredStatus: a.DesiredStatus, DesiredDescription: a.DesiredDescription, DesiredTransition: a.DesiredTransition,
		ClientStatus: a.ClientStatus, ClientDescription: a.ClientDescription, DeploymentStatus: a.DeploymentStatus,
		FollowupEvalID: a.FollowupEvalID, PreviousAllocation: a.PreviousAllocation, NextAllocation: a.NextAllocation,
		RescheduleTracker: a.RescheduleTracker, PreemptedAllocations: a.PreemptedAllocations,
		PreemptedByAllocation: a.PreemptedByAllocation,
		CreateIndex:           a.CreateIndex, ModifyIndex: a.ModifyIndex, CreateTime: a.CreateTime,
		ModifyTime: a.ModifyTime, Cause: a.Cause,
		DesiredReason: a.StopReason(), ClientReason: a.ClientReason.Or(a.ClientDescription), Progress: a.Progress,
	}
	if f.states {
		stub.TaskStates = a.Unpacked().TaskStates
	}
	if f.resources {
		stub.AllocatedResources = a.AllocatedResources
	}
	return stub
}

// jobOf returns the job version that an allocation runs. That version may be garbage collected after the allocation
// finishes. Clients cannot display an allocation without its job, so jobOf then builds a placeholder from the
// allocation.
func jobOf(snap *state.Snapshot, a *cluster.Allocation) *cluster.Job {
	if j := snap.JobOf(a); j != nil {
		return j
	}
	j := &cluster.Job{
		ID: a.JobID, Name: a.JobID, Namespace: a.Namespace, Version: a.JobVersion, CreateIndex: a.JobCreateIndex,
		Type: cluster.JobTypeService, Priority: cluster.DefaultPriority, Status: cluster.JobStatusDead,
		StatusDescription: "this version of the job is no longer kept",
		NodePool:          cluster.DefaultNodePool,
	}
	if current := snap.Job(nil, a.JobKey()); current != nil && current.CreateIndex == a.JobCreateIndex {
		j.Name = current.Name
		j.Type = current.Type
		j.Priority = current.Priority
		j.Status = current.Status
	}
	g := &cluster.TaskGroup{Name: a.TaskGroup, Count: 1}
	if a.AllocatedResources != nil {
		for _, name := range sortedKeys(a.AllocatedResources.Tasks) {
			g.Tasks = append(g.Tasks, &cluster.Task{Name: name})
		}
	}
	j.TaskGroups = []*cluster.TaskGroup{g}
	return j
}

// allocation is the API representation of an allocation. It adds the job and the legacy resource fields that clients
// still read.
type allocation struct {
	*cluster.Allocation
	Job                *jobView
	AllocatedResources *allocatedView
	TaskStates         map[string]taskStateView
	Metrics            *allocMetric
	Resources          legacyResources
	SharedResources    legacyResources
	TaskResources      map[string]legacyResources
	NetworkStatus      cluster.NetworkStatus // empty instead of null
}

// legacyResources holds CPU in MHz, and memory and disk in MiB.
type legacyResources struct {
	CPU, Cores, MemoryMB, MemoryMaxMB, DiskMB, IOPS int64
	SecretsMB                                       int
	NUMA                                            *cluster.NUMA
	Networks                                        []*networkView
	Devices                                         []*cluster.RequestedDevice
}

func showAlloc(snap *state.Snapshot, a *cluster.Allocation) *allocation {
	a = a.Unpacked()
	j := jobOf(snap, a)
	out := &allocation{
		Allocation: a, Job: showJob(j), Metrics: showMetric(a.Metrics),
		AllocatedResources: showAllocated(a.AllocatedResources), TaskStates: showTaskStates(a.TaskStates),
		TaskResources: map[string]legacyResources{},
	}
	if a.NetworkStatus != nil {
		out.NetworkStatus = *a.NetworkStatus
	}
	if a.AllocatedResources == nil {
		return out
	}
	shared := out.AllocatedResources.Shared
	out.SharedResources = legacyResources{DiskMB: shared.DiskMB, Networks: shared.Networks}
	out.Resources = out.SharedResources
	for name, t := range out.AllocatedResources.Tasks {
		resources := legacyResources{
			CPU: t.Cpu.CpuShares, MemoryMB: t.Memory.MemoryMB, MemoryMaxMB: t.Memory.MemoryMaxMB, Networks: t.Networks,
		}
		for _, task := range j.Group(a.TaskGroup).Tasks {
			if task.Name == name && task.Resources != nil {
				resources.SecretsMB = task.Resources.SecretsMB
				resources.NUMA = task.Resources.NUMA
			}
		}
		out.TaskResources[name] = resources
		out.Resources.SecretsMB += resources.SecretsMB
		out.Resources.CPU += t.Cpu.CpuShares
		out.Resources.MemoryMB += t.Memory.MemoryMB
		out.Resources.MemoryMaxMB += max(t.Memory.MemoryMB, t.Memory.MemoryMaxMB)
	}
	return out
}

func allocPage(
	r *request, snap *state.Snapshot, ws state.WatchSet, allocs []*cluster.Allocation, f allocFields,
) query.Result {
	allocs = redactAll(r, filterVisible(r, acl.ReadJob, allocs, allocNamespace), r.redactor(snap).alloc)
	return query.List[*cluster.Allocation]{
		Items:    allocs,
		Index:    snap.Index(ws, state.TableAllocs),
		Order:    query.ByIndex(func(a *cluster.Allocation) (uint64, string) { return a.CreateIndex, a.ID }),
		Render:   func(a *cluster.Allocation) any { return showAllocStub(stubOfAlloc(snap, a, f)) },
		FilterOn: func(a *cluster.Allocation) any { return stubOfAlloc(snap, a, f) },
	}.Page(r.opts)
}

func allocNamespace(a *cluster.Allocation) string { return a.Namespace }

func (s *Server) listAllocs(r *request) (any, error) {
	prefix, err := r.idPrefix("alloc")
	if err != nil {
		return nil, err
	}
	f := allocFields{states: true}
	if f.resources, err = query.Bool(r.query, "resources"); err != nil {
		return nil, err
	}
	if r.query.Has("task_states") {
		if f.states, err = query.Bool(r.query, "task_states"); err != nil {
			return nil, err
		}
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		allocs := inNamespace(r, snap.Allocs(ws, prefix), allocNamespace)
		return allocPage(r, snap, ws, allocs, f)
	})
}

func (s *Server) readAlloc(r *request) (any, error) {
	id, err := fullUUID(r.params["id"], "alloc")
	if err != nil {
		return nil, err
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		a := snap.Alloc(ws, id)
		if a == nil {
			return missing(snap, ws, state.TableAllocs, "alloc not found")
		}
		if err := r.allow(a.Namespace, ""); err != nil {
			return query.Result{Index: a.ModifyIndex, Err: err}
		}
		return query.Result{Body: showAlloc(snap, r.redactor(snap).alloc(a)), Index: a.ModifyIndex}
	})
}

// allocStopped is the response to `nomad alloc stop`.
type allocStopped struct {
	EvalID string
	Index  uint64
}

func (s *Server) stopAlloc(r *request) (any, error) {
	id, err := fullUUID(r.params["id"], "alloc")
	if err != nil {
		return nil, err
	}
	noDelay, err := query.Bool(r.query, "no_shutdown_delay")
	if err != nil {
		return nil, err
	}
	reschedule, err := query.Bool(r.query, "reschedule")
	if err != nil {
		return nil, err
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	a := snap.Alloc(nil, id)
	if a == nil {
		return nil, notFound("alloc not found")
	}
	if err := r.allow(a.Namespace, ""); err != nil {
		return nil, err
	}
	yes := true
	transition := cluster.DesiredTransition{Migrate: &yes}
	if noDelay {
		transition.NoShutdownDelay = &yes
	}
	if reschedule { // also replaces a failed allocation without its delay, or one that a drain has stopped for good
		transition.Reschedule = &yes
	}
	eval := newEval(jobOf(snap, a), cluster.TriggerAllocStop)
	res, err := s.cfg.Store.Apply(r.Context(), &state.UpdateTransitions{
		Transitions: map[string]cluster.DesiredTransition{id: transition}, Evals: []*cluster.Evaluation{eval},
	})
	if err != nil {
		return nil, rejected(err)
	}
	return &response{body: &allocStopped{EvalID: eval.ID, Index: res.Index}, index: res.Index}, nil
}
