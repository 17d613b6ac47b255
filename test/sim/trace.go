package sim

import (
	"cmp"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place"
)

// Trace describes a cluster and the pods submitted to it, in the format of Alibaba's cluster-trace-gpu-v2023
// (https://github.com/alibaba/clusterdata).
type Trace struct {
	Nodes []TraceNode
	Pods  []TracePod // sorted by name
}

// TraceNode is a row of the node list.
type TraceNode struct {
	Name   string
	CPU    int64 // thousandths of a core
	Memory int64 // MiB
	GPUs   int64
	Model  string // GPU model
}

// TracePod is a row of the pod list. A pod requests whole GPUs, a fraction of one GPU, or no GPU.
type TracePod struct {
	Name   string
	CPU    int64 // thousandths of a core
	Memory int64 // MiB
	GPUs   int64
	Milli  int64    // thousandths of each GPU
	Models []string // acceptable GPU models; empty means any

	QoS              string // LS, Burstable, BE, etc.; "" if unknown
	Created, Deleted int64  // seconds; 0 if unknown
}

// validGPUs reports whether the pod requests whole GPUs, a fraction of one GPU, or no GPU.
func (p *TracePod) validGPUs() bool {
	switch {
	case p.GPUs < 0:
		return true // already reported as an invalid number
	case p.GPUs == 0:
		return p.Milli == 0
	case p.GPUs == 1:
		return p.Milli >= 1 && p.Milli <= cluster.WholeMilli
	}
	return p.Milli == cluster.WholeMilli
}

// Demand returns the pod's total request in thousandths of a GPU.
func (p *TracePod) Demand() int64 { return p.GPUs * p.Milli }

// ReadTrace parses the node and pod lists. The error reports every problem with its line number.
func ReadTrace(nodes, pods io.Reader) (*Trace, error) {
	t := &Trace{}
	err := readTable("nodes", nodes, []string{"sn", "cpu_milli", "memory_mib", "gpu", "model"}, func(r *traceRow) {
		n := TraceNode{
			Name: r.text("sn"), CPU: r.number("cpu_milli"), Memory: r.number("memory_mib"), GPUs: r.number("gpu"),
			Model: r.text("model"),
		}
		if n.GPUs > 64 {
			r.errorf("%d GPUs; the maximum per node is 64", n.GPUs)
		}
		t.Nodes = append(t.Nodes, n)
	})
	err = errors.Join(err, readTable("pods", pods, []string{"name", "cpu_milli", "memory_mib", "num_gpu", "gpu_milli"},
		func(r *traceRow) {
			p := TracePod{
				Name: r.text("name"), CPU: r.number("cpu_milli"), Memory: r.number("memory_mib"), GPUs: r.number("num_gpu"),
				Milli: r.number("gpu_milli"),
			}
			if spec := r.text("gpu_spec"); spec != "" {
				p.Models = strings.Split(spec, "|")
			}
			if p.QoS = r.text("qos"); r.text("creation_time") != "" && r.text("deletion_time") != "" {
				p.Created, p.Deleted = r.number("creation_time"), r.number("deletion_time")
			}
			if !p.validGPUs() {
				r.errorf("%d GPUs of %d thousandths: a pod must request whole GPUs, 1 to 1000 thousandths of one GPU, or none",
					p.GPUs, p.Milli)
			}
			t.Pods = append(t.Pods, p)
		}))
	if err == nil && (len(t.Nodes) == 0 || t.Capacity() == 0) {
		err = errors.New("nodes: no GPU in the list")
	}
	if err == nil && !slices.ContainsFunc(t.Pods, func(p TracePod) bool { return p.GPUs > 0 }) {
		err = errors.New("pods: no pod requests a GPU")
	}
	if err != nil {
		return nil, err
	}
	slices.SortStableFunc(t.Pods, func(a, b TracePod) int { return strings.Compare(a.Name, b.Name) })
	return t, nil
}

// traceRow is the current row of a CSV file. It accumulates the errors of all rows.
type traceRow struct {
	file   string
	line   int
	at     map[string]int
	fields []string
	errs   error
}

func (r *traceRow) errorf(format string, args ...any) {
	r.errs = errors.Join(r.errs, fmt.Errorf("%s, line %d: %s", r.file, r.line, fmt.Sprintf(format, args...)))
}

// text returns the value of a column, or "" if there is no such column.
func (r *traceRow) text(column string) string {
	if i, is := r.at[column]; is {
		return r.fields[i]
	}
	return ""
}

func (r *traceRow) number(column string) int64 {
	n, err := strconv.ParseInt(r.text(column), 10, 64)
	if err != nil || n < 0 || n > 1<<40 {
		r.errorf("%s is %q, want a non-negative integer", column, r.text(column))
	}
	return n
}

