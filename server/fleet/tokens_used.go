package fleet

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// TokensUsed returns the requests and tokens that gateways reported between two multiples of sampleStep.
func (s *Server) TokensUsed(from, to time.Time) []cluster.Charge { return s.samples.tokens(from, to) }

func (w *window) tokens(from, to time.Time) []cluster.Charge {
	w.mu.Lock()
	defer w.mu.Unlock()
	charges := map[string]cluster.Charge{}
	for k, x := range w.all {
		if !isClientMetric(k.metric) || !strings.HasPrefix(k.source, "gateway/") {
			continue
		}
		var n int64
		for _, step := range x.steps {
			if at := time.Unix(0, step.at*int64(sampleStep)); !at.Before(from) && at.Before(to) {
				n += int64(step.sum)
			}
		}
		a := pb.ParseTokenAccount(k.subject)
		if n <= 0 || a.Namespace == "" || a.Client == "" {
			continue
		}
		c := charges[k.subject]
		c.Account = cluster.CostAccount{
			Namespace: a.Namespace, Model: a.Model, Client: a.Client, Person: a.Person, Key: a.Key,
		}
		switch k.metric {
		case pb.MetricPromptTokens:
			c.PromptTokens += n
		case pb.MetricCompletionTokens:
			c.CompletionTokens += n
		default:
			c.Requests += n
		}
		charges[k.subject] = c
	}
	return slices.Collect(maps.Values(charges))
}

func isClientMetric(metric string) bool {
	return metric == pb.MetricClientRequests || metric == pb.MetricPromptTokens || metric == pb.MetricCompletionTokens
}
