package scheduler

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// The pause between two censuses is censusPauseFactor times the duration of the first, within these limits. A census
// therefore uses about one percent of a core.
const (
	minCensusPause    = 3 * time.Second
	maxCensusPause    = 20 * time.Second
	censusPauseFactor = 100
)

// Limits on the series that name a job or a node.
const (
	maxNamedJobs  = 5 // per metric, namespace and cause or state
	maxNamedNodes = 100
)

// A census holds the metrics that describe the region's state at one moment. Ages are derived from times in the state,
// so they survive a change of leader, and they keep growing between censuses.
type census struct {
	values map[series]float64
	since  map[series]cluster.Time // exported as the seconds from that time to the scrape
}

// A series is a metric with its label values.
type series struct {
	metric metric.Gauge
	labels string // joined by labelSeparator
}

// labelSeparator is not valid UTF-8, so no label value contains it.
const labelSeparator = "\xff"

func seriesOf(m metric.Gauge, labels ...string) series {
	valid := make([]string, len(labels))
	for i, l := range labels {
		valid[i] = strings.ToValidUTF8(l, "?") // nodes choose their own names
	}
	return series{m, strings.Join(valid, labelSeparator)}
}

func (s series) sample(v float64) prometheus.Metric {
	return s.metric.Sample(v, strings.Split(s.labels, labelSeparator)...)
}

func (c *census) add(m metric.Gauge, v float64, labels ...string) {
	c.values[seriesOf(m, labels...)] += v
}

// censusCollector exports the latest census. It exports nothing on a follower.
type censusCollector struct{ atomic.Pointer[census] }

func (*censusCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, m := range []metric.Gauge{
		metric.RegionNodes, metric.NodeSilence, metric.RegionGPUs, metric.RegionJobs, metric.RegionAllocations,
		metric.TaskFailures, metric.QueueJobs, metric.QueueAllocations, metric.QueueAge, metric.Deployments,
		metric.DeploymentWait, metric.QuotaLimit, metric.QuotaUsed, metric.IntroTokenExpiry,
	} {
		ch <- m.Desc()
	}
}

func (l *censusCollector) Collect(ch chan<- prometheus.Metric) {
	c := l.Load()
	if c == nil {
		return
	}
	for s, v := range c.values {
		ch <- s.sample(v)
	}
	for s, t := range c.since {
		ch <- s.sample(max(0, time.Since(t.Std()).Seconds()))
	}
}

// newCensus counts what needs no earlier census.
func newCensus(snap *state.Snapshot, allocs []*cluster.Allocation) *census {
	c := &census{values: map[series]float64{}, since: map[series]cluster.Time{}}
	c.countNodes(snap)
	c.countJobs(snap, allocs)
	c.countQuotas(snap)
	c.noteIntroTokens(snap)
	return c
}

// watchCensus takes a new census whenever the state has changed.
func (s *Scheduler) watchCensus(ctx context.Context) error {
	defer s.metrics.census.Store(nil)
	var (
		abandoned <-chan struct{} // closed when the state is replaced
		waits     waitTracker
		failures  failureTracker
	)
	for {
		started := time.Now()
		snap := s.store.State().Snapshot()
		if abandoned != snap.Abandoned() {
			abandoned = snap.Abandoned()
			waits = waitTracker{}
			failures = failureTracker{}
		}
		allocs := snap.Allocs(nil, "")
		c := newCensus(snap, allocs)
		incomplete := waits.count(c, snap, now())
		expiry := failures.count(c, snap, allocs, now())
		s.metrics.census.Store(c)

		ws := make(state.WatchSet)
		snap.Index(ws)
		ws.Add(abandoned)
		if !sleep.For(ctx, min(max(censusPauseFactor*time.Since(started), minCensusPause), maxCensusPause)) {
			return ctx.Err()
		}
		if incomplete {
			continue
		}
		if err := waitChange(ctx, ws, earliest(expiry, waits.next)); err != nil {
			return err
		}
	}
}

// Label values of the metrics for nodes and GPUs that are not statuses in the state.
const (
	nodeDraining = "draining"

	gpuAllocated = "allocated"
	gpuFree      = "free"
	gpuCordoned  = "cordoned"
	gpuTaken     = "taken"
	gpuUnhealthy = "unhealthy"
	gpuOffline   = "offline"
)

