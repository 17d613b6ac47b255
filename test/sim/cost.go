package sim

import (
	"cmp"
	"container/heap"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/capacity"
)

// CostDay is a day of a trace on rented nodes. It measures what a [NodePolicy] pays and how long jobs wait.
//
// All nodes have the same type, so that only the policies differ. Jobs are ordered by priority and then by age, without
// quotas or preemption. A warm-up of 12 hours comes first and is not measured.
type CostDay struct {
	Trace *Trace
	Seed  uint64
	// Percent scales the number of jobs and the GPU time that [Trace.Day] generates by default.
	Percent int
	// Recorded, if positive, selects a day of the trace to replay without sampling or scaling. The first day is 0.
	Recorded int
	// Movable is the percentage of training jobs, which are the Burstable and BE pods, that set rx_movable and
	// rx_checkpoint. A moved job uses its whole grace period, saves nothing in it, and needs costRestart to resume.
	Movable int

	Tick     time.Duration // interval between runs of the scheduler and of the policy
	Boot     time.Duration // time from the request for a node to its registration; paid
	Shutdown time.Duration // time from the removal of a node to its termination; paid
}

// Times of a CostDay, in seconds since the start of the warm-up.
const (
	costStart = int64(dayLongest / time.Second) // no generated job runs longer than the warm-up
	costEnd   = costStart + int64(dayLength/time.Second)
	costLimit = costEnd + costStart // jobs that have not started by now count as having waited until now
)

const (
	costMinimum  = 60     // seconds that are paid for a node, however short its life
	costMaxNodes = 10_000 // nodes that the cloud can deliver

	costCheckpoint = 10 * time.Minute // interval between the checkpoints of a training job
	costRestart    = 120              // seconds
)

// CostReport is the result of a CostDay. Waits last from submission to the first start, plus any time without a node
// after a move. They cover the jobs that were submitted during the day.
type CostReport struct {
	Paid         float64 // GPU hours
	Allocated    float64 // GPU hours
	Repeated     float64 // GPU hours that moved jobs spend on restarts and on work done before; part of Allocated
	PeakNodes    int
	Launches     int // nodes requested during the day
	Jobs         int
	MeanWait     float64 // seconds
	P95Wait      float64 // seconds
	NeverStarted int
	Interrupted  int // times a running job was moved or lost its node
}

// A NodePolicy decides when nodes are added and removed. A value serves one run only.
type NodePolicy interface {
	scale(*rental) error // called once per tick, after the scheduler
}

// instance is a rented node. Its times are in seconds.
type instance struct {
	id        string
	requested int64
	joined    bool
	cordoned  bool
}

// rental is the state of one call to CostDay.Run.
type rental struct {
	*day
	CostDay
	nodeType  TraceNode
	instances []*instance // oldest first
	launched  int
	paid      int64 // node-seconds during the day
	result    CostReport
}

// Run simulates the day with the real state machine and scheduler. The result is deterministic.
func (c CostDay) Run(ctx context.Context, policy NodePolicy) (*CostReport, error) {
	r, err := c.newRental()
	if err != nil {
		return nil, err
	}
	tick := int64(c.Tick / time.Second)
	for ; r.now < costEnd || r.unstarted() && r.now < costLimit; r.now += tick {
		if err := r.join(); err != nil {
			return nil, err
		}
		lost, moved := r.lost, r.report.Preempted
		if err := r.step(ctx); err != nil {
			return nil, err
		}
		if err := r.storeCheckpoints(); err != nil {
			return nil, err
		}
		if err := policy.scale(r); err != nil {
			return nil, err
		}
		r.measure(tick)
		if duringDay(r.now, r.now+1) > 0 {
			r.result.Repeated += float64(r.lost-lost) / cluster.WholeMilli / time.Hour.Seconds()
			r.result.Interrupted += r.report.Preempted - moved
		}
	}
	return r.finish(), errors.Join(r.report.Faults...)
}

