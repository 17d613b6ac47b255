package observe

import (
	"math/bits"
	"net/http"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// Counts holds the metrics of one model. Requests for unknown models are all counted together, because clients can
// invent any number of model names.
type Counts struct {
	calls []tally  // by route.Route.ID
	cache [2]event // misses and hits of the response cache

	// These concern language models.
	firstToken tally
	tokens     tokenLedger
}

// NewCounts returns the metrics of a model that has had no request.
func NewCounts() *Counts { return &Counts{calls: make([]tally, len(route.Names))} }

// ModelState must be implemented by the values of routing.Model.State.
type ModelState interface{ Counts() *Counts }

func countsOf(m *routing.Model) *Counts { return m.State.(ModelState).Counts() }

// AddFirstToken records how long a request has waited for the beginning of its answer.
func (all *Counts) AddFirstToken(took time.Duration) { all.firstToken.add(http.StatusOK, took) }

// AddCacheLookup records a request to a model that uses the response cache.
func (all *Counts) AddCacheLookup(hit bool, took time.Duration) {
	if hit {
		all.cache[1].add(took)
	} else {
		all.cache[0].add(took)
	}
}

// event accumulates a count and a total duration.
type event struct{ n, nanos atomic.Int64 }

func (e *event) add(took time.Duration) {
	e.n.Add(1)
	e.nanos.Add(int64(took))
}

// tally is a lock-free latency histogram with response counts by status.
type tally struct {
	nanos   atomic.Int64
	buckets [timeBounds + 1]atomic.Int64
	codes   atomic.Pointer[codeCount]
}

// Histogram bucket bounds start at firstBound and double each time.
const (
	timeBounds = 21
	firstBound = 50 * time.Microsecond
)

// codeCount is a node in a linked list of counts by status. Nodes are never removed.
type codeCount struct {
	status int
	n      atomic.Int64
	next   *codeCount
}

func (t *tally) add(status int, took time.Duration) {
	t.nanos.Add(int64(took))
	t.buckets[min(timeBounds, bits.Len64(uint64(max(0, took-1)/firstBound)))].Add(1)
	for {
		first := t.codes.Load()
		for c := first; c != nil; c = c.next {
			if c.status == status {
				c.n.Add(1)
				return
			}
		}
		t.codes.CompareAndSwap(first, &codeCount{status: status, next: first})
	}
}

// cacheMetrics lists Triton's response cache metrics, first for misses and then for hits.
var cacheMetrics = [2]struct{ count, duration metric.Counter }{
	{metric.TritonCacheNumMisses, metric.TritonCacheMissDuration},
	{metric.TritonCacheNumHits, metric.TritonCacheHitDuration},
}

// collect sends the metrics of a model to out.
func (all *Counts) collect(model string, out chan<- prometheus.Metric) {
	for i, m := range cacheMetrics { // only cached models have these
		if e := &all.cache[i]; e.n.Load() > 0 {
			out <- m.count.Sample(float64(e.n.Load()), model)
			out <- m.duration.Sample(float64(e.nanos.Load())/float64(time.Microsecond), model)
		}
	}
	for k := range all.calls {
		t := &all.calls[k]
		call := route.Names[k]
		if t.codes.Load() == nil {
			continue
		}
		for c := t.codes.Load(); c != nil; c = c.next {
			out <- metric.GatewayRequests.Sample(float64(c.n.Load()), model, call,
				strconv.Itoa(c.status))
		}
		out <- t.sample(metric.GatewayRequestSeconds, model, call)
	}
	if all.firstToken.codes.Load() != nil {
		out <- all.firstToken.sample(metric.GatewayFirstTokenSeconds, model)
	}
	all.tokens.collect(out)
}

// sample returns the latencies as a histogram.
func (t *tally) sample(h metric.Histogram, labels ...string) prometheus.Metric {
	total := uint64(0)
	bounds := make(map[float64]uint64, timeBounds)
	for i := range timeBounds {
		total += uint64(t.buckets[i].Load())
		bounds[(firstBound << i).Seconds()] = total
	}
	total += uint64(t.buckets[timeBounds].Load())
	return h.Sample(total, time.Duration(t.nanos.Load()).Seconds(), bounds, labels...)
}

// Describe implements prometheus.Collector.
func (o *Observer) Describe(out chan<- *prometheus.Desc) {
	out <- metric.GatewayRequests.Desc()
	out <- metric.GatewayRequestSeconds.Desc()
	out <- metric.GatewayModelInFlight.Desc()
	out <- metric.GatewayFirstTokenSeconds.Desc()
	out <- metric.GatewayClientRequests.Desc()
	out <- metric.GatewayTokens.Desc()
	out <- metric.GatewayCachedTokens.Desc()
	canary.Describe(out)
	for _, m := range cacheMetrics {
		out <- m.count.Desc()
		out <- m.duration.Desc()
	}
	for _, c := range o.cfg.Totals {
		c.Describe(out)
	}
}

// Collect implements prometheus.Collector.
func (o *Observer) Collect(out chan<- prometheus.Metric) {
	o.unknownModels.collect("", out)
	for name, m := range o.cfg.Table().Models {
		countsOf(m).collect(name, out)
		m.CanaryMetrics.Collect(name, out)
		inFlight := int64(0)
		replicas := 0
		for _, v := range m.All {
			replicas += len(v.Ready)
			for _, e := range v.Ready {
				inFlight += e.InFlight.Load()
			}
		}
		if replicas > 0 {
			out <- metric.GatewayModelInFlight.Sample(float64(inFlight), name)
		}
	}
	for _, c := range o.cfg.Totals {
		c.Collect(out)
	}
}
