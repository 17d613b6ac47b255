// Package cost measures the GPU time that jobs request and use. The leader records it in the replicated cost ledger
// (cluster.CostLedger) and exports it as metrics. DESIGN.md explains the decisions, and docs/operate/gpu-costs.md the
// terms.
package cost

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/panics"
)

// Limits on the length of a period. A period must be recorded while the servers still have its samples.
const (
	DefaultInterval = 30 * time.Second
	MinInterval     = step
	MaxInterval     = 5 * time.Minute
)

const (
	// step is the resolution of utilization. Periods end at multiples of it.
	step = 5 * time.Second
	// checkInterval is the time between checks for a period that has ended.
	checkInterval = time.Second
	// maxAccounts limits the accounts of one namespace in one month. Further jobs share the accounts of otherJob.
	maxAccounts = 10_000
	// maxOtherAccounts limits those accounts, of which there is one for each person and kind of GPU.
	maxOtherAccounts = 100
	// commandBytes limits the charges in one log entry. chargeBytes is the size of a charge without its names.
	commandBytes = 512 << 10
	chargeBytes  = 128
)

// otherJob stands for the jobs that exceed a limit on accounts or series.
const otherJob = "(other)"

// Store is the part of the replicated store that the meter uses.
type Store interface {
	Apply(ctx context.Context, cmd state.Command) (state.Result, error)
	State() *state.State
	// LeaderCh reports whether this server is the leader: first the current value, then every change. The channel is
	// closed when ctx is done.
	LeaderCh(ctx context.Context) <-chan bool
}

// UtilizationFunc returns the mean utilization of a device, in percent, during the five seconds that include the given
// time. It returns false if the utilization is unknown.
type UtilizationFunc func(nodeID, deviceID string, at time.Time) (percent float64, ok bool)

// Config configures a Meter. Only Tokens, Interval and Panics are optional.
type Config struct {
	Store       Store
	Utilization UtilizationFunc
	Tokens      TokensFunc
	Interval    time.Duration // length of a period, rounded down to a multiple of MinInterval
	Logger      *slog.Logger
	Panics      *panics.Guard // may be nil
	Registerer  prometheus.Registerer
}

// Meter runs on every server but is active only on the leader.
type Meter struct {
	cfg      Config
	counters *counters
}

// New returns a meter. Call Run to start it.
func New(cfg Config) *Meter {
	cfg.Interval = cmp.Or(cfg.Interval.Truncate(step), DefaultInterval)
	m := &Meter{cfg: cfg, counters: &counters{delay: cfg.Interval}}
	cfg.Registerer.MustRegister(m.counters)
	return m
}

// Run records costs while this server is the leader. It returns when ctx is done.
func (m *Meter) Run(ctx context.Context) error {
	ticker := time.NewTicker(checkInterval)
	defer ticker.Stop()
	changes := m.cfg.Store.LeaderCh(ctx)
	isLeader := false
	failing := false
	for open := true; open; {
		select {
		case isLeader, open = <-changes:
			m.counters.reset()
		case <-ticker.C:
		}
		if !isLeader {
			continue
		}
		err := m.Record(ctx, time.Now())
		if err != nil && !failing && ctx.Err() == nil {
			m.cfg.Logger.Warn("cannot record GPU costs; retrying", "error", err)
		}
		failing = err != nil
	}
	return nil
}

