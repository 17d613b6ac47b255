package modelproxy

import (
	"context"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// statistics counts requests as a worker does, so that the same dashboards and alerts apply.
type statistics struct {
	running         atomic.Int64 // slots that are taken
	success         atomic.Int64
	elapsed, queued atomic.Int64 // microseconds, of successful requests

	rejected, canceled, backend, other atomic.Int64 // failures by reason
}

func (s *statistics) record(ctx context.Context, status int, took time.Duration) {
	switch {
	case status == http.StatusOK:
		s.success.Add(1)
		s.elapsed.Add(took.Microseconds())
	case ctx.Err() != nil:
		s.canceled.Add(1)
	case status == http.StatusTooManyRequests, status == http.StatusServiceUnavailable,
		status == http.StatusGatewayTimeout:
		s.rejected.Add(1)
	case status >= http.StatusInternalServerError:
		s.backend.Add(1)
	default:
		s.other.Add(1)
	}
}

type collector struct{ *proxy }

// Describe implements prometheus.Collector.
func (collector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c collector) Collect(out chan<- prometheus.Metric) {
	s := &c.stats
	labels := []string{c.Model, c.version()}
	running := s.running.Load()
	out <- metric.InferenceRunningRequestCount.Sample(float64(running), labels...)
	out <- metric.TritonPendingRequestCount.Sample(float64(max(c.open.Load()-running, 0)), labels...)
	out <- metric.TritonRequestSuccess.Sample(float64(s.success.Load()), labels...)
	out <- metric.TritonRequestDuration.Sample(float64(s.elapsed.Load()), labels...)
	out <- metric.TritonQueueDuration.Sample(float64(s.queued.Load()), labels...)
	for reason, n := range map[string]*atomic.Int64{
		"REJECTED": &s.rejected, "CANCELED": &s.canceled, "BACKEND": &s.backend, "OTHER": &s.other,
	} {
		out <- metric.TritonRequestFailure.Sample(float64(n.Load()), c.Model, c.version(), reason)
	}
}
