package cluster

import (
	"slices"
	"strconv"
	"time"
)

// This file holds the records of the fair-share policy, which docs/jobs/share-a-cluster.md states.

// FairShare exists in a region that follows the policy.
type FairShare struct{ CreateIndex uint64 }

// UseHalfLife is the time after which past use of GPUs counts half.
const UseHalfLife = 6 * time.Hour

// RecentUse is the moving average of the GPUs that one person's finished allocations have held in a namespace.
type RecentUse struct {
	Namespace, Person string
	MicroGPUs         int64 // as of At
	At                Time
}

// MicroGPUsAt returns the average at a later time, in millionths of a GPU.
func (u *RecentUse) MicroGPUsAt(now Time) int64 { return decay(u.MicroGPUs, time.Duration(now-u.At)) }

// UseSince returns what thousandths of a GPU add to a RecentUse, if they have been held from start until now.
func UseSince(milli int64, start, now Time) (microGPUs int64) {
	return milli*1000 - decay(milli*1000, time.Duration(now-start))
}

// decay returns what is left of a value after some time, to within 0.5%. It uses only integers, so that all servers get
// the same result.
func decay(value int64, age time.Duration) int64 {
	const one, ln2 = 1_000_000, 693_147

	age = max(age, 0)
	fraction := int64(age % UseHalfLife / (UseHalfLife / one))
	slope := ln2 - (ln2-one/2)*fraction/one
	return (value >> (age / UseHalfLife)) * (one - slope*fraction/one) / one
}

// Uncapped is the ceiling of a team that may borrow any number of GPUs, in thousandths.
const Uncapped = 1 << 50

// MaxGPUs returns the hard cap on the GPUs that a team holds, including borrowed ones.
func (n *Namespace) MaxGPUs() (gpus int64, capped bool) {
	gpus, err := strconv.ParseInt(n.Meta[MetaMaxGPUs], 10, 64)
	return gpus, err == nil
}

// ServesModel reports whether the job is a service with a task that serves a model.
func (j *Job) ServesModel() bool {
	return j.Type == JobTypeService && slices.ContainsFunc(j.TaskGroups, func(g *TaskGroup) bool {
		return g.anyTask(func(t *Task) bool { return t.Model != nil })
	})
}

// FromCommand reports whether a command such as `rxvision run` has written the job, even if it was edited later.
func (j *Job) FromCommand() bool {
	hasCode := len(j.TaskGroups) > 0 && j.TaskGroups[0].Meta[MetaCode] != ""
	return j.Request != "" || hasCode
}

// ForRelease reports whether the job prepares or checks a model version that is to be served.
func (j *Job) ForRelease() bool { return j.Type == JobTypeBatch && j.Meta[MetaRelease] == "true" }

// OperatorPriority returns the job's priority if that counts across teams, and otherwise 0. Only an operator can give
// a team's job more than the default.
func (j *Job) OperatorPriority() int {
	if j.Priority > DefaultPriority {
		return j.Priority
	}
	return 0
}

// Standing records how the policy has treated a run so far.
type Standing struct {
	Preempted int `json:",omitempty"` // earlier attempts that were preempted
	LostAll   int `json:",omitempty"` // those of them that had saved nothing
	// FirstSince is the Evaluation.FirstSince with which this attempt has started, or 0.
	FirstSince Time `json:",omitempty"`
}

// The CPU and memory that go with one GPU.
const (
	mibPerGPU   = 16 << 10
	coresPerGPU = 4
	// GPUPercent is the part of a node or quota that is divided among its GPUs. The rest is for jobs without GPUs.
	GPUPercent = 75
)

// ShareOfGPU returns the CPU in MHz and the memory in MiB that go with each of a node's GPUs. A GPU with unified memory
// gets no memory, because it takes the node's own.
func (n *Node) ShareOfGPU() (mhz, mib int64) {
	var gpus int64
	mhz, mib, _ = n.Available()
	for _, d := range n.NodeResources.Devices {
		if IsGPU(d.Type) {
			gpus += int64(len(d.Instances))
		}
		if d.Unified() {
			mib = 0
		}
	}
	if gpus == 0 {
		return 0, 0
	}

	cpu := n.NodeResources.Cpu
	mostMHz := coresPerGPU * cpu.CpuShares / max(1, int64(cpu.TotalCpuCores))
	return min(mhz*GPUPercent/100/gpus, mostMHz), min(mib*GPUPercent/100/gpus, mibPerGPU)
}

// A Queue describes who holds a region's GPUs, and who waits.
type Queue struct {
	FairShare      bool  // the region follows the policy; otherwise, the order of Waiting is only an estimate
	GPUs, FreeGPUs int64 // that are healthy; of those, the ones that a new job could get whole
	Teams          []TeamShare
	Waiting        []Waiter // in order
}

// TeamShare describes the GPUs of a team or another namespace. A GPU of which it has only a share counts as one.
type TeamShare struct {
	Name       string
	Quota, Cap *int64 // as stated; nil for none
	Guaranteed int64
	Used       int64
	Waiting    int // runs, items of sweeps, and replicas
}

// A Waiter is a job with allocations that cannot start now.
type Waiter struct {
	Position                 int // from 1, in the whole region
	Namespace, JobID, Person string
	Priority                 int
	Items                    int   // that wait; a gang counts as one
	MilliGPUs                int64 // that the next item needs
	Submitted                Time
	Reason                   string // short, and without anything about other teams' jobs
	Start                    Time   // the latest start, or 0 if it is unknown
}
