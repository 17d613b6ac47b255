package worker

import (
	"context"
	"errors"
	"maps"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/worker/ort"
)

// Reasons why a request failed, named as in Triton.
const (
	reasonRejected = iota // the queue was full, or the request timed out in it
	reasonCanceled        // the client went away
	reasonBackend         // the model failed
	reasonOther           // the request was bad
	reasons
)

var reasonNames = [reasons]string{"REJECTED", "CANCELED", "BACKEND", "OTHER"}

// timings holds the duration of each stage of a request.
type timings struct{ input, queue, compute, output time.Duration }

// stageNames lists the stages of a request, in the order of the timings fields.
var stageNames = [...]string{"input", "queue", "compute", "output"}

const lastStage = len(stageNames) - 1

func (t *timings) stages() [4]time.Duration {
	return [4]time.Duration{t.input, t.queue, t.compute, t.output}
}

// addToSpan records the stages as consecutive children of span, ignoring the short gaps between them.
func (t *timings) addToSpan(span *tracing.Span, start time.Time) {
	if span == nil {
		return
	}
	for i, d := range t.stages() {
		if d > 0 {
			span.RecordChild(stageNames[i], start, d)
		}
		start = start.Add(d)
	}
}

// statistics holds the request counters of one model version. The counters are atomic. Only the batches map needs the
// mutex, which is taken once per run.
type statistics struct {
	model, version string
	success        tally // end-to-end request time
	failed         tally
	failures       [reasons]atomic.Int64
	inferences     atomic.Int64
	last           atomic.Int64 // time of the last request, in Unix milliseconds
	decoderWait    atomic.Int64 // nanoseconds
	stages         [4]tally
	histograms     [4]histogram
	load           func() (waiting, running int) // returns request counts; nil until the model is loaded
	placement      ort.Placement                 // where the model runs; an ensemble has no provider
	steps          []*statistics                 // statistics of an ensemble's built-in operations; set during loading

	mu      sync.Mutex
	batches map[int64]*tally // runs by batch size
}

// tally counts events and their total duration.
type tally struct{ count, nanos atomic.Int64 }

func (t *tally) add(d time.Duration) {
	t.count.Add(1)
	t.nanos.Add(int64(d))
}

// histogram counts durations in buckets whose upper bounds start at firstBound and double.
type histogram [buckets + 1]atomic.Int64

const (
	buckets    = 20
	firstBound = 25 * time.Microsecond
)

func (h *histogram) add(d time.Duration) {
	h[min(buckets, bits.Len64(uint64(max(0, d-1)/firstBound)))].Add(1)
}

// sample converts the histogram of a stage to a Prometheus metric.
func (h *histogram) sample(sum int64, labels ...string) prometheus.Metric {
	bounds := make(map[float64]uint64, buckets)
	total := uint64(0)
	for i := range buckets {
		total += uint64(h[i].Load())
		bounds[(firstBound << i).Seconds()] = total
	}
	total += uint64(h[buckets].Load())
	return metric.InferenceStageSeconds.Sample(total, time.Duration(sum).Seconds(), bounds, labels...)
}

// succeeded records a successful request of n inferences. The output stage is recorded later, by s.sent.
func (s *statistics) succeeded(n int64, t timings) {
	s.inferences.Add(n)
	s.success.add(t.input + t.queue + t.compute)
	for i, d := range t.stages() {
		if i < lastStage {
			s.stages[i].add(d)
			s.histograms[i].add(d)
		}
	}
	s.last.Store(time.Now().UnixMilli())
}

// sent records how long it took to encode and send the response.
func (s *statistics) sent(d time.Duration) {
	s.success.nanos.Add(int64(d))
	s.stages[lastStage].add(d)
	s.histograms[lastStage].add(d)
}

// failedWith counts a request that failed after d.
func (s *statistics) failedWith(err error, d time.Duration) {
	s.failed.add(d)
	reason := reasonBackend
	switch {
	case errors.Is(err, errQueueFull), errors.Is(err, errOverloaded), errors.Is(err, errNoMemory),
		errors.Is(err, errTimeout):
		reason = reasonRejected
	case errors.Is(err, context.Canceled):
		reason = reasonCanceled
	case oip.StatusOf(err) != 0:
		reason = reasonOther
	}
	s.failures[reason].Add(1)
}

// ran counts one run of the model.
func (s *statistics) ran(rows int64, took time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.batches == nil {
		s.batches = map[int64]*tally{}
	}
	if s.batches[rows] == nil {
		if len(s.batches) >= maxBatchSizes {
			// Clients could create any number of batch sizes, so count all further sizes under the key 0.
			rows = 0
		}
		if s.batches[rows] == nil {
			s.batches[rows] = new(tally)
		}
	}
	s.batches[rows].add(took)
}

