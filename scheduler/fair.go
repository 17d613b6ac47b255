package scheduler

import (
	"cmp"
	"container/heap"
	"math"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Among evaluations of equal priority, those from the namespace with the smallest dominant share go first. The dominant
// share is the largest fraction that the namespace uses of any resource in the region: CPU, memory or a device type.
// For example, with 10% of the CPU and 40% of the GPUs, the GPUs determine the share.
//
// Each fraction is the sum of current usage and an exponentially decaying average of past usage. The average is not
// persisted, so a new leader initializes it from current usage.
//
// Shares determine order only; they are not limits. Shares never enter the Raft log, so floating-point rounding cannot
// make the servers' states differ.
const (
	fairHalfLife = 6 * time.Hour
	fairTick     = time.Second // interval between decay updates
	fairEpsilon  = 1e-6        // past shares below this are dropped
)

// fair tracks the shares of namespaces for the queue.
type fair struct {
	tenants  map[string]*tenant
	capacity map[string]float64 // region total, by resource
	nodes    any                // version of the nodes when capacity was computed
	usage    any                // version of the usage table when the tenants were last updated
	ticked   cluster.Time
	job      func(cluster.JobKey) *cluster.Job // looks up a job in the latest snapshot
}

// tenant is the fair-share state of one namespace.
type tenant struct {
	name     string
	usage    *state.Usage       // usage record from which tenant.held was computed
	held     map[string]float64 // current usage by resource, as a fraction of the region
	past     map[string]float64 // decaying average of the held field
	inFlight float64            // estimated share needed by the evaluations being planned

	// settled is the part of inFlight that belongs to evaluations that workers have since released. The next call to
	// updateShares subtracts it from inFlight.
	settled float64

	share   float64 // dominant share, including inFlight
	classes map[rank]*class
}

func (f *fair) tenant(name string) *tenant {
	t := f.tenants[name]
	if t == nil {
		t = &tenant{name: name, past: map[string]float64{}, classes: map[rank]*class{}}
		f.tenants[name] = t
	}
	return t
}

func (r rank) compare(o rank) int {
	if r.priority != o.priority {
		return cmp.Compare(o.priority, r.priority)
	}
	switch {
	case r.replaces == o.replaces:
		return 0
	case r.replaces:
		return -1
	}
	return 1
}

func (c *class) goesBefore(o *class) bool {
	if order := c.rank.compare(o.rank); order != 0 {
		return order < 0
	}
	if c.tenant.share != o.tenant.share {
		return c.tenant.share < o.tenant.share
	}
	return c.head().compare(o.head()) < 0
}

// updateShares refreshes the namespaces' shares from snap. Once per fairTick, it recomputes all shares. In between, it
// recomputes only those whose inputs have changed.
func (q *queue) updateShares(snap *state.Snapshot, now cluster.Time) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.snap = snap
	f := &q.fair
	f.job = func(k cluster.JobKey) *cluster.Job { return snap.Job(nil, k) }
	first := f.ticked == 0
	// Shares are undefined until the region has nodes, so recompute them on every call until then.
	all := first || len(f.capacity) == 0 || now >= f.ticked.Add(fairTick)
	if all {
		f.decay(snap, now)
	}
	changed := map[*tenant]bool{}
	if v := snap.UsageVersion(); all || v != f.usage {
		f.usage = v
		f.updateUsage(snap, all, changed)
	}
	for _, t := range f.tenants {
		if first {
			for r, x := range t.held {
				t.past[r] = x
			}
		}
		if t.settled != 0 {
			t.inFlight = max(0, t.inFlight-t.settled)
			t.settled = 0
			changed[t] = true
		}
		if all || changed[t] {
			t.updateShare()
		}
		if all && t.idle() {
			delete(f.tenants, t.name)
		}
	}
	if all || len(changed) > 1 {
		heap.Init(&q.ready)
		return
	}
	for t := range changed {
		q.reorder(t)
	}
}

// decay updates the averages of past usage and refreshes the region's capacity.
func (f *fair) decay(snap *state.Snapshot, now cluster.Time) {
	if v := snap.NodesVersion(); v != f.nodes {
		f.nodes, f.capacity = v, capacityOf(snap.Nodes(nil, ""))
	}
	if f.ticked != 0 {
		keeps := math.Exp2(-float64(now-f.ticked) / float64(fairHalfLife))
		for _, t := range f.tenants {
			for r, x := range t.past {
				if t.past[r] = x * keeps; t.past[r] < fairEpsilon {
					delete(t.past, r)
				}
			}
			for r, x := range t.held {
				t.past[r] += x * (1 - keeps)
			}
		}
	}
	f.ticked = now
}

