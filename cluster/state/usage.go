package state

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/internal/sorted"
)

// tableUsage holds the Usage of each namespace with live allocations. It is derived data: snapshots omit it and a
// restore recomputes it.
const tableUsage = "usage"

var usageTable = &Table{
	Name: tableUsage, New: func() any { return new(Usage) },
	key: func(v any) string { return v.(*Usage).Namespace },
}

// Amounts is a sum of allocated resources.
type Amounts struct {
	CPU         int64 // MHz
	MemoryMB    int64
	MemoryMaxMB int64 // a task with no higher limit contributes its MemoryMB
	Devices     []DeviceAmount
}

// DeviceAmount is the usage of one kind of device, in thousandths and MiB. See QuotaDevice for how it is counted.
type DeviceAmount struct {
	Vendor, Type, Name string
	Milli, MiB         int64
}

// Usage is the total of the resources held by a namespace's allocations. An allocation counts until it has finished
// on its node, regardless of its desired status.
type Usage struct {
	Namespace string
	Allocs    int64
	Total     Amounts
	Firm      Amounts // non-preemptible part of Total
}

// NewUsage returns the usage of a single allocation with the given resources.
func NewUsage(namespace string, res *cluster.AllocatedResources, preemptible bool) *Usage {
	u := &Usage{Namespace: namespace}
	u.count(res, preemptible, 1)
	return u
}

// Add adds o to u if by is 1, and subtracts it if by is -1.
func (u *Usage) Add(o *Usage, by int64) {
	u.Allocs += by * o.Allocs
	u.Total.add(&o.Total, by)
	u.Firm.add(&o.Firm, by)
}

// Clone returns a deep copy.
func (u *Usage) Clone() *Usage {
	c := *u
	c.Total.Devices, c.Firm.Devices = slices.Clone(u.Total.Devices), slices.Clone(u.Firm.Devices)
	return &c
}

func (u *Usage) equal(o *Usage) bool {
	return u.Namespace == o.Namespace && u.Allocs == o.Allocs && u.Total.equal(&o.Total) && u.Firm.equal(&o.Firm)
}

func (u *Usage) count(res *cluster.AllocatedResources, preemptible bool, by int64) {
	u.Allocs += by
	u.Total.count(res, by)
	if !preemptible {
		u.Firm.count(res, by)
	}
}

func (a *Amounts) equal(o *Amounts) bool {
	return a.CPU == o.CPU && a.MemoryMB == o.MemoryMB && a.MemoryMaxMB == o.MemoryMaxMB &&
		slices.Equal(a.Devices, o.Devices)
}

func (a *Amounts) add(o *Amounts, by int64) {
	a.CPU += by * o.CPU
	a.MemoryMB += by * o.MemoryMB
	a.MemoryMaxMB += by * o.MemoryMaxMB
	for _, d := range o.Devices {
		d.Milli = by * d.Milli
		d.MiB = by * d.MiB
		a.addDevice(d)
	}
}

// addDevice adds d, keeping a.Devices sorted and free of zero entries.
func (a *Amounts) addDevice(d DeviceAmount) {
	i, found := slices.BinarySearchFunc(a.Devices, d, func(x, y DeviceAmount) int {
		for _, c := range [...]int{strings.Compare(x.Vendor, y.Vendor), strings.Compare(x.Type, y.Type)} {
			if c != 0 {
				return c
			}
		}
		return strings.Compare(x.Name, y.Name)
	})
	if !found {
		a.Devices = slices.Insert(a.Devices, i, d)
	} else {
		a.Devices[i].Milli += d.Milli
		a.Devices[i].MiB += d.MiB
	}
	if a.Devices[i].Milli == 0 && a.Devices[i].MiB == 0 {
		a.Devices = slices.Delete(a.Devices, i, i+1)
	}
}

func (a *Amounts) count(res *cluster.AllocatedResources, by int64) {
	if res == nil {
		return
	}
	for _, t := range res.Tasks {
		a.CPU += by * t.Cpu.CpuShares
		a.MemoryMB += by * t.Memory.MemoryMB
		a.MemoryMaxMB += by * max(t.Memory.MemoryMB, t.Memory.MemoryMaxMB)
		for _, d := range t.Devices {
			milli, mib := deviceAmount(d)
			a.addDevice(DeviceAmount{d.Vendor, d.Type, d.Name, by * milli, by * mib})
		}
	}
}

