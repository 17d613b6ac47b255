package sim

import (
	"container/heap"
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler"
)

// DayConfig configures [Trace.Day]. Zero fields take their defaults.
type DayConfig struct {
	Seed uint64
	Jobs int // jobs submitted during the day; default 20,000
	Load int // demand as a percentage of the day's GPU time; default 100
	// Gangs is the percentage of preemptible single-GPU jobs that become gangs. The default is 2. A negative value
	// disables all gangs.
	Gangs      int
	Checkpoint time.Duration // checkpoint interval of preemptible jobs; 0 disables checkpoints
	Tick       time.Duration // interval between agent reports and scheduler runs; default 1 min
	Plain      bool          // disable tenants, quotas and preemption; order by priority, then age

	Progress func(ended, jobs int) // called once per tick; may be nil
}

// Parameters of a simulated day.
const (
	dayJobs      = 20_000 // default number of jobs
	dayLength    = 24 * time.Hour
	dayDrain     = 48 * time.Hour // extra time for submitted jobs to finish
	dayLongest   = 12 * time.Hour // maximum run time of a job after scaling; see Trace.Day
	dayShortest  = time.Minute
	dayJitter    = 30 * time.Minute // random offset added to a pod's arrival time
	dayCarry     = 10 * time.Minute // jobs left over from the previous day arrive within this period
	dayProtected = 5 * time.Minute  // rx_min_runtime of preemptible jobs
	dayGrace     = time.Minute      // rx_preempt_grace
	dayCollect   = 10 * time.Minute
	dayBatch     = 64      // evaluations planned per snapshot, as in a real worker
	dayRounds    = 100_000 // batches per tick; more indicates a livelock
	dayReport    = 500     // allocations per status update
)

// DayClasses lists the workload classes by decreasing priority. LS (latency-sensitive) jobs serve requests and are
// never preempted; this class includes Guaranteed pods. Burstable and BE (best-effort) jobs are preemptible.
var DayClasses = []string{"LS", "Burstable", "BE"}

var dayPriority = []int{70, 50, 30}

// dayTenants lists the namespaces and their quotas. Pods are assigned to them by a hash of the pod name.
var dayTenants = []struct {
	name        string
	pods, quota int // percentages of all pods and of all GPUs
}{{"vision", 25, 30}, {"speech", 20, 25}, {"search", 20, 20}, {"ads", 20, 15}, {"research", 15, 10}}

// DayReport is the result of a simulated day.
type DayReport struct {
	Submitted int           `json:"submitted"`      // jobs, including those carried over from the previous day
	Gangs     int           `json:"gangs"`          // jobs that are gangs
	Stretch   float64       `json:"stretch"`        // factor applied to the pods' run times
	Load      float64       `json:"load_pct"`       // requested share of the day's GPU time
	Allocated float64       `json:"allocated_pct"`  // allocated share of the day's GPU time
	Useful    float64       `json:"useful_pct"`     // Allocated, minus work that had to be repeated
	Lost      float64       `json:"lost_pct"`       // share of all allocated GPU time lost to preemption
	Preempted int           `json:"preemptions"`    // times a job was preempted
	Jain      float64       `json:"jain"`           // Jain's fairness index of usage relative to entitlement
	Ended     time.Duration `json:"ended_ns"`       // time until the last job finished
	Plans     int           `json:"plans"`          // plans committed
	GangWaits DayWaits      `json:"gang_waits"`     // waiting times of gangs
	Classes   []DayWaits    `json:"waits_by_class"` // in the order of DayClasses
	Tenants   []DayTenant   `json:"tenants"`
	Course    []DayPoint    `json:"course"`
	Waits     [][]float64   `json:"-"` // in seconds, sorted, by class
	Faults    []error       `json:"-"` // invariant violations, at most maxDayFaults
}

const maxDayFaults = 20

// DayWaits summarizes the time from submission to first start, in seconds.
type DayWaits struct {
	Jobs         int     `json:"jobs"`
	P50, P99     float64 // percentiles
	Longest      float64 `json:"longest"`
	NeverStarted int     `json:"never_started"`
}

