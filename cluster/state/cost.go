package state

import (
	"cmp"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// The cost ledger holds the GPU time of each job by month. The leader divides time into consecutive periods, computes
// the costs of each period (package cost), and adds them to the ledger with RecordCosts. See server/cost/DESIGN.md.

// Tables of the cost ledger.
const (
	TableCostLedger  = "cost_ledger"
	TableCosts       = "costs"
	TableGPUHoldings = "gpu_holdings" // released holdings that have not been charged in full
)

// RecordCosts adds the costs of one period to the ledger. The period begins where the last one ended, and lies within
// one month. The command is rejected unless it is for the next period, so no time is charged twice.
//
// A period with many accounts takes several commands. An account that already includes the period is skipped, so a
// new leader can finish a period by recording all of it again.
type RecordCosts struct {
	Stamp
	Period uint64
	To     cluster.Time
	// Month is the month of the period. It is empty for a gap, which moves the ledger to the time To and charges
	// nothing. The ledger begins with a gap.
	Month   string
	Charges []cluster.Charge
	More    bool // further commands for this period follow
}

func (*RecordCosts) kind() Kind { return KindRecordCosts }

var costLedgerTable = &Table{
	Name: TableCostLedger, Record: 245, New: func() any { return new(cluster.CostLedger) },
	key: func(any) string { return "ledger" },
}

var costTable = &Table{
	Name: TableCosts, Record: 246, New: func() any { return new(cluster.Cost) },
	key: func(v any) string { c := v.(*cluster.Cost); return costKey(c.Month, c.Account) },
}

var gpuHoldingTable = &Table{
	Name: TableGPUHoldings, Record: 247, New: func() any { return new(cluster.GPUHolding) },
	key: func(v any) string { return v.(*cluster.GPUHolding).AllocID },
}

func costKey(month string, a cluster.CostAccount) string {
	key := month + sep + a.Namespace + sep + a.Job + sep + a.Model + sep + a.GPU
	switch {
	case a.Person != "" || a.Key != "":
		key += sep + a.Client + sep + a.Person + sep + a.Key
	case a.Client != "":
		key += sep + a.Client
	}
	return key
}

// CostLedger returns the ledger, or nil if the region has never had a GPU.
func (s *Snapshot) CostLedger(ws WatchSet) *cluster.CostLedger {
	return first[cluster.CostLedger](s.txn, ws, TableCostLedger, "id", "ledger")
}

// Cost returns an account's total for a month, or nil.
func (s *Snapshot) Cost(month string, a cluster.CostAccount) *cluster.Cost {
	return first[cluster.Cost](s.txn, nil, TableCosts, "id", costKey(month, a))
}

// Costs returns a month's totals in a namespace ("*" for all), sorted by account.
func (s *Snapshot) Costs(ws WatchSet, month, namespace string) []*cluster.Cost {
	if namespace == cluster.AllNamespaces {
		return list[cluster.Cost](s.txn, ws, TableCosts, "id_prefix", month, "")
	}
	return list[cluster.Cost](s.txn, ws, TableCosts, "id_prefix", month, namespace, "")
}

// GPUHoldings returns the GPUs that allocations hold, and those that they have released since the ledger's last period.
func (s *Snapshot) GPUHoldings() []*cluster.GPUHolding {
	all := list[cluster.GPUHolding](s.txn, nil, TableGPUHoldings, "id_prefix", "")
	each(s.txn, func(a *cluster.Allocation) bool {
		if h := s.gpuHolding(a); h != nil {
			all = append(all, h)
		}
		return true
	}, TableAllocs, "holds_prefix", "")
	return all
}

// gpuHolding returns the GPUs of an allocation that holds resources, or nil if it has none.
func (s *Snapshot) gpuHolding(a *cluster.Allocation) *cluster.GPUHolding {
	if a.AllocatedResources == nil {
		return nil
	}
	var shares []cluster.GPUShare
	for name, task := range a.AllocatedResources.Tasks {
		for _, d := range task.Devices {
			if !cluster.IsGPU(d.Type) {
				continue
			}
			share := cluster.GPUShare{Account: s.costAccount(a, name), DeviceType: d.Type, Milli: cluster.WholeMilli}
			share.Account.GPU = d.Name
			if d.Shared() {
				share.Milli, _ = deviceAmount(d)
			}
			for _, id := range d.DeviceIDs {
				share.DeviceID = id
				shares = append(shares, share)
			}
		}
	}
	if shares == nil {
		return nil
	}
	slices.SortFunc(shares, func(x, y cluster.GPUShare) int { // every server must store the same record
		return cmp.Or(cmp.Compare(x.DeviceID, y.DeviceID), cmp.Compare(x.DeviceType, y.DeviceType),
			x.Account.Compare(y.Account), cmp.Compare(x.Milli, y.Milli))
	})
	return &cluster.GPUHolding{AllocID: a.ID, NodeID: a.NodeID, Start: cluster.Time(a.CreateTime), Shares: shares}
}

// costAccount returns the account of one of an allocation's tasks, without the GPU.
func (s *Snapshot) costAccount(a *cluster.Allocation, task string) cluster.CostAccount {
	account := cluster.CostAccount{Namespace: a.Namespace, Job: a.JobID}
	j := s.JobVersion(nil, a.JobKey(), a.JobVersion)
	if j == nil {
		return account
	}
	account.Person = j.Submitter
	if j.ParentID != "" {
		account.Job = j.ParentID
		// The parent of a launched job can itself be a dispatched job.
		if parent := s.Job(nil, cluster.JobKey{Namespace: a.Namespace, ID: j.ParentID}); parent != nil {
			account.Job = cmp.Or(parent.ParentID, parent.ID)
		}
	}
	if g := j.Group(a.TaskGroup); g != nil {
		if t := g.Task(task); t != nil && t.Model != nil {
			account.Model = t.Model.Name
		}
	}
	return account
}

// releaseGPUs keeps the holding of a finished allocation until it is charged. The allocation and its job may be
// garbage collected before that. The ledger exists only under secondRules, so older entries are not affected.
func (t *tx) releaseGPUs(a *cluster.Allocation) {
	ledger := t.CostLedger(nil)
	now := cluster.Time(t.stamp.Time)
	if ledger == nil || now <= ledger.Through || now > ledger.Through.Add(cluster.MaxCostPeriod) {
		return // no period will include the holding
	}
	if h := t.gpuHolding(a); h != nil {
		h.End = now
		t.put(TableGPUHoldings, h)
	}
}

func (t *tx) recordCosts(c *RecordCosts) *cluster.Error {
	var ledger cluster.CostLedger
	if old := t.CostLedger(nil); old != nil {
		ledger = *old
	}
	if err := c.check(&ledger, t.Timeline(nil)); err != nil {
		return err
	}
	gap := c.Month == ""
	if !gap {
		t.addCharges(c)
		t.coverMonth(&ledger, c)
	}
	ledger.Pending = c.To
	if !c.More {
		ledger = cluster.CostLedger{Period: c.Period, Through: c.To, Timeline: t.Timeline(nil), Months: ledger.Months}
		for _, h := range list[cluster.GPUHolding](t.txn, nil, TableGPUHoldings, "id_prefix", "") {
			// An end in the future comes from a server with a wrong clock. That holding must not be charged again.
			if h.End <= c.To || h.End > cluster.Time(t.stamp.Time) {
				t.delete(TableGPUHoldings, h)
			}
		}
	}
	t.put(TableCostLedger, &ledger)
	return nil
}

// check returns an error unless c continues the ledger.
func (c *RecordCosts) check(ledger *cluster.CostLedger, timeline string) *cluster.Error {
	switch {
	case c.Period != ledger.Period+1:
		return cluster.Errorf(cluster.CodeConflict,
			"cannot record cost period %d: the next period is %d", c.Period, ledger.Period+1)
	case c.Month == "":
		if c.More || len(c.Charges) > 0 {
			return cluster.Errorf(cluster.CodeInvalid, "cost period %d has charges but no month", c.Period)
		}
	case ledger.Timeline != timeline:
		return cluster.Errorf(cluster.CodeConflict, "cannot record cost period %d: the state has been restored", c.Period)
	case ledger.Pending != 0 && c.To != ledger.Pending:
		return cluster.Errorf(cluster.CodeConflict,
			"cost period %d is partly recorded and must end at %s", c.Period, ledger.Pending.Std())
	case c.To <= ledger.Through || c.To > ledger.Through.Add(cluster.MaxCostPeriod):
		return cluster.Errorf(cluster.CodeInvalid,
			"cost period %d must end within %s after %s", c.Period, cluster.MaxCostPeriod,
			ledger.Through.Std())
	}
	return nil
}

// addCharges adds the charges of c to the accounts that do not include its period yet.
func (t *tx) addCharges(c *RecordCosts) {
	for _, charge := range c.Charges {
		total := &cluster.Cost{
			Month: c.Month, Account: charge.Account, Time: charge.Time, Period: c.Period,
			PromptTokens: charge.PromptTokens, CompletionTokens: charge.CompletionTokens,
			Requests: sinceFifth(t, charge.Requests),
		}
		if old := t.Cost(c.Month, charge.Account); old != nil {
			if old.Period == c.Period {
				continue
			}
			total.Time = total.Time.Plus(old.Time)
			total.PromptTokens += old.PromptTokens
			total.CompletionTokens += old.CompletionTokens
			total.Requests += old.Requests
		}
		t.put(TableCosts, total)
	}
}

// coverMonth adds the period of c to its month, once the period is complete. A new month replaces the one that was
// added first. Months do not expire by time, because a wrong clock could then erase all of them.
func (t *tx) coverMonth(ledger *cluster.CostLedger, c *RecordCosts) {
	months := slices.Clone(ledger.Months)
	i := slices.IndexFunc(months, func(m cluster.CostMonth) bool { return m.Month == c.Month })
	if i < 0 {
		i = len(months)
		months = append(months, cluster.CostMonth{Month: c.Month})
	}
	if !c.More {
		months[i].Recorded += time.Duration(c.To - ledger.Through)
	}
	if len(months) > cluster.MaxCostMonths {
		for _, cost := range t.Costs(nil, months[0].Month, cluster.AllNamespaces) {
			t.delete(TableCosts, cost)
		}
		months = months[1:]
	}
	ledger.Months = months
}
