package scheduler

import (
	"cmp"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/scheduler/place"
)

// Retention configures when finished records are garbage collected. Zero fields take their defaults.
//
// The age limits have the names and defaults of Nomad's server settings
// (https://developer.hashicorp.com/nomad/docs/configuration/server). The count limits keep a burst of jobs from
// exhausting memory: above a limit, the oldest records are deleted early.
//
// Some records are kept regardless of age:
//   - live records, and those that placement still needs
//   - allocations whose sticky disk a replacement may still need
//   - the newest failed allocation of each group
//   - the job, job version, allocation and evaluation in a model's lineage
//   - a job that a waiting one names in rx_after
type Retention struct {
	JobGCInterval time.Duration // time between collections; default 5 min

	// JobGCThreshold is how long to keep stopped jobs and finished batch jobs. A job's other records are deleted with
	// it. The default is 4 h.
	JobGCThreshold time.Duration

	EvalGCThreshold       time.Duration // finished evaluations and their allocations; default 1 h
	BatchEvalGCThreshold  time.Duration // like EvalGCThreshold, for batch jobs; default 24 h
	DeploymentGCThreshold time.Duration // finished deployments; default 1 h

	// NodeGCThreshold is how long to keep a node that is down and has no allocations. The node's enrollment is deleted
	// later. The default is 24 h.
	NodeGCThreshold time.Duration

	// JobTrackedVersions is the number of recent versions to keep (default and maximum: 6). Running versions and the
	// newest stable version are always kept.
	JobTrackedVersions int

	MaxEndedJobs        int // jobs subject to JobGCThreshold; default 100,000
	MaxEndedAllocsOfJob int // default 1,000
	MaxEndedAllocs      int // default 100,000
	MaxEndedEvals       int // default 100,000
	MaxEndedDeployments int // default 100,000
}

func (r *Retention) defaults() {
	for _, d := range []struct {
		value *time.Duration
		unset time.Duration
	}{
		{&r.JobGCInterval, 5 * time.Minute},
		{&r.JobGCThreshold, 4 * time.Hour},
		{&r.EvalGCThreshold, time.Hour},
		{&r.BatchEvalGCThreshold, 24 * time.Hour},
		{&r.DeploymentGCThreshold, time.Hour},
		{&r.NodeGCThreshold, 24 * time.Hour},
	} {
		*d.value = cmp.Or(*d.value, d.unset)
	}
	if r.JobTrackedVersions <= 0 || r.JobTrackedVersions > state.MaxJobVersions {
		r.JobTrackedVersions = state.MaxJobVersions
	}
	r.MaxEndedJobs = cmp.Or(r.MaxEndedJobs, 100_000)
	r.MaxEndedAllocsOfJob = cmp.Or(r.MaxEndedAllocsOfJob, 1_000)
	r.MaxEndedAllocs = cmp.Or(r.MaxEndedAllocs, 100_000)
	r.MaxEndedEvals = cmp.Or(r.MaxEndedEvals, 100_000)
	r.MaxEndedDeployments = cmp.Or(r.MaxEndedDeployments, 100_000)
}

// Garbage collection limits.
const (
	// reapRecords limits the records that one command deletes. A server applies such a command in a few milliseconds.
	reapRecords = 500

	reapBytes = 64 << 10

	// pageRecords is the number of records scanned per page. The scan always finishes the current job, so a page may be
	// larger.
	pageRecords = 4_000

	maxTokens  = 500 // expired tokens of each kind deleted per collection
	ageBuckets = 1_000
)

// collector scans the state job by job, one page at a time, and finds records to delete. Between pages it keeps only
// a cursor and age histograms.
type collector struct {
	keep      *Retention
	panics    *panics.Guard
	forced    bool // ignore the age thresholds
	after     cluster.JobKey
	cmds      []state.Command
	reap      *state.Reap
	remaining int // number of records that still fit in the current Reap command
	bytes     int

	jobs, allocs, evals, deployments ages
}

func newCollector(keep *Retention) *collector {
	width := max(keep.EvalGCThreshold, keep.BatchEvalGCThreshold, keep.JobGCThreshold)/ageBuckets + time.Second
	return &collector{
		keep: keep, jobs: newAges(width), allocs: newAges(width), evals: newAges(width), deployments: newAges(width),
	}
}

