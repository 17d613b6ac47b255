package capacity

import (
	"cmp"
	"slices"
	"sort"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/scheduler/place"
)

// Limits on the task groups in a Demand. The limit per queue keeps one tenant from hiding the work of others.
const (
	maxWork         = 10_000
	maxWorkPerQueue = 1000 // per namespace and node pool
)

// Demand is the part of a region's state that decides how many nodes it needs. It is the response to
// GET /v1/operator/demand.
type Demand struct {
	Index   uint64
	Work    []*Work // highest priority first, then oldest first
	Omitted int     // waiting task groups that did not fit into Work
	System  []*Work // groups of system jobs, which take their share of every new node
	Nodes   []*Node // only those with MetaInstance

	// Expected holds a typical task group for each pool in which jobs keep arriving. Its Count is per four minutes.
	Expected []*Work `json:",omitempty"`
}

// Work is a task group whose allocations wait for a node.
type Work struct {
	// Job has only this task group, and only the fields that decide where it fits.
	Job       *cluster.Job
	Count     int    // allocations that more nodes would start
	OverQuota int    // further allocations, which the namespace's quota does not allow
	Index     uint64 // log index of the state in which the scheduler found no room

	// Pools holds the rules of the job's namespace, if it has any.
	Pools *cluster.NamespaceNodePools `json:",omitempty"`
}

// Node is a node with a summary of its use.
type Node struct {
	*cluster.Node
	// Busy is set if the node has a dynamic host volume, or an allocation that does not belong to a system job.
	Busy bool
	// Used is the sum of all allocations of a busy node.
	Used *cluster.AllocatedResources `json:",omitempty"`
	// Movers holds all that makes the node busy, or nothing if any of it must stay.
	Movers []*Mover `json:",omitempty"`
}

// DemandOf returns the demand in snap. The watch set, which may be nil, fires when the demand may have changed. The
// result shares memory with the state and must not be modified.
func DemandOf(snap *state.Snapshot, ws state.WatchSet, now time.Time) *Demand {
	d := &Demand{Index: snap.Index(ws, state.TableEvals, state.TableNodes, state.TableAllocs)}
	quotas := quotas{snap, map[string]*state.Usage{}}
	recent := arrivals{cluster.TimeOf(now), map[cluster.JobKey]arrival{}}
	d.addWork(snap, quotas, recent)

	system := map[cluster.JobKey]bool{}
	for _, j := range snap.PerNodeJobs(nil) {
		system[j.Key()] = true
		for _, g := range j.TaskGroups {
			if j.Type == cluster.JobTypeSystem && len(d.System) < maxWorkPerQueue {
				d.System = append(d.System, workOf(snap, j, g))
			}
		}
	}

	isSystem := func(a *cluster.Allocation) bool { return system[a.JobKey()] }
	for _, n := range snap.Nodes(nil, "") {
		if n.Meta[MetaInstance] == "" {
			continue
		}
		brief := *n
		brief.Events = nil
		all := snap.AllocsHolding(nil, n.ID)
		work := slices.DeleteFunc(slices.Clone(all), isSystem)
		hasVolumes := len(snap.HostVolumesByNode(nil, n.ID)) > 0
		node := &Node{Node: &brief, Busy: len(work) > 0 || hasVolumes}
		if node.Busy {
			node.Used = sumOf(n, all)
		}
		if !hasVolumes {
			node.Movers = moversOf(snap, n, work, recent.now)
		}
		d.Nodes = append(d.Nodes, node)

		for _, a := range work {
			if recent.period(a.CreateTime) >= arrivalPeriods {
				continue
			}
			if j := snap.Job(nil, a.JobKey()); j != nil && !j.Stop {
				recent.add(j, j.Group(a.TaskGroup))
			}
		}
	}
	d.Expected = recent.expected(quotas)
	return d
}

// workOf returns one allocation of g.
func workOf(snap *state.Snapshot, j *cluster.Job, g *cluster.TaskGroup) *Work {
	n := snap.Namespace(nil, j.Namespace)
	return &Work{Job: outline(n, j, g), Count: 1, Pools: n.NodePoolConfiguration}
}

// sumOf returns the resources that allocations hold on n, as those of a single task. It omits volumes.
func sumOf(n *cluster.Node, allocs []*cluster.Allocation) *cluster.AllocatedResources {
	task := &cluster.AllocatedTaskResources{}
	sum := &cluster.AllocatedResources{Tasks: map[string]*cluster.AllocatedTaskResources{"": task}}
	usage := cluster.NewNodeUsage(n)
	for _, a := range allocs {
		if a.AllocatedResources == nil {
			continue
		}
		usage.Add(a)
		sum.Shared.Ports = append(sum.Shared.Ports, a.AllocatedResources.Shared.Ports...)
		for _, t := range a.AllocatedResources.Tasks {
			task.Devices = append(task.Devices, t.Devices...)
			for i, cores := range t.NUMACores {
				if i == len(task.NUMACores) {
					task.NUMACores = append(task.NUMACores, 0)
				}
				task.NUMACores[i] += cores
			}
		}
	}
	task.Cpu.CpuShares = usage.CPU
	task.Memory.MemoryMB = usage.Memory
	sum.Shared.DiskMB = usage.Disk
	return sum
}

