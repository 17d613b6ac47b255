package state

import (
	"github.com/rxvision/rxvision/cluster"
)

// Tables of the fair-share policy.
const (
	TableFairShare = "fair_share"
	TableRecentUse = "recent_use"
)

var fairShareTable = &Table{
	Name: TableFairShare, Record: 248, New: func() any { return new(cluster.FairShare) },
	key: func(any) string { return "policy" },
}

var recentUseTable = &Table{
	Name: TableRecentUse, Record: 249, New: func() any { return new(cluster.RecentUse) },
	key: func(v any) string { u := v.(*cluster.RecentUse); return u.Namespace + sep + u.Person },
}

// FairShare reports whether the region follows the fair-share policy.
func (s *Snapshot) FairShare() bool {
	return first[cluster.FairShare](s.txn, nil, TableFairShare, "id", "policy") != nil
}

func (t *tx) adoptFairShare() {
	if !t.FairShare() {
		t.put(TableFairShare, &cluster.FairShare{CreateIndex: t.index})
		t.touch(IndexCapacity) // waiting jobs may now borrow and preempt
	}
}

// TeamPolicy returns the name of the ACL policy for a role in a team.
func TeamPolicy(team, role string) string { return "team-" + team + "-" + role }

// IsTeam reports whether `team add` has made a namespace a team.
func (s *Snapshot) IsTeam(name string) bool {
	return s.ACLPolicy(nil, TeamPolicy(name, "member")) != nil && s.Namespace(nil, name) != nil
}

// TakesTurns reports whether the policy places a job. It covers the jobs of teams, of commands and of the add-ons,
// except for those that run on every node. The job may be nil.
func (s *Snapshot) TakesTurns(j *cluster.Job) bool {
	if j == nil || j.PerNode() || !s.FairShare() {
		return false
	}
	return j.FromCommand() || j.Namespace == cluster.SystemNamespace || s.IsTeam(j.Namespace)
}

// wholeGPUs is the dimension of the quota that `team add` sets.
var wholeGPUs = deviceDimension("nvidia/gpu")

// GPULimits returns the whole GPUs in a namespace's quota, and the most that it may hold with borrowed ones. Each is
// nil if there is no such limit.
func (s *Snapshot) GPULimits(namespace string) (quota, most *int64) {
	a := s.Allowance(namespace, nil)
	if a == nil {
		return nil, nil
	}
	for _, l := range a.lines {
		if l.dimension != wholeGPUs {
			continue
		}
		quota = new((l.limit + cluster.WholeMilli - 1) / cluster.WholeMilli)
		if l.ceiling != cluster.Uncapped {
			most = new((l.ceiling + cluster.WholeMilli - 1) / cluster.WholeMilli)
		}
	}
	return quota, most
}

// lendGPUs lets the preemptible jobs of a team exceed its quota of GPUs, up to its cap. A quota of 0 is a cap too.
func (s *Snapshot) lendGPUs(n *cluster.Namespace, a *Allowance) {
	if !s.FairShare() || !s.IsTeam(n.Name) {
		return
	}
	most, capped := n.MaxGPUs()
	for i := range a.lines {
		l := &a.lines[i]
		if l.dimension != wholeGPUs {
			continue
		}
		if capped {
			l.ceiling = most * cluster.WholeMilli
			l.limit = min(l.limit, l.ceiling)
		} else if l.limit > 0 {
			l.ceiling = cluster.Uncapped
		}
	}
}

// RecentUses returns the past use of GPUs, sorted by namespace and person.
func (s *Snapshot) RecentUses() []*cluster.RecentUse {
	return list[cluster.RecentUse](s.txn, nil, TableRecentUse, "id_prefix", "")
}

// MilliGPUs returns the thousandths of GPUs in an allocation's resources, as a quota counts them.
func MilliGPUs(res *cluster.AllocatedResources) int64 {
	var a Amounts
	a.count(res, 1)
	return wholeGPUs.of(&a)
}

// recordUse adds a finished allocation to its submitter's past use.
func (t *tx) recordUse(a *cluster.Allocation) {
	if !t.FairShare() {
		return
	}
	milli := MilliGPUs(a.AllocatedResources)
	if milli == 0 {
		return
	}

	now := cluster.Time(t.stamp.Time)
	use := &cluster.RecentUse{Namespace: a.Namespace, At: now}
	use.MicroGPUs = cluster.UseSince(milli, cluster.Time(a.CreateTime), now)
	if j := t.JobOf(a); j != nil {
		use.Person = j.Submitter
	}
	if old := first[cluster.RecentUse](t.txn, nil, TableRecentUse, "id", use.Namespace, use.Person); old != nil {
		use.MicroGPUs += old.MicroGPUsAt(now)
	} else {
		t.forgetOldUse(now)
	}
	t.put(TableRecentUse, use)
}

// forgetOldUse deletes the records that have decayed to nothing, which takes about a week.
func (t *tx) forgetOldUse(now cluster.Time) {
	for _, use := range t.RecentUses() {
		if use.MicroGPUsAt(now) == 0 {
			t.delete(TableRecentUse, use)
		}
	}
}
