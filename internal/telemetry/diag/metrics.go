package diag

import (
	"bytes"
	"context"
	"io"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/expfmt"

	"github.com/rxvision/rxvision/cluster"
)

// A MetricsSource returns the metrics of a gateway as text, or those of this process if the name is empty.
type MetricsSource func(ctx context.Context, gateway string) ([]byte, error)

// SetMetrics sets the source for KindMetrics requests.
func (p *Process) SetMetrics(source MetricsSource) { p.metrics.Store(&source) }

func (p *Process) writeMetrics(ctx context.Context, req Request, w io.Writer) error {
	source := p.metrics.Load()
	if source == nil {
		return cluster.Errorf(cluster.CodeUnavailable, "this process is not active: scrape its own address")
	}
	text, err := (*source)(ctx, req.Gateway)
	if err != nil {
		return err
	}
	return writeChunks(w, text)
}

// MetricsText returns metrics in the text format of Prometheus. It omits invalid ones, and fails if none remain.
func MetricsText(from prometheus.Gatherer) ([]byte, error) {
	families, err := from.Gather()
	if len(families) == 0 {
		return nil, err
	}

	var text bytes.Buffer
	for _, f := range families {
		if _, err := expfmt.MetricFamilyToText(&text, f); err != nil {
			return nil, err
		}
	}
	return text.Bytes(), nil
}
