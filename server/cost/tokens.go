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

// tokenCharges returns the tokens of a period, sorted by account. Once a namespace has maxAccounts for clients, its
// new clients share one account for each person.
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
				counts[namespace] = countAccounts(snap, month, namespace, true)
			}
			if counts[namespace]++; counts[namespace] > maxAccounts {
				c.Account = cluster.CostAccount{Namespace: namespace, Client: otherJob, Person: c.Account.Person}
			}
		}
		c.PromptTokens += limited[c.Account].PromptTokens
		c.CompletionTokens += limited[c.Account].CompletionTokens
		c.Requests += limited[c.Account].Requests
		limited[c.Account] = c
	}
	return slices.SortedFunc(maps.Values(limited), func(a, b cluster.Charge) int { return a.Account.Compare(b.Account) })
}

// countAccounts counts a namespace's accounts of clients, or else those of jobs. Each kind has its own limit.
func countAccounts(snap *state.Snapshot, month, namespace string, ofClients bool) (n int) {
	for _, c := range snap.Costs(nil, month, namespace) {
		if (c.Account.Client != "") == ofClients {
			n++
		}
	}
	return n
}