// deviceAmount returns how much d counts against a quota, in thousandths of a device and in MiB. Converting a share of
// memory to thousandths requires the device's total memory, which older records lack. In those records, a share that
// specifies only memory counts as a whole device.
func deviceAmount(d *cluster.AllocatedDevice) (milli, mib int64) {
	switch {
	case !d.Shared():
		n := int64(len(d.DeviceIDs))
		return n * cluster.WholeMilli, n * d.MemoryMiB
	case d.MemoryMiB > 0:
		return max(d.Milli, (d.MiB*cluster.WholeMilli+d.MemoryMiB-1)/d.MemoryMiB), d.MiB
	case d.Milli > 0:
		return d.Milli, d.MiB
	}
	return cluster.WholeMilli, d.MiB
}

// DeviceNamed parses TYPE, VENDOR/TYPE or VENDOR/TYPE/NAME into an AllocatedDevice. All other fields are left empty.
func DeviceNamed(name string) *cluster.AllocatedDevice {
	parts := strings.SplitN(name, "/", 3)
	switch len(parts) {
	case 1:
		return &cluster.AllocatedDevice{Type: parts[0]}
	case 2:
		return &cluster.AllocatedDevice{Vendor: parts[0], Type: parts[1]}
	}
	return &cluster.AllocatedDevice{Vendor: parts[0], Type: parts[1], Name: parts[2]}
}

// dimension is a resource that a quota can limit.
type dimension struct {
	name string // cpu, memory, memory_max; or TYPE, VENDOR/TYPE or VENDOR/TYPE/NAME of devices
	unit unit
}

type unit int

const (
	unitPlain unit = iota // MHz of CPU or MiB of host memory
	unitMilli             // thousandths of devices
	unitMiB               // MiB of device memory
)

// deviceDimension returns the dimension of a device limit.
func deviceDimension(name string) dimension {
	base, _, mib := (&cluster.RequestedDevice{Name: name, Count: 1}).Share()
	if mib > 0 {
		return dimension{base, unitMiB}
	}
	return dimension{base, unitMilli}
}

// of returns how much of resource d the amounts contain.
func (d dimension) of(a *Amounts) (n int64) {
	switch d {
	case dimension{name: "cpu"}:
		return a.CPU
	case dimension{name: "memory"}:
		return a.MemoryMB
	case dimension{name: "memory_max"}:
		return a.MemoryMaxMB
	}
	for i := range a.Devices {
		x := &a.Devices[i]
		switch {
		case !x.matches(d.name):
		case d.unit == unitMiB:
			n += x.MiB
		default:
			n += x.Milli
		}
	}
	return n
}

// matches reports whether x matches name, which is TYPE, VENDOR/TYPE or VENDOR/TYPE/NAME.
func (x *DeviceAmount) matches(name string) bool {
	vendor, rest, ok := strings.Cut(name, "/")
	if !ok {
		return x.Type == vendor
	}
	kind, model, ok := strings.Cut(rest, "/")
	modelMatches := !ok || x.Name == model
	return x.Vendor == vendor && x.Type == kind && modelMatches
}

// resourceLimit is a quota's limit on one dimension.
type resourceLimit struct {
	dimension
	label string // as written in the quota
	limit int64
	whole bool // the quota counts whole devices
}

// text formats an amount in the quota's unit.
func (b *resourceLimit) text(n int64) string {
	if !b.whole {
		return strconv.FormatInt(n, 10)
	}
	s := strconv.FormatInt(n/cluster.WholeMilli, 10)
	if rest := n % cluster.WholeMilli; rest != 0 {
		s += strings.TrimRight(fmt.Sprintf(".%03d", rest), "0")
	}
	return s
}

// resourceLimits returns the quota's limits by dimension.
func resourceLimits(q *cluster.Quota) (out []resourceLimit) {
	if q == nil {
		return nil
	}
	for _, l := range q.Limits {
		for _, x := range []struct {
			name  string
			limit *int64
		}{{"cpu", l.CPU}, {"memory", l.MemoryMB}, {"memory_max", l.MemoryMaxMB}} {
			if x.limit != nil && *x.limit != 0 {
				out = append(out, resourceLimit{dimension: dimension{name: x.name}, label: x.name, limit: max(0, *x.limit)})
			}
		}
		for _, d := range l.Devices {
			b := resourceLimit{dimension: deviceDimension(d.Name), label: d.Name, limit: d.Count}
			if b.whole = b.unit == unitMilli && b.name == d.Name; b.whole {
				b.limit *= cluster.WholeMilli
			}
			out = append(out, b)
		}
	}
	return out
}

