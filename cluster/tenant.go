package cluster

import (
	"fmt"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Tenant limits.
const (
	MaxNamespaces   = 10_000
	MaxQuotas       = 10_000
	MaxDescription  = 256      // bytes in the description of a namespace, quota or node pool
	MaxTenantMeta   = 16 << 10 // bytes in the meta keys and values of a namespace or node pool
	MaxQuotaDevices = 64       // device limits per quota
	MaxTenantList   = 256      // drivers or node pools listed by a namespace

	// MaxDeadJobs limits the dead jobs that can be deleted along with their namespace.
	MaxDeadJobs = 10_000
)

// Default limits on what a namespace keeps in the state. By default, the region keeps up to 100,000 finished jobs.
const (
	DefaultMaxJobs    = 200_000
	DefaultMaxStateMB = 128
	DefaultMaxModelGB = 4096
)

// SystemNamespace holds the jobs of the add-ons.
const SystemNamespace = "rxvision-system"

// maxStateLimit limits rx_max_jobs and rx_max_state_mb.
const maxStateLimit = 1_000_000_000

// MaxBorrowPercent limits rx_borrow_percent.
const MaxBorrowPercent = 100_000

// Namespace is a tenant. It owns jobs and their allocations, and may have a quota.
type Namespace struct {
	Name                  string
	Description           string
	Quota                 string // by name; "": none
	Capabilities          *NamespaceCapabilities
	NodePoolConfiguration *NamespaceNodePools
	Meta                  map[string]string
	CreateIndex           uint64
	ModifyIndex           uint64
}

// NamespaceCapabilities restricts a namespace's task drivers. A driver must be listed in EnabledTaskDrivers, unless
// that list is empty. Drivers in DisabledTaskDrivers are always rejected.
type NamespaceCapabilities struct {
	EnabledTaskDrivers  []string
	DisabledTaskDrivers []string

	// The network modes of groups are restricted in the same way.
	EnabledNetworkModes  []string `json:",omitempty"`
	DisabledNetworkModes []string `json:",omitempty"`
}

// NamespaceNodePools restricts a namespace's node pools with glob patterns. Only one of the Allowed and Denied lists
// may be set. The Allowed list implicitly includes the Default pool.
type NamespaceNodePools struct {
	Default         string // for jobs that specify no pool
	Allowed, Denied []string
}

// Quota limits the combined resource usage of one or more namespaces.
type Quota struct {
	Name        string
	Description string
	Limits      []*QuotaLimit // at most one, for this region
	CreateIndex uint64
	ModifyIndex uint64
}

// QuotaLimit holds the limits for one region. A nil or zero value means unlimited. A negative value forbids any use of
// the resource.
type QuotaLimit struct {
	Region      string
	CPU         *int64 // MHz
	MemoryMB    *int64
	MemoryMaxMB *int64
	Devices     []*QuotaDevice
}

// QuotaDevice limits the use of devices named TYPE, VENDOR/TYPE or VENDOR/TYPE/NAME. If TYPE ends in -milli or -mib,
// Count is in thousandths or MiB. A Count of 0 forbids any use. Devices that the quota does not list are unlimited.
//
// Usage is counted in both units. A whole device counts as 1000 thousandths and as all of its memory. A share counts as
// the memory that it holds, and as the larger of its fractions of the device's time and memory. For example, a share
// with 25% of the time and 50% of the memory counts as 500 thousandths.
//
// A limit of 4 nvidia/gpu equals a limit of 4000 nvidia/gpu-milli. Both allow four whole GPUs or sixteen quarter
// shares.
type QuotaDevice struct {
	Name  string
	Count int64
}

// Cohort returns the name of the namespace's cohort, or "".
func (n *Namespace) Cohort() string { return n.Meta[MetaCohort] }

// MaxPriority returns the highest priority that jobs of the namespace may have.
func (n *Namespace) MaxPriority() int {
	v, err := strconv.Atoi(n.Meta[MetaMaxPriority])
	if err != nil {
		return MaxPriority // unset; validation rejects malformed values
	}
	return v
}

// Preemptible reports whether all of the job's groups may be preempted to reclaim borrowed quota. Only such jobs can
// borrow.
func (j *Job) Preemptible() bool {
	for _, g := range j.TaskGroups {
		if g.Preempt == nil || !g.Preempt.Reclaim {
			return false
		}
	}
	return true
}

var (
	tenantName = regexp.MustCompile(`^[a-zA-Z0-9-]{1,128}$`)
	groupName  = regexp.MustCompile(`^[a-zA-Z0-9_-]{1,128}$`)
)

func metaSize(meta map[string]string) (size int) {
	for k, v := range meta {
		size += len(k) + len(v)
	}
	return size
}

// Problems returns the namespace's validation errors.
func (n *Namespace) Problems() (problems []string) {
	report := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	if !tenantName.MatchString(n.Name) {
		report("invalid name %q. Must match regex %s", n.Name, tenantName)
	}
	if len(n.Description) > MaxDescription {
		report("description longer than %d", MaxDescription)
	}
	if n.Quota != "" && !tenantName.MatchString(n.Quota) {
		report("invalid quota %q", n.Quota)
	}
	if size := metaSize(n.Meta); size > MaxTenantMeta {
		report("meta has %d bytes; at most %d are allowed", size, MaxTenantMeta)
	}
	cohort, grouped := n.Meta[MetaCohort]
	if grouped && !groupName.MatchString(cohort) {
		report("meta.%s: invalid cohort name %q: use 1 to 128 letters, digits, - and _", MetaCohort, cohort)
	}
	if grouped && n.Quota == "" {
		report("meta.%s: a namespace in a cohort needs a quota", MetaCohort)
	}
	for _, key := range MetaKeys {
		if value, found := n.Meta[key.Name]; found && key.Level == LevelNamespace {
			if err := key.Type.Check(value); err != nil {
				report("meta.%s: %v", key.Name, err)
			}
		}
	}
	for _, key := range []string{MetaBorrowPercent, MetaLendPercent} {
		if _, found := n.Meta[key]; found && !grouped {
			report("meta.%s: requires %s", key, MetaCohort)
		}
	}
	if c := n.Capabilities; c != nil && len(c.EnabledTaskDrivers)+len(c.DisabledTaskDrivers) > MaxTenantList {
		report("capabilities name more than %d task drivers", MaxTenantList)
	}
	n.checkNetworkSettings(report)
	n.checkPatterns(report)
	n.checkConsulPatterns(report)
	n.checkCSIPatterns(report)
	if p := n.NodePoolConfiguration; p != nil {
		if len(p.Allowed) > 0 && len(p.Denied) > 0 {
			report("node_pool_config: allowed and denied are mutually exclusive")
		}
		if len(p.Allowed)+len(p.Denied) > MaxTenantList {
			report("node_pool_config names more than %d node pools", MaxTenantList)
		}
		for _, glob := range slices.Concat(p.Allowed, p.Denied) {
			if _, err := path.Match(glob, ""); err != nil {
				report("node_pool_config: invalid glob pattern %q", glob)
			}
		}
		if p.Default != "" && matchesAny(p.Denied, p.Default) {
			report("node_pool_config: the default node pool %q is denied", p.Default)
		}
	}
	return problems
}

// checkPatterns reports the faults in the namespace's limits on state, and in the names that it may use in
// other systems.
func (n *Namespace) checkPatterns(report func(format string, args ...any)) {
	for _, key := range []string{MetaConsulServices, MetaCSIExternalIDs, MetaCSIOptions} {
		for _, glob := range splitList(n.Meta[key]) {
			if _, err := path.Match(glob, ""); err != nil {
				report("meta.%s: invalid glob pattern %q", key, glob)
			}
		}
	}
}

// AllowsExternalID reports whether an operator lets the namespace use a volume or snapshot at a plugin's provider.
func (n *Namespace) AllowsExternalID(pluginID, id string) bool {
	return matchesAny(splitList(n.Meta[MetaCSIExternalIDs]), pluginID+":"+id)
}

// AllowsCSIOption reports whether an operator lets the namespace pass an option to a plugin. A value that contains
// ".." could leave the directory that a pattern names, so it needs a grant for the whole key.
func (n *Namespace) AllowsCSIOption(pluginID, key, value string) bool {
	globs := splitList(n.Meta[MetaCSIOptions])
	name := pluginID + ":" + key
	if strings.Contains(key, "=") { // it could pose as a key with a value
		return false
	}
	return matchesAny(globs, name) || !strings.Contains(value, "..") && matchesAny(globs, name+"="+value)
}

// splitList splits a meta value at commas and spaces.
func splitList(text string) []string { return strings.Fields(strings.ReplaceAll(text, ",", " ")) }

// checkCSIPatterns reports the patterns that could match nothing because they lack a plugin.
func (n *Namespace) checkCSIPatterns(report func(format string, args ...any)) {
	for _, key := range []string{MetaCSIExternalIDs, MetaCSIOptions} {
		for _, glob := range splitList(n.Meta[key]) {
			if plugin, rest, _ := strings.Cut(glob, ":"); plugin == "" || rest == "" {
				report(`meta.%s: %q needs a plugin's ID, a colon and a pattern, such as "ebs:*"`, key, glob)
			}
		}
	}
}

func matchesAny(globs []string, name string) bool {
	return slices.ContainsFunc(globs, func(glob string) bool { ok, _ := path.Match(glob, name); return ok })
}

// JobProblems returns a problem for each of the job's drivers, network modes or node pools that the namespace forbids.
func (n *Namespace) JobProblems(j *Job) (problems []string) {
	if c := n.Capabilities; c != nil {
		for _, g := range j.TaskGroups {
			for _, t := range g.Tasks {
				if len(c.EnabledTaskDrivers) > 0 && !slices.Contains(c.EnabledTaskDrivers, t.Driver) ||
					slices.Contains(c.DisabledTaskDrivers, t.Driver) {
					problems = append(problems,
						fmt.Sprintf("group.%s.task.%s.driver: task driver %q is not allowed in namespace %q by its capabilities",
							g.Name, t.Name, t.Driver, n.Name))
				}
			}
		}
	}
	for _, g := range j.TaskGroups {
		problems = append(problems, n.networkProblems(g)...)
	}
	if pool := poolOrDefault(j.NodePool); !n.AllowsPool(pool) {
		problems = append(problems,
			fmt.Sprintf("node_pool: node pool %q is not allowed in namespace %q by its node_pool_config", pool, n.Name))
	}
	return problems
}

// GroupProblems is like JobProblems for one of the job's groups.
func (n *Namespace) GroupProblems(j *Job, g *TaskGroup) []string {
	part := *j
	part.TaskGroups = []*TaskGroup{g}
	return n.JobProblems(&part)
}

// AllowsPool reports whether the namespace may use a node pool.
func (n *Namespace) AllowsPool(pool string) bool { return n.NodePoolConfiguration.Allows(pool) }

// Allows reports whether the rules permit a node pool, where "" is the default pool. p may be nil.
//
// Permission for NodePoolAll only lets a job ask for it. Each node's own pool must be permitted too.
func (p *NamespaceNodePools) Allows(pool string) bool {
	switch pool = poolOrDefault(pool); {
	case p == nil:
		return true
	case len(p.Allowed) > 0:
		return pool == p.Default || matchesAny(p.Allowed, pool)
	default:
		return !matchesAny(p.Denied, pool)
	}
}

// Problems returns the quota's validation errors.
func (q *Quota) Problems() (problems []string) {
	report := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	if !tenantName.MatchString(q.Name) {
		report("invalid name %q. Must match regex %s", q.Name, tenantName)
	}
	if len(q.Description) > MaxDescription {
		report("description longer than %d", MaxDescription)
	}
	if len(q.Limits) == 0 {
		report("must provide at least one quota limit")
	}
	if len(q.Limits) > 1 {
		report("has %d limits; only one is allowed per region", len(q.Limits))
	}
	for i, l := range q.Limits {
		if l == nil {
			report("limit[%d] is null", i)
			continue
		}
		if len(l.Devices) > MaxQuotaDevices {
			report("limit[%d]: limits more than %d devices", i, MaxQuotaDevices)
		}
		type limited struct {
			device string
			memory bool // the limit is on the devices' memory, not on their number
		}
		seen := map[limited]string{}
		for _, d := range l.Devices {
			switch {
			case d == nil || !validDeviceName(d.Name):
				report("limit[%d]: a device must be named TYPE, VENDOR/TYPE or VENDOR/TYPE/NAME", i)
				continue
			case d.Count < 0 || d.Count > maxDeviceCount:
				report("limit[%d].device.%s.count: is %d; it must be between 0 and %d", i, d.Name, d.Count, maxDeviceCount)
			}
			device, _, mib := (&RequestedDevice{Name: d.Name, Count: 1}).Share()
			key := limited{device, mib > 0}
			if other, twice := seen[key]; twice {
				report("limit[%d].device.%s: duplicates the limit on %s; remove one of them", i, d.Name, other)
			}
			seen[key] = d.Name
		}
	}
	return problems
}

// maxDeviceCount limits QuotaDevice.Count so that converting it to thousandths cannot overflow.
const maxDeviceCount = 1 << 40

// validDeviceName reports whether name has the form TYPE, VENDOR/TYPE or VENDOR/TYPE/NAME.
func validDeviceName(name string) bool {
	return len(name) <= 128 && strings.Count(name, "/") <= 2 && !slices.Contains(strings.Split(name, "/"), "")
}
