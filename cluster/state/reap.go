package state

import "github.com/rxvision/rxvision/cluster"

// Reap deletes terminal records by ID and skips live ones.
type Reap struct {
	Stamp
	Evals, Allocs, Deployments []string
	Jobs                       []cluster.JobKey
	Versions                   []JobVersionKey // a job's current version is skipped
	Nodes                      []string        // must be down and empty, or enrolled but never registered
}

func (*Reap) kind() Kind { return KindReap }

// MaxReapedPerJob limits the work of garbage collecting one job. The log entry that deletes the job also deletes up to
// this many of its evaluations, allocations and deployments. Later Reap commands delete the rest.
const MaxReapedPerJob = 1000

// JobVersionKey identifies one version of a job.
type JobVersionKey struct {
	Namespace, ID string
	Version       uint64
}

// reap deletes terminal records. It keeps records that are live or still referenced, including those that show which
// job produced a model (see Lineage).
func (t *tx) reap(c *Reap) {
	for _, id := range c.Evals {
		if e := t.Eval(nil, id); e != nil && e.Terminal() && !t.Lineage(e.JobKey()).Eval(id) {
			t.delete(TableEvals, e)
			t.dirty[e.JobKey()] = true
		}
	}
	orphans := map[cluster.JobKey]bool{}
	for _, id := range c.Allocs {
		if a := t.Alloc(nil, id); a != nil && a.ClientTerminal() && !t.Lineage(a.JobKey()).Alloc(id) {
			t.delete(TableAllocs, a)
			orphans[a.JobKey()] = t.Job(nil, a.JobKey()) == nil
		}
	}
	for _, id := range c.Deployments {
		if d := t.Deployment(nil, id); d != nil && !d.Active() {
			t.delete(TableDeployments, d)
		}
	}
	for _, k := range c.Jobs {
		if j := t.Job(nil, k); j != nil && j.Status == cluster.JobStatusDead && t.Lineage(k) == nil {
			t.reapJob(j)
			orphans[k] = true
		}
	}
	for _, v := range c.Versions {
		t.reapVersion(v)
	}
	for k, gone := range orphans { // order does not matter
		if gone {
			t.reapOrphanVersions(k)
		}
	}
	for _, id := range c.Nodes {
		switch n := t.Node(nil, id); {
		case n == nil: // enrolled but never registered
			t.absent(id)
		case n.Status == cluster.NodeStatusDown && len(t.AllocsHolding(nil, id)) == 0:
			t.deleteNode(n)
			t.absent(id)
		}
	}
	t.reapEnrollments()
}

// reapNamespace deletes what the purged jobs of a namespace have left. A later namespace of the same name could
// otherwise read those records, and the logs and files of the allocations.
func (t *tx) reapNamespace(name string) {
	var left Reap
	k, found := t.NextJobKey(cluster.JobKey{Namespace: name})
	for found && k.Namespace == name {
		for _, a := range t.AllocsByJob(nil, k) {
			left.Allocs = append(left.Allocs, a.ID)
		}
		for _, e := range t.EvalsByJob(nil, k) {
			left.Evals = append(left.Evals, e.ID)
		}
		for _, d := range t.DeploymentsByJob(nil, k) {
			left.Deployments = append(left.Deployments, d.ID)
		}
		k, found = t.NextJobKey(k)
	}
	t.reap(&left)
}

// reapJob deletes a job and up to MaxReapedPerJob of its records.
func (t *tx) reapJob(j *cluster.Job) {
	k := j.Key()
	t.purgeJob(j)
	left := MaxReapedPerJob
	for _, e := range t.EvalsByJob(nil, k) {
		if left--; left >= 0 {
			t.delete(TableEvals, e)
		}
	}
	for _, a := range t.AllocsByJob(nil, k) {
		if !a.ClientTerminal() {
			continue
		}
		if left--; left >= 0 {
			t.delete(TableAllocs, a)
		}
	}
	for _, d := range t.DeploymentsByJob(nil, k) {
		if left--; left >= 0 {
			t.delete(TableDeployments, d)
		}
	}
}

// reapVersion deletes a job version unless it is current, tagged or in use.
func (t *tx) reapVersion(key JobVersionKey) {
	k := cluster.JobKey{Namespace: key.Namespace, ID: key.ID}
	v := t.JobVersion(nil, k, key.Version)
	if v == nil {
		return
	}
	j := t.Job(nil, k)
	currentOrTagged := j != nil && (j.Version == v.Version || v.VersionTag != nil)
	if currentOrTagged || t.Lineage(k).Version(key.Version) {
		return
	}
	for _, a := range t.AllocsByJob(nil, k) {
		if a.JobVersion == v.Version && a.Occupies() {
			return
		}
	}
	t.deleteVersion(v)
}

func (t *tx) deleteVersion(v *cluster.Job) {
	t.delete(TableJobVersions, v)
	if s := t.Submission(nil, v.Key(), v.Version); s != nil {
		t.delete(TableSubmissions, s)
	}
}

// reapOrphanVersions deletes the versions of a purged job that are no longer referenced.
func (t *tx) reapOrphanVersions(k cluster.JobKey) {
	used := map[uint64]bool{}
	for _, a := range t.AllocsByJob(nil, k) {
		used[a.JobVersion] = true
	}
	named := t.Lineage(k)
	for _, v := range t.JobVersions(nil, k) {
		if !used[v.Version] && !named.Version(v.Version) {
			t.deleteVersion(v)
		}
	}
}