// page scans the next page of snap. It returns the commands to commit and whether the pass is complete. After a
// complete pass, the next call starts a new one.
func (c *collector) page(snap *state.Snapshot, now cluster.Time) (cmds []state.Command, done bool) {
	for scanned := 0; scanned < pageRecords; scanned++ {
		k, ok := snap.NextJobKey(c.after)
		if !ok {
			done = true
			break
		}
		c.after = k
		c.panics.Do("garbage collection", k, func() { scanned += c.job(snap, k, now) })
	}
	if done {
		c.nodes(snap, now)
		c.enrollments(snap, now)
		c.tokens(snap, now)
		c.after = cluster.JobKey{}
		c.jobs.endPass(c.keep.MaxEndedJobs)
		c.allocs.endPass(c.keep.MaxEndedAllocs)
		c.evals.endPass(c.keep.MaxEndedEvals)
		c.deployments.endPass(c.keep.MaxEndedDeployments)
	}
	cmds = c.cmds
	c.cmds = nil
	c.reap = nil
	return cmds, done
}

// next returns a Reap command with space for one more record of the given size in bytes.
func (c *collector) next(size int) *state.Reap {
	if c.reap == nil || c.remaining == 0 || c.bytes+size > reapBytes {
		c.reap = &state.Reap{}
		c.remaining = reapRecords
		c.bytes = 0
		c.cmds = append(c.cmds, c.reap)
	}
	c.remaining--
	c.bytes += size
	return c.reap
}

func (c *collector) old(modified int64, keep time.Duration, now cluster.Time) bool {
	return c.forced || cluster.Time(modified).Add(keep) <= now
}

// job scans the records of one job, which may have been purged, and returns how many it scanned.
func (c *collector) job(snap *state.Snapshot, k cluster.JobKey, now cluster.Time) (scanned int) {
	j := snap.Job(nil, k)
	allocs := snap.AllocsByJob(nil, k)
	evals := snap.EndedEvals(k)
	deployments := snap.EndedDeployments(k)
	scanned = len(allocs) + len(evals) + len(deployments)
	lineage := snap.Lineage(k)
	if j != nil && lineage == nil && len(snap.OpenEvalsByJob(k)) == 0 && !snap.IsAwaited(k) {
		if end, dead := finishTime(j, allocs, evals); dead && (c.old(end, c.keep.JobGCThreshold, now) || c.jobs.over(end)) {
			r := c.next(len(k.Namespace) + len(k.ID))
			r.Jobs = append(r.Jobs, k)
			c.remaining -= min(c.remaining, scanned) // the job's records are deleted in the same entry
			return scanned
		} else if dead {
			c.jobs.add(end)
		}
	}
	threshold := c.keep.EvalGCThreshold
	if j != nil && j.Finite() {
		threshold = c.keep.BatchEvalGCThreshold
	}
	needed := c.collectAllocs(snap, allocs, j, lineage, threshold, now)
	for _, e := range evals {
		switch {
		case needed[e.ID] || lineage.Eval(e.ID):
		case c.old(e.At, threshold, now) || c.evals.over(e.At):
			r := c.next(len(e.ID))
			r.Evals = append(r.Evals, e.ID)
		default:
			c.evals.add(e.At)
		}
	}
	latest := "" // the latest deployment of an existing job is kept
	if j != nil && len(deployments) > 0 {
		latest = snap.LatestDeployment(nil, k).ID
	}
	for _, d := range deployments {
		switch {
		case d.ID == latest:
		case c.old(d.At, c.keep.DeploymentGCThreshold, now) || c.deployments.over(d.At):
			r := c.next(len(d.ID))
			r.Deployments = append(r.Deployments, d.ID)
		default:
			c.deployments.add(d.At)
		}
	}
	c.versions(snap, k, j, lineage, allocs)
	return scanned
}

// finishTime returns the time at which a job finished, and reports whether it has finished for good. The job must
// have no open evaluations.
func finishTime(j *cluster.Job, allocs []*cluster.Allocation, evals []state.Ended) (last int64, dead bool) {
	if j.Status != cluster.JobStatusDead || (!j.Stop && !j.Finite()) {
		return 0, false
	}
	if j.Output.Pending() {
		return 0, false
	}
	last = j.SubmitTime
	for _, e := range evals {
		last = max(last, e.At)
	}
	for _, a := range allocs {
		if !a.ClientTerminal() {
			return 0, false
		}
		last = max(last, a.ModifyTime)
	}
	return last, true
}

// goneNodes returns the deleted nodes on which a system job has finished allocations. Placement no longer needs those
// allocations.
func goneNodes(snap *state.Snapshot, j *cluster.Job, allocs []*cluster.Allocation) map[string]bool {
	gone := map[string]bool{}
	if j == nil || !j.PerNode() {
		return gone
	}
	for _, a := range allocs {
		if a.ClientTerminal() && snap.Node(nil, a.NodeID) == nil {
			gone[a.NodeID] = true
		}
	}
	return gone
}