// DayTenant holds the results for one namespace. Percentages refer to the day's total GPU time.
type DayTenant struct {
	Name     string  `json:"name"`
	Asked    float64 `json:"asked_pct"`
	Entitled float64 `json:"entitled_pct"` // its quota
	Got      float64 `json:"got_pct"`
	Longest  float64 `json:"longest_wait_s"`
	Ended    int     `json:"ended"` // finished jobs
	Jobs     int     `json:"jobs"`
}

// DayPoint is one sample of the day's time series.
type DayPoint struct {
	At      float64   `json:"at_s"`
	Held    []float64 `json:"gpus_by_class"`
	Waiting int       `json:"waiting"` // jobs
}

// dayJob is one job of the day.
type dayJob struct {
	spec             *cluster.Job
	class, tenant    int
	milli            int64 // thousandths of a GPU, summed over all members
	members          int
	arrives          int64 // seconds since the start of the day
	length, saved    int64 // seconds of work: total and checkpointed
	first            int64 // time of the first start, or -1
	started, checked int64
	ends             int64 // when the run completes or its grace period expires; 0 if not running
	requeued         int64 // seconds spent waiting again after evictions
	stopped          int64 // end of the last run, if it was evicted
	evicted          bool
	ended            bool
	at               int // index in dayHeap
	live             []*cluster.Allocation
}

// day is the state of one call to Trace.Day.
type day struct {
	cfg     DayConfig
	trace   *Trace
	rnd     *rand.Rand
	state   *state.State
	steps   *scheduler.Steps
	newID   func() string
	index   uint64
	now     int64 // seconds
	jobs    []*dayJob
	next    int // index of the first job that is not submitted yet
	byKey   map[cluster.JobKey]*dayJob
	running dayHeap
	open    int // unfinished jobs
	waiting int // jobs that are submitted but not running

	held       []int64 // milli-GPUs currently in use, by class
	got        []int64 // milli-GPU-seconds used during the day, by tenant
	total      int64   // milli-GPU-seconds over the whole run
	inDay      int64
	lost       int64
	lostInDay  int64
	restart    int64 // seconds that an evicted job needs to resume
	report     *DayReport
	quotaMilli []int64
}

// Day simulates one day of the trace's workload in virtual time, using the real state machine and scheduler. The
// result is deterministic for a given configuration.
//
// Pods are sampled using the seed. Each supplies a resource request, a class, a time of day and a run time. All run
// times are multiplied by the same factor, so that demand equals cfg.Load percent of the available GPU time. Jobs left
// over from a similar previous day arrive in the first minutes, with their remaining run time.
func (t *Trace) Day(ctx context.Context, cfg DayConfig) (*DayReport, error) {
	d, err := t.newDay(cfg)
	if err != nil {
		return nil, err
	}
	if err := d.generateJobs(t.Capacity()); err != nil {
		return nil, err
	}
	d.carryOver()
	d.enqueue()
	if err := d.build(t.records()); err != nil {
		return nil, err
	}
	if err := d.run(ctx); err != nil {
		return nil, err
	}
	return d.summarize(), nil
}

// newDay returns a day without jobs or nodes.
func (t *Trace) newDay(cfg DayConfig) (*day, error) {
	for _, d := range []struct {
		value *int
		unset int
	}{{&cfg.Jobs, dayJobs}, {&cfg.Load, 100}, {&cfg.Gangs, 2}} {
		if *d.value == 0 {
			*d.value = d.unset
		}
	}
	if cfg.Tick == 0 {
		cfg.Tick = time.Minute
	}
	badSize := cfg.Jobs < 1 || cfg.Jobs > 1_000_000
	badPercent := cfg.Load < 1 || cfg.Load > 1000 || cfg.Gangs > 100
	badInterval := cfg.Tick < time.Second || cfg.Checkpoint < 0
	if badSize || badPercent || badInterval {
		return nil, errors.New("a day needs 1 to 1,000,000 jobs, a load of 1 to 1000 %, " +
			"at most 100 % gangs and a tick of at least one second")
	}
	d := &day{
		cfg: cfg, trace: t, rnd: rand.New(rand.NewPCG(cfg.Seed, 0xda)), state: state.NewState(),
		byKey: map[cluster.JobKey]*dayJob{}, held: make([]int64, len(DayClasses)), got: make([]int64, len(dayTenants)),
		report: &DayReport{},
	}
	ids := rand.New(rand.NewPCG(cfg.Seed, 0x1d))
	d.newID = func() string { return fmt.Sprintf("%016x-%016x", ids.Uint64(), ids.Uint64()) }
	d.steps = scheduler.NewSteps(scheduler.Retention{
		EvalGCThreshold: time.Hour, BatchEvalGCThreshold: time.Hour, JobGCThreshold: time.Hour,
	}, d.newID)
	return d, nil
}

