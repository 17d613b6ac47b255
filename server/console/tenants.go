package console

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
)

// Tenant is a namespace with its use of the region.
type Tenant struct {
	Name, Description string
	Quota, Cohort     string
	Limits            []*cluster.QuotaLine // usage above a limit is borrowed
	Allocs            int64
	GPUs              float64 // held now
	// These are the GPU hours of the current month, in UTC.
	UsedHours, IdleHours, UnmeasuredHours float64
	Use                                   []PersonalUse // in the current month; at most MaxPage, the largest first
}

// PersonalUse holds the GPU hours and requests of a person, or of one of their keys.
type PersonalUse struct {
	Person, Key string
	GPUHours    float64
	Requests    int64
}

func personalUse(costs []*cluster.Cost) []PersonalUse {
	sums := map[PersonalUse]PersonalUse{}
	for _, c := range costs {
		if who := (PersonalUse{Person: c.Account.Person, Key: c.Account.Key}); who.Person != "" {
			sum := cmp.Or(sums[who], who)
			sum.GPUHours += hours(c.Time.Requested())
			sum.Requests += c.Requests
			sums[who] = sum
		}
	}
	return head(slices.SortedFunc(maps.Values(sums), func(a, b PersonalUse) int {
		return cmp.Or(cmp.Compare(b.GPUHours, a.GPUHours), cmp.Compare(b.Requests, a.Requests),
			cmp.Compare(a.Person, b.Person), cmp.Compare(a.Key, b.Key))
	}), MaxPage)
}

func hours(ms int64) float64 { return (time.Duration(ms) * time.Millisecond).Hours() }

func (t *Tenant) keys() (text, status string) { return strings.ToLower(t.Name + " " + t.Cohort), "" }

func tenantNamespaces(snap *state.Snapshot, caller *acl.ACL, f Filter) Page[Tenant] {
	var all []*Tenant
	for _, n := range snap.Namespaces(nil, "") {
		all = append(all, &Tenant{Name: n.Name, Description: n.Description, Quota: n.Quota, Cohort: n.Cohort()})
	}
	return paginate(all, f, func(t *Tenant) bool { return caller.Allow(acl.ListJobs, t.Name, "") })
}

// Tenants returns a page of the namespaces whose jobs the caller may list, by name. A quota's usage is shown to those
// who can also learn it from a job's explanation, or from the quota itself.
func Tenants(snap *state.Snapshot, caller *acl.ACL, f Filter, now time.Time) Page[Tenant] {
	page := tenantNamespaces(snap, caller, f)
	for i := range page.Rows {
		t := &page.Rows[i]
		if caller.Allow(acl.ReadJob, t.Name, "") || caller.Allow(acl.QuotaRead, "", "") {
			if q := snap.QuotaStatus(t.Name); q != nil {
				t.Limits = q.Lines
			}
		}
		if usage := snap.Usage(nil, t.Name); usage != nil {
			t.Allocs = usage.Allocs
			for _, d := range usage.Total.Devices {
				if cluster.IsGPU(d.Type) {
					t.GPUs += float64(d.Milli) / cluster.WholeMilli
				}
			}
		}
		costs := snap.Costs(nil, now.UTC().Format(cluster.MonthLayout), t.Name)
		t.Use = personalUse(costs)
		for _, c := range costs {
			t.UsedHours += hours(c.Time.Used)
			t.IdleHours += hours(c.Time.Idle)
			t.UnmeasuredHours += hours(c.Time.Unmeasured)
		}
	}
	return page
}
