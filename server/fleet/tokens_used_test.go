package fleet

import (
	"slices"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestTokensBelongToOnePeriod(t *testing.T) {
	w := newWindow()
	start := time.Unix(1000, 0)
	subject := pb.TokenAccount{Namespace: "team", Model: "m", Client: "a b"}.Subject()
	samples := []*pb.Sample{
		{Of: subject, Metric: pb.MetricPromptTokens, Value: 7}, {Of: subject, Metric: pb.MetricCompletionTokens, Value: 1},
	}
	for _, source := range []string{"gateway/a", "gateway/b", "node"} {
		for _, after := range []time.Duration{0, time.Second, sampleStep} {
			rxtest.Must(t, w.add(samples, source, false, start.Add(after)))
		}
	}
	want := []cluster.Charge{{
		Account: cluster.CostAccount{Namespace: "team", Model: "m", Client: "a b"}, PromptTokens: 28, CompletionTokens: 4,
	}}
	if got := w.tokens(start, start.Add(sampleStep)); !slices.Equal(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