func (c CostDay) newRental() (*rental, error) {
	badSize := c.Recorded <= 0 && (c.Percent < 1 || c.Percent > 100)
	if badSize || c.Boot < 0 || c.Shutdown < 0 {
		return nil, errors.New("a day on rented nodes needs a size of 1 to 100 %, and times that are not negative")
	}
	cfg := DayConfig{Seed: c.Seed, Jobs: dayJobs * c.Percent / 100, Tick: c.Tick, Plain: true}
	if c.Movable < 0 || c.Movable > 100 {
		return nil, fmt.Errorf("%d %% of the training jobs are movable, want 0 to 100", c.Movable)
	}
	if c.Movable > 0 {
		cfg.Checkpoint = costCheckpoint
	}
	if c.Tick < time.Second {
		return nil, fmt.Errorf("the tick is %s, want at least one second", c.Tick)
	}
	if c.Recorded > 0 {
		cfg.Gangs = -1
	}
	d, err := c.Trace.newDay(cfg)
	if err != nil {
		return nil, err
	}
	r := &rental{day: d, CostDay: c}
	if r.nodeType, err = c.Trace.NodeType(); err != nil {
		return nil, err
	}
	if c.Recorded > 0 {
		d.recordedJobs(c.Recorded)
	} else if err := d.generateJobs(c.Trace.Capacity() * int64(c.Percent) / 100); err != nil {
		return nil, err
	}
	for _, j := range d.jobs {
		j.arrives += costStart
		if j.arrives < 0 {
			j.length += j.arrives
			j.arrives = 0
		}
	}
	d.jobs = slices.DeleteFunc(d.jobs, func(j *dayJob) bool { return j.length <= 0 || j.arrives >= costEnd })
	r.allowMoves()
	d.enqueue()
	return r, d.build(nil)
}

// allowMoves makes some training jobs movable. It has its own random numbers, so that the jobs stay the same.
func (r *rental) allowMoves() {
	r.restart = costRestart
	random := rand.New(rand.NewPCG(r.Seed, 0x30))
	for _, j := range r.jobs {
		if g := j.spec.TaskGroups[0]; j.class > 0 && random.IntN(100) < r.Movable {
			g.Preempt = &cluster.PreemptPolicy{Move: true, Grace: dayGrace}
			g.Checkpoints = &cluster.CheckpointPolicy{Keep: 1}
		}
	}
}

// storeCheckpoints records each movable allocation's first checkpoint as stored. Later ones only change its status.
func (r *rental) storeCheckpoints() error {
	for _, j := range r.running {
		isFirst := j.checked-j.started == int64(costCheckpoint/time.Second) && r.now-j.checked < int64(r.Tick/time.Second)
		if !isFirst || !j.spec.MovesWithCheckpoints(j.spec.TaskGroups[0]) {
			continue
		}
		id := j.live[0].ID
		part := &cluster.CheckpointPart{Manifest: id, Tree: &cluster.CheckpointTree{All: id, Saves: id}}
		for _, report := range []cluster.CheckpointReport{{Open: true}, {Add: part}} {
			if _, err := r.apply(&state.ReportCheckpoint{AllocID: id, Report: report}); err != nil {
				return err
			}
		}
	}
	return nil
}

// recordedJobs adds one job for each pod, with the pod's own times. Arrivals are relative to the start of day nr.
func (d *day) recordedJobs(nr int) {
	for i := range d.trace.Pods {
		p := &d.trace.Pods[i]
		j := d.job(p, i)
		j.arrives = p.Created - int64(nr)*int64(dayLength/time.Second)
		j.length = p.Deleted - p.Created
		d.jobs = append(d.jobs, j)
	}
}

// CompleteDays returns the number of days that end before the trace's last pod is created.
func (t *Trace) CompleteDays() int {
	last := slices.MaxFunc(t.Pods, func(a, b TracePod) int { return cmp.Compare(a.Created, b.Created) })
	return int(last.Created / int64(dayLength/time.Second))
}

// NodeType returns the first node of the trace that has GPUs and can run each of its pods.
func (t *Trace) NodeType() (TraceNode, error) {
	for _, n := range t.Nodes {
		misfit := func(p TracePod) bool {
			wrongModel := len(p.Models) > 0 && !slices.Contains(p.Models, n.Model)
			tooLarge := p.CPU > n.CPU || p.Memory > n.Memory || p.GPUs > n.GPUs
			return wrongModel || tooLarge
		}
		if n.GPUs > 0 && !slices.ContainsFunc(t.Pods, misfit) {
			return n, nil
		}
	}
	return TraceNode{}, errors.New("no node of the trace can run every pod: use a pod list without GPU models")
}

// unstarted reports whether any job has yet to start for the first time.
func (r *rental) unstarted() bool {
	return slices.ContainsFunc(r.jobs, func(j *dayJob) bool { return j.first < 0 })
}

// launch requests n nodes.
func (r *rental) launch(n int) {
	for range min(n, costMaxNodes-len(r.instances)) {
		r.launched++
		r.instances = append(r.instances, &instance{id: fmt.Sprintf("%06d", r.launched), requested: r.now})
		if duringDay(r.now, r.now+1) > 0 {
			r.result.Launches++
		}
	}
}

