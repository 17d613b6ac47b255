package console

import (
	"context"
	"fmt"
	"math"
	"regexp"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// Recent is how far back the servers' own samples reach.
const Recent = 10 * time.Minute

// historyPoints is the number of points that a chart gets from Prometheus.
const historyPoints = 120

// Traffic describes inference requests over time. All lists have the same length. A nil value is unknown.
type Traffic struct {
	Start, Step      int64      // unix seconds of the first point, and seconds between points
	Requests, Errors []*float64 // per second; errors are responses with status 500 and above
	Mean, P99        []*float64 // latency in milliseconds
}

// Samples returns a metric that gateways have reported for models, combined across models and gateways. The result has
// n values, sampleStep apart. A value is NaN if there are no samples for its time.
type Samples func(models []*cluster.Model, metric string, start time.Time, n int) []float64

// RecentTraffic returns the traffic of the last minutes. Its P99 is the highest of any model at any gateway.
func RecentTraffic(samples Samples, models []*cluster.Model, now time.Time) *Traffic {
	n := int(Recent/sampleStep) - 1
	start := now.Truncate(sampleStep).Add(-time.Duration(n-1) * sampleStep)
	requests := samples(models, pb.MetricRequests, start, n)
	failures := samples(models, pb.MetricErrors, start, n)
	busy := samples(models, pb.MetricRequestTime, start, n)
	for i := range n {
		busy[i] /= requests[i]
		if math.IsNaN(requests[i]) && i < n-1 { // gateways do not report unused models; the last step is still open
			requests[i] = 0
			failures[i] = 0
		}
	}
	return &Traffic{
		Start: start.Unix(), Step: int64(sampleStep.Seconds()), Requests: points(requests), Errors: points(failures),
		Mean: points(busy), P99: points(samples(models, pb.MetricP99, start, n)),
	}
}

// History evaluates a PromQL query that returns at most one series. Its result is like that of Samples.
type History func(ctx context.Context, query string, start time.Time, step time.Duration, n int) ([]float64, error)

// PastTraffic returns the traffic of the given period before now, from Prometheus.
func PastTraffic(
	ctx context.Context, history History, models []*cluster.Model, now time.Time, period time.Duration,
) (*Traffic, error) {
	step := (period / historyPoints).Truncate(time.Second)
	start := now.Truncate(time.Second).Add(-(historyPoints - 1) * step)
	out := &Traffic{Start: start.Unix(), Step: int64(step.Seconds())}

	// A model counts from the first point whose window begins after its creation. Earlier requests were for a deleted
	// model of the same name.
	window := max(step, time.Minute)
	var from [historyPoints][]string
	for _, m := range models {
		wait := time.Unix(0, m.CreateTime).Add(window).Sub(start)
		if i := max(0, int((wait+step-1)/step)); i < historyPoints {
			from[i] = append(from[i], regexp.QuoteMeta(m.Name))
		}
	}
	const calls = "infer|classify|predict|chat|completions|responses|embeddings"
	rate := func(metric, labels string) string {
		var terms []string
		for i, names := range from {
			if names != nil {
				terms = append(terms, fmt.Sprintf(
					`rate(rxvision_gateway_%s{model=~%q,call=~%q%s}[%.0fs]) and on () vector(time()) >= %d`,
					metric, strings.Join(names, "|"), calls, labels, window.Seconds(), out.Start+int64(i)*out.Step))
			}
		}
		return strings.Join(terms, " or ")
	}
	requests := rate("requests_total", "")
	if requests == "" {
		return out, nil
	}

	const latency = "request_duration_seconds"
	for _, q := range []struct {
		into  *[]*float64
		query string
	}{
		{&out.Requests, "sum(" + requests + ")"},
		{&out.Errors, "sum(" + rate("requests_total", `,code=~"5.."`) + ")"},
		{&out.Mean, "1000 * sum(" + rate(latency+"_sum", "") + ") / sum(" + rate(latency+"_count", "") + ")"},
		{&out.P99, "1000 * histogram_quantile(0.99, sum by (le) (" + rate(latency+"_bucket", "") + "))"},
	} {
		values, err := history(ctx, q.query, start, step, historyPoints)
		if err != nil {
			return nil, err
		}
		*q.into = points(values)
	}
	return out, nil
}

// points rounds values, and replaces those that JSON cannot express with nil.
func points(values []float64) []*float64 {
	out := make([]*float64, len(values))
	for i, v := range values {
		if v = math.Round(v*1000) / 1000; !math.IsNaN(v) && !math.IsInf(v, 0) {
			out[i] = &v
		}
	}
	return out
}