// classOf maps a pod's QoS class to an index in DayClasses.
func classOf(qos string) int {
	switch qos {
	case "LS", "Guaranteed":
		return 0
	case "Burstable":
		return 1
	}
	return 2
}

func tenantOf(pod string) int {
	h := fnv.New32a()
	h.Write([]byte(pod))
	at := int(h.Sum32() * 2654435761 >> 16 % 100) // mix the bits, since names differ only in their last digits
	for i, t := range dayTenants {
		if at -= t.pods; at < 0 {
			return i
		}
	}
	return 0
}

// generateJobs samples the jobs of the day and of the previous day, whose arrival times are negative. It scales their
// run times to a cluster of the given size, in thousandths of a GPU.
func (d *day) generateJobs(milli int64) error {
	var pods []*TracePod
	for i := range d.trace.Pods {
		if p := &d.trace.Pods[i]; p.Deleted > p.Created {
			pods = append(pods, p)
		}
	}
	if len(pods) == 0 {
		return errors.New("pods: none has creation_time and deletion_time")
	}
	seconds := int64(dayLength / time.Second)
	raw := map[*dayJob]int64{}
	for i := range 2 * d.cfg.Jobs { // the previous day, then the simulated day
		p := pods[d.rnd.IntN(len(pods))]
		j := d.job(p, i)
		jitter := d.rnd.Int64N(int64(dayJitter / time.Second))
		j.arrives = (p.Created + jitter) % seconds
		if i < d.cfg.Jobs {
			j.arrives -= seconds
		}
		raw[j] = p.Deleted - p.Created
		d.jobs = append(d.jobs, j)
	}
	stretched := func(j *dayJob, by float64) int64 {
		return max(int64(dayShortest/time.Second), min(int64(dayLongest/time.Second), int64(by*float64(raw[j]))))
	}
	capacity := float64(milli * seconds)
	load := func(by float64) (sum float64) {
		for _, j := range d.jobs[d.cfg.Jobs:] {
			sum += float64(j.milli * stretched(j, by))
		}
		return 100 * sum / capacity
	}
	low := 0.0
	high := 1e6
	if maxLoad := load(high); maxLoad < float64(d.cfg.Load) {
		return fmt.Errorf("%d jobs of at most %s request only %.0f %% of the GPU time, less than the load of %d %%: "+
			"submit more jobs", d.cfg.Jobs, dayLongest, maxLoad, d.cfg.Load)
	}
	for range 60 {
		if mid := (low + high) / 2; load(mid) < float64(d.cfg.Load) {
			low = mid
		} else {
			high = mid
		}
	}
	d.report.Stretch, d.report.Load = high, load(high)
	for _, j := range d.jobs {
		j.length = stretched(j, high)
	}
	return nil
}

// carryOver moves the unfinished jobs of the previous day to the first minutes, and drops the finished ones.
func (d *day) carryOver() {
	kept := d.jobs[:0]
	for _, j := range d.jobs {
		if j.arrives < 0 {
			if j.length += j.arrives; j.length < int64(dayShortest/time.Second) {
				continue
			}
			j.arrives = d.rnd.Int64N(int64(dayCarry / time.Second))
		}
		kept = append(kept, j)
	}
	d.jobs = kept
}

// enqueue indexes the jobs and sorts them by arrival.
func (d *day) enqueue() {
	for _, j := range d.jobs {
		d.byKey[j.spec.Key()] = j
		if j.members > 1 {
			d.report.Gangs++
		}
	}
	slices.SortStableFunc(d.jobs, func(a, b *dayJob) int { return int(a.arrives - b.arrives) })
	d.open = len(d.jobs)
	d.report.Submitted = len(d.jobs)
}

