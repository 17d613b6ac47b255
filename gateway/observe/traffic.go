package observe

import (
	"net/http"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/route"
)

// trafficSilence is how long a model is still reported after its last request. The zeros keep averages correct.
const trafficSilence = time.Minute

// traffic holds the totals of a model's inference requests.
type traffic struct {
	buckets                 [timeBounds + 1]int64
	requests, errors, nanos int64
	changed                 time.Time
}

func (all *Counts) traffic() (sum traffic) {
	for k := range all.calls {
		if !route.Named(route.Names[k]).Infers() {
			continue
		}
		t := &all.calls[k]
		sum.nanos += t.nanos.Load()
		for i := range t.buckets {
			n := t.buckets[i].Load()
			sum.buckets[i] += n
			sum.requests += n
		}
		for c := t.codes.Load(); c != nil; c = c.next {
			if c.status >= http.StatusInternalServerError {
				sum.errors += c.n.Load()
			}
		}
	}
	return sum
}

// p99 estimates that percentile of the latencies since an earlier total, in milliseconds. Like Prometheus, it
// interpolates within a bucket.
func (t *traffic) p99(before *traffic) float64 {
	rank := 0.99 * float64(t.requests-before.requests)
	lower := 0.0
	for i := range timeBounds {
		upper := (firstBound << i).Seconds() * 1000
		n := float64(t.buckets[i] - before.buckets[i])
		if n >= rank {
			return lower + (upper-lower)*rank/n
		}
		rank -= n
		lower = upper
	}
	return lower
}

// trafficMeter turns the totals of the models into rates. It is not safe for concurrent use.
type trafficMeter map[*Counts]traffic

// samples returns the traffic since the previous call, which was the given period ago.
func (meter *trafficMeter) samples(table *routing.Table, now time.Time, period time.Duration) (out []*pb.Sample) {
	next := trafficMeter{}
	for name, m := range table.Models {
		before := (*meter)[countsOf(m)]
		total := countsOf(m).traffic()
		add := func(metric string, value float64) {
			out = append(out, &pb.Sample{Of: name, Metric: metric, Value: value})
		}
		total.changed = before.changed
		if total.requests > before.requests {
			total.changed = now
			add(pb.MetricP99, total.p99(&before))
		}
		if now.Sub(total.changed) < trafficSilence {
			add(pb.MetricRequests, float64(total.requests-before.requests)/period.Seconds())
			add(pb.MetricErrors, float64(total.errors-before.errors)/period.Seconds())
			add(pb.MetricRequestTime, float64(total.nanos-before.nanos)/1e6/period.Seconds())
		}
		if total.requests > 0 {
			next[countsOf(m)] = total
		}
	}
	*meter = next
	return out
}