// Record records the next period, if it has ended. The state alone determines that period, so Record can be retried
// after any error, on any server.
func (m *Meter) Record(ctx context.Context, now time.Time) error {
	snap := m.cfg.Store.State().Snapshot()
	to := now.UTC().Truncate(step)
	ledger := snap.CostLedger(nil)
	if ledger == nil {
		if hasGPUs(snap) {
			return m.skip(ctx, 1, to)
		}
		if from := to.Add(-2 * step); len(m.tokenCharges(snap, from, to)) > 0 {
			return m.skip(ctx, 1, from)
		}
		return nil
	}
	from := ledger.Through.Std()
	// A restored state may list allocations that finished long ago. So may a state that nobody could update for a long
	// time. A leader with a very different clock cannot tell how much time has passed.
	if ledger.Timeline != snap.Timeline(nil) || to.Sub(from).Abs() > cluster.MaxCostPeriod {
		if err := m.skip(ctx, ledger.Period+1, to); err != nil {
			return err
		}
		m.cfg.Logger.Warn("GPU costs have a gap after a restore, an outage or a change of the clock", "from", from, "to", to)
		return nil
	}
	nextMonth := time.Date(from.Year(), from.Month()+1, 1, 0, 0, 0, 0, time.UTC)
	switch {
	case ledger.Pending != 0:
		to = ledger.Pending.Std()
	case !to.Before(nextMonth):
		to = nextMonth
	case to.Sub(from) < m.cfg.Interval:
		return nil
	}
	p := period{
		from: ledger.Through, to: cluster.TimeOf(to), now: cluster.TimeOf(now),
		utilization: m.cfg.Utilization, panics: m.cfg.Panics,
	}
	month := from.Format(cluster.MonthLayout)
	charges := limitAccounts(snap, month, p.charges(snap))
	for rest, more := slices.Concat(charges, m.tokenCharges(snap, from, to)), true; more; {
		n := fitting(rest)
		more = n < len(rest)
		cmd := &state.RecordCosts{Period: ledger.Period + 1, To: p.to, Month: month, Charges: rest[:n], More: more}
		if _, err := m.cfg.Store.Apply(ctx, cmd); err != nil {
			return err
		}
		rest = rest[n:]
	}
	m.counters.add(charges, now)
	return nil
}

// skip moves the ledger to the given time without charging anyone.
func (m *Meter) skip(ctx context.Context, period uint64, to time.Time) error {
	_, err := m.cfg.Store.Apply(ctx, &state.RecordCosts{Period: period, To: cluster.TimeOf(to)})
	return err
}

func hasGPUs(snap *state.Snapshot) bool {
	isGPU := func(g *cluster.NodeDeviceResource) bool { return cluster.IsGPU(g.Type) }
	return slices.ContainsFunc(snap.Nodes(nil, ""), func(n *cluster.Node) bool {
		return slices.ContainsFunc(n.NodeResources.Devices, isGPU)
	})
}

// fitting returns how many of the charges fit into one command. If there are any, at least one fits.
func fitting(charges []cluster.Charge) int {
	size := 0
	for i, c := range charges {
		size += chargeBytes + len(c.Account.Namespace) + len(c.Account.Job) + len(c.Account.Model) + len(c.Account.GPU)
		size += len(c.Account.Client) + len(c.Account.Person) + len(c.Account.Key)
		if size > commandBytes && i > 0 {
			return i
		}
	}
	return len(charges)
}

// limitAccounts returns the charges, sorted by account. It moves those that would exceed maxAccounts to otherJob.
func limitAccounts(
	snap *state.Snapshot, month string, times map[cluster.CostAccount]cluster.GPUTime,
) []cluster.Charge {
	limited := map[cluster.CostAccount]cluster.GPUTime{}
	counts := map[string]int{} // accounts by namespace, counted on first use
	admit := func(a cluster.CostAccount, limit int) bool {
		if _, ok := limited[a]; ok || snap.Cost(month, a) != nil {
			return true
		}
		if _, ok := counts[a.Namespace]; !ok {
			counts[a.Namespace] = countAccounts(snap, month, a.Namespace, false)
		}
		if counts[a.Namespace] >= limit {
			return false
		}
		counts[a.Namespace]++
		return true
	}
	for _, c := range sorted(times) {
		a := c.Account
		if !admit(a, maxAccounts) {
			a = cluster.CostAccount{Namespace: a.Namespace, Job: otherJob, GPU: a.GPU, Person: a.Person}
			if !admit(a, maxAccounts+maxOtherAccounts) {
				a = cluster.CostAccount{Namespace: a.Namespace, Job: otherJob}
			}
		}
		limited[a] = limited[a].Plus(c.Time)
	}
	return sorted(limited)
}

func sorted(times map[cluster.CostAccount]cluster.GPUTime) []cluster.Charge {
	charges := make([]cluster.Charge, 0, len(times))
	for _, a := range slices.SortedFunc(maps.Keys(times), cluster.CostAccount.Compare) {
		charges = append(charges, cluster.Charge{Account: a, Time: times[a]})
	}
	return charges
}