// job converts a pod to a job. Half of the multi-GPU pods become gangs with one GPU per member. Of the preemptible
// pods with one whole GPU, cfg.Gangs percent become gangs of 4, 8 or 16 members.
func (d *day) job(p *TracePod, nr int) *dayJob {
	j := &dayJob{class: classOf(p.QoS), tenant: tenantOf(p.Name), members: 1, milli: p.Demand(), first: -1, at: -1}
	ask := p.resources()
	g := &cluster.TaskGroup{Name: "g", Count: 1, Tasks: []*cluster.Task{{Name: "t", Driver: "exec", Resources: ask}}}
	whole := p.GPUs > 0 && p.Milli == cluster.WholeMilli
	switch draw := d.rnd.IntN(100); {
	case d.cfg.Gangs < 0 || !whole:
	case p.GPUs > 1 && draw < 50:
		j.members = int(p.GPUs)
		ask.CPU = ask.CPU / j.members
		ask.MemoryMB = ask.MemoryMB / j.members
		ask.Devices[0].Count = 1
	// Only preemptible jobs are enlarged, because serving jobs cannot exceed their quota.
	case p.GPUs == 1 && j.class > 0 && draw < d.cfg.Gangs:
		j.members = []int{4, 8, 16}[d.rnd.IntN(3)]
		j.milli *= int64(j.members)
	}
	if g.Count = j.members; j.members > 1 {
		g.Gang = &cluster.Gang{}
	}
	j.spec = &cluster.Job{
		Region: "global", Namespace: cluster.DefaultNamespace, ID: fmt.Sprintf("j%06d", nr), Type: cluster.JobTypeBatch,
		Priority:    dayPriority[j.class],
		Datacenters: []string{"*"}, NodePool: cluster.DefaultNodePool, TaskGroups: []*cluster.TaskGroup{g},
	}
	j.spec.Name = j.spec.ID
	if !d.cfg.Plain {
		j.spec.Namespace = dayTenants[j.tenant].name
		g.Preempt = &cluster.PreemptPolicy{Never: true}
		if j.class > 0 {
			g.Preempt = &cluster.PreemptPolicy{Reclaim: true, MinRuntime: dayProtected, Grace: dayGrace}
		}
	}
	return j
}

// build registers the nodes and creates tenants that can borrow each other's unused quota.
func (d *day) build(nodes []*cluster.Node) error {
	for _, n := range nodes {
		if _, err := d.apply(&state.RegisterNode{Node: n}); err != nil {
			return err
		}
	}
	config := &cluster.SchedulerConfiguration{SchedulerAlgorithm: "binpack"}
	if !d.cfg.Plain {
		config.PreemptionConfig.BatchSchedulerEnabled = true
		for _, t := range dayTenants {
			gpus := d.trace.Capacity() / cluster.WholeMilli * int64(t.quota) / 100
			d.quotaMilli = append(d.quotaMilli, gpus*cluster.WholeMilli)
			if _, err := d.apply(&state.UpsertQuotas{Quotas: []*cluster.Quota{{Name: t.name, Limits: []*cluster.QuotaLimit{{
				Region: "global", Devices: []*cluster.QuotaDevice{{Name: "nvidia/gpu", Count: gpus}},
			}}}}}); err != nil {
				return err
			}
			if _, err := d.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{
				Name: t.name, Quota: t.name, Meta: map[string]string{cluster.MetaCohort: "day"},
			}}}); err != nil {
				return err
			}
		}
	}
	_, err := d.apply(&state.SetSchedulerConfig{Config: config})
	return err
}

// clock returns the virtual time.
func (d *day) clock() cluster.Time { return cluster.Time(epoch + d.now*int64(time.Second)) }

func (d *day) apply(c state.Command) (state.Result, error) {
	d.index++
	*state.StampOf(c) = state.Stamp{Time: int64(d.clock())}
	res, err := d.state.Apply(d.index, state.EncodeCommand(c))
	if err == nil && res.Err != nil {
		err = fmt.Errorf("%T: %w", c, res.Err)
	}
	return res, err
}