// Usage returns a namespace's usage. The result is never nil.
func (s *Snapshot) Usage(ws WatchSet, namespace string) *Usage {
	if u := first[Usage](s.txn, ws, tableUsage, "id", namespace); u != nil {
		return u
	}
	return &Usage{Namespace: namespace}
}

// Usages returns the usage of every namespace with live allocations, sorted by name.
func (s *Snapshot) Usages(ws WatchSet) []*Usage {
	return list[Usage](s.txn, ws, tableUsage, "id_prefix", "")
}

// UsageVersion returns an opaque, comparable value. Snapshots with equal values have the same usage.
func (s *Snapshot) UsageVersion() any { return s.txn.rows[usageTable.number] }

// Allowance holds a namespace's effective quota limits and its usage.
type Allowance struct {
	Quota  string
	Shared bool // true if other namespaces' usage affects the allowance
	lines  []allowed
}

type allowed struct {
	resourceLimit
	ceiling    int64 // limit plus the amount that may be borrowed
	used, firm int64
}

// Allowance returns a namespace's allowance, or nil if it has no quota. It calls the usage function to look up each
// namespace's usage. If that function is nil, it reads the usage from the snapshot.
//
// A namespace in a cohort may also borrow the unused quota of the other members. Each member lends at most
// rx_lend_percent of its own quota, and borrows at most rx_borrow_percent of its own quota. Quota that another member
// has already borrowed is not available.
//
// Non-preemptible jobs cannot borrow. A namespace may always use its own quota. If it needs quota that it has lent out,
// that quota is reclaimed from the borrowers.
func (s *Snapshot) Allowance(namespace string, usage func(namespace string) *Usage) *Allowance {
	n := s.Namespace(nil, namespace)
	if n == nil || n.Quota == "" {
		return nil
	}
	if usage == nil {
		usage = func(namespace string) *Usage { return s.Usage(nil, namespace) }
	}
	a := &Allowance{Quota: n.Quota}
	for _, b := range resourceLimits(s.Quota(nil, n.Quota)) {
		a.lines = append(a.lines, allowed{resourceLimit: b, ceiling: b.limit})
	}
	sharing := s.QuotaNamespaces(nil, n.Quota)
	for _, other := range sharing {
		u := usage(other.Name)
		for i := range a.lines {
			l := &a.lines[i]
			l.used, l.firm = l.used+l.of(&u.Total), l.firm+l.of(&u.Firm)
		}
	}
	a.Shared = len(sharing) > 1
	if n.Cohort() == "" {
		s.lendGPUs(n, a)
		return a
	}
	a.Shared = true
	// For each limit, add up what the other members can lend, and subtract what they have borrowed.
	idle := make([]int64, len(a.lines))
	for _, m := range list[cluster.Namespace](s.txn, nil, TableNamespaces, "cohort", n.Cohort()) {
		if m.Name == n.Name {
			continue
		}
		held, lends := &usage(m.Name).Total, metaNumber(m, cluster.MetaLendPercent, 100)
		for _, b := range resourceLimits(s.Quota(nil, m.Quota)) {
			i := slices.IndexFunc(a.lines, func(l allowed) bool { return l.dimension == b.dimension })
			if i < 0 {
				continue
			}
			if left := b.limit - b.of(held); left < 0 {
				idle[i] += left
			} else {
				idle[i] += min(left, percentOf(b.limit, lends))
			}
		}
	}
	for i := range a.lines {
		l := &a.lines[i]
		if borrows := metaNumber(n, cluster.MetaBorrowPercent, -1); borrows >= 0 {
			idle[i] = min(idle[i], percentOf(l.limit, borrows))
		}
		l.ceiling += max(0, idle[i])
	}
	return a
}

// percentOf returns the given percentage of n.
func percentOf(n, percent int64) int64 { return n/100*percent + n%100*percent/100 }

