package fleet

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// Samples are the metrics of allocations and models that drive autoscaling, and the utilization of GPUs for cost
// reports. Nodes and gateways send them to their server, which forwards them to its peers in session reports. Every
// server keeps the last few minutes of all samples, so a new leader already has them. Samples are never written to the
// log.

// Limits on stored samples.
const (
	sampleStep      = 5 * time.Second // samples within a step are averaged
	sampleRetention = 10 * time.Minute
	maxSeries       = 200_000
	maxChartSeries  = 40_000             // in addition to maxSeries, so that charts cannot displace other samples
	maxClientSeries = 10_000             // of maxSeries for each namespace, whose members can create any number of keys
	maxSamples      = 20_000             // per message
	maxSampleID     = pb.MaxTokenSubject // bytes per name
)

// seriesKey identifies one metric of one subject (an allocation, model or device), as measured by one source (a node
// or gateway).
type seriesKey struct{ subject, metric, source string }

// series holds one aggregate for each sampleStep interval, oldest first.
type series struct {
	steps []measuredStep
	last  float64
	began time.Time // time of the first sample
	at    time.Time // time of the last sample
}

type measuredStep struct {
	at  int64 // step number
	sum float64
	n   int
	// total is the sum of each value multiplied by the time since the previous sample (at most sampleStep). If the
	// metric is requests per second, total is the number of requests.
	total float64
}

// window stores recent samples.
type window struct {
	mu      sync.Mutex
	all     map[seriesKey]*series
	by      map[[2]string][]seriesKey // series by subject and metric
	charts  int                       // series in all that only the charts use
	clients map[string]int            // series in all that count the use by clients, by namespace
	outbox  []queuedSample            // samples from local nodes and gateways, to forward to peers
	first   uint64                    // sequence number of outbox[0]
	pruned  time.Time
	waits   chan struct{} // capacity 1: requests have started to wait for a model
}

type queuedSample struct {
	key   seriesKey
	value float64
}

// maxOutbox limits the samples queued for peers. Older samples are no longer useful and are dropped.
const maxOutbox = 50_000

func newWindow() *window {
	return &window{
		all: map[seriesKey]*series{}, by: map[[2]string][]seriesKey{}, clients: map[string]int{},
		waits: make(chan struct{}, 1),
	}
}

// add stores samples and, if the forward argument is true, queues them for peers. If source is empty, each sample's
// Source field is used.
func (w *window) add(samples []*pb.Sample, source string, forward bool, now time.Time) error {
	if len(samples) > maxSamples {
		return status.Errorf(codes.InvalidArgument, "%d samples in one message; at most %d are allowed",
			len(samples), maxSamples)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.prune(now)
	step := now.UnixNano() / int64(sampleStep)
	for _, s := range samples {
		k := seriesKey{s.Of, s.Metric, source}
		if source == "" {
			k.source = s.Source
		}
		nameTooLong := max(len(k.subject), len(k.metric), len(k.source)) > maxSampleID
		if nameTooLong || math.IsNaN(s.Value) || math.IsInf(s.Value, 0) {
			return status.Error(codes.InvalidArgument, "invalid sample: name too long or value not finite")
		}
		x := w.all[k]
		if x == nil {
			if !w.admit(k) {
				continue
			}
			x = &series{began: now}
			w.all[k] = x
			w.by[[2]string{k.subject, k.metric}] = append(w.by[[2]string{k.subject, k.metric}], k)
		}
		if n := len(x.steps); n == 0 || x.steps[n-1].at != step {
			x.steps = append(x.steps, measuredStep{at: step})
		}
		last := &x.steps[len(x.steps)-1]
		last.sum += s.Value
		last.n++
		if !x.at.IsZero() {
			last.total += s.Value * min(now.Sub(x.at), sampleStep).Seconds()
		}
		if k.metric == cluster.MetricHeld && s.Value > 0 && x.last == 0 {
			select {
			case w.waits <- struct{}{}:
			default:
			}
		}
		x.last = s.Value
		x.at = now
		if forward {
			w.outbox = append(w.outbox, queuedSample{k, s.Value})
		}
	}
	if over := len(w.outbox) - maxOutbox; over > 0 {
		w.outbox = slices.Clone(w.outbox[over:])
		w.first += uint64(over)
	}
	return nil
}

// admit reports whether there is room for a new series, which the caller must then add.
func (w *window) admit(k seriesKey) bool {
	hasRoom := len(w.all)-w.charts < maxSeries
	if hasRoom && isClientMetric(k.metric) {
		namespace := pb.ParseTokenAccount(k.subject).Namespace
		if w.clients[namespace] >= maxClientSeries {
			return false
		}
		w.clients[namespace]++
	}
	if !isChartMetric(k.metric) {
		return hasRoom
	}
	if w.charts >= maxChartSeries {
		return false
	}
	w.charts++
	return true
}

// prune drops expired samples, at most once per step.
func (w *window) prune(now time.Time) {
	if now.Sub(w.pruned) < sampleStep {
		return
	}
	w.pruned = now
	maps.DeleteFunc(w.clients, func(_ string, series int) bool { return series == 0 })
	oldest := now.Add(-sampleRetention).UnixNano() / int64(sampleStep)
	for k, x := range w.all {
		i := 0
		for i < len(x.steps) && x.steps[i].at < oldest {
			i++
		}
		if x.steps = x.steps[i:]; len(x.steps) > 0 {
			continue
		}
		delete(w.all, k)
		if isChartMetric(k.metric) {
			w.charts--
		}
		if isClientMetric(k.metric) {
			w.clients[pb.ParseTokenAccount(k.subject).Namespace]--
		}
		id := [2]string{k.subject, k.metric}
		if w.by[id] = slices.DeleteFunc(w.by[id], func(o seriesKey) bool { return o == k }); len(w.by[id]) == 0 {
			delete(w.by, id)
		}
	}
}

// since returns up to maxSamples queued samples, starting at the given sequence number. It also returns
// the sequence number for the next call.
func (w *window) since(from uint64) (out []*pb.Sample, next uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	from = max(from, w.first)
	at := int(from - w.first)
	for _, n := range w.outbox[min(at, len(w.outbox)):] {
		if len(out) == maxSamples {
			break
		}
		out = append(out, &pb.Sample{Of: n.key.subject, Metric: n.key.metric, Value: n.value, Source: n.key.source})
	}
	return out, from + uint64(len(out))
}

// nextSeq returns the sequence number of the next sample to be queued.
func (w *window) nextSeq() uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.first + uint64(len(w.outbox))
}

