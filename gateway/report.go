package gateway

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

const (
	pollInterval   = 200 * time.Millisecond // how often in-flight requests are sampled
	reportInterval = 2 * time.Second        // how often the averages are sent to the servers
	reportTimeout  = 5 * time.Second
	maxReported    = 20_000 // measurements in one report
)

// reporter sends the servers the measurements that drive autoscaling and canary analysis.
type reporter struct {
	name    string // gateway name
	servers grpc.ClientConnInterface
	router  *routing.Router
	held    *holdQueue
	log     *slog.Logger

	mu     sync.Mutex   // serializes reportTokens
	unsent []*pb.Sample // tokens that no server has received
}

// run reports replica load, queue times, held requests and canary outcomes until ctx ends. Reports are not retried.
func (r *reporter) run(ctx context.Context) {
	client := pb.NewFleetClient(r.servers)
	poll := time.NewTicker(pollInterval)
	send := time.NewTicker(reportInterval)
	defer poll.Stop()
	defer send.Stop()
	sums := map[string]int64{}
	polls := 0
	sent := time.Now()
	var meter trafficMeter
	report := func(samples []*pb.Sample) {
		for part := range slices.Chunk(samples, maxReported) {
			reportCtx, cancel := context.WithTimeout(ctx, reportTimeout)
			_, err := client.Report(reportCtx, &pb.Samples{Source: r.name, Samples: part})
			if err != nil && ctx.Err() == nil {
				r.log.Debug("failed to send report to the servers", "error", err)
			}
			cancel()
		}
	}
	for {
		select {
		case <-ctx.Done():
			return
		case <-poll.C:
			polls++
			for e := range r.router.Table().Replicas() {
				sums[e.Alloc] += e.InFlight.Load()
			}
		case <-r.held.demand: // report waiting requests immediately
			report(r.waiting(false))
		case <-send.C:
			samples := r.waiting(true)
			for alloc, sum := range sums { // no division by zero: sums is empty until the first poll
				samples = append(samples, &pb.Sample{
					Of: alloc, Metric: cluster.MetricInFlight, Value: float64(sum) / float64(polls),
				})
			}
			for e := range r.router.Table().Replicas() {
				if ms, known := e.QueueTime.Mean(e.InFlight.Load()); known {
					samples = append(samples, &pb.Sample{Of: e.Alloc, Metric: cluster.MetricQueueTime, Value: ms})
				}
				if e.Unreached() {
					samples = append(samples, &pb.Sample{Of: e.Alloc, Metric: pb.MetricUnreachable, Value: 1})
				}
			}
			r.reportTokens(ctx)
			now := time.Now()
			for _, m := range r.router.Table().Models {
				for _, t := range m.Rollouts {
					samples = append(samples, t.Samples(now.Sub(sent))...)
				}
			}
			report(append(samples, meter.samples(r.router.Table(), now, now.Sub(sent))...))
			clear(sums)
			polls = 0
			sent = now
		}
	}
}

// reportTokens sends the tokens since the last report, for the cost report. While no server is reachable, they add up.
// After any other error they are dropped, because they may have arrived and must not be charged twice.
func (r *reporter) reportTokens(ctx context.Context) {
	r.mu.Lock()
	defer r.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	for collected := false; ; {
		if len(r.unsent) == 0 && !collected {
			collected = true
			for _, m := range r.router.Table().Models {
				r.unsent = append(r.unsent, countsOf(m).tokens.samples(time.Now())...)
			}
		}
		if len(r.unsent) == 0 {
			return
		}
		part := r.unsent[:min(len(r.unsent), maxReported)]
		_, err := pb.NewFleetClient(r.servers).Report(ctx, &pb.Samples{Source: r.name, Samples: part})
		if status.Code(err) == codes.Unavailable {
			return
		}
		if err != nil {
			r.log.Warn("failed to report tokens; the cost report may lack them", "error", err)
		}
		r.unsent = r.unsent[len(part):]
	}
}

// waiting returns the number of requests waiting for a replica, per model. Models without waiting requests are normally
// omitted. If the "all" argument is true, those that are running or can start on demand are reported with a count of
// zero. The zeros let the servers distinguish an idle model from missing data.
func (r *reporter) waiting(all bool) (samples []*pb.Sample) {
	held := r.held.counts()
	for name, m := range r.router.Table().Models {
		n := held[name]
		servable := func(v *routing.Version) bool { return v.Wakes || v.Starting > 0 || len(v.Ready) > 0 }
		if n > 0 || all && slices.ContainsFunc(m.All, servable) {
			samples = append(samples, &pb.Sample{Of: name, Metric: cluster.MetricHeld, Value: float64(n)})
		}
	}
	return samples
}