// collectAllocs deletes old allocations that are obsolete or whose nodes are gone. It returns the IDs of the
// evaluations that the remaining allocations refer to. j is nil if the job was purged.
func (c *collector) collectAllocs(
	snap *state.Snapshot, allocs []*cluster.Allocation, j *cluster.Job, lineage *state.Lineage,
	threshold time.Duration, now cluster.Time,
) (needed map[string]bool) {
	needed = map[string]bool{}
	gone := goneNodes(snap, j, allocs)
	disks := neededDisks(snap, j, allocs)
	failures := newestFailures(allocs, j)
	gaps := place.OpenGaps(allocs, j)
	var over []*cluster.Allocation
	for _, a := range allocs {
		superseded := obsolete(a, j) && !disks[a.ID] && a != gaps[a.Name]
		unneeded := superseded || gone[a.NodeID] && a.ClientTerminal()
		if unneeded && a != failures[a.TaskGroup] && !lineage.Alloc(a.ID) {
			over = append(over, a)
		} else {
			needed[a.EvalID] = true
		}
	}
	if len(over) > c.keep.MaxEndedAllocsOfJob { // keep the newest
		slices.SortFunc(over, func(a, b *cluster.Allocation) int {
			return cmp.Or(cmp.Compare(b.ModifyTime, a.ModifyTime), cmp.Compare(a.ID, b.ID))
		})
	}
	for i, a := range over {
		if i >= c.keep.MaxEndedAllocsOfJob || c.old(a.ModifyTime, threshold, now) || c.allocs.over(a.ModifyTime) {
			r := c.next(len(a.ID))
			r.Allocs = append(r.Allocs, a.ID)
			continue
		}
		c.allocs.add(a.ModifyTime)
		needed[a.EvalID] = true
	}
	return needed
}

// neededDisks returns the IDs of the allocations that may hold the latest data of a sticky disk. Deleting such an
// allocation would make its node remove the data.
func neededDisks(snap *state.Snapshot, j *cluster.Job, allocs []*cluster.Allocation) map[string]bool {
	if j == nil || j.Stop || !slices.ContainsFunc(j.TaskGroups, (*cluster.TaskGroup).StickyDisk) {
		return nil
	}
	type disk struct {
		name, node string
		canary     bool
	}
	newest := map[disk]*cluster.Allocation{}
	for _, a := range allocs {
		g := j.Group(a.TaskGroup)
		if !g.StickyDisk() || cluster.IndexOf(a.Name) >= g.Count || a.JobCreateIndex != j.CreateIndex {
			continue
		}
		k := disk{name: a.Name, canary: a.Canary()}
		if j.PerNode() {
			k.node = a.NodeID
		}
		if newest[k] == nil || newest[k].CreateIndex < a.CreateIndex {
			newest[k] = a
		}
	}
	needed := map[string]bool{}
	for _, a := range newest {
		for _, source := range snap.DiskSources(nil, a.ID) {
			needed[source.ID] = true
		}
	}
	return needed
}

// newestFailures returns the most recently failed allocation of each group, which operators need for debugging.
func newestFailures(allocs []*cluster.Allocation, j *cluster.Job) map[string]*cluster.Allocation {
	newest := map[string]*cluster.Allocation{}
	for _, a := range allocs {
		if j == nil || a.ClientStatus != cluster.AllocClientFailed || a.JobCreateIndex != j.CreateIndex {
			continue
		}
		if old := newest[a.TaskGroup]; old == nil || old.ModifyTime < a.ModifyTime ||
			(old.ModifyTime == a.ModifyTime && old.CreateIndex < a.CreateIndex) {
			newest[a.TaskGroup] = a
		}
	}
	return newest
}

// obsolete reports whether placement no longer needs an allocation. Placement still needs completed batch allocations
// and failed allocations that have not been replaced. j is nil if the job was purged.
func obsolete(a *cluster.Allocation, j *cluster.Job) bool {
	switch {
	case !a.ClientTerminal():
		return false
	case j == nil || j.CreateIndex != a.JobCreateIndex:
		return true
	case j.Finite():
		return a.JobVersion < j.Version || a.NextAllocation != ""
	}
	return a.ServerTerminal() || a.NextAllocation != "" || a.ClientStatus != cluster.AllocClientFailed
}