func readTable(file string, from io.Reader, columns []string, row func(*traceRow)) error {
	in := csv.NewReader(from)
	in.ReuseRecord = true
	head, err := in.Read()
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	r := &traceRow{file: file, at: map[string]int{}}
	for i, c := range head {
		r.at[c] = i
	}
	for _, c := range columns {
		if _, is := r.at[c]; !is {
			r.errs = errors.Join(r.errs, fmt.Errorf("%s: there is no column %s", file, c))
		}
	}
	if r.errs != nil {
		return r.errs
	}
	for {
		if r.fields, err = in.Read(); err != nil {
			if !errors.Is(err, io.EOF) {
				r.errs = errors.Join(r.errs, fmt.Errorf("%s: %w", file, err))
			}
			break
		}
		r.line, _ = in.FieldPos(0)
		r.fields = slices.Clone(r.fields)
		row(r)
	}
	return r.errs
}

// Capacity returns the total capacity of the nodes in thousandths of a GPU.
func (t *Trace) Capacity() (milli int64) {
	for _, n := range t.Nodes {
		milli += n.GPUs * cluster.WholeMilli
	}
	return milli
}

// Arrivals returns the pods in a random order determined by seed. Pods are repeated or dropped so that total GPU
// demand just reaches the given percentage of capacity.
func (t *Trace) Arrivals(seed uint64, percent int64) []*TracePod {
	rnd := rand.New(rand.NewPCG(seed, 0x0b))
	out := make([]*TracePod, len(t.Pods))
	total := int64(0)
	for i := range t.Pods {
		out[i] = &t.Pods[i]
		total += out[i].Demand()
	}
	rnd.Shuffle(len(out), func(i, j int) { out[i], out[j] = out[j], out[i] })
	want := t.Capacity() * percent / 100
	for total < want {
		p := &t.Pods[rnd.IntN(len(t.Pods))]
		out = append(out, p)
		total += p.Demand()
	}
	// Drop pods from the end. The list is shuffled, so this is a random choice.
	for last := len(out) - 1; total-out[last].Demand() >= want; last = len(out) - 1 {
		total -= out[last].Demand()
		out = out[:last]
	}
	return out
}

// Replay is the result of replaying a trace. Allocated[i] is the percentage of GPU capacity that was allocated when
// cumulative demand reached i percent.
type Replay struct {
	Allocated []float64
	Placed    int
	Failed    int
	Moves     int // times a placed pod was moved
}

// At returns the allocated percentage of capacity when demand reached the given percentage.
func (r *Replay) At(percent int) float64 { return r.Allocated[min(percent, len(r.Allocated)-1)] }

// Ceiling holds upper bounds on GPU allocation at a given demand, as percentages of capacity.
type Ceiling struct {
	Room   float64 // bound if the CPU, memory and GPUs of all nodes were pooled
	Shares float64 // capacity minus the gaps left on shared GPUs when the largest shares are packed first
}

// Ceiling returns the bounds for the arrival order that seed produces. A policy can exceed Shares only by rejecting
// fractional requests that would fit.
func (t *Trace) Ceiling(seed uint64, percent int64) Ceiling {
	cpu := int64(0)
	memory := int64(0)
	for _, n := range t.Nodes {
		cpu += n.CPU
		memory += n.Memory
	}
	pods := []*TracePod{}
	capacity := t.Capacity()
	requested := int64(0)
	for _, p := range t.Arrivals(seed, replayPercent) {
		if requested*100 >= capacity*percent {
			break
		}
		if requested += p.Demand(); p.GPUs > 0 {
			pods = append(pods, p)
		}
	}
	// maxMilli returns how many milli-GPUs can be allocated before another resource runs out. Pods that need the least
	// of that resource per GPU go first.
	maxMilli := func(room int64, part func(*TracePod) int64) int64 {
		slices.SortFunc(pods, func(a, b *TracePod) int { return cmp.Compare(part(a)*b.Demand(), part(b)*a.Demand()) })
		milli := int64(0)
		for _, p := range pods {
			if room -= part(p); room < 0 {
				return milli + p.Demand()
			}
			milli += p.Demand()
		}
		return milli
	}
	room := min(requested, capacity, maxMilli(cpu, func(p *TracePod) int64 { return p.CPU }),
		maxMilli(memory, func(p *TracePod) int64 { return p.Memory }))
	slices.SortFunc(pods, func(a, b *TracePod) int { return cmp.Compare(b.Milli, a.Milli) })
	// Count GPUs by their free capacity.
	left := map[int64]int64{}
	idle := int64(0)
	for _, p := range pods {
		if p.Milli == cluster.WholeMilli {
			continue
		}
		best := int64(cluster.WholeMilli)
		for free, n := range left {
			if n > 0 && free >= p.Milli && free < best {
				best = free
			}
		}
		if best < cluster.WholeMilli {
			left[best]--
		}
		left[best-p.Milli]++
	}
	for free, n := range left {
		idle += free * n
	}
	of := func(milli int64) float64 { return float64(milli) * 100 / float64(capacity) }
	return Ceiling{of(room), of(capacity - min(idle, capacity))}
}

