package state

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// Namespaces are a region's tenants. A quota limits the combined usage of the namespaces that refer to it. Namespaces
// in a cohort can borrow each other's unused quota.
//
// https://developer.hashicorp.com/nomad/docs/other-specifications/namespace
// https://developer.hashicorp.com/nomad/docs/other-specifications/quota

// Tenant tables.
const (
	TableNamespaces = "namespaces"
	TableQuotas     = "quotas"
)

// UpsertNamespaces creates or replaces namespaces.
type UpsertNamespaces struct {
	Stamp
	Namespaces []*cluster.Namespace
}

// DeleteNamespaces removes namespaces that contain only dead jobs.
type DeleteNamespaces struct {
	Stamp
	Names []string
}

// UpsertQuotas creates or replaces quotas. Lowering a limit does not stop running allocations.
type UpsertQuotas struct {
	Stamp
	Quotas []*cluster.Quota
}

// DeleteQuotas removes quotas that no namespace uses.
type DeleteQuotas struct {
	Stamp
	Names []string
}

func (*UpsertNamespaces) kind() Kind { return KindUpsertNamespaces }
func (*DeleteNamespaces) kind() Kind { return KindDeleteNamespaces }
func (*UpsertQuotas) kind() Kind     { return KindUpsertQuotas }
func (*DeleteQuotas) kind() Kind     { return KindDeleteQuotas }

var namespaceTable = &Table{
	Name: TableNamespaces, Record: 64, New: func() any { return new(cluster.Namespace) },
	key: func(v any) string { return v.(*cluster.Namespace).Name },
	by: map[string]func(any) string{
		"quota":  func(v any) string { return v.(*cluster.Namespace).Quota },
		"cohort": func(v any) string { return v.(*cluster.Namespace).Cohort() },
		"consul": func(v any) string {
			if n := v.(*cluster.Namespace); n.Meta[cluster.MetaConsulServices] != "" {
				return n.Name
			}
			return ""
		},
	},
}

var quotaTable = &Table{
	Name: TableQuotas, Record: 214, New: func() any { return new(cluster.Quota) },
	key: func(v any) string { return v.(*cluster.Quota).Name },
}

// defaultNamespace is used until an operator configures the default namespace.
var defaultNamespace = &cluster.Namespace{
	Name: cluster.DefaultNamespace, Description: "Default shared namespace", CreateIndex: 1, ModifyIndex: 1,
}

// Namespace returns a namespace by name. The default namespace always exists.
func (s *Snapshot) Namespace(ws WatchSet, name string) *cluster.Namespace {
	n := first[cluster.Namespace](s.txn, ws, TableNamespaces, "id", name)
	if n == nil && name == cluster.DefaultNamespace {
		return defaultNamespace
	}
	return n
}

// Namespaces returns the namespaces whose name starts with prefix, sorted by name.
func (s *Snapshot) Namespaces(ws WatchSet, prefix string) []*cluster.Namespace {
	all := list[cluster.Namespace](s.txn, ws, TableNamespaces, "id_prefix", prefix)
	if strings.HasPrefix(cluster.DefaultNamespace, prefix) {
		at, found := slices.BinarySearchFunc(all, cluster.DefaultNamespace, func(n *cluster.Namespace, name string) int {
			return strings.Compare(n.Name, name)
		})
		if !found {
			all = slices.Insert(all, at, defaultNamespace)
		}
	}
	return all
}

// Quota returns a quota by name.
func (s *Snapshot) Quota(ws WatchSet, name string) *cluster.Quota {
	return first[cluster.Quota](s.txn, ws, TableQuotas, "id", name)
}

// Quotas returns the quotas whose name starts with prefix, sorted by name.
func (s *Snapshot) Quotas(ws WatchSet, prefix string) []*cluster.Quota {
	return list[cluster.Quota](s.txn, ws, TableQuotas, "id_prefix", prefix)
}