// countNodes counts the nodes and their GPUs, and names the nodes that have fallen silent most recently.
func (c *census) countNodes(snap *state.Snapshot) {
	pools := map[string]bool{cluster.DefaultNodePool: true}
	var silent []*cluster.Node
	for _, n := range snap.Nodes(nil, "") {
		pools[poolOf(n)] = true
		c.add(metric.RegionNodes, 1, poolOf(n), nodeStatus(n))
		c.countGPUs(snap, n)
		if n.Gone() && !retired(n) {
			silent = append(silent, n)
		}
	}
	for pool := range pools {
		for _, status := range []string{
			cluster.NodeStatusInit, cluster.NodeStatusReady, cluster.NodeIneligible, nodeDraining,
			cluster.NodeStatusDisconnected, cluster.NodeStatusDown,
		} {
			c.add(metric.RegionNodes, 0, pool, status)
		}
		for _, status := range []string{gpuAllocated, gpuFree, gpuCordoned, gpuTaken, gpuUnhealthy, gpuOffline} {
			c.add(metric.RegionGPUs, 0, pool, status)
		}
	}
	slices.SortStableFunc(silent, func(a, b *cluster.Node) int {
		return cmp.Compare(b.StatusUpdatedAt, a.StatusUpdatedAt)
	})
	for _, n := range silent[:min(len(silent), maxNamedNodes)] {
		c.since[seriesOf(metric.NodeSilence, n.Name, n.ID, poolOf(n))] = cluster.TimeOf(time.Unix(n.StatusUpdatedAt, 0))
	}
}

func poolOf(n *cluster.Node) string { return cmp.Or(n.NodePool, cluster.DefaultNodePool) }

// nodeStatus returns the status of n. For a ready node that takes no new allocations, it returns the reason instead.
func nodeStatus(n *cluster.Node) string {
	switch {
	case n.Status != cluster.NodeStatusReady || n.Ready():
		return n.Status
	case n.Drain:
		return nodeDraining
	}
	return cluster.NodeIneligible
}

// retired reports whether an operator, the node autoscaler or a spot notice has taken n out of service with a drain.
// Such a node is expected to fall silent.
func retired(n *cluster.Node) bool {
	if n.ShuttingDown() && n.IneligibleByNotice() {
		return false // it is expected back
	}
	return n.SchedulingEligibility == cluster.NodeIneligible && n.LastDrain != nil && n.LastDrain.Status != "canceled"
}

// countGPUs counts each GPU of n in one state. A shared GPU is split between allocated and another state.
func (c *census) countGPUs(snap *state.Snapshot, n *cluster.Node) {
	if len(n.NodeResources.Devices) == 0 {
		return
	}
	usage := cluster.NewNodeUsage(n)
	for _, a := range snap.AllocsHolding(nil, n.ID) {
		usage.Add(a)
	}
	states := map[string]float64{}
	for _, g := range n.NodeResources.Devices {
		if g.Type != "gpu" {
			continue
		}
		for _, d := range g.Instances {
			order := n.DeviceOrders[d.ID]
			cordoned := order != nil && order.Order == cluster.DeviceCordon
			allocated := allocatedFraction(usage.Devices[d.ID], g.MemoryMiB())
			switch {
			case n.Status != cluster.NodeStatusReady:
				states[gpuOffline]++
			case !d.Healthy && !cordoned:
				states[gpuUnhealthy]++
			case d.TakenBy != "":
				states[gpuAllocated] += allocated
				states[gpuTaken] += 1 - allocated
			case cordoned || !n.Ready():
				states[gpuAllocated] += allocated
				states[gpuCordoned] += 1 - allocated
			default:
				states[gpuAllocated] += allocated
				states[gpuFree] += 1 - allocated
			}
		}
	}
	for status, count := range states {
		c.add(metric.RegionGPUs, count, poolOf(n), status)
	}
}

// allocatedFraction returns the larger of the allocated fractions of a device's time and memory.
func allocatedFraction(u cluster.DeviceUsage, memoryMiB int64) float64 {
	if u.Whole > 0 {
		return 1
	}
	fraction := float64(u.Milli) / cluster.WholeMilli
	if memoryMiB > 0 {
		fraction = max(fraction, float64(u.MiB)/float64(memoryMiB))
	}
	return min(fraction, 1)
}

// countJobs counts jobs, allocations and deployments. It adds zeros for the namespaces that have jobs.
func (c *census) countJobs(snap *state.Snapshot, allocs []*cluster.Allocation) {
	type key struct{ namespace, status string }
	namespaces := map[string]bool{cluster.DefaultNamespace: true}
	deployments := snap.ActiveDeployments(nil)
	counts := map[key]float64{}
	for _, j := range snap.Jobs(nil, "*", "") {
		counts[key{j.Namespace, j.Status}]++
		if d := failedDeployment(snap, j); d != nil {
			deployments = append(deployments, d)
		}
	}
	for k, n := range counts {
		namespaces[k.namespace] = true
		c.add(metric.RegionJobs, n, k.namespace, k.status)
	}
	clear(counts)
	for _, a := range allocs {
		counts[key{a.Namespace, a.ClientStatus}]++
	}
	for k, n := range counts {
		c.add(metric.RegionAllocations, n, k.namespace, k.status)
	}
	c.countDeployments(deployments)
	for namespace := range namespaces {
		for _, status := range []string{cluster.JobStatusPending, cluster.JobStatusRunning} {
			c.add(metric.RegionJobs, 0, namespace, status)
			c.add(metric.RegionAllocations, 0, namespace, status)
		}
		c.add(metric.QueueJobs, 0, namespace, causeCapacity)
		c.add(metric.QueueAllocations, 0, namespace)
		c.add(metric.Deployments, 0, namespace, cluster.DeploymentRunning)
	}
}

