package sim

import (
	"math"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler"
)

// What hostile users and nodes do, as Coverage names it.
const (
	jobSwapped       = "job replaced during its plan"
	nonsenseReported = "node reported nonsense"
)

// hostile decides whether a fault with the given chance in a thousand happens now.
func (w *world) hostile(fault string, chance int) bool {
	if w.cfg.Benign || w.quiesced || !w.chance(chance) {
		return false
	}
	w.coverage.fault(fault)
	return true
}

// swapJob sometimes purges a new job that is being placed, and submits another under its ID. It returns how much
// longer the plan takes, so that it may arrive before, between or after the two.
func (r *leaderLoop) swapJob(b *scheduler.Batch) time.Duration {
	w := r.w
	p := b.Results()[0].Plan
	isNew := p.JobVersion == 0 && len(p.Place) > 0 && strings.HasPrefix(p.JobID, "job-")
	if !isNew || !w.hostile(jobSwapped, 300) {
		return 0
	}

	other := w.users[0].job(p.JobID, r.s.state.Snapshot())
	purge := &state.DeregisterJob{Namespace: p.Namespace, JobID: p.JobID, Purge: true, EvalID: w.newID()}
	r.propose(purge, func(state.Result, error) {
		if !w.quiesced {
			r.propose(&state.RegisterJob{Job: other, EvalID: w.newID()}, nil)
		}
	})
	return w.upTo(10 * maxPlanTime)
}

// checkPlannedJob checks that each allocation runs the job that it was planned for.
func (t *oracle) checkPlannedJob(snap *state.Snapshot, p *cluster.Plan) {
	for _, planned := range p.Place {
		if a := snap.Alloc(nil, planned.ID); a != nil && a.JobCreateIndex != planned.JobCreateIndex {
			t.w.failf("allocation %s was planned for job %s of index %d, but runs that of index %d",
				a.ID, a.JobID, planned.JobCreateIndex, a.JobCreateIndex)
		}
	}
}

var reportNonsense = []func(*cluster.Allocation){
	func(a *cluster.Allocation) { a.TaskStates = nil },
	func(a *cluster.Allocation) { a.TaskStates = map[string]*cluster.TaskState{"invented": {Failed: true}} },
	func(a *cluster.Allocation) { a.ClientStatus = "asleep" },
	func(a *cluster.Allocation) {
		a.Serving = &cluster.Serving{Model: "model-0", Address: "\xff", Ready: true}
	},
	func(a *cluster.Allocation) { a.Checkpoints = map[string]*cluster.Checkpoint{"": nil} },
	func(a *cluster.Allocation) {
		a.Checkpoints = map[string]*cluster.Checkpoint{"": {Step: -1, Time: math.MaxInt64}}
	},
	withTasks(nil),
	withTasks(&cluster.TaskState{Events: []*cluster.TaskEvent{nil}}),
	withTasks(&cluster.TaskState{State: "asleep", StartedAt: math.MaxInt64, FinishedAt: -1, Restarts: math.MaxUint64}),
	withTasks(&cluster.TaskState{Failed: true, Events: []*cluster.TaskEvent{{Type: cluster.EventStarted, Time: -1}, {}}}),
}

func withTasks(s *cluster.TaskState) func(*cluster.Allocation) {
	return func(a *cluster.Allocation) {
		for task := range a.TaskStates { // iteration order does not matter
			a.TaskStates[task] = s
		}
	}
}

// garbleReport sometimes sends nonsense ahead of a report. If the servers admit it, it takes the report's place.
func (n *node) garbleReport(a *cluster.Allocation) []*cluster.Allocation {
	if !n.w.hostile(nonsenseReported, 200) {
		return []*cluster.Allocation{a}
	}
	garbled := cluster.Clone(a)
	if a.ClientTerminal() && n.w.chance(500) { // as from an agent whose record of the job is damaged
		garbled.TaskStates = nil
	}
	pick(n.w, reportNonsense)(garbled)
	return []*cluster.Allocation{garbled, a}
}

// recordNonsense holds only what the servers refuse or ignore, because a run must end with the true records.
var recordNonsense = []func(*cluster.Node){
	func(n *cluster.Node) { n.NodeResources = nil },
	func(n *cluster.Node) { n.NodeResources.Devices = append(n.NodeResources.Devices, nil) },
	func(n *cluster.Node) {
		n.NodeResources.Devices = append(n.NodeResources.Devices, n.NodeResources.Devices...)
	},
	func(n *cluster.Node) {
	},
	func(n *cluster.Node) { n.NodeResources.Networks = []*cluster.NetworkResource{nil} },
	func(n *cluster.Node) { n.NodeResources.Cpu.CpuShares = math.MinInt64 },
	func(n *cluster.Node) { n.NodeResources.Cpu.NUMACores = []int{0, -1} },
	func(n *cluster.Node) { n.NodeResources.MinDynamicPort = math.MaxInt },
	func(n *cluster.Node) { n.Drivers["raw_exec"] = nil },
	func(n *cluster.Node) { n.CSIInstances = append(n.CSIInstances, nil) },
	func(n *cluster.Node) { n.Drain = true },
}

// garbleRecord sometimes replaces the record in a node's first message with nonsense.
func (n *node) garbleRecord(record *cluster.Node) *cluster.Node {
	if !n.w.hostile(nonsenseReported, 100) {
		return record
	}
	garbled := cluster.Clone(record)
	pick(n.w, recordNonsense)(garbled)
	return garbled
}
