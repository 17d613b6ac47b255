package observe

import (
	"cmp"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

const (
	maxTokenAccounts = 1000           // for each model; further clients are counted as otherClient
	tokenAccountIdle = 24 * time.Hour // an account is forgotten after this long without a request

	anonymousClient = "(anonymous)"
	otherClient     = "(other)"
)

// tokenLedger counts the tokens of one model.
type tokenLedger struct {
	mu       sync.Mutex
	accounts map[pb.TokenAccount]*tokenCount
}

type tokenCount struct {
	total, unreported openai.Usage
	changed           time.Time
}

// AddTokens counts the tokens of a request, for the metrics and the cost report.
func (all *Counts) AddTokens(account pb.TokenAccount, u openai.Usage) {
	account.Client = cmp.Or(account.Client, anonymousClient)
	account = account.Clipped()

	l := &all.tokens
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.accounts == nil {
		l.accounts = map[pb.TokenAccount]*tokenCount{}
	}
	if l.accounts[account] == nil && len(l.accounts) >= maxTokenAccounts {
		account.Client = otherClient
	}
	t := cmp.Or(l.accounts[account], &tokenCount{})
	*t = tokenCount{total: t.total.Plus(u), unreported: t.unreported.Plus(u), changed: time.Now()}
	l.accounts[account] = t
}

func (l *tokenLedger) collect(out chan<- prometheus.Metric) {
	var all []prometheus.Metric // a slow scrape must not hold the lock
	l.mu.Lock()
	for a, t := range l.accounts {
		all = append(all,
			metric.GatewayTokens.Sample(float64(t.total.Prompt), a.Model, a.Namespace, a.Client, "prompt"),
			metric.GatewayTokens.Sample(float64(t.total.Completion), a.Model, a.Namespace, a.Client, "completion"),
			metric.GatewayCachedTokens.Sample(float64(t.total.Cached), a.Model, a.Namespace, a.Client))
	}
	l.mu.Unlock()
	for _, m := range all {
		out <- m
	}
}

// samples returns the tokens since the previous call, and forgets idle accounts.
func (l *tokenLedger) samples(now time.Time) (out []*pb.Sample) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for a, t := range l.accounts {
		if u := t.unreported; u != (openai.Usage{}) {
			out = append(out,
				&pb.Sample{Of: a.Subject(), Metric: pb.MetricPromptTokens, Value: float64(u.Prompt)},
				&pb.Sample{Of: a.Subject(), Metric: pb.MetricCompletionTokens, Value: float64(u.Completion)})
			t.unreported = openai.Usage{}
		}
		if now.Sub(t.changed) > tokenAccountIdle {
			delete(l.accounts, a)
		}
	}
	return out
}