// versions deletes old job versions. It keeps the most recent ones, the newest stable one, and any that are tagged,
// running or part of a model's lineage.
func (c *collector) versions(
	snap *state.Snapshot, k cluster.JobKey, j *cluster.Job, lineage *state.Lineage, allocs []*cluster.Allocation,
) {
	versions := snap.JobVersions(nil, k) // newest first
	if j != nil && len(versions) <= c.keep.JobTrackedVersions {
		return
	}
	used := map[uint64]bool{}
	for _, a := range allocs {
		used[a.JobVersion] = used[a.JobVersion] || a.Occupies()
	}
	stable := false
	for i, v := range versions {
		newestStable := v.Stable && !stable
		stable = stable || v.Stable
		tracked := i < c.keep.JobTrackedVersions || newestStable || v.VersionTag != nil
		referenced := used[v.Version] || lineage.Version(v.Version)
		if referenced || (j != nil && tracked) {
			continue
		}
		r := c.next(len(k.Namespace) + len(k.ID))
		r.Versions = append(r.Versions, state.JobVersionKey{Namespace: k.Namespace, ID: k.ID, Version: v.Version})
	}
}

// nodes deletes empty nodes that have been down for NodeGCThreshold.
func (c *collector) nodes(snap *state.Snapshot, now cluster.Time) {
	for _, n := range snap.Nodes(nil, "") {
		if n.Status == cluster.NodeStatusDown && c.old(n.StatusUpdatedAt*int64(time.Second), c.keep.NodeGCThreshold, now) &&
			len(snap.AllocsHolding(nil, n.ID)) == 0 {
			r := c.next(len(n.ID))
			r.Nodes = append(r.Nodes, n.ID)
		}
	}
}

// enrollments cleans up node enrollments in two stages. First, it marks a node as absent if the node enrolled but never
// registered. Nodes that are garbage collected get the same mark. Second, once a node has been absent for
// EnrollmentRetention, it issues a Reap command, which deletes the enrollment.
func (c *collector) enrollments(snap *state.Snapshot, now cluster.Time) {
	overdue := false
	for _, e := range snap.Enrollments(nil, cluster.RoleNode) {
		switch {
		case e.AbsentTime != 0:
			overdue = overdue || int64(now)-e.AbsentTime >= cluster.EnrollmentRetention
		case snap.Node(nil, e.Name) == nil && c.old(e.CreateTime, c.keep.NodeGCThreshold, now):
			r := c.next(len(e.Name))
			r.Nodes = append(r.Nodes, e.Name)
		}
	}
	if overdue && c.reap == nil {
		c.next(0)
	}
}

// tokens deletes expired ACL, one-time and introduction tokens.
func (c *collector) tokens(snap *state.Snapshot, now cluster.Time) {
	acl := &state.DeleteACLTokens{OnlyExpired: true}
	for _, t := range snap.ExpiredACLTokens(int64(now), maxTokens) {
		acl.AccessorIDs = append(acl.AccessorIDs, t.AccessorID)
	}
	if len(acl.AccessorIDs) > 0 {
		c.cmds = append(c.cmds, acl)
	}
	oneTime := &state.DeleteOneTimeTokens{}
	for _, t := range snap.OneTimeTokens() {
		if t.ExpiresTime <= int64(now) && len(oneTime.SecretHashes) < maxTokens {
			oneTime.SecretHashes = append(oneTime.SecretHashes, t.SecretHash)
		}
	}
	if len(oneTime.SecretHashes) > 0 {
		c.cmds = append(c.cmds, oneTime)
	}
	intro := &state.DeleteIntroTokens{}
	for _, t := range snap.IntroTokens(nil, "") {
		if t.Expired(int64(now)) && len(intro.IDs) < maxTokens {
			intro.IDs = append(intro.IDs, t.ID)
		}
	}
	if len(intro.IDs) > 0 {
		c.cmds = append(c.cmds, intro)
	}
}

// ages enforces a limit on the number of finished records. During one pass of the collector, it builds a histogram of
// when the remaining records finished. From the histogram it derives a cutoff time, and the next pass deletes the
// records that are older than the cutoff.
type ages struct {
	width  time.Duration
	counts map[int64]int
	cutoff cluster.Time // records that finished before this time are deleted
}

func newAges(width time.Duration) ages { return ages{width: width, counts: map[int64]int{}} }

func (g *ages) add(ended int64)       { g.counts[ended/int64(g.width)]++ }
func (g *ages) over(ended int64) bool { return cluster.Time(ended) < g.cutoff }

// endPass sets the cutoff so that at most limit records are kept, and clears the histogram. The newest bucket is
// always kept.
func (g *ages) endPass(limit int) {
	buckets := make([]int64, 0, len(g.counts))
	for b := range g.counts {
		buckets = append(buckets, b)
	}
	slices.Sort(buckets)
	slices.Reverse(buckets)
	g.cutoff = 0
	n := 0
	for i, b := range buckets {
		if n += g.counts[b]; n > limit && i > 0 {
			g.cutoff = cluster.Time((b + 1) * int64(g.width))
			break
		}
	}
	clear(g.counts)
}