// failedDeployment returns the deployment of j's current version if it has failed by itself. A job that was reverted
// has a newer version, and therefore none.
func failedDeployment(snap *state.Snapshot, j *cluster.Job) *cluster.Deployment {
	if j.Stable || j.Stop || j.Finite() {
		return nil
	}
	d := snap.LatestDeployment(nil, j.Key())
	if d == nil || d.Status != cluster.DeploymentFailed {
		return nil
	}
	current := d.JobCreateIndex == j.CreateIndex && d.JobVersion == j.Version
	if !current || d.Reason() == cluster.ReasonFailedByUser {
		return nil
	}
	return d
}

func (c *census) countDeployments(deployments []*cluster.Deployment) {
	var named []namedJob
	for _, d := range deployments {
		phase, since := deploymentState(d)
		named = append(named, namedJob{job: d.JobKey(), kind: phase, since: since})
	}
	for _, list := range groupJobs(named) {
		c.add(metric.Deployments, float64(len(list)), list[0].job.Namespace, list[0].kind)
		c.nameOldest(metric.DeploymentWait, list)
	}
}

// Deployment states that refine cluster.DeploymentRunning.
const (
	deploymentPromotion = "promotion" // waits for an operator to promote its canaries
	deploymentAnalysis  = "analysis"  // in a timed step of a canary analysis
)

// deploymentState returns what d is waiting for, and since when. A step of an analysis waits only once it is overdue.
func deploymentState(d *cluster.Deployment) (phase string, since cluster.Time) {
	if d.Status != cluster.DeploymentRunning {
		return d.Status, cluster.Time(d.ModifyTime)
	}
	phase = d.Status
	var due cluster.Time
	for _, g := range d.TaskGroups { // order does not matter
		if !g.Unpromoted() || g.HealthyAllocs < g.DesiredCanaries {
			continue
		}
		t := g.Trial
		timed := t != nil && t.Step < len(t.Policy.Steps) && t.Policy.Steps[t.Step].For > 0
		if timed && t.Since != 0 {
			due = max(due, t.Since.Add(t.Policy.Steps[t.Step].For))
		} else if !g.AutoPromote {
			phase = deploymentPromotion
		}
	}
	if due != 0 {
		return deploymentAnalysis, due
	}
	return phase, cluster.Time(d.ModifyTime)
}

// A namedJob is a job that may get a series of its own.
type namedJob struct {
	job   cluster.JobKey
	kind  string   // cause or state
	more  []string // values of further labels
	since cluster.Time
}

// groupJobs groups jobs by namespace and kind.
func groupJobs(jobs []namedJob) map[[2]string][]namedJob {
	groups := map[[2]string][]namedJob{}
	for _, j := range jobs {
		key := [2]string{j.job.Namespace, j.kind}
		groups[key] = append(groups[key], j)
	}
	return groups
}

// nameOldest exports the ages of the oldest jobs. It reorders the list.
func (c *census) nameOldest(m metric.Gauge, jobs []namedJob) {
	slices.SortFunc(jobs, func(a, b namedJob) int {
		return cmp.Or(cmp.Compare(a.since, b.since), cmp.Compare(a.job.ID, b.job.ID))
	})
	for _, j := range jobs[:min(len(jobs), maxNamedJobs)] {
		labels := append([]string{j.job.Namespace, j.job.ID, j.kind}, j.more...)
		c.since[seriesOf(m, labels...)] = j.since
	}
}

// noteIntroTokens exports when the tokens expire that operators keep ready for new hosts.
func (c *census) noteIntroTokens(snap *state.Snapshot) {
	const standing = 7 * 24 * time.Hour
	for _, t := range snap.IntroTokens(nil, "") {
		if t.Uses == 0 && time.Duration(t.ExpiresTime-t.CreateTime) >= standing-time.Minute {
			s := seriesOf(metric.IntroTokenExpiry, t.Role, t.NodePool)
			c.values[s] = max(c.values[s], time.Duration(t.ExpiresTime).Seconds())
		}
	}
}

// countQuotas exports the limits and the usage of each namespace's quota, in the units of the quota.
func (c *census) countQuotas(snap *state.Snapshot) {
	statuses := map[string]*cluster.QuotaStatus{} // by quota
	for _, n := range snap.Namespaces(nil, "") {
		if n.Quota == "" {
			continue
		}
		if statuses[n.Quota] == nil {
			statuses[n.Quota] = snap.QuotaStatus(n.Name)
		}
		for _, l := range statuses[n.Quota].Lines {
			unit := 1.0
			if l.Whole {
				unit = cluster.WholeMilli
			}
			c.add(metric.QuotaLimit, float64(l.Limit)/unit, n.Name, n.Quota, l.Name)
			c.add(metric.QuotaUsed, float64(l.Used)/unit, n.Name, n.Quota, l.Name)
		}
	}
}