// replayPercent is the demand at which the published experiment stops.
const replayPercent = 130

// Policies lists the placement policies that Replay supports:
//   - fgd is the scheduler's policy, which minimizes fragmentation (see place.Mix).
//   - binpack is the scheduler's policy when it expects no GPU workloads.
//   - paperfgd, bestfit, dotprod and random are the published baselines. The fgd policy is derived from paperfgd.
//   - consolidate is like fgd, but moves Burstable and BE pods when that lets another pod fit. It is 30 times slower.
var Policies = []string{"fgd", "binpack", "paperfgd", "bestfit", "dotprod", "random", "consolidate"}

// Replay submits each pod once, in the order determined by seed. Pods never finish. This follows Weng et al., "Beware
// of Fragmentation", USENIX ATC 2023.
func (t *Trace) Replay(policy string, seed uint64) (*Replay, error) {
	var p placer
	switch policy {
	case "consolidate":
		p = newMover(t)
	case "fgd":
		p = newEngine(t, true)
	case "binpack":
		p = newEngine(t, false)
	case "paperfgd", "random", "bestfit", "dotprod":
		p = newPaper(t, policy, seed)
	default:
		return nil, fmt.Errorf("unknown policy %q; known: %s", policy, strings.Join(Policies, ", "))
	}
	r := &Replay{}
	requested := int64(0)
	given := int64(0)
	capacity := t.Capacity()
	note := func() {
		for int64(len(r.Allocated))*capacity <= requested*100 {
			r.Allocated = append(r.Allocated, float64(given)*100/float64(capacity))
		}
	}
	for _, pod := range t.Arrivals(seed, replayPercent) {
		note()
		requested += pod.Demand()
		if p.place(pod) {
			given += pod.Demand()
			r.Placed++
		} else {
			r.Failed++
		}
	}
	note()
	if m, moves := p.(*mover); moves {
		r.Moves = m.moves
		return r, m.err
	}
	return r, nil
}

// placer places a pod permanently and reports whether it fit.
type placer interface{ place(*TracePod) bool }

// engine is a placer that uses the real scheduler's placement.
type engine struct {
	place.TeamReader // nil, because a trace has no teams

	view   *place.View
	trace  *Trace
	nodes  []*cluster.Node
	config cluster.SchedulerConfiguration
	jobs   map[*TracePod]*cluster.Job
	n      int
}

// records returns the nodes as their agents would register them.
func (t *Trace) records() (nodes []*cluster.Node) {
	for i, n := range t.Nodes {
		nodes = append(nodes, n.record(fmt.Sprintf("%06d", i)))
	}
	return nodes
}

// record returns the node as its agent would register it.
func (n TraceNode) record(id string) *cluster.Node {
	r := &cluster.NodeResources{Cpu: cluster.NodeCPU{CpuShares: n.CPU}, Memory: cluster.NodeMemory{MemoryMB: n.Memory}}
	if n.GPUs > 0 {
		g := &cluster.NodeDeviceResource{Vendor: "nvidia", Type: "gpu", Name: n.Model}
		for k := range n.GPUs {
			g.Instances = append(g.Instances, &cluster.NodeDevice{ID: fmt.Sprintf("%s-%d", n.Name, k), Healthy: true})
		}
		r.Devices = append(r.Devices, g)
	}
	return &cluster.Node{
		ID: id, Name: n.Name, Datacenter: "dc1", NodePool: cluster.DefaultNodePool, NodeResources: r,
		Drivers: map[string]*cluster.DriverInfo{"exec": {Detected: true, Healthy: true}},
		Status:  cluster.NodeStatusReady, SchedulingEligibility: cluster.NodeEligible,
	}
}

// resources returns the pod's resource request.
func (p *TracePod) resources() *cluster.Resources {
	r := &cluster.Resources{CPU: int(p.CPU), MemoryMB: int(p.Memory)}
	if p.GPUs > 0 {
		d := &cluster.RequestedDevice{Name: "nvidia/gpu", Count: uint64(p.GPUs)}
		if p.Milli < cluster.WholeMilli {
			d.Name = "nvidia/gpu-milli"
			d.Count = uint64(p.Milli)
		}
		if len(p.Models) > 0 {
			d.Constraints = []*cluster.Constraint{
				{LTarget: "${device.model}", Operand: "regexp", RTarget: "^(" + strings.Join(p.Models, "|") + ")$"},
			}
		}
		r.Devices = []*cluster.RequestedDevice{d}
	}
	return r
}