// join registers the nodes that have finished booting.
func (r *rental) join() error {
	for _, in := range r.instances {
		if in.joined || r.now < in.requested+int64(r.Boot/time.Second) {
			continue
		}
		in.joined = true
		n := r.nodeType
		n.Name = in.id
		record := n.record(in.id)
		record.Attributes = map[string]string{cluster.AttrFeatureLevel: cluster.CurrentFeatureLevel()}
		record.Meta = map[string]string{capacity.MetaGroup: costGroup, capacity.MetaInstance: in.id}
		if _, err := r.apply(&state.RegisterNode{Node: record}); err != nil {
			return err
		}
	}
	return nil
}

// cordon closes a node to new allocations, or opens it again.
func (r *rental) cordon(in *instance, closed bool) error {
	in.cordoned = closed
	cmd := &state.UpdateEligibility{NodeID: in.id, Eligibility: cluster.NodeEligible}
	if closed {
		cmd.Eligibility = cluster.NodeIneligible
	}
	_, err := r.apply(cmd)
	return err
}

// jobsOn returns the job of each allocation on a node.
func (r *rental) jobsOn(in *instance) (jobs []*dayJob) {
	for _, a := range r.state.Snapshot().AllocsHolding(nil, in.id) {
		jobs = append(jobs, r.byKey[a.JobKey()])
	}
	return jobs
}

// terminate removes a node and pays for it. The node's jobs are submitted again, and lose none of their work.
func (r *rental) terminate(in *instance) error {
	for _, j := range r.jobsOn(in) {
		if j.ends == 0 {
			continue // another member of the same gang
		}
		if err := r.resubmit(j); err != nil {
			return err
		}
	}
	r.pay(in, r.now+int64(r.Shutdown/time.Second))
	r.instances = slices.DeleteFunc(r.instances, func(other *instance) bool { return other == in })
	if !in.joined {
		return nil
	}
	_, err := r.apply(&state.DeregisterNode{NodeID: in.id})
	return err
}

// resubmit stops a running job and submits the rest of its work under a new ID.
func (r *rental) resubmit(j *dayJob) error {
	if err := r.sendUpdates(r.statusUpdates(j, cluster.AllocClientComplete)); err != nil {
		return err
	}
	if duringDay(r.now, r.now+1) > 0 {
		r.result.Interrupted++
	}
	heap.Remove(&r.running, j.at)
	r.held[j.class] -= j.milli
	r.waiting++
	j.length = j.ends - r.now
	j.ends = 0
	j.spec.ID += "+"
	r.byKey[j.spec.Key()] = j
	_, err := r.apply(&state.RegisterJob{Job: j.spec, EvalID: r.newID()})
	return err
}

// pay bills a node by the second, from its request until the given time.
func (r *rental) pay(in *instance, until int64) {
	r.paid += duringDay(in.requested, max(until, in.requested+costMinimum))
}

// duringDay returns how many seconds of an interval fall in the measured day.
func duringDay(from, until int64) int64 { return max(0, min(until, costEnd)-max(from, costStart)) }

// measure records the usage of the coming tick.
func (r *rental) measure(tick int64) {
	seconds := duringDay(r.now, r.now+tick)
	if seconds == 0 {
		return
	}
	held := int64(0)
	for _, h := range r.held {
		held += h
	}
	r.inDay += held * seconds
	r.result.PeakNodes = max(r.result.PeakNodes, len(r.instances))
}

func (r *rental) finish() *CostReport {
	for _, in := range r.instances {
		r.pay(in, costEnd)
	}
	res := r.result
	res.Paid = float64(r.paid*r.nodeType.GPUs) / time.Hour.Seconds()
	res.Allocated = float64(r.inDay) / cluster.WholeMilli / time.Hour.Seconds()
	var waits []int64
	total := int64(0)
	for _, j := range r.jobs {
		if j.arrives < costStart {
			continue
		}
		start := j.first
		if start < 0 {
			start = r.now
			res.NeverStarted++
		}
		waits = append(waits, start-j.arrives+j.requeued)
		total += start - j.arrives + j.requeued
	}
	if res.Jobs = len(waits); res.Jobs > 0 {
		slices.Sort(waits)
		res.MeanWait = float64(total) / float64(res.Jobs)
		res.P95Wait = float64(waits[res.Jobs*95/100])
	}
	return &res
}
