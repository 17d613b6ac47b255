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

// tokenLedger counts the requests and tokens of one model.
type tokenLedger struct {
	mu       sync.Mutex
	accounts map[pb.TokenAccount]*tokenCount // the keys have no Person or Key, which can change
}

type tokenCount struct {
	named                      pb.TokenAccount // with the latest Person and Key
	total, unreported          openai.Usage
	requests, reportedRequests int64
	changed                    time.Time
}

// AddTokens counts the tokens of a request, for the metrics and the cost report.
func (all *Counts) AddTokens(account pb.TokenAccount, u openai.Usage) { all.tokens.add(account, u, 0) }

// AddRequest counts an answered request in the same way.
func (all *Counts) AddRequest(account pb.TokenAccount) { all.tokens.add(account, openai.Usage{}, 1) }

func (l *tokenLedger) add(named pb.TokenAccount, u openai.Usage, requests int64) {
	named.Client = cmp.Or(named.Client, anonymousClient)
	named = named.Clipped()
	account := pb.TokenAccount{Namespace: named.Namespace, Model: named.Model, Client: named.Client}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.accounts == nil {
		l.accounts = map[pb.TokenAccount]*tokenCount{}
	}
	if l.accounts[account] == nil && len(l.accounts) >= maxTokenAccounts {
		account.Client = otherClient
		named = account
	}
	t := l.accounts[account]
	if t == nil {
		t = new(tokenCount)
		l.accounts[account] = t
	}
	t.named = named
	t.total = t.total.Plus(u)
	t.unreported = t.unreported.Plus(u)
	t.requests += requests
	t.changed = time.Now()
}

func (l *tokenLedger) collect(out chan<- prometheus.Metric) {
	var all []prometheus.Metric // a slow scrape must not hold the lock
	l.mu.Lock()
	for a, t := range l.accounts {
		if t.requests > 0 {
			all = append(all, metric.GatewayClientRequests.Sample(float64(t.requests), a.Model, a.Namespace, a.Client))
		}
		if t.total == (openai.Usage{}) {
			continue
		}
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

// samples returns the requests and tokens since the previous call, and forgets idle accounts.
func (l *tokenLedger) samples(now time.Time) (out []*pb.Sample) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for a, t := range l.accounts {
		if u := t.unreported; u != (openai.Usage{}) {
			out = append(out,
				&pb.Sample{Of: t.named.Subject(), Metric: pb.MetricPromptTokens, Value: float64(u.Prompt)},
				&pb.Sample{Of: t.named.Subject(), Metric: pb.MetricCompletionTokens, Value: float64(u.Completion)})
			t.unreported = openai.Usage{}
		}
		if n := t.requests - t.reportedRequests; n > 0 {
			out = append(out, &pb.Sample{Of: t.named.Subject(), Metric: pb.MetricClientRequests, Value: float64(n)})
			t.reportedRequests = t.requests
		}
		if now.Sub(t.changed) > tokenAccountIdle {
			delete(l.accounts, a)
		}
	}
	return out
}