// QuotaNamespaces returns the namespaces that use a quota, sorted by name.
func (s *Snapshot) QuotaNamespaces(ws WatchSet, quota string) []*cluster.Namespace {
	return list[cluster.Namespace](s.txn, ws, TableNamespaces, "quota", quota)
}

// metaNumber returns a number from the namespace's meta, or fallback if it is unset.
func metaNumber(n *cluster.Namespace, key string, fallback int64) int64 {
	v, err := strconv.ParseInt(n.Meta[key], 10, 64)
	if err != nil {
		return fallback // unset; validation rejects malformed values
	}
	return v
}

func tenantError(what, name string, problems []string) *cluster.Error {
	if len(problems) == 0 {
		return nil
	}
	return cluster.Errorf(cluster.CodeInvalid, "%s %.200q: %s", what, name, strings.Join(problems, "\n"))
}

func (t *tx) upsertNamespaces(c *UpsertNamespaces) *cluster.Error {
	for _, n := range c.Namespaces {
		if n == nil {
			return cluster.Errorf(cluster.CodeInvalid, "a namespace is missing")
		}
		if rejected := tenantError("namespace", n.Name, n.Problems()); rejected != nil {
			return rejected
		}
		if n.Quota != "" && t.Quota(nil, n.Quota) == nil {
			return cluster.Errorf(cluster.CodeInvalid, "namespace %q using non-existent quota %q", n.Name, n.Quota)
		}
		for _, other := range t.QuotaNamespaces(nil, n.Quota) {
			inCohort := n.Cohort() != "" || other.Cohort() != ""
			if n.Quota != "" && other.Name != n.Name && inCohort {
				return cluster.Errorf(cluster.CodeInvalid,
					"namespaces %q and %q cannot share quota %q: each namespace in a cohort needs its own quota",
					n.Name, other.Name, n.Quota)
			}
		}
		n.CreateIndex = t.index
		n.ModifyIndex = t.index
		switch old := t.Namespace(nil, n.Name); {
		case old != nil:
			n.CreateIndex = old.CreateIndex
			t.evalAllowed(old, n)
			t.updateRunLimits(old, n)
			if n.MaxStopTime() != old.MaxStopTime() {
				t.resend(t.UnfinishedAllocs(n.Name)...)
			}
		case t.batch.rows(namespaceTable).Len() >= cluster.MaxNamespaces:
			return cluster.Errorf(cluster.CodeTooLarge, "limit of %d namespaces reached", cluster.MaxNamespaces)
		}
		t.put(TableNamespaces, n)
		t.lowerPriorities(n)
		t.releaseAssignedNames(n)
	}
	t.touch(IndexCapacity) // a new quota or cohort may allow more placements
	return nil
}

// evalAllowed evaluates the system jobs to which a namespace's new rules allow more than its old ones. Unlike other
// jobs, they have no blocked evaluation that would notice.
func (t *tx) evalAllowed(old, n *cluster.Namespace) {
	if t.stamp.Rules < thirdRules {
		return
	}
	gainsPool := slices.ContainsFunc(t.NodePools(nil, ""), func(p *cluster.NodePool) bool {
		return n.AllowsPool(p.Name) && !old.AllowsPool(p.Name)
	})
	var keys []cluster.JobKey
	for _, j := range t.PerNodeJobs(nil) {
		if j.Namespace != n.Name {
			continue
		}
		remaining := n.JobProblems(j)
		lifted := slices.ContainsFunc(old.JobProblems(j), func(p string) bool { return !slices.Contains(remaining, p) })
		if (lifted || gainsPool && j.NodePool == cluster.NodePoolAll) && !t.reuseEval(j) {
			keys = append(keys, j.Key())
		}
	}
	t.evalJobs(keys, cluster.TriggerNodeUpdate, nil)
}

