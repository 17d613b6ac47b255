package fleet

import (
	"math"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// Traffic returns n values of a metric that gateways report for models, one for each step of five seconds from start.
// A value is the sum across models and gateways, or for pb.MetricP99 the maximum. It is NaN if there is no sample.
func (s *Server) Traffic(models []*cluster.Model, metric string, start time.Time, n int) []float64 {
	values := make([]float64, n)
	for i := range values {
		values[i] = math.NaN()
	}
	first := start.UnixNano() / int64(sampleStep)
	for _, model := range models {
		s.samples.eachGatewayStep(model, metric, func(step int64, mean float64) {
			switch i := step - first; {
			case i < 0 || i >= int64(n):
			case math.IsNaN(values[i]):
				values[i] = mean
			case metric == pb.MetricP99:
				values[i] = max(values[i], mean)
			default:
				values[i] += mean
			}
		})
	}
	return values
}

func isChartMetric(metric string) bool {
	switch metric {
	case pb.MetricRequests, pb.MetricErrors, pb.MetricRequestTime, pb.MetricP99:
		return true
	}
	return false
}

// eachGatewayStep calls fn for the steps that gateways have reported for a model. A series that is older than the model
// began with a deleted model of the same name. Reports arrive a few seconds late, so it counts only from the second
// step after the creation.
func (w *window) eachGatewayStep(model *cluster.Model, metric string, fn func(step int64, mean float64)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, k := range w.by[[2]string{model.Name, metric}] {
		if !strings.HasPrefix(k.source, "gateway/") {
			continue
		}
		x := w.all[k]
		inherited := x.began.UnixNano() < model.CreateTime
		for _, step := range x.steps {
			if !inherited || step.at >= model.CreateTime/int64(sampleStep)+2 {
				fn(step.at, step.sum/float64(step.n))
			}
		}
	}
}