// run advances time until all jobs have finished.
func (d *day) run(ctx context.Context) error {
	tick := int64(d.cfg.Tick / time.Second)
	for ; d.open > 0 && d.now < int64((dayLength+dayDrain)/time.Second); d.now += tick {
		if err := d.step(ctx); err != nil {
			return err
		}
		d.sample(tick)
		if cfg := &d.cfg; cfg.Progress != nil {
			cfg.Progress(len(d.jobs)-d.open, len(d.jobs))
		}
	}
	d.report.Ended = time.Duration(d.now) * time.Second
	if d.open > 0 {
		d.violation("%d jobs are still unfinished %s after the day", d.open, dayDrain)
	}
	return nil
}

// step finishes, submits and schedules the jobs that are due.
func (d *day) step(ctx context.Context) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if err := d.agents(); err != nil {
		return err
	}
	for ; d.next < len(d.jobs) && d.jobs[d.next].arrives <= d.now; d.next++ {
		if _, err := d.apply(&state.RegisterJob{Job: d.jobs[d.next].spec, EvalID: d.newID()}); err != nil {
			return err
		}
		d.waiting++
	}
	if err := d.schedule(); err != nil {
		return err
	}
	return d.collect()
}

// collect runs the garbage collector if it is due.
func (d *day) collect() error {
	if d.now%int64(dayCollect/time.Second) == 0 {
		for _, c := range d.steps.Collect(d.state.Snapshot(), d.clock()) {
			if _, err := d.apply(c); err != nil && cluster.CodeOf(err) != cluster.CodeNotFound {
				return err
			}
		}
	}
	return nil
}

func (d *day) violation(format string, args ...any) {
	if len(d.report.Faults) < maxDayFaults {
		d.report.Faults = append(d.report.Faults,
			fmt.Errorf("at %s: "+format, append([]any{time.Duration(d.now) * time.Second}, args...)...))
	}
}

// agents finishes the runs that are due and reports completions and checkpoints.
func (d *day) agents() error {
	var updates []*cluster.Allocation
	for len(d.running) > 0 && d.running[0].ends <= d.now {
		j := heap.Pop(&d.running).(*dayJob)
		updates = append(updates, d.statusUpdates(j, cluster.AllocClientComplete)...)
		d.end(j)
	}
	if every := int64(d.cfg.Checkpoint / time.Second); every > 0 {
		for _, j := range d.running { // heap order is deterministic
			if j.class > 0 && !j.evicted && d.now-j.checked >= every {
				j.checked += (d.now - j.checked) / every * every
				updates = append(updates, d.statusUpdates(j, cluster.AllocClientRunning)...)
			}
		}
	}
	return d.sendUpdates(updates)
}

func (d *day) sendUpdates(updates []*cluster.Allocation) error {
	for part := range slices.Chunk(updates, dayReport) {
		if _, err := d.apply(&state.UpdateAllocs{Allocs: part}); err != nil {
			return err
		}
	}
	return nil
}

// end accounts for a completed or preempted run.
func (d *day) end(j *dayJob) {
	d.held[j.class] -= j.milli
	if j.evicted {
		ran := j.ends - j.started
		if every := int64(d.cfg.Checkpoint / time.Second); every > 0 {
			ran -= ran / every * every
			j.saved = min(j.saved+(j.ends-j.started)/every*every, j.length-1)
		}
		j.saved -= d.restart
		ran += d.restart
		j.stopped = d.now
		d.lost += ran * j.milli
		if j.ends <= int64(dayLength/time.Second) {
			d.lostInDay += ran * j.milli
		}
		d.waiting++
	} else {
		j.ended = true
		d.open--
	}
	j.live = nil
	j.ends = 0
	j.evicted = false
}