// report returns the statistics in Triton's format.
func (s *statistics) report() oip.ModelStatistics {
	duration := func(t *tally) oip.Duration {
		return oip.Duration{Count: uint64(t.count.Load()), Ns: uint64(t.nanos.Load())}
	}
	runs, _, _ := s.runs()
	r := oip.ModelStatistics{
		Name: s.model, Version: s.version, LastInference: uint64(s.last.Load()),
		InferenceCount: uint64(s.inferences.Load()), ExecutionCount: uint64(runs),
		Inference: oip.InferenceStatistics{
			Success: duration(&s.success), Fail: duration(&s.failed), ComputeInput: duration(&s.stages[0]),
			Queue: duration(&s.stages[1]), ComputeInfer: duration(&s.stages[2]), ComputeOutput: duration(&s.stages[3]),
		},
		Batches: []oip.BatchStatistics{}, Memory: []oip.MemoryUsage{}, // not null: clients iterate over them
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, rows := range slices.Sorted(maps.Keys(s.batches)) {
		r.Batches = append(r.Batches, oip.BatchStatistics{BatchSize: uint64(rows), ComputeInfer: duration(s.batches[rows])})
	}
	return r
}

// maxBatchSizes limits the number of batch sizes that are counted separately.
const maxBatchSizes = 256

// collector exports the statistics of all models to Prometheus. Names, labels and meanings match Triton's, so
// existing dashboards work. It adds a histogram for each request stage.
type collector struct {
	mu  sync.Mutex
	all []*statistics
}

// counters lists the metrics that have one series for each model version.
var counters = []struct {
	counter metric.Counter
	value   func(*statistics) float64
}{
	{metric.TritonRequestSuccess, func(s *statistics) float64 { return float64(s.success.count.Load()) }},
	{metric.TritonInferenceCount, func(s *statistics) float64 { return float64(s.inferences.Load()) }},
	{metric.TritonExecCount, func(s *statistics) float64 {
		n, _, _ := s.runs()
		return float64(n)
	}},
	{metric.TritonRequestDuration, func(s *statistics) float64 { return microseconds(&s.success) }},
	{metric.TritonQueueDuration, func(s *statistics) float64 { return microseconds(&s.stages[1]) }},
	{metric.TritonComputeInputDuration, func(s *statistics) float64 { return microseconds(&s.stages[0]) }},
	{metric.TritonComputeInferDuration, func(s *statistics) float64 { return microseconds(&s.stages[2]) }},
	{metric.TritonComputeOutputDuration, func(s *statistics) float64 { return microseconds(&s.stages[3]) }},
	{metric.InferenceDecoderWait, func(s *statistics) float64 { return time.Duration(s.decoderWait.Load()).Seconds() }},
}

func microseconds(t *tally) float64 {
	return float64(t.nanos.Load()) / float64(time.Microsecond)
}

// runs returns the number of runs, their total rows, and a cumulative histogram of batch sizes with bounds 1, 2, 4
// and so on.
func (s *statistics) runs() (count, rows int64, bounds map[float64]uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	bounds = map[float64]uint64{}
	for bound := int64(1); bound <= 1024; bound *= 2 {
		bounds[float64(bound)] = 0
	}
	for size, b := range s.batches {
		n := b.count.Load()
		count += n
		rows += size * n
		for bound := range bounds {
			if float64(size) <= bound {
				bounds[bound] += uint64(n)
			}
		}
	}
	return count, rows, bounds
}

// add starts exporting s.
func (c *collector) add(s *statistics) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.all = append(c.all, s)
}

// remove stops exporting s.
func (c *collector) remove(s *statistics) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.all = slices.DeleteFunc(c.all, func(o *statistics) bool { return o == s })
}

// Describe implements prometheus.Collector. It sends no descriptors, because the set of models changes.
func (c *collector) Describe(chan<- *prometheus.Desc) {}

// Collect implements prometheus.Collector.
func (c *collector) Collect(out chan<- prometheus.Metric) {
	c.mu.Lock()
	defer c.mu.Unlock()
	all := slices.Clone(c.all)
	for _, s := range c.all {
		all = append(all, s.steps...)
	}
	for _, s := range all {
		for _, m := range counters {
			out <- m.counter.Sample(m.value(s), s.model, s.version)
		}
		for i, name := range reasonNames {
			out <- metric.TritonRequestFailure.Sample(float64(s.failures[i].Load()),
				s.model, s.version, name)
		}
		waiting := 0
		running := 0
		if s.load != nil {
			waiting, running = s.load()
		}
		out <- metric.TritonPendingRequestCount.Sample(float64(waiting), s.model, s.version)
		out <- metric.InferenceRunningRequestCount.Sample(float64(running), s.model, s.version)
		if s.placement.Provider != "" {
			out <- metric.InferenceProviderInfo.Sample(1, s.model, s.version,
				s.placement.Provider, refusals(s.placement))
		}
		for _, n := range s.placement.Nodes {
			out <- metric.InferenceOperations.Sample(float64(n.Count), s.model,
				s.version, n.Provider)
		}
		for i, name := range stageNames {
			out <- s.histograms[i].sample(s.stages[i].nanos.Load(), s.model, s.version, name)
		}
		count, rows, bounds := s.runs()
		out <- metric.InferenceBatchSize.Sample(uint64(count), float64(rows), bounds, s.model, s.version)
	}
}