// lowerPriorities caps the priorities of existing job versions and open evaluations at the namespace's maximum. It
// creates no new versions, so nothing is redeployed or restarted. Raising the maximum later does not restore the
// original priorities.
func (t *tx) lowerPriorities(n *cluster.Namespace) {
	limit := n.MaxPriority()
	if limit == cluster.MaxPriority {
		return
	}
	for _, v := range list[cluster.Job](t.txn, nil, TableJobVersions, "id_prefix", n.Name, "") {
		if v.Priority > maxPriority(n, v) {
			lower := *v
			lower.Priority = limit
			t.putVersion(&lower)
		}
	}
	var lowered []*cluster.Evaluation
	for _, e := range t.OpenEvals(nil) {
		if e.Namespace == n.Name && e.Priority > maxPriority(n, t.Job(nil, e.JobKey())) {
			lower := *e
			lower.Priority = limit
			lowered = append(lowered, &lower)
		}
	}
	t.putEvals(lowered)
}

func (t *tx) deleteNamespaces(c *DeleteNamespaces) *cluster.Error {
	for _, name := range c.Names {
		if name == cluster.DefaultNamespace {
			return cluster.Errorf(cluster.CodeInvalid, "can not delete default namespace")
		}
		n := t.Namespace(nil, name)
		if n == nil {
			return cluster.Errorf(cluster.CodeNotFound, "namespace %q not found", name)
		}
		if held := t.usageOf(name).Allocs; held > 0 {
			// Terraform's Nomad provider retries only if the error contains "has non-terminal jobs".
			return cluster.Errorf(cluster.CodeInvalid,
				"namespace %q has non-terminal jobs: %d allocations have not finished", name, held)
		}
		if volumes := t.countInNamespace(TableHostVolumes, name); volumes > 0 {
			return cluster.Errorf(cluster.CodeInvalid, "namespace %q has %d host volumes: delete them first", name, volumes)
		}
		if variables := len(t.Variables(nil, name, "")); variables > 0 {
			return cluster.Errorf(cluster.CodeInvalid, "namespace %q has %d variables: purge them first", name, variables)
		}
		if volumes := t.countInNamespace(TableCSIVolumes, name); volumes > 0 {
			return cluster.Errorf(cluster.CodeInvalid, "namespace %q has %d CSI volumes: deregister them first", name, volumes)
		}
		hasFiles := func(set *cluster.CheckpointSet) bool { return len(set.Stored) > 0 }
		if t.stamp.Rules >= fourthRules && slices.ContainsFunc(t.CheckpointSets(nil, name), hasFiles) {
			return cluster.Errorf(cluster.CodeInvalid,
				"namespace %q has checkpoints: delete them first, with `rxvision checkpoint delete`", name)
		}
		var live []string
		jobs := t.Jobs(nil, name, "")
		for _, j := range jobs {
			if j.Status != cluster.JobStatusDead {
				live = append(live, j.ID)
			}
		}
		switch {
		case len(live) > 0:
			return cluster.Errorf(cluster.CodeInvalid, "namespace %q has non-terminal jobs: %s (%d in total)",
				name, strings.Join(live[:min(len(live), 10)], ", "), len(live))
		case len(jobs) > cluster.MaxDeadJobs:
			return cluster.Errorf(cluster.CodeInvalid,
				"namespace %q has %d dead jobs, but at most %d can be deleted with it: run `nomad system gc` first",
				name, len(jobs), cluster.MaxDeadJobs)
		}
		if rejected := t.unshareModels(name); rejected != nil {
			return rejected
		}
		for _, j := range jobs {
			t.purgeJob(j)
		}
		if t.stamp.Rules >= fifthRules {
			t.reapNamespace(name)
		}
		for _, claim := range t.ConsulNames(name) {
			t.delete(TableConsulNames, claim)
		}
		for _, set := range t.CheckpointSets(nil, name) {
			t.delete(TableCheckpoints, set)
		}
		t.unlinkModels(name)
		t.delete(TableNamespaces, n)
	}
	t.touch(IndexCapacity) // deleting a cohort member changes how much the others can borrow
	return nil
}