func newEngine(t *Trace, expect bool) *engine {
	e := &engine{trace: t, nodes: t.records(), jobs: map[*TracePod]*cluster.Job{}}
	var cache place.Cache
	if expect {
		cache.Expect(e.mix())
	}
	e.view = cache.View(e)
	return e
}

// mix returns the trace's workload mix.
func (e *engine) mix() *place.Mix {
	var work []place.Work
	for i := range e.trace.Pods {
		j := e.job(&e.trace.Pods[i])
		work = append(work, place.Work{Job: j, Group: j.TaskGroups[0], Allocs: 1})
	}
	return place.NewMix(work)
}

func (e *engine) job(p *TracePod) *cluster.Job {
	if j := e.jobs[p]; j != nil {
		return j
	}
	j := &cluster.Job{
		Namespace: cluster.DefaultNamespace, ID: p.Name, Type: cluster.JobTypeBatch, Datacenters: []string{"*"},
		NodePool: cluster.DefaultNodePool,
		TaskGroups: []*cluster.TaskGroup{
			{Name: "g", Count: 1, Tasks: []*cluster.Task{{Name: "t", Driver: "exec", Resources: p.resources()}}},
		},
	}
	e.jobs[p] = j
	return j
}

func (e *engine) place(p *TracePod) bool {
	j := e.job(p)
	newID := func() string { e.n++; return strconv.Itoa(e.n) }
	eval := &cluster.Evaluation{
		ID: newID(), Namespace: j.Namespace, JobID: j.ID, Type: j.Type, TriggeredBy: cluster.TriggerJobRegister,
		Status: cluster.EvalStatusPending,
	}
	return len(e.view.Plan(place.Input{Job: j, Eval: eval, Now: 1, NewID: newID}).Plan.Place) == 1
}

// The methods below present an empty cluster to placement. The view itself tracks the pods placed so far.

func (e *engine) Index(state.WatchSet, ...string) uint64 { return 1 }

func (e *engine) Nodes(state.WatchSet, string) []*cluster.Node { return e.nodes }

func (e *engine) AllocsHolding(state.WatchSet, string) []*cluster.Allocation { return nil }

func (e *engine) AllocsByJob(state.WatchSet, cluster.JobKey) []*cluster.Allocation { return nil }

func (e *engine) JobVersion(state.WatchSet, cluster.JobKey, uint64) *cluster.Job { return nil }

func (e *engine) LatestDeployment(state.WatchSet, cluster.JobKey) *cluster.Deployment { return nil }

func (e *engine) Eval(state.WatchSet, string) *cluster.Evaluation { return nil }

func (e *engine) OpenEvalsByJob(cluster.JobKey) []*cluster.Evaluation { return nil }

func (e *engine) RunLimited() bool { return false }

func (e *engine) EvalsWaitingForCapacity(func(*cluster.Evaluation) bool) {}

func (e *engine) Job(state.WatchSet, cluster.JobKey) *cluster.Job { return nil }

func (e *engine) Claims() []*cluster.Evaluation { return nil }

func (e *engine) SchedulerConfig(state.WatchSet) *cluster.SchedulerConfiguration { return &e.config }

func (e *engine) Usage(_ state.WatchSet, namespace string) *state.Usage {
	return &state.Usage{Namespace: namespace}
}

func (e *engine) Allowance(string, func(string) *state.Usage) *state.Allowance { return nil }

func (e *engine) TakesTurns(*cluster.Job) bool                          { return false }
func (*engine) FairShare() bool                                         { return false }
func (e *engine) Borrowed(string) []state.Borrowed                      { return nil }
func (e *engine) Prerequisites(*cluster.Job) (waitsFor, failure string) { return "", "" }

func (e *engine) ParallelChildren(*cluster.Job) (limit, running int) { return 0, 0 }

func (e *engine) NodePool(state.WatchSet, string) *cluster.NodePool { return nil }

func (e *engine) Namespace(state.WatchSet, string) *cluster.Namespace { return nil }

func (e *engine) HostVolumesByName(_, _ string) []*cluster.HostVolume { return nil }

func (e *engine) CSIVolume(state.WatchSet, string, string) *cluster.CSIVolume { return nil }
func (e *engine) CSIClaims(_, _ string) []cluster.CSIClaim                    { return nil }

func (e *engine) GroupVolumeClaims(cluster.JobKey, string, string) []*cluster.VolumeClaim {
	return nil
}
func (e *engine) FleetHold(state.WatchSet) *cluster.FleetHold      { return nil }
func (e *engine) NodesVersion() any                                { return e }
func (e *engine) AllocsVersion() any                               { return new(int) }
func (e *engine) HoldingVersions(func(nodeID string, version any)) {}