// statusUpdates returns the updates that agents would send for a job's allocations.
func (d *day) statusUpdates(j *dayJob, status string) (updates []*cluster.Allocation) {
	for _, a := range j.live {
		ts := &cluster.TaskState{
			State: cluster.TaskStateRunning, StartedAt: cluster.Time(epoch + j.started*int64(time.Second)),
		}
		if status == cluster.AllocClientComplete {
			ts.State, ts.FinishedAt = cluster.TaskStateDead, d.clock()
		}
		u := &cluster.Allocation{
			ID: a.ID, NodeID: a.NodeID, ClientStatus: status, TaskStates: map[string]*cluster.TaskState{"t": ts},
		}
		if j.checked > j.started {
			u.Checkpoints = map[string]*cluster.Checkpoint{
				"t": {
					Step: j.saved + j.checked - j.started, Time: cluster.Time(epoch + j.checked*int64(time.Second)),
					Path: "checkpoint",
				},
			}
		}
		updates = append(updates, u)
	}
	return updates
}

// schedule runs the scheduler, and carries out its plans.
func (d *day) schedule() error { return d.plan(d.execute) }

// plan runs the scheduler until it is idle, and calls committed after each batch.
func (d *day) plan(committed func(*state.ApplyPlans) error) error {
	for range dayRounds {
		b, _ := d.steps.Plan(d.state.Snapshot(), d.clock(), dayBatch)
		if b == nil {
			return nil
		}
		cmd := b.Command()
		d.report.Plans += len(cmd.Plans)
		res, err := d.apply(cmd)
		if err != nil {
			return err
		}
		for _, c := range b.Settle(res, nil, d.clock()) {
			if _, err := d.apply(c); err != nil {
				return err
			}
		}
		if err := committed(cmd); err != nil {
			return err
		}
	}
	return fmt.Errorf("at %s the scheduler is still planning after %d batches",
		time.Duration(d.now)*time.Second, dayRounds)
}

// execute carries out committed plans. It starts placed jobs and begins the grace period of preempted ones.
func (d *day) execute(cmd *state.ApplyPlans) error {
	snap := d.state.Snapshot()
	touched := map[*dayJob]bool{}
	var order []*dayJob
	note := func(key cluster.JobKey) {
		if j := d.byKey[key]; !touched[j] {
			touched[j] = true
			order = append(order, j)
		}
	}
	for _, p := range cmd.Plans {
		if len(p.Place) > 0 {
			note(cluster.JobKey{Namespace: p.Namespace, ID: p.JobID})
		}
		for _, s := range p.Stop {
			if a := snap.Alloc(nil, s.AllocID); a != nil {
				note(a.JobKey())
			}
		}
	}
	var updates []*cluster.Allocation
	for _, j := range order {
		var live, leaving []*cluster.Allocation
		for _, a := range snap.AllocsByJob(nil, j.spec.Key()) {
			switch {
			case a.ClientTerminal():
			case a.ServerTerminal():
				leaving = append(leaving, a)
			default:
				live = append(live, a)
			}
		}
		switch {
		case len(live)+len(leaving) == 0:
		case len(live) > 0 && len(leaving) > 0, len(live)+len(leaving) != j.members:
			d.violation("partial gang: %s needs %d members, but has %d live and %d stopping",
				j.spec.ID, j.members, len(live), len(leaving))
		case len(leaving) > 0 && !j.evicted && j.ends > 0:
			j.evicted = true
			d.report.Preempted++
			j.ends = min(j.ends, d.now+int64(dayGrace/time.Second)) // it is placed again even if it was almost done
			heap.Fix(&d.running, j.at)
		case len(live) > 0 && j.ends == 0:
			if j.stopped > 0 {
				j.requeued += d.now - j.stopped
			}
			j.live = live
			j.started = d.now
			j.checked = d.now
			j.ends = d.now + max(1, j.length-j.saved)
			if j.first < 0 {
				j.first = d.now
			}
			d.held[j.class] += j.milli
			d.waiting--
			heap.Push(&d.running, j)
			updates = append(updates, d.statusUpdates(j, cluster.AllocClientRunning)...)
		}
	}
	return d.sendUpdates(updates)
}