func (t *tx) upsertQuotas(c *UpsertQuotas) *cluster.Error {
	for _, q := range c.Quotas {
		if q == nil {
			return cluster.Errorf(cluster.CodeInvalid, "a quota is missing")
		}
		if rejected := tenantError("quota", q.Name, q.Problems()); rejected != nil {
			return rejected
		}
		q.CreateIndex = t.index
		q.ModifyIndex = t.index
		switch old := t.Quota(nil, q.Name); {
		case old != nil:
			q.CreateIndex = old.CreateIndex
		case t.batch.rows(quotaTable).Len() >= cluster.MaxQuotas:
			return cluster.Errorf(cluster.CodeTooLarge, "limit of %d quotas reached", cluster.MaxQuotas)
		}
		t.put(TableQuotas, q)
	}
	t.touch(IndexCapacity)
	return nil
}

func (t *tx) deleteQuotas(c *DeleteQuotas) *cluster.Error {
	for _, name := range c.Names {
		q := t.Quota(nil, name)
		if q == nil {
			return cluster.Errorf(cluster.CodeNotFound, "quota %q not found", name)
		}
		if users := t.QuotaNamespaces(nil, name); len(users) > 0 {
			var names []string
			for _, n := range users[:min(len(users), 10)] {
				names = append(names, n.Name)
			}
			return cluster.Errorf(cluster.CodeInvalid,
				"quota %q is used by %d namespaces: %s", name, len(users), strings.Join(names, ", "))
		}
		t.delete(TableQuotas, q)
	}
	return nil
}

// Admits returns an error if the job may not be registered in its namespace.
func (s *Snapshot) Admits(j *cluster.Job) error {
	if rejected := s.checkTenant(j); rejected != nil {
		return rejected
	}
	if problems := s.consulNameProblems(j); problems != nil {
		return cluster.Errorf(cluster.CodeInvalid, "%s", strings.Join(problems, "\n"))
	}
	return nil
}

// AllowsCanaryQuery reports whether the servers may run the Prometheus queries of a namespace's jobs.
func (s *Snapshot) AllowsCanaryQuery(namespace string) bool {
	n := s.Namespace(nil, namespace)
	return n != nil && n.Meta[cluster.MetaAllowCanaryQuery] == "true" || s.singleUser()
}

// checkTenant rejects a job if it violates its namespace's restrictions or serves a model without permission.
func (s *Snapshot) checkTenant(j *cluster.Job) *cluster.Error {
	n := s.Namespace(nil, j.Namespace)
	if n == nil {
		return cluster.Errorf(cluster.CodeInvalid,
			"nonexistent namespace %q: create it first with `rxvision team add %s`",
			j.Namespace, j.Namespace)
	}
	problems := slices.Concat(n.JobProblems(j), priorityProblems(n, j), s.forbiddenModels(j))
	if problems != nil {
		return cluster.Errorf(cluster.CodeInvalid, "%s", strings.Join(problems, "\n"))
	}
	return nil
}

// AdmitsRestart returns an error if an allocation's namespace no longer allows its drivers, network mode or node pool.
func (s *Snapshot) AdmitsRestart(a *cluster.Allocation) error {
	n := s.Namespace(nil, a.Namespace)
	version := s.JobVersion(nil, a.JobKey(), a.JobVersion)
	if n == nil || version == nil || version.Group(a.TaskGroup) == nil {
		return nil // the allocation has ended, which its node reports
	}
	if n.DeniesHostNetwork() && a.NetworkMode() == cluster.NetworkHost {
		return cluster.Errorf(cluster.CodeInvalid, "cannot restart allocation %s, which is still on the node's network: "+
			"stop it, and its replacement gets a private network", a.ID)
	}
	j := *version
	if node := s.Node(nil, a.NodeID); node != nil {
		j.NodePool = node.NodePool // the job's may be "all"
	}
	if problems := n.GroupProblems(&j, j.Group(a.TaskGroup)); problems != nil {
		return cluster.Errorf(cluster.CodeInvalid, "cannot restart allocation %s: %s", a.ID, strings.Join(problems, "\n"))
	}
	return nil
}