// Exceeded returns the limits that the additional usage would exceed, in Nomad's wording. It ignores dimensions whose
// usage does not increase.
func (a *Allowance) Exceeded(by *Usage) (reasons []string) {
	if a == nil {
		return nil
	}
	for i := range a.lines {
		l := &a.lines[i]
		more := l.of(&by.Total)
		firm := l.of(&by.Firm)
		switch {
		case firm > 0 && l.firm+firm > l.limit && l.ceiling > l.limit:
			reasons = append(reasons, fmt.Sprintf("%s exhausted (%s needed > %s limit for non-preemptible jobs)",
				l.label, l.text(l.firm+firm), l.text(l.limit)))
		case firm > 0 && l.firm+firm > l.limit, more > 0 && l.used+more > l.ceiling:
			reasons = append(reasons, fmt.Sprintf("%s exhausted (%s needed > %s limit)",
				l.label, l.text(l.used+more), l.text(l.ceiling)))
		}
	}
	return reasons
}

// WithinQuota reports whether the additional usage fits the quota without borrowing.
func (a *Allowance) WithinQuota(by *Usage) bool {
	for i := range a.lines {
		if l := &a.lines[i]; l.used+l.of(&by.Total) > l.limit {
			return false
		}
	}
	return true
}

// Take charges usage to the allowance.
func (a *Allowance) Take(by *Usage) {
	for i := range a.lines {
		l := &a.lines[i]
		l.used, l.firm = l.used+l.of(&by.Total), l.firm+l.of(&by.Firm)
	}
}

// DevicesHeld returns how much of the given amounts counts against limit d, in the unit of d.Count. If the limit is in
// whole devices, the result is rounded up.
func DevicesHeld(d *cluster.QuotaDevice, a *Amounts) int64 {
	dim := deviceDimension(d.Name)
	n := dim.of(a)
	if dim.unit == unitMilli && dim.name == d.Name {
		n = (n + cluster.WholeMilli - 1) / cluster.WholeMilli
	}
	return n
}

// Borrowed is a namespace's usage above its quota in one dimension, in MHz, MiB or thousandths of devices.
type Borrowed struct {
	Name   string // name of the limit, as written in the quota
	Amount int64  // always positive
	of     dimension
}

// Of returns how much of the borrowed resource is in res. Stopping the allocation that holds res reduces borrowing by
// this amount.
func (b Borrowed) Of(res *cluster.AllocatedResources) int64 {
	var a Amounts
	a.count(res, 1)
	return b.of.of(&a)
}

// Borrowed returns a namespace's usage above its quota, or nil. The excess was either borrowed from the cohort or
// allocated before the quota was lowered. Only preemptible jobs can borrow, so other members can take borrowed quota
// back by preempting those jobs.
func (s *Snapshot) Borrowed(namespace string) []Borrowed {
	return s.Allowance(namespace, nil).Borrowed()
}

// Borrowed returns the usage above the quota, or nil.
func (a *Allowance) Borrowed() (out []Borrowed) {
	if a == nil {
		return nil
	}
	for _, l := range a.lines {
		if l.used > l.limit {
			out = append(out, Borrowed{l.label, l.used - l.limit, l.dimension})
		}
	}
	return out
}

// QuotaHeld returns a quota and the combined usage of its namespaces, or nil if the quota does not exist.
func (s *Snapshot) QuotaHeld(ws WatchSet, quota string) (*cluster.Quota, *Usage) {
	q := s.Quota(ws, quota)
	if q == nil {
		return nil, nil
	}
	sum := &Usage{}
	for _, n := range s.QuotaNamespaces(ws, quota) {
		sum.Add(s.Usage(ws, n.Name), 1)
	}
	return q, sum
}

// usageOf returns the transaction's mutable copy of a namespace's usage. At the end of the command, writeUsage stores
// the copy.
func (t *tx) usageOf(namespace string) *Usage {
	u := t.usage[namespace]
	if u == nil {
		u = t.Usage(nil, namespace).Clone()
		if t.usage == nil {
			t.usage = map[string]*Usage{}
		}
		t.usage[namespace] = u
	}
	return u
}

// charge updates namespace usage after an allocation changes.
func (t *tx) charge(of *Table, old, now any) {
	if of.Name != TableAllocs {
		return
	}
	previous, _ := old.(*cluster.Allocation)
	current, _ := now.(*cluster.Allocation)
	held, holds := previous != nil && previous.Occupies(), current != nil && current.Occupies()
	sameResources := held && holds && previous.AllocatedResources == current.AllocatedResources
	if sameResources && previous.JobVersion == current.JobVersion {
		return
	}
	if held {
		t.usageOf(previous.Namespace).count(previous.AllocatedResources, t.preemptible(previous), -1)
	}
	if holds {
		t.usageOf(current.Namespace).count(current.AllocatedResources, t.preemptible(current), 1)
	}
}