// addWork adds the task groups for which the scheduler found no room.
func (d *Demand) addWork(snap *state.Snapshot, quotas quotas, recent arrivals) {
	evals := slices.DeleteFunc(snap.OpenEvals(nil), func(e *cluster.Evaluation) bool {
		return e.Status != cluster.EvalStatusBlocked || len(e.FailedTGAllocs) == 0
	})
	slices.SortFunc(evals, func(a, b *cluster.Evaluation) int {
		return cmp.Or(cmp.Compare(b.Priority, a.Priority), cmp.Compare(a.CreateIndex, b.CreateIndex), cmp.Compare(a.ID, b.ID))
	})
	queued := map[[2]string]int{}
	for _, e := range evals {
		j := snap.Job(nil, e.JobKey())
		if j == nil || j.Stop || j.PerNode() {
			continue
		}
		queue := [2]string{j.Namespace, j.NodePool}
		namespace := snap.Namespace(nil, j.Namespace)
		for _, g := range j.TaskGroups {
			count := unplaced(e, g)
			if count <= 0 || namespace.GroupProblems(j, g) != nil { // no node would help a forbidden group
				continue
			}
			if len(d.Work) == maxWork || queued[queue] == maxWorkPerQueue {
				d.Omitted++
				continue
			}
			queued[queue]++
			w := &Work{Job: outline(namespace, j, g), Index: e.SnapshotIndex, Pools: namespace.NodePoolConfiguration}
			if len(e.FailedTGAllocs[g.Name].QuotaExhausted) == 0 {
				w.Count = quotas.admit(j, g, count)
			}
			if w.Count > 0 {
				recent.add(j, g)
			}
			w.OverQuota = count - w.Count
			d.Work = append(d.Work, w)
		}
	}
}

// unplaced returns the number of g's allocations that have neither a node nor a claim on one.
func unplaced(e *cluster.Evaluation, g *cluster.TaskGroup) int {
	if e.FailedTGAllocs[g.Name] == nil {
		return 0
	}
	count := e.QueuedAllocations[g.Name]
	for _, c := range e.Claims {
		if c.TaskGroup == g.Name {
			count--
		}
	}
	return count
}

// quotas charges waiting work to its namespace. The scheduler reports a quota only once an allocation exceeds it. A job
// of 100 GPUs with a quota of two would therefore ask for 100.
type quotas struct {
	snap    *state.Snapshot
	charged map[string]*state.Usage // by namespace, including running allocations
}

func (q quotas) usage(namespace string) *state.Usage {
	if u := q.charged[namespace]; u != nil {
		return u
	}
	return q.snap.Usage(nil, namespace)
}

// admit charges up to count allocations of g, and returns how many the quota allows.
func (q quotas) admit(j *cluster.Job, g *cluster.TaskGroup, count int) int {
	allowance := q.snap.Allowance(j.Namespace, q.usage)
	if allowance == nil {
		return count
	}
	each := place.MinUsage(j, g)
	mayBorrow := q.snap.TakesTurns(j) && j.Preemptible() && len(each.Total.Devices) > 0 // but only idle GPUs
	allowed := sort.Search(count, func(more int) bool {
		all := each.Clone()
		all.Add(each, int64(more))
		return allowance.Exceeded(all) != nil || (mayBorrow && !allowance.WithinQuota(all))
	})
	if g.Gang != nil && allowed < count {
		return 0
	}
	total := q.usage(j.Namespace).Clone()
	total.Add(each, int64(allowed))
	q.charged[j.Namespace] = total
	return allowed
}

// outline returns a job with only the parts of g that decide where it fits. It leaves out everything that may hold a
// secret, such as a task's config, environment and templates. Constraints stand in for what those parts need of a node.
func outline(n *cluster.Namespace, j *cluster.Job, g *cluster.TaskGroup) *cluster.Job {
	g = n.AsPlaced(g)
	group := &cluster.TaskGroup{
		Name: g.Name, Constraints: slices.Clone(g.Constraints), EphemeralDisk: g.EphemeralDisk, Networks: g.Networks,
		Gang: g.Gang, Volumes: g.Volumes, Meta: map[string]string{cluster.MetaSpot: j.Spot(g)},
	}
	require := func(attribute, operand, value string) {
		c := &cluster.Constraint{LTarget: "${attr." + attribute + "}", Operand: operand, RTarget: value}
		group.Constraints = append(group.Constraints, c)
	}
	if g.UsesConsul() {
		require(cluster.AttrConsulVersion, "is_set", "")
	}
	if g.UsesVault() {
		require(cluster.AttrVault, "is_set", "")
	}
	group.Meta[cluster.MetaCPUFallback] = "true" // without its config, a task would seem to need CUDA
	for _, name := range j.RequiredProviders(g) {
		require(cluster.AttrProvider+name, "!=", "false")
	}
	if features := g.RequiredFeatures(); len(features) > 0 {
		require(cluster.AttrFeatureLevel, ">=", strconv.Itoa(int(slices.Max(features))))
	}
	for _, t := range g.Tasks {
		group.Tasks = append(group.Tasks, &cluster.Task{
			Name: t.Name, Driver: t.Driver, Constraints: t.Constraints, Resources: t.Resources, Lifecycle: t.Lifecycle,
		})
	}
	if mib := n.CompanionMB(g); mib > 0 {
		group.Tasks = append(group.Tasks, &cluster.Task{
			Name: "/companions", Driver: g.Tasks[0].Driver, Resources: &cluster.Resources{MemoryMB: int(mib)},
			Lifecycle: &cluster.TaskLifecycle{Hook: cluster.HookPrestart, Sidecar: true},
		})
	}
	return &cluster.Job{
		Namespace: j.Namespace, ID: j.ID, Version: j.Version, Type: j.Type, Priority: j.Priority, NodePool: j.NodePool,
		Datacenters: j.Datacenters, Constraints: j.Constraints, TaskGroups: []*cluster.TaskGroup{group},
	}
}
