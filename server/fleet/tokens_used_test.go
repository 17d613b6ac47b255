package fleet

import (
	"slices"
	"strconv"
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

func TestKeysCannotDisplaceOtherSamples(t *testing.T) {
	w := newWindow()
	now := time.Unix(1000, 0)
	report := func(namespace string, client int) {
		account := pb.TokenAccount{Namespace: namespace, Model: "m", Client: strconv.Itoa(client), Person: "a b", Key: "k"}
		sample := &pb.Sample{Of: account.Subject(), Metric: pb.MetricClientRequests, Value: 3}
		rxtest.Must(t, w.add([]*pb.Sample{sample}, "gateway/a", false, now))
	}
	for client := range maxClientSeries + 10 {
		report("hostile", client)
	}
	report("other", 0)
	if got := len(w.all); got != maxClientSeries+1 {
		t.Errorf("got %d series, want %d", got, maxClientSeries+1)
	}

	now = now.Add(2 * sampleRetention)
	report("hostile", 0)
	account := cluster.CostAccount{Namespace: "hostile", Model: "m", Client: "0", Person: "a b", Key: "k"}
	if got := w.tokens(now, now.Add(sampleStep)); !slices.Equal(got, []cluster.Charge{{Account: account, Requests: 3}}) {
		t.Errorf("after the others have expired: got %+v, want 3 requests of %+v", got, account)
	}
}