// updateUsage reloads the usage of the namespaces that changed. If the all argument is true, it reloads every
// namespace.
func (f *fair) updateUsage(snap *state.Snapshot, all bool, changed map[*tenant]bool) {
	seen := 0
	for _, u := range snap.Usages(nil) {
		t := f.tenant(u.Namespace)
		seen++
		if t.usage != u || all {
			t.usage, t.held = u, f.fractions(&u.Total)
			changed[t] = true
		}
	}
	held := 0
	for _, t := range f.tenants {
		if t.usage != nil {
			held++
		}
	}
	if held == seen {
		return
	}
	for _, t := range f.tenants {
		if t.usage != nil && snap.Usage(nil, t.name).Allocs == 0 {
			t.usage = nil
			t.held = nil
			changed[t] = true
		}
	}
}

// fractions converts amounts to fractions of the region's capacity.
func (f *fair) fractions(a *state.Amounts) map[string]float64 {
	out := map[string]float64{}
	add := func(r string, n int64) {
		if all := f.capacity[r]; n > 0 && all > 0 {
			out[r] += float64(n) / all
		}
	}
	add("cpu", a.CPU)
	add("memory", a.MemoryMB)
	for _, d := range a.Devices {
		add(d.Vendor+"/"+d.Type, d.Milli)
	}
	return out
}

// capacityOf sums the resources of nodes. It includes unavailable nodes, so that shares do not jump whenever a node's
// status changes.
func capacityOf(nodes []*cluster.Node) map[string]float64 {
	c := map[string]float64{}
	for _, n := range nodes {
		cpu, memory, _ := n.Available()
		c["cpu"] += float64(cpu)
		c["memory"] += float64(memory)
		if n.NodeResources == nil {
			continue
		}
		for _, g := range n.NodeResources.Devices {
			c[g.Vendor+"/"+g.Type] += float64(len(g.Instances)) * cluster.WholeMilli
		}
	}
	return c
}

func (t *tenant) updateShare() {
	t.share = 0
	for r, x := range t.past {
		t.share = max(t.share, x+t.held[r])
	}
	for r, x := range t.held {
		t.share = max(t.share, x+t.past[r])
	}
	t.share += t.inFlight
}

func (t *tenant) idle() bool {
	noShare := t.usage == nil && t.inFlight == 0 && len(t.past) == 0
	return noShare && len(t.classes) == 0
}

// reorder restores the heap order after the share of t has changed.
func (q *queue) reorder(t *tenant) {
	for _, c := range t.classes { // the classes can be repositioned in any order
		heap.Fix(&q.ready, c.at)
	}
}

// charge adds the estimated cost of a dequeued evaluation to its namespace's share. The larger share moves the
// namespace back in the queue right away, which keeps one namespace from filling a whole batch.
func (q *queue) charge(i *item) {
	t := q.fair.tenant(i.eval.Namespace)
	i.cost = q.fair.cost(i.eval)
	t.inFlight += i.cost
	t.updateShare()
	q.reorder(t)
}

// cost returns the dominant share of all the allocations that e might place.
func (f *fair) cost(e *cluster.Evaluation) (dominant float64) {
	if f.job == nil {
		return 0
	}
	j := f.job(e.JobKey())
	if j == nil || j.Stop {
		return 0
	}
	var a state.Amounts
	kinds := map[string]float64{}
	for _, g := range j.TaskGroups {
		n, known := e.QueuedAllocations[g.Name]
		if !known {
			n = g.Count
		}
		for _, task := range g.Tasks {
			if task.Resources == nil {
				continue
			}
			a.CPU += int64(n * task.Resources.CPU)
			a.MemoryMB += int64(n * task.Resources.MemoryMB)
			for _, d := range task.Resources.Devices {
				name, milli, mib := d.Share()
				if milli == 0 && mib == 0 {
					milli = int64(d.Count) * cluster.WholeMilli
				}
				kinds[f.kind(cluster.CanonicalDevice(name))] += float64(int64(n) * milli)
			}
		}
	}
	for _, x := range f.fractions(&a) {
		dominant = max(dominant, x)
	}
	for kind, x := range kinds {
		if all := f.capacity[kind]; all > 0 {
			dominant = max(dominant, x/all)
		}
	}
	return dominant
}

// kind maps a requested device name (TYPE, VENDOR/TYPE or VENDOR/TYPE/NAME) to its key in f.capacity.
func (f *fair) kind(name string) string {
	parts := strings.SplitN(name, "/", 3)
	if len(parts) > 1 {
		return parts[0] + "/" + parts[1]
	}
	found := ""
	for r := range f.capacity { // pick the first by name, for determinism
		_, t, ok := strings.Cut(r, "/")
		matches := ok && t == name
		if matches && (found == "" || r < found) {
			found = r
		}
	}
	return found
}
