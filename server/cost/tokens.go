package cost

import (
	"maps"
	"slices"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// TokensFunc returns the tokens that gateways reported between two multiples of five seconds, one charge per account.
type TokensFunc func(from, to time.Time) []cluster.Charge

// tokenCharges returns the tokens of a period, sorted by account. New clients of a namespace that has maxAccounts share
// one account.
func (m *Meter) tokenCharges(snap *state.Snapshot, from, to time.Time) []cluster.Charge {
	if m.cfg.Tokens == nil {
		return nil
	}
	month := from.Format(cluster.MonthLayout)
	limited := map[cluster.CostAccount]cluster.Charge{}
	counts := map[string]int{} // accounts by namespace, counted on first use
	for _, c := range m.cfg.Tokens(from, to) {
		if namespace := c.Account.Namespace; snap.Cost(month, c.Account) == nil {
			if _, ok := counts[namespace]; !ok {
				counts[namespace] = len(snap.Costs(nil, month, namespace))
			}
			if counts[namespace]++; counts[namespace] > maxAccounts {
				c.Account = cluster.CostAccount{Namespace: namespace, Client: otherJob}
			}
		}
		c.PromptTokens += limited[c.Account].PromptTokens
		c.CompletionTokens += limited[c.Account].CompletionTokens
		c.Requests += limited[c.Account].Requests
		limited[c.Account] = c
	}
	return slices.SortedFunc(maps.Values(limited), func(a, b cluster.Charge) int { return a.Account.Compare(b.Account) })
}