// sample checks the invariants and records usage for the coming tick.
func (d *day) sample(tick int64) {
	held := int64(0)
	for _, h := range d.held {
		held += h
	}
	if held > d.trace.Capacity() {
		d.violation("%d milli-GPUs allocated, above the capacity of %d", held, d.trace.Capacity())
	}
	d.total += held * tick
	inDay := d.now < int64(dayLength/time.Second)
	firm := make([]int64, len(dayTenants))
	for _, j := range d.running {
		if inDay {
			d.got[j.tenant] += j.milli * tick
		}
		if j.class == 0 {
			firm[j.tenant] += j.milli
		}
	}
	for t, quota := range d.quotaMilli {
		if firm[t] > quota {
			d.violation("%s holds %d non-preemptible milli-GPUs, above its quota of %d", dayTenants[t].name, firm[t], quota)
		}
	}
	if !inDay {
		return
	}
	d.inDay += held * tick
	p := DayPoint{At: float64(d.now), Waiting: d.waiting}
	for _, h := range d.held {
		p.Held = append(p.Held, float64(h)/cluster.WholeMilli)
	}
	d.report.Course = append(d.report.Course, p)
}

func (d *day) summarize() *DayReport {
	r := d.report
	seconds := int64(dayLength / time.Second)
	whole := float64(d.trace.Capacity() * seconds)
	r.Allocated = 100 * float64(d.inDay) / whole
	r.Useful = 100 * float64(d.inDay-d.lostInDay) / whole
	r.Lost = 100 * float64(d.lost) / math.Max(float64(d.total), 1)
	waits := make([][]float64, len(DayClasses))
	gangs := []float64{}
	never := make([]int, len(DayClasses))
	gangsNever := 0
	requested := make([]int64, len(dayTenants))
	for i, t := range dayTenants {
		r.Tenants = append(r.Tenants, DayTenant{
			Name: t.name, Entitled: float64(t.quota), Got: 100 * float64(d.got[i]) / whole,
		})
	}
	for _, j := range d.jobs {
		t := &r.Tenants[j.tenant]
		requested[j.tenant] += j.milli * min(j.length, seconds-j.arrives)
		wait := float64(max(0, j.first-j.arrives))
		if j.first < 0 {
			wait = float64(d.now - j.arrives)
			never[j.class]++
			if j.members > 1 {
				gangsNever++
			}
		}
		waits[j.class] = append(waits[j.class], wait)
		if j.members > 1 {
			gangs = append(gangs, wait)
		}
		if t.Longest, t.Jobs = max(t.Longest, wait), t.Jobs+1; j.ended {
			t.Ended++
		}
	}
	for c := range waits {
		r.Classes = append(r.Classes, waitsOf(waits[c], never[c]))
	}
	r.Waits = waits
	r.GangWaits = waitsOf(gangs, gangsNever)
	sum := 0.0
	squares := 0.0
	for i := range r.Tenants {
		t := &r.Tenants[i]
		t.Asked = 100 * float64(requested[i]) / whole
		x := 1.0
		if due := min(t.Asked, t.Entitled); due > 0 {
			x = min(1, t.Got/due)
		}
		sum += x
		squares += x * x
	}
	r.Jain = sum * sum / (float64(len(r.Tenants)) * math.Max(squares, 1e-9))
	return r
}

func waitsOf(w []float64, never int) DayWaits {
	slices.Sort(w)
	if len(w) == 0 {
		return DayWaits{}
	}
	at := func(q float64) float64 { return w[min(len(w)-1, int(q*float64(len(w))))] }
	return DayWaits{Jobs: len(w), P50: at(0.5), P99: at(0.99), Longest: w[len(w)-1], NeverStarted: never}
}

// dayHeap orders running jobs by end time.
type dayHeap []*dayJob

func (h dayHeap) Len() int { return len(h) }
func (h dayHeap) Less(i, j int) bool {
	return h[i].ends < h[j].ends || h[i].ends == h[j].ends && h[i].spec.ID < h[j].spec.ID
}
func (h dayHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i]; h[i].at, h[j].at = i, j }
func (h *dayHeap) Push(x any) {
	x.(*dayJob).at = len(*h)
	*h = append(*h, x.(*dayJob))
}

func (h *dayHeap) Pop() any {
	last := len(*h) - 1
	x := (*h)[last]
	(*h)[last], x.at = nil, -1
	*h = (*h)[:last]
	return x
}