// checkChild validates a child job that is about to be dispatched or launched. The parent passed the same checks at
// registration, but the namespace's rules may have changed since then.
func (t *tx) checkChild(j *cluster.Job) *cluster.Error {
	if t.stamp.Rules >= thirdRules {
		before := t.Footprint(j.Namespace)
		after := Footprint{Namespace: j.Namespace, Jobs: before.Jobs + 1, Bytes: before.Bytes + int64(j.SpecSize())}
		return cmp.Or(t.checkTenant(j), t.checkFootprint(before, after, t.stamp.Rules))
	}
	n := t.Namespace(nil, j.Namespace)
	if problems := append(priorityProblems(n, j), t.forbiddenModels(j)...); problems != nil {
		return cluster.Errorf(cluster.CodeInvalid, "%s", strings.Join(problems, "\n"))
	}
	return nil
}

// maxPriority returns the namespace's maximum, or the higher priority that an operator has given to j. j may be nil.
func maxPriority(n *cluster.Namespace, j *cluster.Job) int {
	if j != nil && j.PriorityGranted {
		return max(j.Priority, n.MaxPriority())
	}
	return n.MaxPriority()
}

// priorityProblems returns a problem if the job's priority exceeds its maximum.
func priorityProblems(n *cluster.Namespace, j *cluster.Job) []string {
	if limit := maxPriority(n, j); j.Priority > limit {
		return []string{
			fmt.Sprintf("priority: is %d; namespace %q allows at most %d (%s)", j.Priority, n.Name, limit,
				cluster.MetaMaxPriority),
		}
	}
	return nil
}

// grant reports whether a plan's placements on one node fit the namespace's quota. If so, it charges them to the
// allowance. Reducing usage is always allowed.
func (t *tx) grant(a *Allowance, job *cluster.Job, place []*cluster.Allocation) bool {
	by := &Usage{}
	for _, p := range place {
		by.count(p.AllocatedResources, job.Preemptible(), 1)
		if old := t.Alloc(nil, p.ID); old != nil && old.Occupies() {
			by.count(old.AllocatedResources, t.preemptible(old), -1)
		}
	}
	if a.Exceeded(by) != nil {
		return false
	}
	a.Take(by)
	return true
}

// checkTenants reports invalid namespaces and quotas, and dangling references to them.
func (s *Snapshot) checkTenants(maxIndex uint64, report func(string, ...any)) {
	for _, n := range s.Namespaces(nil, "") {
		if problems := n.Problems(); problems != nil || n.ModifyIndex > max(maxIndex, 1) {
			report("namespace %s: modify index %d (state is at %d), %v", n.Name, n.ModifyIndex, maxIndex, problems)
		}
		if n.Quota != "" && s.Quota(nil, n.Quota) == nil {
			report("namespace %s: quota %s does not exist", n.Name, n.Quota)
		}
		if shared := s.QuotaNamespaces(nil, n.Quota); n.Quota != "" && n.Cohort() != "" && len(shared) > 1 {
			report("namespace %s is in a cohort but shares quota %s", n.Name, n.Quota)
		}
	}
	for _, m := range s.Models(nil) {
		for _, name := range append([]string{m.Namespace}, m.AllowedNamespaces...) {
			if name != "" && name != cluster.AllNamespaces && s.Namespace(nil, name) == nil {
				report("model %s refers to nonexistent namespace %s", m.Name, name)
			}
		}
	}
	for _, q := range s.Quotas(nil, "") {
		if problems := q.Problems(); problems != nil || q.ModifyIndex > maxIndex {
			report("quota %s: modify index %d (state is at %d), %v", q.Name, q.ModifyIndex, maxIndex, problems)
		}
	}
	known := ""
	for _, j := range s.Jobs(nil, "*", "") {
		if j.Namespace != known && s.Namespace(nil, j.Namespace) == nil {
			report("job %s is in nonexistent namespace %s", j.ID, j.Namespace)
		}
		known = j.Namespace
	}
	s.checkUsage(report)
	s.checkFootprints(report)
}