// preemptible reports whether the allocation's job version is preemptible.
func (s *Snapshot) preemptible(a *cluster.Allocation) bool {
	j := s.JobVersion(nil, a.JobKey(), a.JobVersion)
	return j != nil && j.Preemptible()
}

// writeUsage puts the changed usage into the state.
func (t *tx) writeUsage() {
	for _, name := range sorted.Keys(t.usage) {
		u := t.usage[name]
		old := first[Usage](t.txn, nil, tableUsage, "id", name)
		switch {
		case old == nil && u.Allocs == 0, old != nil && old.equal(u):
			continue
		case u.Allocs == 0:
			t.batch.write(usageTable, name, nil)
		default:
			t.batch.write(usageTable, name, u)
		}
	}
	t.usage = nil
}

// computeUsage computes every namespace's usage from its allocations.
func (s *Snapshot) computeUsage() map[string]*Usage {
	type version struct {
		cluster.JobKey
		number uint64
	}
	preemptible := map[version]bool{}
	each(s.txn, func(j *cluster.Job) bool {
		if j.Preemptible() {
			preemptible[version{j.Key(), j.Version}] = true
		}
		return true
	}, TableJobVersions, "id_prefix", "")
	all := map[string]*Usage{}
	// After a restore, key order is also the order in memory, which makes this scan much faster than one by job.
	each(s.txn, func(a *cluster.Allocation) bool {
		if !a.Occupies() {
			return true
		}
		u := all[a.Namespace]
		if u == nil {
			u = &Usage{Namespace: a.Namespace}
			all[a.Namespace] = u
		}
		u.count(a.AllocatedResources, preemptible[version{a.JobKey(), a.JobVersion}], 1)
		return true
	}, TableAllocs, "id_prefix", "")
	return all
}

// checkUsage compares the stored usage with the usage computed from allocations.
func (s *Snapshot) checkUsage(report func(string, ...any)) {
	all := s.computeUsage()
	for _, stored := range s.Usages(nil) {
		current := all[stored.Namespace]
		delete(all, stored.Namespace)
		if current == nil || !stored.equal(current) {
			report("namespace %s: stored usage is %+v, but allocations add up to %+v", stored.Namespace, stored, current)
		}
	}
	for _, name := range sorted.Keys(all) {
		report("namespace %s: usage %+v is missing from the usage table", name, all[name])
	}
}

// QuotaStatus returns the limits and users of a namespace's quota, or nil if it has no quota.
func (s *Snapshot) QuotaStatus(namespace string) *cluster.QuotaStatus {
	a := s.Allowance(namespace, nil)
	if a == nil {
		return nil
	}
	n := s.Namespace(nil, namespace)
	q := &cluster.QuotaStatus{Quota: a.Quota, Cohort: n.Cohort()}
	for _, l := range a.lines {
		q.Lines = append(q.Lines, &cluster.QuotaLine{
			Name: l.label, Whole: l.whole, Limit: l.limit, Ceiling: l.ceiling, Used: l.used, Firm: l.firm,
		})
	}
	users := s.QuotaNamespaces(nil, a.Quota)
	if q.Cohort != "" {
		for _, m := range list[cluster.Namespace](s.txn, nil, TableNamespaces, "cohort", q.Cohort) {
			if m.Quota != a.Quota {
				users = append(users, m)
			}
		}
	}
	for _, m := range users {
		u := s.Usage(nil, m.Name)
		user := &cluster.QuotaUser{Namespace: m.Name, Quota: m.Quota, Allocs: u.Allocs, Used: map[string]int64{}}
		for _, l := range a.lines {
			if held := l.of(&u.Total); held > 0 {
				user.Used[l.label] = held
			}
		}
		q.Namespaces = append(q.Namespaces, user)
	}
	slices.SortFunc(q.Namespaces, func(a, b *cluster.QuotaUser) int {
		return cmp.Or(cmp.Compare(b.Allocs, a.Allocs), cmp.Compare(a.Namespace, b.Namespace))
	})
	if n := len(q.Namespaces); n > cluster.MaxExplained {
		q.Namespaces = q.Namespaces[:cluster.MaxExplained]
		q.More = n - cluster.MaxExplained
	}
	return q
}