// Mean returns the recent average of an allocation's or model's metric, summed across sources. For
// cluster.MetricQueueTime it returns the maximum across sources instead. It returns false if there are no samples in
// the given period.
func (s *Server) Mean(subject, metric string, over time.Duration) (float64, bool) {
	return s.samples.mean(subject, metric, over, time.Now())
}

func (w *window) mean(subject, metric string, over time.Duration, now time.Time) (total float64, known bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	from := now.Add(-over).UnixNano() / int64(sampleStep)
	for _, k := range w.by[[2]string{subject, metric}] {
		sum := 0.0
		n := 0
		for _, step := range slices.Backward(w.all[k].steps) {
			if step.at < from {
				break
			}
			sum += step.sum / float64(step.n)
			n++
		}
		switch {
		case n == 0:
			continue
		case metric == cluster.MetricQueueTime: // queue times are not additive
			total = max(total, sum/float64(n))
		default:
			total += sum / float64(n)
		}
		known = true
	}
	return total, known
}

// Latest returns the most recent value of an allocation's or model's metric, summed across sources. It ignores
// samples older than age and returns false if none remain.
func (s *Server) Latest(subject, metric string, age time.Duration) (float64, bool) {
	return s.samples.latest(subject, metric, age, time.Now())
}

func (w *window) latest(subject, metric string, age time.Duration, now time.Time) (total float64, known bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, k := range w.by[[2]string{subject, metric}] {
		if x := w.all[k]; now.Sub(x.at) <= age {
			total += x.last
			known = true
		}
	}
	return total, known
}

// Utilization returns the mean utilization of a node's GPU, in percent, during the sampleStep that includes the given
// time. It returns false if the node sent no sample in that step.
func (s *Server) Utilization(nodeID, deviceID string, at time.Time) (percent float64, ok bool) {
	return s.samples.meanAt(seriesKey{deviceID, cluster.MetricDeviceUtilization, nodeID}, at)
}

func (w *window) meanAt(k seriesKey, at time.Time) (mean float64, known bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	x := w.all[k]
	if x == nil {
		return 0, false
	}
	for _, step := range slices.Backward(x.steps) {
		if step.at == at.UnixNano()/int64(sampleStep) {
			return step.sum / float64(step.n), true
		}
	}
	return 0, false
}

// Total converts a per-second rate into a count for the given period, summed across sources. For example, 10 requests
// per second for a minute yields 600. The period is rounded down to a multiple of sampleStep.
func (s *Server) Total(subject, metric string, from time.Time, over time.Duration) float64 {
	return s.samples.total(subject, metric, from, over)
}

func (w *window) total(subject, metric string, from time.Time, over time.Duration) (total float64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	first := from.UnixNano() / int64(sampleStep)
	for _, k := range w.by[[2]string{subject, metric}] {
		for _, step := range w.all[k].steps {
			if step.at >= first && step.at < first+int64(over/sampleStep) {
				total += step.total
			}
		}
	}
	return total
}

// Report implements pb.FleetServer. It stores a gateway's samples.
func (s *Server) Report(ctx context.Context, m *pb.Samples) (*pb.ReportReply, error) {
	client, err := s.identify(ctx, "Report")
	if err != nil {
		return nil, err
	}
	if err := s.samples.add(m.Samples, "gateway/"+cmp.Or(client.Name, m.Source), true, time.Now()); err != nil {
		return nil, err
	}
	if slices.ContainsFunc(m.Samples, func(x *pb.Sample) bool { return x.Metric == cluster.MetricHeld && x.Value > 0 }) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.kickPeers() // notify the leader immediately
	}
	return &pb.ReportReply{}, nil
}

// Waits returns a channel that is signaled when a request at any gateway starts waiting for a model without replicas.
func (s *Server) Waits() <-chan struct{} { return s.samples.waits }
